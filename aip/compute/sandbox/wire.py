"""The protocol between a sandboxed process and its parent: MessagePack frames over one socket pair. No I/O is done here.

    parent → child    Load · Begin · Cancel · Unwind · More · Act · Answer · Settle
    child → parent    Loaded · HostCall · Drop · Next · Acted · Progress · Log · Print · Part · Done · Settled ·
                      Ungoverned · Blocked

A frame is a four-byte big-endian length, followed by one of these types as a tagged array. Agents' values are embedded as
bytes, and are not decoded with the frame. If the child sends an incomplete or oversized frame, or any other invalid bytes, the
parent raises `BrokenFrame` and kills it. Frames keep their order. Turns, host calls and the parts of a stream each have a
number, which their sender chooses.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from ...errors import AIPError, ErrorRecord
from ...runtime.guard.credential import CONDITIONS_MAX, PATTERNS_MAX
from ...runtime.transcripts.transcript import AttemptStart, Origin
from .limits import BYTES_PER_S, FRAME_BYTES_MAX, FRAMES_PER_S, HOST_CALLS_MAX, LOG_CHARS_MAX

_LENGTH = struct.Struct(">I")
HEADER_BYTES = _LENGTH.size

Number = Annotated[int, Meta(ge=0, le=2**48)]
# When a failed step is replayed, its error may have this key in `details`. The value is (the step's original exception,
# encoded; a flag). If the flag is true, the original exception becomes the error's `__cause__`. Otherwise it is raised in place
# of the error.
RAISED = "aip.raised"
Name = Annotated[str, Meta(max_length=256)]
Line = Annotated[str, Meta(max_length=LOG_CHARS_MAX)]


Narrowed = Annotated[list[Name], Meta(min_length=1, max_length=PATTERNS_MAX)]


class BrokenFrame(AIPError):
    """A sandboxed process sent bytes that are not a valid frame, so the rest of its output cannot be read."""

    code = "sandbox.broken_frame"


class Frame(msgspec.Struct, frozen=True, array_like=True, tag=True, forbid_unknown_fields=True):
    pass


class Load(Frame, frozen=True):
    """Import this agent class. Answered by `Loaded`."""

    entry: str
    config: dict[str, Any] | None  # None means that only the manifest is read.
    agent: str = ""  # The agent's address, in a shared sandbox. `Loaded` then has no manifest.


class About(msgspec.Struct, frozen=True, array_like=True):
    """The data of a turn's `Context`."""

    agent: str
    sender: str
    run: str
    idempotency_key: str
    labels: dict[str, str]
    remaining_s: float | None
    restored: bytes | None = None
    # The person for whom the turn acts, with their roles and attributes. Their credential is never sent into the sandbox.
    person: str = ""
    roles: tuple[str, ...] = ()
    attributes: dict[str, Any] = {}
    is_durable: bool = False
    start: AttemptStart | None = None
    now_s: float = 0.0  # The platform's time.
    refuses_ungoverned: bool = False
    repeated_tools: tuple[str, ...] = ()
    for_model: bool = False  # See `Envelope.for_model`.
    work: str = ""  # See `Actions.work`.
    limited: dict[str, str] = {}  # The limit that a call as a method would bypass, by capability.
    is_for_outsider: bool = False  # Whether the person is an end user or a buyer.
    is_personal: bool = False  # See `Credentials.is_personal`.


class Begin(Frame, frozen=True):
    """Start a turn. `what` is start, stop, failure, call or stream."""

    turn: int
    what: str
    about: About
    capability: str = ""
    arguments: bytes = b"\xc0"
    error: ErrorRecord | None = None


class Cancel(Frame, frozen=True):
    turn: int


class Unwind(Frame, frozen=True):
    """Tells the child to cancel a durable turn's asyncio tasks. Durable steps that have already begun still run to their end."""

    turn: int
    place: float


class Ungoverned(Frame, frozen=True):
    """Reports that the turn's code made a request that bypasses the guard, or was refused such a request."""

    turn: Number
    what: Name
    why: Name


class Blocked(Frame, frozen=True):
    """Reports that replayed code tried to cause a side effect directly, and was blocked."""

    turn: Number
    attempt: Line


class More(Frame, frozen=True):
    """Allow one more part of this turn's stream."""

    turn: int


class Act(Frame, frozen=True):
    """Tells the child to run the agent's function for the host call with the number `call`.

    If the function is an effect, the parent has already recorded its start in the journal.
    """

    call: int


class Settle(Frame, frozen=True):
    """Tells the child to run a durable turn's asyncio tasks until all are blocked, and then reply with `Settled`."""

    turn: int
    inspects: bool


class Settled(Frame, frozen=True):
    turn: Number
    working: Annotated[list[Number], Meta(max_length=HOST_CALLS_MAX)]


