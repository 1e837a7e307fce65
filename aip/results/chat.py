"""Result types for conversations, their turns, and the events of a turn (docs/guides/chat.md)."""

from __future__ import annotations

from typing import Any, Literal, NotRequired, Required, TypedDict

RATINGS = ("good", "bad")
# The prefixes that mark a failed tool's result in AIP, LangGraph and the Agents SDK.
FAILED_TOOL = ("error: ", "Error: ", "Error executing tool", "An error occurred while running the tool")


class ChatAgent(TypedDict):
    agent: str
    doc: str
    since_s: float


class MemoryItem(TypedDict):
    """An item of a person's memory. Its `kind` tells whether the person said it, an agent answered it, or a model noted it."""

    id: int
    text: str
    at: str
    kind: Literal["message", "reply", "fact"]
    is_replaced: bool  # True if a newer item has corrected or repeated this one.


class Interrupt(TypedDict):
    """An approval or a question for which a turn waits."""

    id: str
    question: str
    schema: dict[str, Any] | None
    kind: str
    agent: str
    capability: str
    arguments: Any
    approvers: list[str]
    mine: bool
    tool_call: str
    expires_at_s: float


class TurnOutcome(TypedDict):
    """The fields that a turn and its last event share."""

    turn: str
    state: str
    answer: Any
    usage: dict[str, int]
    error: dict[str, Any] | None
    interrupts: list[Interrupt]
    # Sentences that describe the parts of the attached files that the model did not get.
    left_out: NotRequired[list[str]]
    in_background: NotRequired[bool]  # The turn awaits approval, and later messages are answered meanwhile.
    overtaken: NotRequired[bool]  # True if another turn continued while this turn awaited approval.
    # A sentence that explains to the person what delays this turn: an earlier turn, an effect in doubt or a restore. Of a failed
    # or stopped turn, it says what the turn has done, or that it may have acted.
    notice: NotRequired[str]
    # The calls with effects that a failed or stopped turn has completed, each as the tool's name with its arguments.
    carried_out: NotRequired[list[str]]
    started_work: NotRequired[bool]  # True if the turn has sent a message or set a timer, for example.
    unprompted: NotRequired[bool]  # True if the agent has opened this turn, whose `prompt` is then empty.


class TurnEvent(TypedDict, total=False):
    """An event of a turn. Its `type` decides which other keys it has."""

    type: Required[str]
    cursor: Required[str]
    text: str
    id: str
    name: str
    arguments: Any
    result: str
    # The sources from a `knowledge` search, each with `title`, `file`, `page` or `section`, and `text`.
    citations: list[dict[str, Any]]
    files: list[str]  # The file links in a tool's result, which `chat.download` accepts.
    due_at_s: float
    turn: str
    state: str
    answer: Any
    usage: dict[str, int]
    error: dict[str, Any] | None
    interrupts: list[Interrupt]
    left_out: list[str]
    in_background: bool
    overtaken: bool
    started_work: bool
    unprompted: bool
    notice: str
    carried_out: list[str]
    repeated: list[str]  # The tools with side effects that were called again when the answer was regenerated.


class TurnView(TurnOutcome):
    conversation: str
    prompt: str
    at_s: float
    # The time of the last change of `state`. It is `at_s` once the turn's message is deleted.
    changed_at_s: float
    text: str
    events: list[TurnEvent]
    decisions: list[dict[str, Any]]
    rating: str  # `good`, `bad`, or empty.
    comment: str
    cursor: str


class ChatMessage(TypedDict):
    """The prompt of a turn, or its answer so far. A prompt has no `interrupts` and no `notice`."""

    role: Literal["user", "assistant"]
    text: str
    turn: str
    state: str
    interrupts: list[Interrupt]
    notice: str


class ConversationRow(TypedDict):
    conversation: str
    agent: str
    address: str
    title: str
    created_at_s: float
    changed_at_s: float
    turn_count: int
    state: str
    usage: dict[str, int]
    temporary: bool
    user: str  # A digest of the `user` field of the OpenAI API request that started the conversation, if any.


class ConversationView(ConversationRow):
    turns: list[TurnView]  # Turns are in the order in which they were sent.
    # Messages are in order of arrival, so a late answer may follow newer prompts.
    messages: list[ChatMessage]
