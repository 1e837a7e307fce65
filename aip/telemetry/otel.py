"""Converts a run's trace to OpenTelemetry spans, encodes them as OTLP/JSON, and exports them to a collector.

Spans follow the semantic conventions for generative AI (v1.41, status: development):

    node       span                               kind       operation
    run        invoke_workflow PLAN               INTERNAL   invoke_workflow
    task       task TASK                          INTERNAL   none: the conventions have no name for it
    attempt    invoke_agent AGENT                 INTERNAL   invoke_agent
    message    to an agent: same as an attempt
               to models.NAME: chat MODEL         CLIENT     chat
               to tools.NAME: execute_tool TOOL   INTERNAL   execute_tool, type extension
    effect     execute_tool EFFECT                INTERNAL   execute_tool, type function
    gate       gate TASK                          INTERNAL   none
    refusal, note                                 no span: an event on the parent node's span

Attributes that the conventions do not define begin with `aip.`. Spending uses `gen_ai.usage.…_tokens` where the conventions
define that kind of token, and otherwise `aip.spent.UNIT`. Prompts and answers come from transcripts, and are exported only on
request (`step_spans.py`).

A span's id is a hash of the run and the trace node, so exporting a run twice yields the same trace. OpenTelemetry requires
finished spans, so only ended nodes are exported. For a run in progress, a later export adds the missing spans. Their ids match
the parent ids in the earlier export.

https://github.com/open-telemetry/semantic-conventions/blob/v1.41.0/docs/gen-ai/gen-ai-agent-spans.md
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum
from itertools import islice
from typing import TYPE_CHECKING, Any

from ..base.system.extras import install_command
from ..errors import Unavailable, Undelivered, UsageError
from ..runtime.transcripts.trace_context import SCOPE, WAIT_CODES, span_id, trace_id as trace_id
from .trace import OPEN, Node, Trace, plan_agent

if TYPE_CHECKING:
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import ReadableSpan
    from opentelemetry.trace import SpanContext

TEXT_CHARS_MAX = 4_000  # Backends truncate longer attributes anyway, often in the middle of a character.
MODELS, TOOLS = "models.", "tools."  # The name prefixes of the agents for a plan's models and tools.
USAGE = {
    "input_tokens": "gen_ai.usage.input_tokens",
    "output_tokens": "gen_ai.usage.output_tokens",
    "cached_tokens": "gen_ai.usage.cache_read.input_tokens",
    "cache_write_tokens": "gen_ai.usage.cache_write.input_tokens",
}
# The conventions renamed this attribute after v1.41. Spans have both names, since dashboards may read either.
FORMER_NAMES = {USAGE["cache_write_tokens"]: "gen_ai.usage.cache_creation.input_tokens"}
# The conventions' names for the providers and clouds that AIP spells differently.
PROVIDER_NAMES = {
    "gemini": "gcp.gemini",
    "mistral": "mistral_ai",
    "xai": "x_ai",
    "azure": "azure.ai.openai",
    "vertex": "gcp.vertex_ai",
    "bedrock": "aws.bedrock",
}
FINE = frozenset({"succeeded", "skipped", "answered", "done", "approve", "waited"})
Value = str | bool | int | float


class SpanKind(IntEnum):
    """Kinds of spans, with their numbers in OTLP."""

    INTERNAL = 1
    CLIENT = 3


Shape = tuple[str, SpanKind, dict[str, Value]]  # Name, kind and attributes of a span.


@dataclass(frozen=True, slots=True)
class SpanEvent:
    name: str
    at_ns: int
    attributes: Mapping[str, Value]


@dataclass(frozen=True, slots=True)
class Span:
    trace_id: int  # 128 bits
    span_id: int  # 64 bits
    parent_id: int | None
    name: str
    kind: SpanKind
    start_ns: int
    end_ns: int
    attributes: Mapping[str, Value]
    events: tuple[SpanEvent, ...] = ()
    error: str | None = None  # None: no error.


def spans_of(trace: Trace) -> Iterator[Span]:
    """Yield the spans of all ended nodes, parents first."""
    yield from _below(trace, trace.root, None)


def _below(trace: Trace, node: Node, parent_id: int | None) -> Iterator[Span]:
    own_id = span_id(trace.run, node.id)
    if node.ended_at_s is not None and node.outcome != OPEN:
        yield _span(trace, node, own_id, parent_id, node.ended_at_s)
    for child in node.children:
        if child.kind not in ("refusal", "note"):
            yield from _below(trace, child, own_id)


def _span(trace: Trace, node: Node, own_id: int, parent_id: int | None, ended_at_s: float) -> Span:
    name, kind, attributes = _SHAPES[node.kind](trace, node)
    attributes["gen_ai.conversation.id"] = trace.run
    attributes["aip.outcome"] = node.outcome
    attributes |= spending(node.facts.get("spent") or {})
    error = None
    if (node.error or {}).get("code") in WAIT_CODES and node.kind == "message":
        attributes["aip.outcome"] = "waited"
    elif node.error is not None or node.outcome not in FINE:
        code = str((node.error or {}).get("code") or f"aip.{node.outcome}")
        attributes["error.type"] = code
        error = cut((node.error or {}).get("message") or code)
    events = tuple(_event(child) for child in node.children if child.kind in ("refusal", "note"))
    start_ns = nanoseconds(node.started_at_s)
    # If the clock was set back, the end precedes the start. Backends accept a zero-length span instead.
    end_ns = max(nanoseconds(ended_at_s), start_ns)
    return Span(
        trace_id(trace.run), own_id, parent_id, name, kind, start_ns, end_ns, attributes, events, error
    )


def _workflow(trace: Trace, node: Node) -> Shape:
    attributes: dict[str, Value] = {
        "gen_ai.operation.name": "invoke_workflow",
        "gen_ai.workflow.name": trace.plan,
        "aip.run.id": trace.run,
    }
    for fact in ("plan_digest", "submitted_by"):
        if node.facts.get(fact):
            attributes[f"aip.{fact}"] = str(node.facts[fact])
    return f"invoke_workflow {trace.plan}".rstrip(), SpanKind.INTERNAL, attributes


def _task(_: Trace, node: Node) -> Shape:
    facts = {key: node.facts.get(key) for key in ("generation", "units", "capability", "reason")}
    return f"task {node.name}", SpanKind.INTERNAL, {"aip.task": node.name, **_named(facts)}


def _gate(_: Trace, node: Node) -> Shape:
    facts = {key: node.facts.get(key) for key in ("question", "by", "note")}
    return f"gate {node.name}", SpanKind.INTERNAL, {"aip.task": node.name, **_named(facts)}


def _attempt(trace: Trace, node: Node) -> Shape:
    facts = node.facts
    agent = str(facts["agent"] or node.name)
    name, kind, attributes = shape_of_call(
        agent, f"{trace.run}.{agent}.{facts['replica']}", facts["capability"], node.id, trace
    )
    named = {key: facts.get(key) for key in ("task", "unit", "attempt", "lease", "replica", "generation")}
    return name, kind, attributes | _named(named)


def _message(trace: Trace, node: Node) -> Shape:
    recipient = str(node.facts["recipient"])
    agent = plan_agent(recipient, trace.run)[0]
    name, kind, attributes = shape_of_call(agent, recipient, node.name, node.id, trace)
    if recipient == node.facts["sender"]:
        name, kind, attributes = shape_of_tool(node.name, "function", node.id, {"aip.capability": node.name})
    return name, kind, {**attributes, "aip.sender": str(node.facts["sender"])}


def shape_of_call(
    agent: str, address: str, capability: object, call: str, trace: Trace | None = None
) -> Shape:
    """Return the span name, kind and attributes for a call to a model, a tool or another agent."""
    attributes: dict[str, Value] = {"aip.capability": str(capability or "")}
    if agent.startswith(MODELS):
        attributes["aip.model"] = name = agent.removeprefix(MODELS)
        provider, model = real_model(trace, name)
        operation = "embeddings" if capability == "embed" else "chat"
        attributes |= {"gen_ai.operation.name": operation, "gen_ai.request.model": model}
        attributes["gen_ai.provider.name"] = provider
        return f"{operation} {model}", SpanKind.CLIENT, attributes
    if agent.startswith(TOOLS):
        return shape_of_tool(str(capability), "extension", call, attributes | {"aip.tool_server": agent})
    attributes |= {"gen_ai.operation.name": "invoke_agent", "gen_ai.agent.name": agent}
    attributes["gen_ai.agent.id"] = address
    return f"invoke_agent {agent}", SpanKind.INTERNAL, attributes


def real_model(trace: Trace | None, name: str) -> tuple[str, str]:
    """Return the OpenTelemetry provider name and the provider's model name for a plan's model; `aip` and `name` if unknown."""
    entry = trace.models.get(name, {}) if trace else {}
    provider = entry.get("cloud") or entry.get("provider") or "aip"
    return PROVIDER_NAMES.get(provider, provider), entry.get("model") or name


def _effect(_: Trace, node: Node) -> Shape:
    return shape_of_tool(
        node.name, "function", str(node.facts["key"]), {"aip.agent": str(node.facts["agent"])}
    )


def shape_of_tool(name: str, kind: str, call: str, more: Mapping[str, Value]) -> Shape:
    attributes: dict[str, Value] = {
        "gen_ai.operation.name": "execute_tool",
        "gen_ai.tool.name": name,
        "gen_ai.tool.type": kind,
        "gen_ai.tool.call.id": call,
        **more,
    }
    return f"execute_tool {name}", SpanKind.INTERNAL, attributes


_SHAPES: dict[str, Any] = {
    "run": _workflow,
    "task": _task,
    "attempt": _attempt,
    "gate": _gate,
    "message": _message,
    "effect": _effect,
}


def _event(node: Node) -> SpanEvent:
    facts = {"outcome": node.outcome or None, "code": (node.error or {}).get("code"), **node.facts}
    name = f"aip.{node.kind}.{node.name}" if node.kind == "refusal" else f"aip.{node.name}"
    return SpanEvent(name, nanoseconds(node.started_at_s), _named(facts))


def spending(spent: Mapping[str, int]) -> dict[str, Value]:
    named: dict[str, Value] = {USAGE.get(unit, f"aip.spent.{unit}"): amount for unit, amount in spent.items()}
    return named | {FORMER_NAMES[name]: amount for name, amount in named.items() if name in FORMER_NAMES}


def _named(facts: Mapping[str, Any]) -> dict[str, Value]:
    """Convert `facts` to span attributes named `aip.KEY`. Values other than strings and numbers are encoded as JSON."""
    return {f"aip.{key}": _value(value) for key, value in facts.items() if value not in (None, "")}


def _value(value: Any) -> Value:
    if isinstance(value, bool | int | float):
        return value
    return cut(value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str))


def cut(text: object) -> str:
    whole = str(text)
    return whole if len(whole) <= TEXT_CHARS_MAX else f"{whole[: TEXT_CHARS_MAX - 1]}…"


def nanoseconds(at_s: float) -> int:
    # A float timestamp is precise to about 0.2 microseconds, so further digits would be noise.
    return round(at_s * 1e6) * 1_000


# OTLP/JSON --------------------------------------------------------------------------------------------------------------


STATUS_ERROR = 2


def otlp_document(spans: Iterable[Span], resource: Mapping[str, Value], version: str = "") -> dict[str, Any]:
    """Build the ExportTraceServiceRequest for these spans, in the JSON form that an OTLP/HTTP receiver accepts.

    The JSON mapping of OTLP 1 differs from protobuf's own in two places: ids are hex, and enums are numbers. 64-bit integers are
    text, as in all of protobuf's JSON (https://opentelemetry.io/docs/specs/otlp/#json-protobuf-encoding).
    """
    scope = {"name": SCOPE, **({"version": version} if version else {})}
    scoped = {"scope": scope, "spans": [_otlp_span(span) for span in spans]}
    return {
        "resourceSpans": [{"resource": {"attributes": _otlp_attributes(resource)}, "scopeSpans": [scoped]}]
    }


def _otlp_span(span: Span) -> dict[str, Any]:
    plain: dict[str, Any] = {
        "traceId": f"{span.trace_id:032x}",
        "spanId": f"{span.span_id:016x}",
        "name": span.name,
        "kind": int(span.kind),
        "startTimeUnixNano": str(span.start_ns),
        "endTimeUnixNano": str(span.end_ns),
        "attributes": _otlp_attributes(span.attributes),
    }
    if span.parent_id is not None:
        plain["parentSpanId"] = f"{span.parent_id:016x}"
    if span.events:
        plain["events"] = [_otlp_event(event) for event in span.events]
    if span.error is not None:
        plain["status"] = {"code": STATUS_ERROR, "message": span.error}
    return plain


def _otlp_event(event: SpanEvent) -> dict[str, Any]:
    return {
        "timeUnixNano": str(event.at_ns),
        "name": event.name,
        "attributes": _otlp_attributes(event.attributes),
    }


def _otlp_attributes(attributes: Mapping[str, Value]) -> list[dict[str, Any]]:
    return [{"key": key, "value": _otlp_value(value)} for key, value in attributes.items()]


def _otlp_value(value: Value) -> dict[str, Any]:
    match value:
        case bool():  # This must precede `int`, of which `bool` is a subclass.
            return {"boolValue": value}
        case int():
            return {"intValue": str(value)}
        case float():
            return {"doubleValue": value}
        case _:
            return {"stringValue": value}


# Export to a collector --------------------------------------------------------------------------------------------------


ENDPOINTS = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
# The SDK's default batch size: about 500 KB, well below the 4 MiB that collectors accept by default.
BATCH_SPANS_MAX = 512


class ExportFailed(Undelivered):
    """The collector did not accept the spans. It may have some of them; their ids make a repeat harmless."""

    code = "undelivered.export"
    retryable = True
    default_hint = (
        "check that an OpenTelemetry collector takes OTLP over HTTP at that address (mostly port 4318)"
    )


def collector_endpoint(environment: Mapping[str, str]) -> str:
    """Return the collector's address from the environment. Raises `UsageError` if none is set."""
    for name in ENDPOINTS:
        if environment.get(name):
            return environment[name]
    raise UsageError(
        "no OpenTelemetry collector is set",
        hint=f"set {ENDPOINTS[-1]}, for example to http://localhost:4318",
    )


