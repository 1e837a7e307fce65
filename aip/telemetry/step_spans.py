"""Converts the steps of transcripts (docs/guides/debugging.md) to OpenTelemetry spans.

A step may already have a span in the run's trace, because the audit log recorded its message. The step then adds its attributes
to that span. Every other step becomes a new span below its attempt.

Work other than a task, such as a chat turn, gets its own trace (`runtime/transcripts/trace_context.py`). That trace has one
span for the work, with a child span for each attempt. It also holds everything that the work caused.

Prompts, answers, arguments and results are included only on request, as OpenTelemetry's conventions require. They are encoded
as JSON, with strings cut at `TEXT_CHARS_MAX`. The span of a model request omits the input that an earlier request already had.
So the export grows linearly with the number of requests. `aip.continues_step` names that earlier request, and `aip.transcript`
and `aip.step` give the place of a span in its transcript.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from ..runtime.transcripts.trace_context import WAIT_CODES, TraceContext, span_id
from .otel import (
    MODELS,
    Span,
    SpanKind,
    Value,
    cut,
    nanoseconds,
    real_model,
    shape_of_call,
    shape_of_tool,
    spans_of,
    spending,
    trace_id,
)
from .trace import Json, Node, Trace

CONTENT_CHARS_MAX = 32_000  # The maximum length of a content attribute.
SLACK_S = 0.001  # Times in the audit log are rounded.


def spans_with_steps(trace: Trace, transcripts: Iterable[Json], *, content: bool = False) -> Iterator[Span]:
    """Yield the spans of a trace, together with those of the finished steps in these transcript views."""
    steps = _StepSpans(trace, content)
    for transcript in transcripts:
        steps.add(transcript)
    yield from steps.placed()


class _StepSpans:
    def __init__(self, trace: Trace, content: bool) -> None:
        self.spans: list[Span] = []
        self.more: dict[int, dict[str, Value]] = {}  # Extra attributes for the trace's own spans, by span id.
        self._trace = trace
        # Maps the span id of each turn to the trace id and attributes that this span and its descendants get.
        self._turns: dict[int, tuple[int, dict[str, str]]] = {}
        # A `CAPABILITY:KEY` string for each step outside of tasks, such as a chat turn's. An effect in the audit log with such
        # a key duplicates that step.
        self._effect_keys: set[str] = set()
        self._parents: dict[int, int | None] = {}
        self._call_ids: dict[int, str] = {}  # Tool call ids by step number, for the current transcript.
        self._content = content
        self._messages: dict[str, Node] = {}
        # Attempt nodes, keyed by RUN/TASK/UNIT/GENERATION.ATTEMPT.
        self._attempts: defaultdict[str, list[Node]] = defaultdict(list)
        for node in trace.root.walk():
            facts = node.facts
            self._parents |= {self._id(child.id): self._id(node.id) for child in node.children}
            if node.kind == "message":
                self._messages[node.id] = node
            elif node.kind == "attempt":
                name = f"{trace.run}/{facts['task']}/{facts['unit']}/{facts['generation']}.{facts['attempt']}"
                self._attempts[name].append(node)

    def add(self, transcript: Json) -> None:
        context, self._call_ids = (
            TraceContext.parse(transcript.get("trace", "")),
            _call_ids(transcript["steps"]),
        )
        if context is None or context.trace_id == trace_id(self._trace.run):
            parents = {
                attempt["number"]: self._parent(transcript, attempt) for attempt in transcript["attempts"]
            }
        else:
            parents = self._turn(transcript, context)
            self._effect_keys |= {f"{step['capability']}:{step['key']}" for step in transcript["steps"]}
        for step in transcript["steps"]:
            self._name_waits(step, parents)
            # Skip a waiting step: it will run again, and a backend would keep only the first span with its id.
            if step["ended_at_s"] is not None and step["state"] != "waiting":
                self._step(transcript, step, parents[step["attempt"]])

    def _name_waits(self, step: Json, attempts: Mapping[int, Node]) -> None:
        """Add the id of the step's tool call to the spans of the step's earlier tries.

        Each of those tries ended by asking for approval.
        """
        call_id = self._call_ids.get(step["number"])
        for approval in step["approvals"] if call_id else ():
            asked = {**step, "started_at_s": 0.0, "ended_at_s": approval["asked_at_s"]}
            for node in (child for attempt in attempts.values() for child in attempt.children):
                if node.error and node.error["code"] in WAIT_CODES and self._is_same(node, asked):
                    self.more[self._id(node.id)] = {
                        "aip.step": step["number"],
                        "gen_ai.tool.call.id": str(call_id),
                    }
                    break

    def placed(self) -> Iterator[Span]:
        """Yield all spans, each assigned to the trace of the turn that caused it."""
        spans = {span.span_id: span for span in (*spans_of(self._trace), *self.spans)}
        # An effect of a chat turn has two spans: one from its step, and one from the audit log. Drop the audit log's span,
        # since it has no link to the chat turn.
        for node in self._trace.root.children:
            if node.kind == "effect" and node.facts["key"] in self._effect_keys:
                spans.pop(self._id(node.id), None)
        parents = self._parents | {id: span.parent_id for id, span in spans.items()}
        is_service = bool(self._turns) and not self._attempts
        for id, span in spans.items():
            attributes, above = {**span.attributes, **self.more.get(id, {})}, id
            while above and above not in self._turns:
                above = parents.get(above) or 0
            trace, of_turn = self._turns.get(above, (span.trace_id, {}))
            if above or is_service:
                # By default the conversation id is the run's id. That is right for the spans of tasks, but not for this span.
                del attributes["gen_ai.conversation.id"]
            yield replace(span, trace_id=trace, attributes=attributes | of_turn)

    def _turn(self, transcript: Json, context: TraceContext) -> dict[int, Node]:
        """Add the spans of work that is not a task, such as a chat turn. Return its attempts' nodes by attempt number."""
        nodes, retry, started_s = {}, 0, None
        for attempt in transcript["attempts"]:
            own_id, parent_id = context.span_ids(transcript["id"], retry)
            self._turns[own_id] = context.trace_id, context.attributes(transcript["person"])
            started_s, number = started_s or attempt["started_at_s"], attempt["number"]
            more: dict[str, Value] = {"aip.transcript": transcript["id"]}
            if attempt["ended_at_s"] is not None and not _waits(attempt):
                name, kind, attributes = shape_of_call(
                    transcript["agent"], attempt["address"], transcript["capability"], ""
                )
                whole = {**attempt, "started_at_s": started_s}
                self._span(own_id, parent_id, name, kind, attributes | more, whole)
                retry, started_s = retry + 1, None
            # The audit log may also yield a span for the message that started this attempt. Give the attempt's span the same
            # id, so that it replaces that span now or in a later export.
            id = f"message/{attempt['message']}"
            nodes[number] = self._messages.get(id) or Node("message", id, "", attempt["started_at_s"])
            self._parents[self._id(id)] = own_id
            if attempt["state"] != "running":
                self._span(self._id(id), own_id, f"attempt {number}", SpanKind.INTERNAL, more, attempt)
        return nodes

    def _parent(self, transcript: Json, attempt: Json) -> Node:
        """Return the trace node of an attempt, creating the node and its span if the trace has none."""
        existing = self._messages.get(f"message/{attempt['message']}")
        named = self._attempts.get(attempt["name"], [])
        above = next((node for node in reversed(named) if node.started_at_s <= attempt["started_at_s"]), None)
        is_own = above and (above.facts["agent"], above.facts["capability"]) == (
            transcript["agent"],
            transcript["capability"],
        )
        existing = existing or (above if is_own else None)
        attributes: dict[str, Value] = {"aip.transcript": transcript["id"]}
        if existing is not None:
            self.more.setdefault(self._id(existing.id), {}).update(attributes)
            return existing
        node = Node("message", f"{transcript['id']}/attempt/{attempt['number']}", "", attempt["started_at_s"])
        name, kind, named_by = shape_of_call(
            transcript["agent"], attempt["address"], transcript["capability"], node.id
        )
        if attempt["state"] != "running":
            self._span(
                self._id(node.id),
                self._id((above or self._trace.root).id),
                name,
                kind,
                named_by | attributes,
                attempt,
            )
        return node

    def _step(self, transcript: Json, step: Json, parent: Node) -> None:
        id = f"{transcript['id']}/step/{step['number']}"
        more: dict[str, Value] = {"aip.transcript": transcript["id"], "aip.step": step["number"]}
        if step["approvals"]:
            more["aip.approval"] = step["approvals"][-1]["decision"]
        if step["kind"] == "model":
            agent = MODELS + step["agent"].removeprefix(MODELS)
            name, kind, attributes = shape_of_call(
                agent, step["address"], step["capability"], id, self._trace
            )
            more |= self._of_model(step)
        elif step["kind"] in ("call", "effect"):
            if step["kind"] == "effect" or step["agent"] == transcript["agent"]:
                name, kind, attributes = shape_of_tool(step["capability"], "function", step["key"], {})
            else:
                name, kind, attributes = shape_of_call(
                    step["agent"], step["address"], step["capability"], step["key"]
                )
            if call_id := self._call_ids.get(step["number"]):
                more["gen_ai.tool.call.id"] = call_id
            if self._content:
                more["gen_ai.tool.call.arguments"] = _json(step["request"])
                more["gen_ai.tool.call.result"] = _json(step["result"])
        else:
            name = f"{step['kind']} {step['capability'] or step['name']}"
            kind, attributes = SpanKind.INTERNAL, {}
        same = next((child for child in parent.children if self._is_same(child, step)), None)
        if same is None:
            self._span(self._id(id), self._id(parent.id), name, kind, attributes | more, step)
        else:
            self.more.setdefault(self._id(same.id), {}).update(more)

    def _is_same(self, node: Node, step: Json) -> bool:
        """Return whether a message or effect node of the trace matches this step, and is not yet matched to another."""
        is_alike = (
            node.kind == "effect"
            if step["kind"] == "effect"
            else node.facts.get("recipient") == step["address"]
        )
        return (
            is_alike
            and node.kind in ("message", "effect")
            and node.name == step["capability"]
            and step["started_at_s"] - SLACK_S <= node.started_at_s <= step["ended_at_s"] + SLACK_S
            and "aip.step" not in self.more.get(self._id(node.id), {})
        )

    def _of_model(self, step: Json) -> dict[str, Value]:
        usage = {unit: amount for unit, amount in step["usage"].items() if unit != "tokens"}
        attributes, answer = spending(usage), step["result"] if isinstance(step["result"], dict) else None
        if answer and answer.get("instead_of"):
            provider, model = real_model(self._trace, str(answer.get("model")))
            attributes |= {"gen_ai.provider.name": provider, "gen_ai.response.model": model}
        if self._content and step["capability"] != "embed":
            messages = step["request"].get("messages")
            inputs = (
                [_message(item) for item in messages if isinstance(item, dict)]
                if isinstance(messages, list)
                else []
            )
            attributes["gen_ai.input.messages"] = _json(inputs)
            if step["continues"]:
                attributes["aip.continues_step"] = step["continues"]["step"]
            if answer is not None:
                output = {
                    "role": "assistant",
                    "content": answer.get("text"),
                    "tool_calls": answer.get("tool_calls"),
                }
                attributes["gen_ai.output.messages"] = _json(
                    [{**_message(output), "finish_reason": answer.get("finish")}]
                )
        return attributes

    def _span(
        self, id: int, parent_id: int, name: str, kind: SpanKind, attributes: dict[str, Value], record: Json
    ) -> None:
        """Add the span of a step or an attempt.

        Its error message may quote the conversation, so it is included only if content is exported.
        """
        run, error = self._trace.run, None
        attributes |= {"gen_ai.conversation.id": run, "aip.outcome": record["state"]}
        if (record["error"] or record["state"] == "interrupted") and not _waits(record):
            attributes["error.type"] = error = (
                record["error"]["code"] if record["error"] else f"aip.{record['state']}"
            )
            if self._content and record["error"]:
                error = cut(record["error"]["message"])
        start_ns = nanoseconds(record["started_at_s"])
        end_ns = max(start_ns, nanoseconds(record["ended_at_s"] or 0.0))
        ids = trace_id(run), id, parent_id or None
        self.spans.append(Span(*ids, name, kind, start_ns, end_ns, attributes, (), error))

    def _id(self, node: str) -> int:
        return span_id(self._trace.run, node)


