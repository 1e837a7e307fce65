"""A transcript as plain JSON, for commands, programs, the gateway and the console (docs/guides/debugging.md). Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.ids import levels_below
from ...errors import ApprovalDenied, ApprovalNeeded, ErrorRecord, InputNeeded, InvalidPayload, Sleeping
from ...runtime import codec
from ...runtime.guard.approval import Grants
from ...runtime.guard.correction import corrections
from ...runtime.transcripts import lifetime
from ...runtime.transcripts.index import agent_name
from ...runtime.transcripts.step_log import Log
from ...runtime.transcripts.trace_context import TraceContext
from ...runtime.transcripts.transcript import (
    EMBED,
    Attempt,
    Step,
    StepBegun,
    StepEnded,
    Transcript,
    decode_entry,
)
from ...runtime.transcripts.typed_values import tree_of, without_types
from ...runtime.waits import approval_in

if TYPE_CHECKING:
    from ...results.transcripts import StepView, TranscriptSummary, TranscriptView

Json = dict[str, Any]

VERSION = 1
UNITS = ("input_tokens", "output_tokens", "cached_tokens", "cache_write_tokens", "tokens", "usd_micro")
# The size limit for the complete model requests in one view. Their total grows quadratically with an agent loop's length.
WHOLE_BYTES_MAX = 256 * 2**20
WAIT_CODES = (ApprovalNeeded.code, InputNeeded.code, Sleeping.code)


@dataclass(slots=True)
class _Try:
    attempt: int
    at_s: float


def view(log: Log, *, whole: bool = False) -> TranscriptView:
    """Return a transcript's summary, attempts and steps.

    Unless `whole` is true, each model request shows only what it adds to an earlier request.
    """
    transcript, attempt = Transcript(), 0
    tries: defaultdict[int, list[_Try]] = defaultdict(list)
    for entry in map(decode_entry, log.entries):
        transcript.apply(entry)
        if isinstance(entry, Attempt):
            attempt += 1
        elif isinstance(entry, StepBegun):
            tries[entry.number].append(_Try(attempt, entry.at_s))
    if whole:
        _check_whole(log, transcript)
    outcome, first = transcript.outcome, next(iter(transcript.attempts), None)
    granted = Grants.in_labels(log.work.labels)
    return {
        "version": VERSION,
        **summary(log, transcript),  # type: ignore[typeddict-item]  # The summary lacks the optional totals.
        "rating": "",
        "comment": "",
        "trace": TraceContext.of(log.work).as_text(),
        "arguments": _value(first.arguments if first else None),
        "result": _value(outcome.result if outcome else None),
        "error": _error(outcome.error if outcome else None),
        "attempts": [_attempt(transcript, index) for index in range(len(transcript.attempts))],
        "steps": [
            _step(transcript, step, tries[number], granted, whole)
            for number, step in sorted(transcript.steps.items())
        ],
    }


def summary(log: Log, transcript: Transcript | None = None) -> TranscriptSummary:
    """Return a transcript's row for a list, without message content. `log` must be complete, with its references resolved."""
    transcript = transcript or Transcript(map(decode_entry, log.entries))
    work, outcome = log.work, transcript.outcome
    has_ended = log.state not in ("running", "waiting")
    targets = {step.begun.target for step in transcript.steps.values()}
    return {
        "id": work.id,
        "agent": agent_name(work.agent),
        "address": work.agent,
        "capability": work.capability,
        "run": work.run,
        "task": work.labels.get("task", "") if lifetime.is_of_task(work) else "",
        "project": work.tenant or "default",
        "person": work.person,
        "is_private": work.is_private,
        "state": log.state,
        "error_code": outcome.error.code if outcome and outcome.error else None,
        "started_at_s": log.started_s,
        "updated_at_s": log.touched_s,
        "kept_until_s": lifetime.shown_until_s(log),
        "children": sorted(
            called for called in targets if levels_below(called) is not None and called != work.agent
        ),
        "duration_s": max(0.0, log.touched_s - log.started_s) if has_ended else None,
        "steps_total": len(transcript.steps),
        "failed_tools": sum(map(_is_failed_tool, transcript.steps.values())),
        "usage": _sum(filter(None, map(_usage, transcript.steps.values()))),
        "ungoverned": [msgspec.structs.asdict(request) for request in transcript.ungoverned.values()],
    }


def _is_failed_tool(step: Step) -> bool:
    """Return whether a top-level tool step failed. Nested steps are ignored: their parent failed too, or handled the error."""
    is_tool = step.begun.kind != "model" and not (step.begun.lane or "").startswith("#")
    return bool(is_tool and step.ended and step.ended.error and step.ended.error.code not in WAIT_CODES)


def _attempt(transcript: Transcript, index: int) -> Json:
    attempt, outcome = transcript.attempts[index], transcript.outcomes.get(index)
    without = "running" if index == len(transcript.attempts) - 1 else "interrupted"
    return {
        "number": index + 1,
        "address": attempt.agent,
        "message": attempt.message,
        "name": attempt.name,
        "is_retry": attempt.is_retry,
        "started_at_s": attempt.at_s,
        "ended_at_s": outcome.at_s if outcome else None,
        "state": outcome.state if outcome else without,
        "error": _error(outcome.error if outcome else None),
        "parted": outcome.parted if outcome else "",
    }


