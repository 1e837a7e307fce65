"""The members of a council and their public keys.

A council's definition never changes. Every signed message includes a hash of that definition.
"""

from __future__ import annotations

import hashlib
from functools import cached_property, lru_cache
from typing import Annotated

import msgspec

from ...base.formats.canonical_json import canonical

SIZES = (4, 7)  # A council has 3f + 1 members, of which f may be dishonest.
CLERK = "aip:clerk"  # The sender name that the platform uses for questions. No project can have this name.
# The size of the signature cache: certificates repeat signatures that were already verified.
VERIFIED_MAX = 4_096

Name = Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z0-9-]{0,23}\Z")]
PublicKey = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class Member(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    project: Name
    key: PublicKey


class Council(msgspec.Struct, frozen=True, forbid_unknown_fields=True, dict=True):
    name: Name
    members: tuple[Member, ...]  # Members become the primary in this order.
    needed: int  # The number of votes needed to approve a question.
    clerk_key: PublicKey

    def __post_init__(self) -> None:
        size = len(self.members)
        if size not in SIZES:
            raise ValueError(f"a council has 4 or 7 members, not {size}")
        if len(set(self.projects)) < size or len({member.key for member in self.members}) < size:
            raise ValueError("a council member is named twice, or two members have the same key")
        if not self.faulty_max < self.needed <= size:
            raise ValueError(
                f"a council of {size} members must require {self.faulty_max + 1} to {size} votes, not {self.needed}"
            )

    @cached_property
    def id(self) -> str:
        return hashlib.sha256(canonical(msgspec.to_builtins(self))).hexdigest()

    @cached_property
    def projects(self) -> tuple[str, ...]:
        return tuple(member.project for member in self.members)

    @cached_property
    def keys(self) -> dict[str, bytes]:
        return {CLERK: self.clerk_key} | {member.project: member.key for member in self.members}

    @property
    def faulty_max(self) -> int:
        """The most faulty members that the council tolerates: f in the PBFT paper."""
        return (len(self.members) - 1) // 3

    @property
    def quorum(self) -> int:
        """The quorum size, 2f + 1, so that any two quorums share an honest replica."""
        return 2 * self.faulty_max + 1

    def primary(self, view: int) -> str:
        return self.projects[view % len(self.members)]

    def has_signed(self, sender: str, data: bytes, signature: bytes) -> bool:
        return sender in self.keys and _verifies(self.keys[sender], data, signature)


@lru_cache(VERIFIED_MAX)
def _verifies(key: bytes, data: bytes, signature: bytes) -> bool:
    # The import is deferred because the orchestrator imports this module even on a platform without councils.
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, data)
    except InvalidSignature:
        return False
    return True