class Answer(Frame, frozen=True):
    """The response to a `HostCall`. If `last` is False, it is one part of a stream, and `Next` requests the following part."""

    call: int
    value: bytes | None = None
    error: ErrorRecord | None = None
    last: bool = True
    place: float = 0  # For a durable step, the position of its outcome in the recorded history.


class Loaded(Frame, frozen=True):
    manifest: bytes | None = None
    error: ErrorRecord | None = None


class HostCall(Frame, frozen=True):
    """A sandboxed agent's request to its parent (see `host_calls.py`).

    `part` selects the budget to charge. 0 is the turn's own budget, and other numbers come from the `split` host call. `only`
    has one list of allowed capabilities for each `ctx.only` in force.
    """

    turn: Number
    number: Number
    part: Number
    verb: Name
    arguments: bytes
    only: Annotated[list[Narrowed], Meta(max_length=CONDITIONS_MAX)] = []
    # A turn numbers its steps separately in each scope (`turn_keys.Scope`). `scope` names the scope of this call. `single` is
    # true if that scope makes only one call.
    scope: Annotated[str, Meta(max_length=1_024)] = ""
    single: bool = False
    origin: Origin | None = None  # Set if the call is a step of durable work.
    within: Number | None = None  # The number of the host call whose action makes this one.
    hidden_rivals: dict[
        Name, Annotated[Sequence[Name], Meta(max_length=2)]
    ] = {}  # The guest's `TurnKeys.hidden_rivals`.


class Drop(Frame, frozen=True):
    """Cancel this host call."""

    call: Number


class Next(Frame, frozen=True):
    """Ask for the next part of this host call's stream."""

    call: Number


class Acted(Frame, frozen=True):
    call: Number
    value: bytes | None = None
    error: ErrorRecord | None = None


class ProgressFrame(Frame, frozen=True, tag="Progress"):
    turn: Number
    fraction: float | None
    text: Line


class Log(Frame, frozen=True):
    turn: Number
    level: Annotated[int, Meta(ge=0, le=50)]
    text: Line


class Print(Frame, frozen=True):
    """A piece of a turn's printed output, which may begin or end in the middle of a line."""

    turn: Number
    stream: Literal["stdout", "stderr"]
    text: Line


class Part(Frame, frozen=True):
    turn: Number
    value: bytes


class Done(Frame, frozen=True):
    turn: Number
    value: bytes | None = None
    error: ErrorRecord | None = None


ToChild = Load | Begin | Cancel | Unwind | More | Act | Answer | Settle
ToParent = (
    Loaded
    | HostCall
    | Drop
    | Next
    | Acted
    | ProgressFrame
    | Log
    | Print
    | Part
    | Done
    | Settled
    | Ungoverned
    | Blocked
)

_encode = msgspec.msgpack.Encoder().encode
_to_child: msgspec.msgpack.Decoder[ToChild] = msgspec.msgpack.Decoder(ToChild)
_to_parent: msgspec.msgpack.Decoder[ToParent] = msgspec.msgpack.Decoder(ToParent)


def packed(frame: Frame) -> bytes:
    body = _encode(frame)
    if len(body) > FRAME_BYTES_MAX:
        raise BrokenFrame(f"a frame of {len(body)} bytes exceeds the limit of {FRAME_BYTES_MAX}")
    return _LENGTH.pack(len(body)) + body


def length_of(header: bytes) -> int:
    """Return the body length from a frame's header. Raises `BrokenFrame` for an invalid length, before memory is allocated."""
    length: int = _LENGTH.unpack(header)[0]
    if not 0 < length <= FRAME_BYTES_MAX:
        raise BrokenFrame(f"invalid frame length: {length} bytes, expected 1 to {FRAME_BYTES_MAX}")
    return length


def from_parent(body: bytes) -> ToChild:
    return _to_child.decode(body)


def from_child(body: bytes) -> ToParent:
    try:
        return _to_parent.decode(body)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BrokenFrame(f"not a frame: {str(error)[:200]}") from None


def line(text: str) -> str:
    """Return a child's text as one line that is safe to show or log, with control characters replaced."""
    return "".join(
        character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text
    )


def printed(text: str) -> str:
    """Return a child's output with control characters replaced, except for newlines and the `\\r` of progress bars."""
    return "\n".join("\r".join(map(line, row.split("\r"))) for row in text.split("\n"))


def cost_s(size_bytes: int, count: int = 1) -> float:
    """Return the seconds that `count` frames with a total of `size_bytes` take at a child's maximum rates.

    The rates are `FRAMES_PER_S` and `BYTES_PER_S`.
    """
    return count / FRAMES_PER_S + size_bytes / BYTES_PER_S
