"""Result types for the transcripts of durable work (docs/guides/transcripts.md)."""

from __future__ import annotations

from typing import Any, TypedDict


class TranscriptSummary(TypedDict):
    """The metadata of a transcript, without any prompts, answers or other content."""

    id: str
    agent: str
    address: str
    capability: str
    run: str
    task: str
    project: str
    person: str
    is_private: bool
    state: str
    error_code: str | None
    started_at_s: float
    updated_at_s: float
    kept_until_s: float | None
    children: list[str]
    # The time from start to end, including waits, or None while the work is unfinished.
    duration_s: float | None
    steps_total: int
    failed_tools: int
    usage: dict[str, int]
    # The requests that bypassed the guard, each with `what`, `why`, `is_refused` and `at_s`.
    ungoverned: list[dict[str, Any]]


class TranscriptRow(TranscriptSummary):
    readable: bool
    preview: str  # The start of the prompt or arguments, or empty if the transcript is not `readable`.


class TranscriptPage(TypedDict):
    """A page of transcripts. `next` is the `before` argument for the next page, or None on the last page."""

    transcripts: list[TranscriptRow]
    next: str | None
    damaged: list[str]


class StepView(TypedDict):
    number: int
    parent: int | None  # The number of the enclosing step, whose function started this step, if any.
    kind: str
    name: str
    agent: str
    address: str
    capability: str
    key: str
    attempt: int
    tries: int
    started_at_s: float
    ended_at_s: float | None
    state: str
    dropped: bool
    request: Any
    continues: dict[str, int] | None
    result: Any
    # The result, annotated with its Python types. None unless the `whole` transcript was requested.
    typed: Any
    is_stream: bool
    error: dict[str, Any] | None
    usage: dict[str, int] | None
    labels: list[str]
    approvals: list[dict[str, Any]]


class TranscriptView(TranscriptSummary):
    version: int
    arguments: Any
    result: Any
    error: dict[str, Any] | None
    attempts: list[dict[str, Any]]
    steps: list[StepView]
    rating: str  # `good` or `bad` if the turn's person has rated it, or else empty.
    comment: str
    # The ids of the OpenTelemetry trace, the parent span and the conversation, joined by hyphens.
    trace: str
