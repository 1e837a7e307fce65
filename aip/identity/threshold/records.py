"""The public record of a shared key, and the messages that holders sign. Each holder is identified by its own Ed25519 key.

Ids and signatures cover the MessagePack encoding of `Recovery`, `Committee` and `SharedKey`, so changing their fields changes
the format.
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

HOLDERS_MIN = 4  # The minimum number of holders that can tolerate one failure.
HOLDERS_MAX = 16  # The maximum number of holders, since the work of each grows quadratically with it.

T = TypeVar("T")
KeyId = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]  # Also used as a folder name.
Points = Annotated[tuple[bytes, ...], msgspec.Meta(min_length=1, max_length=HOLDERS_MAX)]

encode = msgspec.msgpack.encode


class HolderRefused(Refused):
    """A node that holds a key share refused a step, because it could not verify its conditions."""

    code = "refused.holder"


def need_of(holders: int) -> int:
    """Return the quorum n - t, for the largest t with n >= 3t + 1. Any two quorums share an honest holder."""
    return holders - (holders - 1) // 3


def name_of(holder: bytes) -> str:
    return f"h-{holder[:4].hex()}"


def digest_of(value: object) -> bytes:
    return hashlib.sha256(encode(value)).digest()


def decoded(data: bytes, kind: type[T]) -> T | None:
    """Decode MessagePack data as `kind`, or return None if it is invalid."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except ValueError, RecursionError:
        return None


def read_json(path: Path, kind: type[T], hint: str) -> T | None:
    """Read a JSON file as `kind`, or return None if the file is missing. Raises `Corrupt`."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise Corrupt(f"{path} is damaged, or was written by a later AIP: {error}", hint=hint) from None


class Receipt(msgspec.Struct, frozen=True):
    """A signed message in which a digest replaces the body. Its signature can still be verified."""

    author: bytes
    digest: bytes
    signature: bytes

    def holds(self, step: str, context: bytes) -> bool:
        return verifies(self.author, _statement(step, context, self.digest), self.signature)


class Signed(msgspec.Struct, frozen=True):
    """A signed protocol message. The signature also covers a step name and a context, so it is invalid anywhere else."""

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
    """The public data of a recovery key (`recovery.py`): its public key, and the people who share its private key."""

    people: tuple[str, ...]
    commitments: Points
    public: bytes  # The public key with which nodes encrypt their key shares for a recovery.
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
    """The nodes that hold shares of a key during one epoch. A new epoch begins each time that new shares are distributed."""

    id: KeyId  # This id stays the same in all epochs, even when a new key pair replaces the old one.
    group: GroupName
    # The name of the audit log that must record each use of the key; empty if the key signs no documents.
    log: str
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
    """A shared key, with each holder's signed confirmation that its share is on disk.

    The body of each confirmation is that holder's share, encrypted with the public recovery key.
    """

    key: SharedKey
    confirmations: tuple[Signed, ...]
    endorsement: str = ""  # A JSON credential in which the previous key endorses this key.
    format: Literal[1] = 1

    @property
    def committee(self) -> Committee:
        return self.key.committee

    def is_confirmed(self) -> bool:
        context = digest_of(self.key)
        authors = tuple(signed.author for signed in self.confirmations if signed.holds("sum", context))
        return authors == self.committee.holders


def group_named(name: GroupName) -> Group:
    if name == "ed25519":
        return ED25519
    from .bls import G1  # The import is deferred, since loading py-ecc takes most of a second.

    return G1