def export_spans(spans: Iterable[Span], resource: Mapping[str, Value], environment: Mapping[str, str]) -> int:
    """Send all spans to the collector, and return their number. Raises `UsageError`, `Unavailable`, `ExportFailed`.

    OpenTelemetry's own exporter (extra `otel`) reads headers, certificates, compression and time-out from OpenTelemetry's
    environment variables. Without an endpoint there nothing is sent.
    """
    place = collector_endpoint(environment)
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource
        from opentelemetry.sdk.trace.export import SpanExportResult
    except ImportError as error:
        raise Unavailable(
            f"sending spans needs OpenTelemetry's exporter: {error}",
            hint=install_command("otel"),
        ) from None
    # The user's OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES override AIP's resource attributes.
    whole = Resource.create(dict(resource)).merge(OTELResourceDetector().detect())
    exporter = OTLPSpanExporter()
    sent, left = 0, iter(spans)
    try:
        while batch := list(islice(left, BATCH_SPANS_MAX)):
            if exporter.export([_readable(span, whole) for span in batch]) is not SpanExportResult.SUCCESS:
                raise ExportFailed(
                    f"{place} did not take the spans; only the first {sent} were exported", sent=sent
                )
            sent += len(batch)
    finally:
        exporter.shutdown()  # type: ignore[no-untyped-call]
    return sent


