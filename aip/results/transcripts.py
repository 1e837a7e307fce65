"""Result types for the transcripts of durable work (docs/guides/debugging.md)."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict


class TranscriptSummary(TypedDict):
    """The metadata of a transcript, without any prompts, answers or other content."""

    id: str
    agent: str
    address: str
    capability: str
    run: str
    task: str
    project: str
    person: str  # Empty for the platform's owner without a credential.
    is_private: bool  # Whether the work is a conversation, or a conversation has asked for it.
    state: str  # `running`, `waiting`, `interrupted`, `succeeded` or `failed`.
    error_code: str | None
    started_at_s: float  # All times are seconds since 1970.
    updated_at_s: float
    kept_until_s: float | None
    children: list[str]  # The addresses to which the work has delegated.
    # The time from start to end, including waits, or None while the work is unfinished.
    duration_s: float | None
    steps_total: int
    failed_tools: int  # Refused calls count too.
    # The `input_tokens`, `output_tokens`, `cached_tokens`, `cache_write_tokens`, `tokens` and `usd_micro` of its own model calls.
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
    kind: str  # `model`, `memory`, `call`, `tell`, `effect` or `step`.
    name: str
    agent: str  # This field and the next two name the callee.
    address: str
    capability: str
    key: str  # The idempotency key.
    attempt: int  # This field and the times describe the step's last try.
    tries: int
    started_at_s: float
    ended_at_s: float | None
    state: str  # `open` (unanswered), `waiting`, `cancelled` by the code, `succeeded` or `failed`.
    dropped: bool  # Whether a retry or a redo has discarded this step, to ask it again.
    corrected: NotRequired[bool]  # This is set if a person has given the result in a redo.
    from_record: NotRequired[
        bool
    ]  # This is set if a repeat has got the recorded result of its business key, and has not acted.
    request: Any  # The arguments.
    # Unless `whole` was requested, a model's request omits unchanged fields, and the first `messages` messages of this `step`.
    continues: dict[str, int] | None
    result: Any
    # The result, annotated with its Python types. None unless the `whole` transcript was requested.
    typed: Any
    is_stream: bool  # Whether `result` lists the parts of a stream. A model's answer is whole instead.
    error: dict[str, Any] | None
    usage: dict[str, int] | None
    labels: list[str]
    # Each has `question`, `approvers`, `asked_at_s`, `by`, the `comment` of a denial, and a `decision`: `waiting`, `approved`,
    # `denied` or `expired`.
    approvals: list[dict[str, Any]]
    where: NotRequired[str]  # The author's line that has begun the step, while the step is `open`.


class TranscriptView(TranscriptSummary):
    version: int
    arguments: Any
    result: Any  # A stream has no result.
    error: dict[str, Any] | None
    # Each has `number`, `state`, times, `error`, and `parted`: the step at which it diverged from the earlier records.
    attempts: list[dict[str, Any]]
    steps: list[StepView]
    rating: str  # `good` or `bad` if the turn's person has rated it, or else empty.
    comment: str
    # The ids of the OpenTelemetry trace, the parent span and the conversation, joined by hyphens.
    trace: str
