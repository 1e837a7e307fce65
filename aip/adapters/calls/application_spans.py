"""Adds an application's OpenTelemetry spans to the trace of the durable work that creates them.

A replay runs the code again, and so creates its spans again. AIP drops the duplicates, as Temporal does.

    how a span ends                                 what AIP does
    It ends in code that an earlier attempt ran.    Drops it, since that attempt already exported it.
    The work is suspended inside the span.          Drops it, since the next attempt creates it again with the same id.
    It ends in any other way.                       Exports it.

AIP drops a span by never ending it, so no exporter gets it. AIP also adds a root span for the work, through the application's
own tracer provider, and removes resolved secrets from each span of a turn. Spans outside of turns are not changed.
"""

from __future__ import annotations

import functools
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from types import ModuleType
from typing import Any

from opentelemetry import trace
from opentelemetry.context import Context

from ...errors import AIPError
from ...redaction import RESOLVED, redacted
from ...runtime.current_turn import current_turn
from ...runtime.durable.attempt_trace import TRACERS, AttemptTrace
from ...runtime.durable.branches import running_serial
from ...runtime.guard.credential import person_of
from ...runtime.transcripts.index import agent_name
from ...runtime.transcripts.trace_context import SCOPE, WAIT_CODES, TraceContext, span_id

PLACES_MAX = (
    100_000  # The maximum number of (parent, name) pairs tracked per attempt. Further spans get random ids.
)
ON_END = "aip_on_end"  # The span attribute that holds the callback that decides whether to end the span.
IS_OF_TURN = "aip_is_of_turn"

_WORK_IDS: ContextVar[_FixedIds | None] = ContextVar("span_ids_of_work", default=None)


def install(module: ModuleType) -> None:
    """Patch `opentelemetry.sdk.trace`. A span processor is not enough: it can neither choose an id nor withhold a span."""
    start, end = module.Tracer.start_span, module.Span.end

    def start_span(
        self: Any,
        name: str,
        context: Context | None = None,
        kind: trace.SpanKind = trace.SpanKind.INTERNAL,
        attributes: Any = None,
        links: Any = (),
        start_time: int | None = None,
        *given: Any,
        **options: Any,
    ) -> Any:
        ids, on_end = _WORK_IDS.get(), None
        turn: Any = None if ids else current_turn()
        attempt: AttemptTrace | None = getattr(getattr(turn, "recording", None), "trace", None)
        if attempt is not None:
            spans = attempt.spans = attempt.spans or _Spans(attempt)
            context, serial = spans.context_for(self, context), running_serial()
            ids = spans.ids_for(turn, name, context, serial)
            on_end = functools.partial(spans.end, turn, serial)
            attributes = {**spans.attributes, **(attributes or {})}
            # Use AIP's conversation id, since pydantic-ai generates a different one in each attempt.
            if chat := attempt.work.labels.get("conversation"):
                attributes["gen_ai.conversation.id"] = chat
            if (position := attempt.position(serial)).attempt < attempt.attempt:
                start_time = _nanoseconds(max(position.at_s, attempt.started_s))
        elif hasattr(turn, "envelope") and (caller := TraceContext.parse(turn.envelope.trace)):
            attributes = {**caller.attributes(person_of(turn.envelope.credential)), **(attributes or {})}
            parent = trace.get_current_span(context).get_span_context()
            if parent.trace_id != caller.trace_id and not parent.is_remote:
                context = _below(self, caller.trace_id, caller.parent_id, context)
        if ids is not None:
            if ids.parent_id:
                context = _below(self, ids.trace_id, ids.parent_id, context)
            self = _TracerWithIds(self, ids)
        span = start(self, name, context, kind, attributes, links, start_time, *given, **options)
        if on_end is not None and span.is_recording():
            setattr(span, ON_END, on_end)
        if turn is not None and span.is_recording():
            setattr(span, IS_OF_TURN, True)
        return span

    def end_span(self: Any, end_time: int | None = None) -> None:
        if RESOLVED.spellings and hasattr(self, IS_OF_TURN) and self.is_recording():
            _remove_secrets(self)
        if on_end := getattr(self, ON_END, None):
            setattr(self, ON_END, lambda *_: None)  # A retained span must not keep its turn alive.
            on_end(self, functools.partial(end, self, end_time or time.time_ns()))
        else:
            end(self, end_time)

    module.Tracer.start_span = functools.wraps(start)(start_span)
    module.Span.end = functools.wraps(end)(end_span)
    TRACERS.append(_Spans)


def _remove_secrets(span: Any) -> None:
    """Filter a span that has not ended. The SDK has no public way to change an event, or a status that is set."""
    span.update_name(redacted(span.name))
    if (attributes := redacted(given := dict(span.attributes))) is not given:
        span.set_attributes(attributes)
    span._status = trace.Status(span.status.status_code, redacted(span.status.description))
    for event in span.events:
        event._name = redacted(event.name)
        if (attributes := redacted(given := dict(event.attributes or {}))) is not given:
            event._attributes = attributes


class _FixedIds:
    """An `IdGenerator` for one span."""

    def __init__(self, trace_id: int, span_id: int, parent_id: int = 0) -> None:
        self.trace_id, self.span_id, self.parent_id = trace_id, span_id, parent_id

    def generate_trace_id(self) -> int:
        return self.trace_id

    def generate_span_id(self) -> int:
        return self.span_id

    def is_trace_id_random(self) -> bool:
        return False


class _TracerWithIds:
    """Wraps a tracer to replace its id generator. Copying would fail: OpenInference's tracer is a proxy that cannot be copied."""

    def __init__(self, tracer: Any, ids: _FixedIds) -> None:
        self._tracer, self.id_generator = tracer, ids

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tracer, name)