def _step(transcript: Transcript, step: Step, tries: list[_Try], granted: Grants, whole: bool) -> StepView:
    begun, ended, continues = step.begun, step.ended, None
    if begun.kind == "model" and begun.capability != EMBED and not whole:
        added = transcript.addition(step)
        request = _value(msgspec.msgpack.encode({"messages": added.messages, **added.fields}))
        continues = {"step": added.base, "messages": added.kept} if added.base else None
    else:
        request = codec.as_json(transcript.request(step))
    error = ended.error if ended else None
    waits = error is not None and error.code in WAIT_CODES
    state = "open" if ended is None else "waiting" if waits else "failed" if error else "succeeded"
    result = result_of(begun, ended) if ended else None
    typed = tree_of(result) if begun.kind in ("step", "effect", "update") else None
    shown: StepView = {
        "number": begun.number,
        "parent": int(begun.lane[1:]) if begun.lane and begun.lane.startswith("#") else None,
        "kind": begun.kind,
        "name": begun.name,
        "agent": agent_name(begun.target),
        "address": begun.target,
        "capability": begun.capability,
        "key": begun.key,
        "attempt": tries[-1].attempt,
        "tries": len(tries),
        "started_at_s": tries[-1].at_s,
        "ended_at_s": ended.at_s if ended else None,
        "state": "cancelled" if step.cancelled_s is not None and state in ("open", "waiting") else state,
        "dropped": step.is_dropped,
        "request": request,
        "continues": continues,
        "result": codec.as_json(result if typed is None else without_types(typed)),
        "typed": codec.as_json(typed) if whole else None,
        "is_stream": bool(ended and ended.is_stream),
        "error": _error(error),
        "usage": _usage(step),
        "labels": list(ended.labels) if ended else [],
        "approvals": _approvals(step, granted),
    }
    if shown["state"] == "open" and begun.values and begun.values.where:
        shown["where"] = begun.values.where
    if step.is_corrected:
        shown["corrected"] = True
    if ended and ended.is_from_record:
        shown["from_record"] = True
    return shown


def _outcomes(step: Step) -> list[StepEnded]:
    return [*step.earlier, step.ended] if step.ended else step.earlier


def result_of(begun: StepBegun, ended: StepEnded) -> Any:
    result = None if ended.result is None else codec.decode(ended.result)
    return result[-1] if result and ended.is_stream and begun.kind == "model" else result


def _usage(step: Step) -> dict[str, int] | None:
    """Return the usage of a model step over all its tries, including failed ones, or None for any other step."""
    if step.begun.kind != "model":
        return None
    return _sum(told["usage"] for outcome in _outcomes(step) if (told := told_by(step.begun, outcome)))


def told_by(begun: StepBegun, ended: StepEnded) -> Json | None:
    """Return a step's result, or a failed step's error details, if that value is a dict with a `usage` dict. Else return None."""
    payload = ended.error.details if ended.error else result_of(begun, ended)
    return payload if isinstance(payload, dict) and isinstance(payload.get("usage"), dict) else None


def _sum(usages: Iterable[Mapping[str, Any]]) -> dict[str, int]:
    total = dict.fromkeys(UNITS, 0)
    for usage in usages:
        for unit in UNITS:
            if isinstance(amount := usage.get(unit), int):
                total[unit] += amount
    return total


def _approvals(step: Step, granted: Grants) -> list[Json]:
    """Return the approvals that a step requested, each with its decision.

    A step runs again after it has waited for an approval. The decision is inferred from the outcome of that next try.
    """
    by_digest: dict[str, Json] = {}
    waiting: Json | None = None
    for outcome in _outcomes(step):
        error = outcome.error
        request = approval_in(error)
        if error and error.code == ApprovalDenied.code and waiting is not None:
            by = error.details.get("by")
            waiting["decision"], waiting["by"] = ("denied", [by]) if by else ("expired", [])
            waiting["comment"] = error.details.get("comment", "")
        elif waiting is not None and (error is None or request is not None):
            # The step continued, so assume approval. This is reset below if the step asks for the same approval again.
            waiting["decision"] = "approved"
        waiting = None
        if request is not None:
            by = list(granted.approvers(request.digest))
            entry = {
                "question": request.question,
                "approvers": list(request.approvers),
                "asked_at_s": outcome.at_s,
            }
            waiting = by_digest.setdefault(request.digest, entry)
            waiting |= {"decision": "approved" if by else "waiting", "by": by, "comment": ""}
    for edit in corrections(granted):
        if edit.digest in by_digest:
            decision = "refused" if edit.reopened in by_digest else "corrected"
            by_digest[edit.digest] |= {
                "decision": decision,
                "by": [edit.by],
                "comment": edit.in_words(),
            }
    return list(by_digest.values())


def _check_whole(log: Log, transcript: Transcript) -> None:
    sizes = {0: 0}
    for number, step in sorted(transcript.steps.items()):
        if step.begun.kind == "model":
            sizes[number] = sizes.get(transcript.addition(step).base, 0) + len(step.begun.request)
    if sum(sizes.values()) > WHOLE_BYTES_MAX:
        raise InvalidPayload(
            f"{log.work.id} has too much model input: up to {sum(sizes.values())} bytes, the limit is {WHOLE_BYTES_MAX}",
            hint="read it without `whole`: each request then shows only what it adds to an earlier request",
        )


def _value(encoded: bytes | None) -> Any:
    return codec.as_json(codec.decode(encoded)) if encoded else None


def _error(error: ErrorRecord | None) -> Json | None:
    if error is None:
        return None
    details = codec.as_json(error.details)
    return {"code": error.code, "message": error.message, "hint": error.hint, "details": details}
