"""The public record of a shared key, and messages that holders sign. A holder is known by an Ed25519 key of its own.

Ids and signatures are over the MessagePack of `Recovery`, `Committee` and `SharedKey`: a change of their fields is a new format.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Annotated, Literal, TypeVar

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...errors import Corrupt, Refused
from .frost import verifies
from .groups import ED25519, Group, GroupName

HOLDERS_MIN = 4  # With fewer, none may fail.
HOLDERS_MAX = 16  # Each holder checks a number of points that grows with the square of this.

T = TypeVar("T")
KeyId = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]  # It names a folder.
Points = Annotated[tuple[bytes, ...], msgspec.Meta(min_length=1, max_length=HOLDERS_MAX)]

encode = msgspec.msgpack.encode


class HolderRefused(Refused):
    """A node that holds a key share refused a step, because it could not verify its conditions."""

    code = "refused.holder"


def need_of(holders: int) -> int:
    """n - t, for the largest t with n >= 3t + 1. Any two such sets of holders have an honest one in common."""
    return holders - (holders - 1) // 3


def name_of(holder: bytes) -> str:
    return f"h-{holder[:4].hex()}"


def digest_of(value: object) -> bytes:
    return hashlib.sha256(encode(value)).digest()


def decoded(data: bytes, kind: type[T]) -> T | None:
    """None for bytes that are no such value."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (ValueError, RecursionError):
        return None


def read_json(path: Path, kind: type[T], hint: str) -> T | None:
    """None without that file. Raises `Corrupt`."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise Corrupt(f"{path} is damaged, or of a later AIP: {error}", hint=hint) from None


class Receipt(msgspec.Struct, frozen=True):
    """A signed message without its body."""

    author: bytes
    digest: bytes
    signature: bytes

    def holds(self, step: str, context: bytes) -> bool:
        return verifies(self.author, _statement(step, context, self.digest), self.signature)


class Signed(msgspec.Struct, frozen=True):
    """A message that counts for one step in one context, such as the terms of a dealing."""

    author: bytes
    body: bytes
    signature: bytes

    @property
    def receipt(self) -> Receipt:
        return Receipt(self.author, digest_of(self.body), self.signature)

    def holds(self, step: str, context: bytes) -> bool:
        return self.receipt.holds(step, context)


class Identity:
    def __init__(self, seed: bytes) -> None:
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.public = self._key.public_key().public_bytes_raw()

    def sign(self, step: str, context: bytes, body: bytes) -> Signed:
        return Signed(self.public, body, self._key.sign(_statement(step, context, digest_of(body))))


def _statement(step: str, context: bytes, digest: bytes) -> bytes:
    return encode(("aip/threshold/1", step, context, digest))


class Recovery(msgspec.Struct, frozen=True):
    """The public side of a recovery key (`recovery.py`)."""

    people: tuple[str, ...]
    commitments: Points
    public: bytes  # For `sealed_box`.
    made_at_s: int

    @property
    def id(self) -> str:
        return digest_of(self)[:4].hex()

    @property
    def need(self) -> int:
        return len(self.commitments)

    def __str__(self) -> str:
        return f"{self.need} of {', '.join(self.people)}"


class Committee(msgspec.Struct, frozen=True):
    """The holders of a key during one epoch. Each dealing begins the next epoch."""

    id: KeyId  # The same in all epochs, also when the key is replaced.
    group: GroupName
    log: str  # The origin of the audit log that must show each use; empty for a key that signs no documents.
    epoch: int
    holders: Points
    recovery: Recovery
    since_s: int

    @property
    def need(self) -> int:
        return need_of(len(self.holders))

    @property
    def faulty_max(self) -> int:
        return len(self.holders) - self.need

    def index(self, holder: bytes) -> int:
        return self.holders.index(holder) + 1


class SharedKey(msgspec.Struct, frozen=True):
    committee: Committee
    commitments: Points
    made_at_s: int

    @property
    def public(self) -> bytes:
        return self.commitments[0]


class KeyRecord(msgspec.Struct, frozen=True):
    """A key, and each holder's word that its share is on disk. The body of that is the share, sealed for the recovery key."""

    key: SharedKey
    confirmations: tuple[Signed, ...]
    endorsement: str = ""  # A credential about this key by the one that it replaced, as JSON.
    format: Literal[1] = 1

    @property
    def committee(self) -> Committee:
        return self.key.committee

    def is_confirmed(self) -> bool:
        context = digest_of(self.key)
        authors = tuple(one.author for one in self.confirmations if one.holds("sum", context))
        return authors == self.committee.holders


def group_named(name: GroupName) -> Group:
    if name == "ed25519":
        return ED25519
    from .bls import G1  # py-ecc takes most of a second to import.

    return G1