def _readable(span: Span, resource: Resource) -> ReadableSpan:
    """Convert a span to the SDK's type directly, since SDK-created spans would get random ids and the current time."""
    from opentelemetry.sdk.trace import Event, ReadableSpan
    from opentelemetry.sdk.util.instrumentation import InstrumentationScope
    from opentelemetry.trace import SpanKind as Kind, Status, StatusCode

    status = Status() if span.error is None else Status(StatusCode.ERROR, span.error)
    return ReadableSpan(
        span.name,
        context=_context(span.trace_id, span.span_id),
        parent=None if span.parent_id is None else _context(span.trace_id, span.parent_id),
        resource=resource,
        attributes=dict(span.attributes),
        events=[Event(event.name, dict(event.attributes), event.at_ns) for event in span.events],
        kind=Kind.CLIENT if span.kind is SpanKind.CLIENT else Kind.INTERNAL,
        status=status,
        start_time=span.start_ns,
        end_time=span.end_ns,
        instrumentation_scope=InstrumentationScope(SCOPE),
    )


def _context(trace: int, span: int) -> SpanContext:
    from opentelemetry.trace import SpanContext, TraceFlags

    return SpanContext(trace, span, is_remote=False, trace_flags=TraceFlags(TraceFlags.SAMPLED))
