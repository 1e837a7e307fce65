"""Secret sharing (Shamir, 1979) whose shares can be verified (Feldman, 1987).

A secret is the value at 0 of a polynomial, and share i its value at i = 1, 2, …. The commitments are the generator times each
coefficient: the first is the public key, and their number is the number of shares that are needed.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import reduce

from .groups import Entropy, Group


def polynomial(group: Group, secret: bytes, need: int, entropy: Entropy) -> list[bytes]:
    return [secret, *(group.random(entropy) for _ in range(need - 1))]


def weighted_sum(group: Group, terms: Iterable[tuple[bytes, int]]) -> bytes:
    return reduce(group.add, (group.multiply(scalar, factor) for scalar, factor in terms))


def share_at(group: Group, coefficients: Sequence[bytes], index: int) -> bytes:
    return weighted_sum(group, ((value, index**power) for power, value in enumerate(coefficients)))


def public_share(group: Group, commitments: Sequence[bytes], index: int) -> bytes:
    return group.combine((point, index**power) for power, point in enumerate(commitments))


def is_share(group: Group, commitments: Sequence[bytes], index: int, share: bytes) -> bool:
    return group.is_scalar(share) and group.public(share) == public_share(group, commitments, index)


def lagrange(group: Group, index: int, indices: Collection[int]) -> int:
    """Return the Lagrange coefficient of share `index` when the secret is rebuilt from the shares `indices`."""
    others = [other for other in indices if other != index]
    return (
        math.prod(others) * pow(math.prod(other - index for other in others), -1, group.order) % group.order
    )


def secret_of(group: Group, shares: Mapping[int, bytes]) -> bytes:
    return weighted_sum(group, ((share, lagrange(group, index, shares)) for index, share in shares.items()))
