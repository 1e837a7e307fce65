"""The messages of a council. Each is signed with Ed25519 over one line of text:

    aip council 1 COUNCIL_ID KIND SENDER VIEW SEQUENCE DIGEST

The digest is the SHA-256 of the body, so a message proves what its sender signed even without the body.

    kind           sequence                 body
    ask            number of the question   `agenda.Question`
    vote           number of the question   `agenda.Vote`
    close          number of the question   empty
    pre-prepare    position in the log      one of the three requests above; empty for the null request
    prepare        position in the log      none: the digest is that of the pre-prepare
    commit         position in the log      none: the digest is that of the pre-prepare
    checkpoint     last executed position   none: the digest is that of the agenda
    view-change    0                        `ViewChange`
    new-view       0                        `NewView`
    status         last executed position   `Status`
    committed      0                        a `Certificate` of commits
    stable         0                        `Stable`
    decision       number of the question   none: the digest is that of the outcome (`proofs.py`)
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, TypeVar

import msgspec

from ...base.formats.canonical_json import INTEGER_MAX
from ...errors import Refused
from .members import Council

T = TypeVar("T")
Number = Annotated[int, msgspec.Meta(ge=0, le=INTEGER_MAX)]
Signature = Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]

encode = msgspec.msgpack.Encoder().encode


class NotProven(Refused):
    """A message or a document of a council is malformed, or lacks the signatures that it needs."""

    code = "refused.proof.council"


class Kind(StrEnum):
    ASK = "ask"
    VOTE = "vote"
    CLOSE = "close"
    PRE_PREPARE = "pre-prepare"
    PREPARE = "prepare"
    COMMIT = "commit"
    CHECKPOINT = "checkpoint"
    VIEW_CHANGE = "view-change"
    NEW_VIEW = "new-view"
    STATUS = "status"
    COMMITTED = "committed"
    STABLE = "stable"
    DECISION = "decision"


REQUESTS = (Kind.ASK, Kind.VOTE, Kind.CLOSE)
PHASES = (Kind.PRE_PREPARE, Kind.PREPARE, Kind.COMMIT)
# For these kinds, an honest member signs at most one digest per view and sequence number.
BINDING = (Kind.VOTE, *PHASES, Kind.CHECKPOINT, Kind.VIEW_CHANGE, Kind.NEW_VIEW)
# The body size limit per message kind. Each limit leaves room for the largest nested messages, so a dishonest member cannot
# make an honest member's message too large.
BODY_BYTES_MAX = {
    Kind.ASK: 6 * 2**10,
    Kind.VOTE: 2**10,
    Kind.CLOSE: 0,
    Kind.PRE_PREPARE: 7 * 2**10,
    Kind.VIEW_CHANGE: 192 * 2**10,
    Kind.NEW_VIEW: 2 * 2**20,
    Kind.STATUS: 64,
    Kind.COMMITTED: 12 * 2**10,
    Kind.STABLE: 6 * 2**20,
}


class Message(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    kind: Kind
    sender: Annotated[str, msgspec.Meta(max_length=24)]
    view: Number
    sequence: Number
    digest: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    signature: Signature
    body: bytes = b""

    @property
    def slot(self) -> tuple[Kind, str, int, int]:
        return self.kind, self.sender, self.view, self.sequence

    def line(self, council: Council) -> bytes:
        return f"aip council 1 {council.id} {self.kind} {self.sender} {self.view} {self.sequence} {self.digest}".encode()

    def is_signed(self, council: Council) -> bool:
        return council.has_signed(self.sender, self.line(council), self.signature)

    def has_its_body(self) -> bool:
        if self.kind not in BODY_BYTES_MAX:
            return not self.body
        return len(self.body) <= BODY_BYTES_MAX[self.kind] and digest_of(self.body) == self.digest


class Certificate(msgspec.Struct, frozen=True, array_like=True):
    """A pre-prepare with 2f matching prepares of backups, or with 2f + 1 matching commits."""

    proposal: Message
    matching: tuple[Message, ...]


class Stable(msgspec.Struct, frozen=True, array_like=True):
    """A stable checkpoint of PBFT.

    `matching` holds the 2f + 1 checkpoint messages that prove it, and is empty before the first checkpoint. `state` carries the
    replicated state when the checkpoint is sent to a lagging replica.
    """

    matching: tuple[Message, ...] = ()
    state: bytes = b""

    @property
    def sequence(self) -> int:
        return self.matching[0].sequence if self.matching else 0


class ViewChange(msgspec.Struct, frozen=True, array_like=True):
    stable: Stable  # The checkpoint proof: C in the PBFT paper.
    prepared: tuple[Certificate, ...]  # The prepared certificates: P in the PBFT paper.


class NewView(msgspec.Struct, frozen=True, array_like=True):
    changes: tuple[Message, ...]  # The view-change messages: V in the PBFT paper.
    proposals: tuple[Message, ...]  # The pre-prepares of the new view: O in the PBFT paper.


class Status(msgspec.Struct, frozen=True, array_like=True):
    stable: Number
    is_active: bool


@dataclass(frozen=True, slots=True)
class Signer:
    """Signs messages as a council member or as the clerk, using the `sign` function of a private key."""

    council: Council
    name: str
    sign: Callable[[bytes], bytes]

    def message(
        self, kind: Kind, view: int, sequence: int, body: bytes = b"", *, digest: str = ""
    ) -> Message:
        unsigned = Message(kind, self.name, view, sequence, digest or digest_of(body), b"", body)
        return msgspec.structs.replace(unsigned, signature=self.sign(unsigned.line(self.council)))


def digest_of(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def decode(data: bytes, kind: type[T]) -> T:
    """Decode MessagePack data as `kind`. Raises `NotProven` if it is malformed."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise NotProven(f"malformed {kind.__name__}: {str(error)[:200]}") from None


def require(holds: bool, otherwise: str) -> None:
    if not holds:
        raise NotProven(otherwise)
