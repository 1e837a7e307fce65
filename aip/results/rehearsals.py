"""Recorded turns, and what a changed folder made of them."""

from typing import Any, Literal, NotRequired, TypedDict


class RehearsedCall(TypedDict):
    """A call of a tool, an effect or a message."""

    capability: str
    arguments: Any
    writes: bool
    verdict: Literal["allowed", "approval", "refused"]
    rule: str  # Behind the verdict, if a rule is.
    is_on_record: bool  # Whether the recorded turn has an answer to it.
    is_approximate: bool  # That answer is to a call with other free text.


class RehearsalSide(TypedDict):
    """One course of a turn."""

    answer: Any
    error: dict[str, str] | None  # `code` and `message`.
    usage: dict[str, int]  # Of its model calls: `tokens`, `usd_micro`.
    calls: list[RehearsedCall]
    blocked: list[str]  # Attempts of its code to act by itself, each with its line.


class RehearsalCase(TypedDict):
    transcript: str
    agent: str
    prompt: str
    rating: Any  # As in the transcript's row.
    skipped: str  # Why it has no `rehearsed`; else empty.
    recorded: RehearsalSide
    rehearsed: RehearsalSide | None
    control: RehearsalSide | None  # The unchanged version once more, for a sample.
    facts: list[
        str
    ]  # The ids, numbers and names in its recorded calls that the turn has from a person or a tool.
    # For a caller who may count this turn and not read it: those of `rehearsed` and `control`, whose sides have only `usage`.
    differences: NotRequired[dict[str, list[list[Any]]]]
