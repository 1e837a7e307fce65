"""The log of a conversation: its turns, each with a prompt, the agent's events, people's decisions and an outcome.

Turns are only appended, and one that has ended never changes. Each follows an earlier one, mostly the last. A turn that is
regenerated or edited stays, so the turns form a tree. All its branches have the same agent, as they have the same world.

    chats.py            stores the logs of a project
    chat_branches.py    finds the place of a client's history in them
    chat_order.py       decides which turn is next, and where a late answer stands
    chat_context.py     shows a log to its agent
    chat_views.py       shows it to its person
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from ..base.ids import capability_name
from ..errors import ErrorRecord
from ..runtime import codec
from .turn_log import EVENT_BYTES, Event, text_of

OVERHEAD_BYTES = 500  # Of a turn beside its texts.
GIVEN = "h-"  # Begins the ids of the turns of a given history.
WORKING, HELD, DONE, CANCELLED = "working", "held", "done", "cancelled"
WAITS = frozenset({"asking", "held", "scheduled"})
OPEN = WAITS | {"accepted", "working"}


class Output(msgspec.Struct, frozen=True, array_like=True):
    """All that an agent has said in a turn. `answer`, `extra` and `state` (`chat_history.py`) are encoded."""

    events: tuple[Event, ...] = ()
    usage: dict[str, int] = {}
    answer: bytes = b""
    extra: bytes = b""
    state: bytes = b""  # Only where it has changed.
    left_out: tuple[str, ...] = ()  # What the model has not got of the conversation's files.
    keeps_order: bool = False  # The agent has asked that no later turn overtakes this one.


class Position(NamedTuple):
    """An answer stands behind the prompt at `place`. That prompt's own answer has the rank 0, and late answers follow it."""

    place: int
    rank: int


class Pause(msgspec.Struct, frozen=True, array_like=True):
    """The output of a waiting turn, as the turns that have overtaken it see it."""

    position: Position
    output: Output


class Decision(msgspec.Struct, frozen=True, array_like=True):
    """The end of a wait for an approval."""

    decision: Literal["approved", "denied", "expired", "withdrawn"]
    by: str
    at_s: float
    capability: str
    tool_call: str


class Turn(msgspec.Struct, array_like=True):
    id: str
    prompt: str
    at: float
    state: str = "accepted"
    output: Output = Output()
    error: ErrorRecord | None = None  # That has ended it.
    has_waited: bool = False  # For a person or a time, or behind a turn that did.
    back: int = 1  # It follows the turn that is so many places before it.
    reach: int = 0  # The number of earlier turns that its client has shown, if it has left out the oldest.
    # Whether its agent gets tool calls with the history. It never changes: with other arguments an attempt is new work.
    is_detailed: bool = False
    key: str = ""  # Its idempotency key.
    run: str = ""  # Names the request of a front end that has sent it.
    decisions: tuple[Decision, ...] = ()
    rating: str = ""
    comment: str = ""  # Of the rating.
    effects: dict[str, str] = {}  # The names of those that any agent has begun for it, by their ids.
    # `chat_order.py` explains these fields.
    allows_background: bool = False  # Its plan lets it overtake other turns, and be overtaken.
    has_begun: bool = False
    is_in_background: bool = False
    pauses: tuple[Pause, ...] = ()
    moved_to: Position | None = None

    @property
    def said(self) -> str:
        """The answer as later turns remember it. That of a stopped turn is its text so far."""
        answer = codec.decode(self.output.answer) if self.output.answer else None
        if answer is None:
            return text_of(self.output.events)
        return answer if isinstance(answer, str) else msgspec.json.encode(answer).decode()

    @property
    def is_given(self) -> bool:
        return self.id.startswith(GIVEN)


class Chat(msgspec.Struct, array_like=True, tag="begun"):
    sender: str
    id: str
    agent: str  # By the name that people call it.
    address: str  # Of its last turn's recipient.
    title: str
    created_at: float
    changed_at: float
    is_temporary: bool = False
    turns: list[Turn] = []
    size_bytes: int = 0
    user: str = ""  # A digest of the name that a front end has for one of the people behind its key.
    # For lists, which read no turns:
    turn_count: int = 0
    state: str = ""
    usage: dict[str, int] = {}

    @property
    def key(self) -> str:
        """The key of its agent."""
        return self.address.partition("/")[2]

    def open_turns(self) -> list[Turn]:
        """A turn that was stopped while it waited may lie between them."""
        return [turn for turn in self.turns if turn.state in OPEN]

    def first_open(self) -> Turn | None:
        return next((turn for turn in self.turns if turn.state in OPEN), None)

    def branch(self, place: int | None = None) -> list[int]:
        """The places of the turns that lead to this one, or to the last, and its own."""
        found, place = [], len(self.turns) - 1 if place is None else place
        while place >= 0:
            found.append(place)
            place -= self.turns[place].back
        return found[::-1]


def size_of(turn: Turn) -> int:
    paused_bytes = sum(output_bytes(pause.output) for pause in turn.pauses)
    return OVERHEAD_BYTES + len(turn.prompt.encode()) + output_bytes(turn.output) + paused_bytes


def output_bytes(output: Output) -> int:
    events = sum(EVENT_BYTES + len(one.text.encode()) + len(one.extra) for one in output.events)
    return (
        events + len(output.answer) + len(output.extra) + len(output.state) + sum(map(len, output.left_out))
    )


def squeezed(text: str) -> str:
    """A text without white space, which front ends change."""
    return "".join(text.split())


def call_of(capability: str, arguments: Any, events: Sequence[Event]) -> str:
    """The id of the call without a result that waits for this; "" if that is not clear."""
    answered = {one.id for one in events if one.kind == "tool_result"}
    calls = [one for one in events if one.kind == "tool_call" and one.id not in answered]
    if len(calls) > 1 and capability:
        calls = [one for one in calls if capability_name(one.name).endswith(capability)]
    if len(calls) > 1 and isinstance(arguments, dict):
        calls = [one for one in calls if _is_part(msgspec.json.decode(one.text), arguments)]
    return calls[0].id if len(calls) == 1 else ""


def _is_part(given: Any, whole: Mapping[str, Any]) -> bool:
    return isinstance(given, dict) and all(whole.get(name) == value for name, value in given.items())