def _waits(ended: Json) -> bool:
    return bool(ended["error"]) and ended["error"]["code"] in WAIT_CODES


def _call_ids(steps: Iterable[Json]) -> dict[int, str]:
    """Map step numbers to the ids of the model's tool calls that those steps execute.

    A step matches the first unmatched call of its tool with the same arguments, or else the only unmatched call of that tool.
    """
    # The tool calls of the model's latest answer, by parent step, newest last.
    open_calls: dict[int | None, list[Json]] = {}
    ids = {}
    for step in steps:
        if step["kind"] == "model" and isinstance(step["result"], dict) and step["result"].get("tool_calls"):
            open_calls.pop(step["parent"], None)
            open_calls[step["parent"]] = list(step["result"]["tool_calls"])
        elif step["kind"] == "call":
            names = _letters(step["capability"]), _letters(step["agent"] + step["capability"])
            named = [
                (calls, call)
                for calls in reversed(open_calls.values())
                for call in calls
                if _letters(call["name"]) in names
            ]
            equal = [(calls, call) for calls, call in named if _has_arguments(step, call)]
            if equal or len(named) == 1:
                calls, call = (equal or named)[0]
                calls.remove(call)
                ids[step["number"]] = call["id"]
    return ids


def _letters(name: str) -> str:
    """Reduce a name to lower-case letters and digits, since tools and capabilities use different separators."""
    return re.sub(r"[\W_]", "", name.lower())


