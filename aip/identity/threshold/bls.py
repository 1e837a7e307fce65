"""BLS12-381 by py-ecc, and threshold signatures (Boldyreva, 2003) in Ethereum's suite: keys in G1, signatures in G2.

A key has exactly one signature over a message, whichever shares made it. So a signature that is kept secret can serve as a key.

Limits: py-ecc is not audited and is not constant-time. A verification takes tenths of a second.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from functools import lru_cache, reduce
from typing import Any

from .groups import SCALAR_BYTES, Entropy
from .sharing import lagrange

# Importing py-ecc raises the process's recursion limit to 100,000, so restore it. Deeply nested JSON would otherwise overflow
# the stack and crash the process. py-ecc itself needs at most 636 frames, one for each bit of G2's cofactor.
_recursion_limit = sys.getrecursionlimit()
try:
    from py_ecc.bls import ciphersuites, g2_primitives
    from py_ecc.optimized_bls12_381 import optimized_curve as curve
finally:
    sys.setrecursionlimit(_recursion_limit)

POINT_BYTES, SIGNATURE_BYTES = 48, 96
POINTS_MAX = 256  # The size of the cache of validated points, enough for one dealing.

# Typed as `Any`, because py-ecc's annotations require another package's types instead of bytes.
_suite: Any = ciphersuites.G2ProofOfPossession
_codec: Any = g2_primitives


class BlsG1:
    order: int = curve.curve_order

    def scalar(self, number: int) -> bytes:
        return (number % self.order).to_bytes(SCALAR_BYTES)

    def random(self, entropy: Entropy) -> bytes:
        return self.scalar(int.from_bytes(entropy(64)))

    def is_scalar(self, data: bytes) -> bool:
        return len(data) == SCALAR_BYTES and int.from_bytes(data) < self.order

    def add(self, left: bytes, right: bytes) -> bytes:
        return self.scalar(int.from_bytes(left) + int.from_bytes(right))

    def multiply(self, scalar: bytes, factor: int) -> bytes:
        return self.scalar(int.from_bytes(scalar) * factor)

    def is_point(self, data: bytes) -> bool:
        return len(data) == POINT_BYTES and _is_key(data)

    def public(self, scalar: bytes) -> bytes:
        return bytes(_codec.G1_to_pubkey(curve.multiply(curve.G1, int.from_bytes(scalar))))

    def combine(self, terms: Iterable[tuple[bytes, int]]) -> bytes:
        products = (
            curve.multiply(_codec.pubkey_to_G1(point), factor % self.order) for point, factor in terms
        )
        return bytes(_codec.G1_to_pubkey(reduce(curve.add, products)))


G1 = BlsG1()


@lru_cache(POINTS_MAX)
def _is_key(data: bytes) -> bool:
    return bool(_suite.KeyValidate(data))


def sign(secret: bytes, message: bytes) -> bytes:
    """Sign a message with a secret key. Signing with a share yields a partial signature."""
    return bytes(_suite.Sign(int.from_bytes(secret), message))


def is_signature(data: bytes) -> bool:
    """Return whether the bytes are the canonical encoding of a point in G2."""
    try:
        return len(data) == SIGNATURE_BYTES and bool(_codec.subgroup_check(_codec.signature_to_G2(data)))
    except ValueError:
        return False


def verifies(public: bytes, message: bytes, signature: bytes) -> bool:
    return bool(_suite.Verify(public, message, signature))


def aggregate(parts: Mapping[int, bytes]) -> bytes:
    """Combine partial signatures, keyed by share index, into the full signature. Each must have passed `is_signature`."""
    products = (
        curve.multiply(_codec.signature_to_G2(part), lagrange(G1, index, parts))
        for index, part in parts.items()
    )
    return bytes(_codec.G2_to_signature(reduce(curve.add, products)))
