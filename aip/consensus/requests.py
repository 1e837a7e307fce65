"""The requests that a Raft member accepts from other members and from clients."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from ..errors import AIPError
from ..runtime.ports import CellLost, NotSent
from .file_table import Batch, Claim
from .members import MembersChange
from .messages import MemberIds, Message

PART_BYTES_MAX = 2**20  # The maximum data size of one batch or one `Fetch` response.
PART_FILES_MAX = 500  # The maximum files per batch or `Fetch`; a member opens them on its event loop.
# The request timeout, which is longer than an election. Without it, calls to a powered-off node would hang.
ANSWER_WITHIN_S = 3.0

Transport = Callable[[int, bytes], Awaitable[bytes]]
"""Sends an encoded request to a member. Raises `NotSent`, `CellLost`, or the member's typed error."""


class NotNow(AIPError):
    """This Raft member cannot answer now, usually because it is not the leader. `details["leader"]` may name the leader."""

    code = "consensus.not_now"
    retryable = True


UNANSWERED = (NotSent, CellLost, TimeoutError, NotNow)


class Deliver(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Delivers Raft messages to a member.

    The response carries that member's pending messages to `sender`. So an append and its acknowledgement need only one call.
    """

    sender: int
    messages: list[Message]


class Install(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Delivers a snapshot message. The member responds once it has fetched the snapshot's blobs."""

    message: Message


class Fetch(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Requests parts of stored files from a member that has applied the log up to `index`.

    Each item of `ranges` is (blob id, offset, size).
    """

    index: int
    ranges: list[tuple[int, int, int]]


class Read(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Requests the leader's applied index and file table, including everything committed before the request."""


class Change(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Requests a membership change. When a member is added, the change's `context` names its node."""

    change: MembersChange


class Transfer(msgspec.Struct, frozen=True, array_like=True, tag=8):
    to: int


class Ended(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Reports that a member's process has exited. If it was the leader, an election begins immediately."""

    member: int


class ReportRequest(msgspec.Struct, frozen=True, array_like=True, tag=10):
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
    matched: dict[int, int]  # The last log index that each member has; only a leader reports this.
    sync_s: float  # The duration of the member's last fsync.


Request = Claim | Batch | Deliver | Install | Fetch | Read | Change | Transfer | Ended | ReportRequest

encode = msgspec.msgpack.Encoder().encode
decode_request: Callable[[bytes], Request] = msgspec.msgpack.Decoder(Request).decode


def member_name(id: int) -> str:
    return f"m-{id}"


def member_id(name: str) -> int:
    """Return the id in a member name such as "m-3", or 0 if the name is invalid."""
    digits = name.removeprefix("m-")
    return int(digits) if digits != name and digits.isascii() and digits.isdigit() and len(digits) < 10 else 0