def _has_arguments(step: Json, call: Json) -> bool:
    """Return whether a step has all arguments of a call. It may have more, since frameworks add a tool's defaults."""
    try:
        return bool(json.loads(call["arguments"] or "{}").items() <= step["request"].items())
    except AttributeError, RecursionError, TypeError, ValueError:
        return False


def _message(message: Json) -> dict[str, Any]:
    """Convert a chat message to the conventions' format. Images and files are represented only by their type."""
    content, role = message.get("content"), message.get("role")
    if role == "tool":
        return {
            "role": role,
            "parts": [{"type": "tool_call_response", "id": message.get("tool_call_id"), "response": content}],
        }
    parts: list[dict[str, Any]] = []
    for part in content if isinstance(content, list) else [content] if content else []:
        item = part if isinstance(part, dict) else {"type": "text", "text": part}
        parts.append(
            {"type": "text", "content": item.get("text")}
            if item.get("type") == "text"
            else {"type": item.get("type")}
        )
    calls = message.get("tool_calls")
    for call in calls if isinstance(calls, list) else ():
        function = call.get("function", call) if isinstance(call, dict) else None
        if isinstance(function, dict):
            named = {
                "id": call.get("id"),
                "name": function.get("name"),
                "arguments": function.get("arguments"),
            }
            parts.append({"type": "tool_call", **named})
    return {"role": role, "parts": parts}


def _json(value: Any) -> str:
    """Encode a value as valid JSON with long strings cut. If it is still too long, encode only its size."""
    whole = json.dumps(_shortened(value), ensure_ascii=False)
    return whole if len(whole) <= CONTENT_CHARS_MAX else json.dumps({"left_out_chars": len(whole)})


def _shortened(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _shortened(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_shortened(item) for item in value]
    return cut(value) if isinstance(value, str) else value
