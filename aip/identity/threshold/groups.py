"""Groups of prime order. Points and secret scalars are bytes in their standard encoding; public scalars are integers."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from functools import reduce
from typing import Literal, Protocol

from nacl import bindings as sodium

GroupName = Literal["ed25519", "bls12-381"]
Entropy = Callable[[int], bytes]  # Returns random bytes; this is `os.urandom` outside tests.
SCALAR_BYTES = 32


class Group(Protocol):
    """A prime-order group. Untrusted operands must first pass `is_scalar` or `is_point`."""

    order: int

    def scalar(self, number: int) -> bytes: ...

    def random(self, entropy: Entropy) -> bytes: ...

    def is_scalar(self, data: bytes) -> bool: ...

    def add(self, left: bytes, right: bytes) -> bytes: ...

    def multiply(self, scalar: bytes, factor: int) -> bytes: ...

    def is_point(self, data: bytes) -> bool:
        """Return whether the bytes are the canonical encoding of a group element other than the identity."""

    def public(self, scalar: bytes) -> bytes:
        """Multiply the group's generator by a scalar."""

    def combine(self, terms: Iterable[tuple[bytes, int]]) -> bytes:
        """Return the sum of the points, each multiplied by its factor."""


class Ed25519:
    """The subgroup of prime order of edwards25519. libsodium computes with secrets in constant time."""

    order = 2**252 + 27742317777372353535851937790883648493
    identity = b"\x01" + bytes(31)

    def scalar(self, number: int) -> bytes:
        return (number % self.order).to_bytes(SCALAR_BYTES, "little")

    def reduced(self, data: bytes) -> bytes:
        return sodium.crypto_core_ed25519_scalar_reduce(data.ljust(64, b"\0"))

    def random(self, entropy: Entropy) -> bytes:
        return self.reduced(entropy(64))

    def of_seed(self, seed: bytes) -> bytes:
        """Derive the secret scalar from an ordinary Ed25519 private key (RFC 8032, 5.1.5)."""
        half = hashlib.sha512(seed).digest()[:SCALAR_BYTES]
        return self.reduced(bytes([half[0] & 248, *half[1:31], half[31] & 127 | 64]))

    def is_scalar(self, data: bytes) -> bool:
        return len(data) == SCALAR_BYTES and sodium.sodium_memcmp(self.reduced(data), data)

    def add(self, left: bytes, right: bytes) -> bytes:
        return sodium.crypto_core_ed25519_scalar_add(left, right)

    def multiply(self, scalar: bytes, factor: int) -> bytes:
        return sodium.crypto_core_ed25519_scalar_mul(scalar, self.scalar(factor))

    def is_point(self, data: bytes) -> bool:
        return len(data) == len(self.identity) and sodium.crypto_core_ed25519_is_valid_point(data)

    # The methods below handle the identity element themselves, since libsodium rejects it as an operand and as a product, and a
    # dishonest share holder can cause either case.

    def public(self, scalar: bytes) -> bytes:
        if sodium.sodium_memcmp(scalar, bytes(SCALAR_BYTES)):
            return self.identity
        return sodium.crypto_scalarmult_ed25519_base_noclamp(scalar)

    def combine(self, terms: Iterable[tuple[bytes, int]]) -> bytes:
        products = (
            point if factor == 1 else sodium.crypto_scalarmult_ed25519_noclamp(self.scalar(factor), point)
            for point, factor in terms
            if point != self.identity and factor % self.order
        )
        return reduce(sodium.crypto_core_ed25519_add, products, self.identity)


ED25519 = Ed25519()
