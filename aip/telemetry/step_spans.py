"""The steps of transcripts (docs/guides/transcripts.md) as OpenTelemetry spans, within the trace of their run.

A step that the trace has already, as a message from the audit log, adds its attributes to that span. All others are new spans
below their attempt. Work that the trace lacks, such as a call to a service, gets a span for each attempt.

Prompts, answers, arguments and results are attributes only on request, as the conventions want it: JSON, whose texts are cut at
`TEXT_CHARS_MAX`. The input of a model is what its request adds to an earlier one, so that bytes grow with a loop's length.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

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
    span_id,
    spans_of,
    spending,
    trace_id,
)
from .trace import Node, Trace

Json = Mapping[str, Any]

CONTENT_CHARS_MAX = 32_000  # Of one attribute.
SLACK_S = 0.001  # Times in the audit log are rounded.


def spans_with_steps(trace: Trace, transcripts: Iterable[Json], *, content: bool = False) -> Iterator[Span]:
    """The spans of a trace, and those of the ended steps in these views of transcripts."""
    steps = _Steps(trace, content)
    for transcript in transcripts:
        steps.add(transcript)
    for span in spans_of(trace):
        more = steps.more.get(span.span_id)
        yield span if more is None else replace(span, attributes={**span.attributes, **more})
    yield from steps.spans


class _Steps:
    def __init__(self, trace: Trace, content: bool) -> None:
        self.spans: list[Span] = []
        self.more: dict[int, dict[str, Value]] = {}  # Attributes for spans of the trace, by their ids.
        self._trace = trace
        self._content = content
        self._messages: dict[str, Node] = {}
        self._attempts: defaultdict[str, list[Node]] = defaultdict(list)  # By the run's name for them.
        for node in trace.root.walk():
            facts = node.facts
            if node.kind == "message":
                self._messages[node.id] = node
            elif node.kind == "attempt":
                name = f"{trace.run}/{facts['task']}/{facts['unit']}/{facts['generation']}.{facts['attempt']}"
                self._attempts[name].append(node)

    def add(self, transcript: Json) -> None:
        parents = {one["number"]: self._parent(transcript, one) for one in transcript["attempts"]}
        for step in transcript["steps"]:
            if step["ended_at_s"] is not None:
                self._step(transcript, step, parents[step["attempt"]])

    def _parent(self, transcript: Json, attempt: Json) -> Node:
        """The node of an attempt at a piece of work; a new one, with its span, if the trace has none."""
        found = self._messages.get(f"message/{attempt['message']}")
        named = self._attempts.get(attempt["name"], [])
        above = next((one for one in reversed(named) if one.started_at_s <= attempt["started_at_s"]), None)
        is_own = above and (above.facts["agent"], above.facts["capability"]) == (
            transcript["agent"],
            transcript["capability"],
        )
        found = found or (above if is_own else None)
        attributes: dict[str, Value] = {"aip.transcript": transcript["id"]}
        if found is not None:
            self.more.setdefault(self._id(found.id), {}).update(attributes)
            return found
        node = Node("message", f"{transcript['id']}/attempt/{attempt['number']}", "", attempt["started_at_s"])
        name, kind, named_by = shape_of_call(
            transcript["agent"], attempt["address"], transcript["capability"], node.id
        )
        if attempt["state"] != "running":
            self._span(node.id, above or self._trace.root, name, kind, named_by | attributes, attempt)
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
            if self._content:
                more["gen_ai.tool.call.arguments"] = _json(step["request"])
                more["gen_ai.tool.call.result"] = _json(step["result"])
        else:
            name = f"{step['kind']} {step['capability'] or step['name']}"
            kind, attributes = SpanKind.INTERNAL, {}
        same = next((one for one in parent.children if self._is_same(one, step)), None)
        if same is None:
            self._span(id, parent, name, kind, attributes | more, step)
        else:
            self.more.setdefault(self._id(same.id), {}).update(more)

    def _is_same(self, node: Node, step: Json) -> bool:
        """Whether a message or an effect of the trace is this step, and no other step's yet."""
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
            given = (
                [_message(one) for one in messages if isinstance(one, dict)]
                if isinstance(messages, list)
                else []
            )
            attributes["gen_ai.input.messages"] = _json(given)
            if step["continues"]:
                attributes["aip.continues_step"] = step["continues"]["step"]
            if answer is not None:
                told = {
                    "role": "assistant",
                    "content": answer.get("text"),
                    "tool_calls": answer.get("tool_calls"),
                }
                attributes["gen_ai.output.messages"] = _json(
                    [{**_message(told), "finish_reason": answer.get("finish")}]
                )
        return attributes

    def _span(
        self, id: str, parent: Node, name: str, kind: SpanKind, attributes: dict[str, Value], one: Json
    ) -> None:
        """Add the span of a step or an attempt. An error's message may repeat what was said, and counts as content."""
        run, error = self._trace.run, None
        attributes |= {"gen_ai.conversation.id": run, "aip.outcome": one["state"]}
        if one["state"] in ("failed", "interrupted"):
            attributes["error.type"] = error = one["error"]["code"] if one["error"] else f"aip.{one['state']}"
            if self._content and one["error"]:
                error = cut(one["error"]["message"])
        start_ns = nanoseconds(one["started_at_s"])
        end_ns = max(start_ns, nanoseconds(one["ended_at_s"] or 0.0))
        ids = trace_id(run), self._id(id), self._id(parent.id)
        self.spans.append(Span(*ids, name, kind, start_ns, end_ns, attributes, (), error))

    def _id(self, node: str) -> int:
        return span_id(self._trace.run, node)


def _message(message: Json) -> dict[str, Any]:
    """A message of a chat in the conventions' form. Pictures and files are named by their type alone."""
    content, role = message.get("content"), message.get("role")
    if role == "tool":
        return {
            "role": role,
            "parts": [{"type": "tool_call_response", "id": message.get("tool_call_id"), "response": content}],
        }
    parts: list[dict[str, Any]] = []
    for part in content if isinstance(content, list) else [content] if content else []:
        told = part if isinstance(part, dict) else {"type": "text", "text": part}
        parts.append(
            {"type": "text", "content": told.get("text")}
            if told.get("type") == "text"
            else {"type": told.get("type")}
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
    """JSON that stays valid: long texts in it are cut, and a value that is still too long is replaced by its size."""
    whole = json.dumps(_shortened(value), ensure_ascii=False)
    return whole if len(whole) <= CONTENT_CHARS_MAX else json.dumps({"left_out_chars": len(whole)})


def _shortened(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _shortened(one) for key, one in value.items()}
    if isinstance(value, list):
        return [_shortened(one) for one in value]
    return cut(value) if isinstance(value, str) else value