class _Spans:
    """Tracks the spans that the application creates during one attempt."""

    def __init__(self, attempt: AttemptTrace) -> None:
        self._attempt = attempt
        self.attributes = attempt.context.attributes(attempt.work.person)
        # The span that is current when the attempt starts may belong to an earlier caller.
        self._inherited = trace.get_current_span().get_span_context()
        self._counts: Counter[str] = Counter()
        self._cut_off: list[Callable[[], None]] = []
        # The ids of spans that already have an exported child. This covers only graphs that resume from a checkpoint.
        self._parents: set[int] = set()
        self._waits = self._is_closed = False
        self._root = self._start_root(trace.get_tracer(SCOPE))

    def _start_root(self, tracer: trace.Tracer) -> trace.Span:
        attempt, work = self._attempt, self._attempt.work
        attributes = {
            "gen_ai.operation.name": "invoke_agent",
            "gen_ai.agent.name": agent_name(work.agent),
            "gen_ai.agent.id": work.agent,
            "aip.capability": work.capability,
            "aip.transcript": work.id,
            **self.attributes,
        }
        name, start_ns = f"invoke_agent {agent_name(work.agent)}", _nanoseconds(attempt.started_s)
        token = _WORK_IDS.set(_FixedIds(attempt.context.trace_id, attempt.span_id, attempt.parent_id))
        try:
            return tracer.start_span(name, Context(), attributes=attributes, start_time=start_ns)
        finally:
            _WORK_IDS.reset(token)

    def context_for(self, tracer: trace.Tracer, context: Context | None) -> Context | None:
        """Return the trace context for a new span.

        If the application has set a parent span, keep that parent. Otherwise the parent is the root span of the durable work.
        """
        # The global tracer provider records nothing, so start the root span with the application's own tracer.
        if not self._root.get_span_context().is_valid:
            self._root = self._start_root(tracer)
        parent = trace.get_current_span(context).get_span_context()
        if parent.is_valid and parent != self._inherited:
            return context
        return trace.set_span_in_context(self._root, context)

    def ids_for(self, turn: Any, name: str, context: Context | None, serial: int) -> _FixedIds | None:
        """Return span ids that are the same in every attempt, so that child spans exported before a wait keep a valid parent.

        `serial` is the number of the running step. Returns None once too many spans are tracked.
        """
        if len(self._counts) >= PLACES_MAX:
            return None
        attempt, parent = self._attempt, trace.get_current_span(context).get_span_context()
        position = attempt.position(serial)
        place = f"{attempt.span_id}/{parent.span_id}/{position.step}/{position.attempt}/{(turn.keys.scope().name, name)}"
        if self._is_checkpointed(turn, parent):
            place += f"/{attempt.attempt}"
        self._counts[place] += 1
        return _FixedIds(attempt.context.trace_id, span_id(place, str(self._counts[place])))

    def _is_checkpointed(self, turn: Any, parent: trace.SpanContext) -> bool:
        """Return whether a span is inside a graph that resumes from a checkpoint. Such spans get new ids in each attempt."""
        return getattr(turn.keys.adapter, "keeps_threads", False) and parent.span_id != self._attempt.span_id

    def end(self, turn: Any, serial: int, span: Any, send: Callable[[], None]) -> None:
        attempt, is_checkpointed = (
            self._attempt,
            self._is_checkpointed(turn, span.parent or trace.INVALID_SPAN_CONTEXT),
        )
        error = None if self._is_closed else turn.stopped or sys.exception()
        if self._waits or attempt.is_answered:
            return
        if (
            is_checkpointed and span.context.span_id in self._parents
        ):  # A child of this span was exported. So export this span too, even if a wait interrupted it.
            self._parents.remove(span.context.span_id)
            if _is_wait(error):
                span.set_status(trace.StatusCode.OK)
        elif error is not None and (error is turn.stopped or _is_wait(error)):
            self._cut_off.append(send)
            return
        elif not self._is_closed and attempt.position(serial).attempt < attempt.attempt:
            return
        if is_checkpointed and span.parent:
            self._parents.add(span.parent.span_id)
        send()

    def close(self, error: BaseException | None) -> None:
        """End the attempt's root span, unless the work is suspended and will continue later.

        The span gets the code of `error` but not its message, which may quote the conversation.
        """
        cut_off, self._cut_off, self._waits = self._cut_off, [], _is_wait(error)
        self._is_closed = True
        if self._waits or self._attempt.is_answered:
            return
        for send in cut_off:
            send()
        if isinstance(error, AIPError):
            self._root.set_attribute("error.type", error.code)
            self._root.set_status(trace.Status(trace.StatusCode.ERROR, error.code))
        self._root.end()


def _below(tracer: Any, trace_id: int, parent_id: int, context: Context | None) -> Context:
    """Return a trace context whose parent is a span in another process.

    The sampling decision is derived from `trace_id`, so both processes make the same decision.
    """
    is_sampled = tracer.sampler.should_sample(Context(), trace_id, "").decision.is_sampled()
    parent = trace.SpanContext(trace_id, parent_id, True, trace.TraceFlags(is_sampled))
    return trace.set_span_in_context(trace.NonRecordingSpan(parent), context)


def _is_wait(error: BaseException | None) -> bool:
    return isinstance(error, AIPError) and error.code in WAIT_CODES


def _nanoseconds(at_s: float) -> int:
    """Convert a span's start time to nanoseconds, capped at now, since a test clock may be ahead of the SDK's."""
    return min(round(at_s * 1e6) * 1_000, time.time_ns())
