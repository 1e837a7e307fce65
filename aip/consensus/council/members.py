"""The members of a council with their public keys. A council never changes, and every signature is bound to all of it."""

from __future__ import annotations

import hashlib
from functools import cached_property, lru_cache
from typing import Annotated

import msgspec

from ...base.formats.canonical_json import canonical

SIZES = (4, 7)  # 3f + 1 members, of which f may lie.
CLERK = "aip:clerk"  # The platform as the sender of questions. No project has such a name.
VERIFIED_MAX = 4_096  # Remembered checks: certificates repeat signatures that came one by one.

Name = Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z0-9-]{0,23}\Z")]
PublicKey = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class Member(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    project: Name
    key: PublicKey


class Council(msgspec.Struct, frozen=True, forbid_unknown_fields=True, dict=True):
    name: Name
    members: tuple[Member, ...]  # In the order in which they become the primary.
    needed: int  # Votes that approve a question.
    clerk_key: PublicKey

    def __post_init__(self) -> None:
        size = len(self.members)
        if size not in SIZES:
            raise ValueError(f"a council has 4 or 7 members, not {size}")
        if len(set(self.projects)) < size or len({one.key for one in self.members}) < size:
            raise ValueError("a member is named twice")
        if not self.faulty_max < self.needed <= size:
            raise ValueError(
                f"{size} members approve with {self.faulty_max + 1} to {size} votes, not {self.needed}"
            )

    @cached_property
    def id(self) -> str:
        return hashlib.sha256(canonical(msgspec.to_builtins(self))).hexdigest()

    @cached_property
    def projects(self) -> tuple[str, ...]:
        return tuple(one.project for one in self.members)

    @cached_property
    def keys(self) -> dict[str, bytes]:
        return {CLERK: self.clerk_key} | {one.project: one.key for one in self.members}

    @property
    def faulty_max(self) -> int:
        """The paper's f."""
        return (len(self.members) - 1) // 3

    @property
    def quorum(self) -> int:
        """2f + 1: any two quorums share an honest replica."""
        return 2 * self.faulty_max + 1

    def primary(self, view: int) -> str:
        return self.projects[view % len(self.members)]

    def has_signed(self, sender: str, data: bytes, signature: bytes) -> bool:
        return sender in self.keys and _verifies(self.keys[sender], data, signature)


@lru_cache(VERIFIED_MAX)
def _verifies(key: bytes, data: bytes, signature: bytes) -> bool:
    # Imported late: the orchestrator imports this module also on a platform without councils.
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, data)
    except InvalidSignature:
        return False
    return True
