"""The requests that a member answers, from other members and from clients of the group."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from ..errors import AIPError
from ..runtime.ports import CellLost, NotSent
from .file_table import Batch, Claim
from .members import MembersChange
from .messages import MemberIds, Message

PART_BYTES_MAX = 2**20  # Of the data in a batch, and in the answer to a `Fetch`.
PART_FILES_MAX = 500  # Of either: a member opens each one on its event loop.
ANSWER_WITHIN_S = 3.0  # Longer than an election. Calls to a node that has lost power do not fail, they hang.

Transport = Callable[[int, bytes], Awaitable[bytes]]
"""Sends an encoded request to a member. Raises `NotSent`, `CellLost`, or the member's typed error."""


class NotNow(AIPError):
    """This Raft member cannot answer now, usually because it is not the leader. `details["leader"]` may name the leader."""

    code = "consensus.not_now"
    retryable = True


UNANSWERED = (NotSent, CellLost, TimeoutError, NotNow)


class Deliver(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Messages of Raft. The answer has those for the sender, so that an append costs one call."""

    sender: int
    messages: list[Message]


class Install(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A message with a snapshot. Answered when the member has fetched its blobs."""

    message: Message


class Fetch(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Asks for (blob, offset, size) of a member that has applied the log up to `index`."""

    index: int
    ranges: list[tuple[int, int, int]]


class Read(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Asks the leader for the applied index and the table, with all that was committed before."""


class Change(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Changes the members. The context of the change is the node of a new one."""

    change: MembersChange


class Transfer(msgspec.Struct, frozen=True, array_like=True, tag=8):
    to: int


class Ended(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Tells that the process of a member has ended. If it led, the election begins at once."""

    member: int


class Report(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Asks for a `MemberReport`."""


class MemberReport(msgspec.Struct, frozen=True):
    id: int
    role: str
    term: int
    committed: int
    applied: int
    members: MemberIds
    nodes: dict[int, str]
    last_member: int
    matched: dict[int, int]  # Of a leader: by member, the last entry that it has.
    sync_s: float  # The duration of its last fsync.


Request = Claim | Batch | Deliver | Install | Fetch | Read | Change | Transfer | Ended | Report

encode = msgspec.msgpack.Encoder().encode
decode_request: Callable[[bytes], Request] = msgspec.msgpack.Decoder(Request).decode


def member_name(id: int) -> str:
    return f"m-{id}"


def member_id(name: str) -> int:
    """The id in a member's name; 0 if it is none."""
    digits = name.removeprefix("m-")
    return int(digits) if digits != name and digits.isascii() and digits.isdigit() and len(digits) < 10 else 0
