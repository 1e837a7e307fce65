"""The log of a conversation: its turns, each with a prompt, the agent's events, people's decisions and an outcome.

Turns are only appended, and a turn never changes after it has ended. Each turn has an earlier turn as its parent, usually the
previous one. Regenerating or editing a turn adds a sibling and keeps the original, so the turns form a tree. All branches share
one agent, since the effects of every branch happened in the same outside world.

    related module      what it does
    chats.py            stores the logs of a project
    chat_branches.py    matches a client's history to a stored log
    chat_order.py       decides which turn is next, and where a late answer is placed
    chat_context.py     builds the history that the agent receives
    chat_views.py       formats a log for clients
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from ..base.ids import capability_name
from ..errors import ErrorRecord
from ..runtime import codec
from .turn_log import EVENT_BYTES, Event, text_of

OVERHEAD_BYTES = 500  # The size that is counted for a turn in addition to its texts.
GIVEN = "h-"  # The id prefix of turns from a history that a client supplied.
WORKING, HELD, DONE, CANCELLED = "working", "held", "done", "cancelled"
WAITS = frozenset({"asking", "held", "scheduled"})
OPEN = WAITS | {"accepted", "working"}


class Output(msgspec.Struct, frozen=True, array_like=True):
    """An agent's output in one turn. `answer`, `state` and `extra` (fields to send back to the model's vendor) are encoded."""

    events: tuple[Event, ...] = ()
    usage: dict[str, int] = {}
    answer: bytes = b""
    extra: bytes = b""
    state: bytes = b""  # The agent's state, only if it changed in this turn.
    left_out: tuple[str, ...] = ()  # The parts of the conversation's files that the model did not receive.
    # True if the agent has requested that no later turn run before this one has ended.
    keeps_order: bool = False


class Position(NamedTuple):
    """The position of an answer in a conversation. The answer comes after the prompt of `chat.turns[place]`.

    Several answers can follow one prompt, and `rank` orders them. Rank 0 is the answer to that prompt. Higher ranks are late
    answers to earlier prompts.
    """

    place: int
    rank: int


class Pause(msgspec.Struct, frozen=True, array_like=True):
    """A copy of the output that a waiting turn has produced so far. Turns that run during the wait see it in their history."""

    position: Position
    output: Output


class Decision(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of an approval request."""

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
    error: ErrorRecord | None = None  # The error that ended the turn.
    # True if the turn waited for a person or a timer, or was queued behind such a turn.
    has_waited: bool = False
    back: int = 1  # The number of positions from this turn back to its parent turn.
    reach: int = 0  # If the client omitted the oldest turns: the number of turns that it did send.
    # Whether the history for this turn includes tool calls. It is stored with the turn, because a retry must get the same
    # history to be recognized as the same durable work.
    is_detailed: bool = False
    key: str = ""  # The turn's idempotency key.
    run: str = ""  # The id of the front end's request that sent the turn.
    decisions: tuple[Decision, ...] = ()
    rating: str = ""
    comment: str = ""  # The comment that came with the rating.
    effects: dict[str, str] = {}  # The names of the effects that any agent began for this turn, by effect id.
    # True if the plan lets turns of this conversation overtake each other. This turn may then run while earlier turns wait, and
    # later turns may run while it waits. `chat_order.py` explains this field and the following ones.
    allows_background: bool = False
    has_begun: bool = False
    is_in_background: bool = False
    pauses: tuple[Pause, ...] = ()
    moved_to: Position | None = None
    opened_by: str = ""  # The address of the agent that wrote the prompt; "" if the person did.
    request: str = (
        ""  # The id of the first turn that has answered the same request, if this one answers it again.
    )

    @property
    def said(self) -> str:
        """The text of the answer, as later turns see it. If the turn has no final answer, the text streamed so far."""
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
    agent: str  # The name by which users address the agent.
    address: str  # The address to which the last turn was sent.
    title: str
    created_at: float
    changed_at: float
    is_temporary: bool = False
    turns: list[Turn] = []
    size_bytes: int = 0
    # A digest of the end user's name, as sent by a front end whose users share one API key.
    user: str = ""
    # These summary fields let a listing avoid reading the turns.
    turn_count: int = 0
    state: str = ""
    usage: dict[str, int] = {}
    # True if the person has asked for a temporary chat. A front end's chat is temporary only because the front end stores it.
    is_unremembered: bool = False

    @property
    def key(self) -> str:
        """The key part of the agent's address."""
        return self.address.partition("/")[2]

    def open_turns(self) -> list[Turn]:
        """Return the turns that have not ended. Ended turns may lie between them, since a queued turn can be cancelled."""
        return [turn for turn in self.turns if turn.state in OPEN]

    def first_open(self) -> Turn | None:
        return next((turn for turn in self.turns if turn.state in OPEN), None)

    def branch(self, place: int | None = None) -> list[int]:
        """Return the indexes of the turns from the root to `place`, which defaults to the last turn."""
        places, place = [], len(self.turns) - 1 if place is None else place
        while place >= 0:
            places.append(place)
            place -= self.turns[place].back
        return places[::-1]


def size_of(turn: Turn) -> int:
    paused_bytes = sum(output_bytes(pause.output) for pause in turn.pauses)
    return OVERHEAD_BYTES + len(turn.prompt.encode()) + output_bytes(turn.output) + paused_bytes


def output_bytes(output: Output) -> int:
    events = sum(EVENT_BYTES + len(event.text.encode()) + len(event.extra) for event in output.events)
    return (
        events + len(output.answer) + len(output.extra) + len(output.state) + sum(map(len, output.left_out))
    )


def squeezed(text: str) -> str:
    """Remove all white space from a text, for comparison, since front ends alter it."""
    return "".join(text.split())


def call_of(capability: str, arguments: Any, events: Sequence[Event]) -> str:
    """Return the id of the unanswered tool call in `events` that matches `capability` and `arguments`.

    Return "" unless there is exactly one such call.
    """
    answered = {event.id for event in events if event.kind == "tool_result"}
    calls = [event for event in events if event.kind == "tool_call" and event.id not in answered]
    if len(calls) > 1 and capability:
        calls = [call for call in calls if capability_name(call.name).endswith(capability)]
    if len(calls) > 1 and isinstance(arguments, dict):
        calls = [call for call in calls if _is_part(msgspec.json.decode(call.text), arguments)]
    return calls[0].id if len(calls) == 1 else ""


def _is_part(given: Any, whole: Mapping[str, Any]) -> bool:
    return isinstance(given, dict) and all(whole.get(name) == value for name, value in given.items())
