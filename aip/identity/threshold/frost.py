"""FROST(Ed25519, SHA-512), RFC 9591: signers with shares make an ordinary Ed25519 signature in two rounds.

Each signer commits to two nonces, then signs over the commitments of all signers. Reusing nonces reveals the signer's share.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from functools import reduce

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from .groups import ED25519, Entropy
from .sharing import lagrange, weighted_sum

CONTEXT = b"FROST-ED25519-SHA512-v1"

Pair = tuple[bytes, bytes]  # The hiding and binding nonces, or the commitments to them.


def commit(share: bytes, entropy: Entropy) -> tuple[Pair, Pair]:
    """Run round one (RFC 9591, 5.1): return two secret nonces and their public commitments."""
    hiding, binding = (ED25519.reduced(_hash(CONTEXT, b"nonce", entropy(32), share)) for _ in range(2))
    return (hiding, binding), (ED25519.public(hiding), ED25519.public(binding))


def is_commitment(pair: Pair) -> bool:
    return all(map(ED25519.is_point, pair))


class Signing:
    """Round two of FROST (RFC 9591, 4.3 to 4.6, 5.2, 5.3).

    The commitments are keyed by signer index, and must have passed `is_commitment`.
    """

    def __init__(self, public: bytes, message: bytes, commitments: Mapping[int, Pair]) -> None:
        listed = (ED25519.scalar(index) + b"".join(pair) for index, pair in sorted(commitments.items()))
        prefix = public + _hash(CONTEXT, b"msg", message) + _hash(CONTEXT, b"com", *listed)
        self.binding_factors = {
            index: _number(CONTEXT, b"rho", prefix, ED25519.scalar(index)) for index in commitments
        }
        self._terms = {
            index: [(hiding, 1), (binding, self.binding_factors[index])]
            for index, (hiding, binding) in commitments.items()
        }
        self._commitment = ED25519.combine(term for terms in self._terms.values() for term in terms)
        self._challenge = _number(self._commitment, public, message)

    def sign(self, index: int, share: bytes, nonces: Pair) -> bytes:
        factors = 1, self.binding_factors[index], self._weight(index)
        return weighted_sum(ED25519, zip((*nonces, share), factors, strict=True))

    def is_part(self, index: int, public_share: bytes, part: bytes) -> bool:
        """Return whether `part` is the valid signature share of the signer with this index."""
        expected = ED25519.combine([*self._terms[index], (public_share, self._weight(index))])
        return ED25519.is_scalar(part) and ED25519.public(part) == expected

    def aggregate(self, parts: Iterable[bytes]) -> bytes:
        return self._commitment + reduce(ED25519.add, parts)

    def _weight(self, index: int) -> int:
        return lagrange(ED25519, index, self._terms) * self._challenge


def sign_alone(secret: bytes, message: bytes, entropy: Entropy) -> bytes:
    """Sign with a complete secret scalar. A recovered key lacks the seed that other Ed25519 libraries need to sign."""
    nonces, commitment = commit(secret, entropy)
    signing = Signing(ED25519.public(secret), message, {1: commitment})
    return signing.aggregate([signing.sign(1, secret, nonces)])


def verifies(public: bytes, message: bytes, signature: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(public).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True


def _hash(*parts: bytes) -> bytes:
    return hashlib.sha512(b"".join(parts)).digest()


def _number(*parts: bytes) -> int:
    return int.from_bytes(_hash(*parts), "little") % ED25519.order
