"""Result types that compare recorded turns with their rehearsal under changed code."""

from typing import Any, Literal, NotRequired, TypedDict


class RehearsedCall(TypedDict):
    """A call of a tool, an effect or a message."""

    capability: str
    arguments: Any
    writes: bool
    verdict: Literal["allowed", "approval", "refused"]
    rule: str  # The rule that caused the verdict, if any.
    is_on_record: bool  # True if the recorded turn has an answer for this call.
    is_approximate: bool  # True if the recorded answer belongs to a call that differs in its free text.


class RehearsalSide(TypedDict):
    """One execution of a turn: as recorded, as rehearsed, or as a control."""

    answer: Any
    error: dict[str, str] | None  # The error's `code` and `message`.
    usage: dict[str, int]  # The usage of the turn's model calls: `tokens`, `usd_micro`.
    calls: list[RehearsedCall]
    # The I/O that the code tried directly and that was blocked, each with its source line.
    blocked: list[str]


class RehearsalCase(TypedDict):
    transcript: str
    agent: str
    prompt: str
    rating: Any  # The person's rating of the turn, as in its transcript.
    skipped: str  # The reason why the turn was not rehearsed, or empty.
    recorded: RehearsalSide
    rehearsed: RehearsalSide | None
    control: RehearsalSide | None  # A rerun with the unchanged version, only for turns in the sample.
    # The ids, numbers and names that a person or a tool supplied and that the recorded calls use.
    facts: list[str]
    # Present only if the caller may see this turn's statistics but not its content. Under the keys `rehearsed` and `control`,
    # it lists how each of these executions differs from the recorded turn.
    differences: NotRequired[dict[str, list[list[Any]]]]
