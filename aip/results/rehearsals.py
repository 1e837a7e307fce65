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
    """One execution of a turn: the recorded original, a rerun with the changed version, or a rerun with the unchanged one."""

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
    # The ids, numbers and names in the recorded calls that came from a person or a tool.
    facts: list[str]
    # How each rerun (`rehearsed`, `control`) differs from the recorded turn. This field is present only if the turn's content
    # is hidden from the caller.
    differences: NotRequired[dict[str, list[list[Any]]]]
