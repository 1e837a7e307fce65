"""Endpoints that speak Responses and Messages, for `scripted_server.py`.

    fake = FAKES["messages"](Say(calls=(("add", {"a": 1, "b": 2}),)), Say("3"))
    with scripted(fake) as server: ...

The vendors' own packages are the judges: each request must fit their types of parameters, and each answer and event is read by
their models before it is sent. A request that breaks a rule of the vendor gets a 400, and its fault is kept in `refused`.
"""

from __future__ import annotations

import collections.abc
import functools
import json
import re
import types
import typing
import uuid
from collections.abc import Iterator
from typing import Any, ClassVar

import anthropic.types
import openai.types.responses
import typing_extensions
from anthropic.types import message_create_params
from openai.types.responses import response_create_params
from pydantic import TypeAdapter
from scripted_server import Raw, Reply, Say

# Of each answer: 100 tokens of prompt, of which 60 are read from the cache and 30 written to it, and 20 of output.
TOKENS = 120
hints = functools.cache(typing_extensions.get_type_hints)
adapter = functools.cache(TypeAdapter)


def fits(value: Any, kind: Any) -> bool:
    """Whether a JSON value has a package's type. pydantic would skip unknown keys, and the items of an `Iterable`."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin in (typing.Union, types.UnionType):
        return any(fits(value, one) for one in arguments)
    if origin is typing.Literal:
        return value in arguments
    if typing_extensions.is_typeddict(kind):
        if not isinstance(value, dict):
            return False
        fields = hints(kind)
        marked = hints(kind, include_extras=True)
        required = {name for name, one in marked.items() if typing.get_origin(one) is typing.Required}
        return required <= value.keys() <= fields.keys() and all(
            fits(value[name], fields[name]) for name in value
        )
    if origin is dict:
        return isinstance(value, dict) and all(fits(one, arguments[1]) for one in value.values())
    if origin in (list, collections.abc.Iterable, collections.abc.Sequence) or "SequenceNotStr" in str(
        origin
    ):
        return isinstance(value, list) and all(fits(one, arguments[0]) for one in value)
    return isinstance(kind, type) and isinstance(value, int | float if kind is float else kind)


def sse(events: list[dict[str, Any]]) -> bytes:
    return "".join(
        f"event: {one['type']}\ndata: {json.dumps(one, ensure_ascii=False)}\n\n" for one in events
    ).encode()


def halves(text: str) -> tuple[str, str]:
    return text[: len(text) // 2], text[len(text) // 2 :]


def fresh(prefix: str) -> str:
    return f"{prefix}_{uuid.uuid4().hex}"


class Fake:
    """Says the entries of a script in turn, again and again, and reasons before each."""

    api: ClassVar[str]
    parameters: ClassVar[tuple[Any, Any]]  # Of a request that is not streamed, and of one that is.
    answer_type: ClassVar[Any]
    event_type: ClassVar[Any]

    def __init__(self, *script: Say, thinks: bool = True) -> None:
        self.script = script
        self.thinks = thinks
        self.said: list[list[dict[str, Any]]] = []  # The parts of each answer.
        self.refused: list[str] = []

    def __call__(self, request: dict[str, Any]) -> Reply | Raw:
        streamed = bool(request.get("stream"))
        typed = fits(request, self.parameters[streamed])
        if (
            fault := next(self.faults(request), "")
            if typed
            else "the request does not fit the package's types"
        ):
            self.refused.append(fault)
            return Reply({"type": "error", "error": {"type": "invalid_request_error", "message": fault}}, 400)
        document = self.document(self.script[len(self.said) % len(self.script)])
        adapter(self.answer_type).validate_python(document)
        if not streamed:
            return Reply(document)
        events = list(self.events(document))
        for event in events:
            if event["type"] != "ping":  # The package skips it by its name.
                adapter(self.event_type).validate_python(event)
        return Raw(sse(events), "text/event-stream")

    def faults(self, request: dict[str, Any]) -> Iterator[str]:
        raise NotImplementedError

    def document(self, say: Say) -> dict[str, Any]:
        raise NotImplementedError

    def events(self, document: dict[str, Any]) -> Iterator[dict[str, Any]]:
        raise NotImplementedError


class Messages(Fake):
    api = "messages"
    parameters = (
        message_create_params.MessageCreateParamsNonStreaming,
        message_create_params.MessageCreateParamsStreaming,
    )
    answer_type = anthropic.types.Message
    event_type = anthropic.types.RawMessageStreamEvent

    def faults(self, request: dict[str, Any]) -> Iterator[str]:
        if json.dumps(request).count('"cache_control"') > 4:
            yield "A maximum of 4 blocks with cache_control may be provided."
        waiting: list[str] = []
        seen: list[str] = []
        for message in request["messages"]:
            blocks = message["content"]
            if not blocks or any(one["type"] == "text" and not one["text"].strip() for one in blocks):
                yield "text content blocks must be non-empty"
            if [one.get("tool_use_id") for one in blocks[: len(waiting)]] != waiting:
                yield "tool_use ids were found without tool_result blocks immediately after"
            waiting = [one["id"] for one in blocks if one["type"] == "tool_use"]
            seen += waiting
            own = [said for said in self.said if any(one.get("id") in waiting for one in said)]
            thoughts = [one for one in blocks if "thinking" in one["type"]]
            if (own and blocks != own[0]) or not all(
                any(one in said for said in self.said) for one in thoughts
            ):
                yield "blocks of an assistant message cannot be modified"
        if len(set(seen)) < len(seen) or not all(re.fullmatch(r"[a-zA-Z0-9_-]+", one) for one in seen):
            yield "tool_use ids must be unique, and match the pattern"

    def document(self, say: Say) -> dict[str, Any]:
        blocks: list[dict[str, Any]] = []
        if self.thinks:
            blocks.append({"type": "thinking", "thinking": fresh("Überlegung"), "signature": fresh("opaque")})
        if say.text:
            blocks.append({"type": "text", "text": say.text})
        for name, arguments in say.calls:
            blocks.append({"type": "tool_use", "id": fresh("toolu"), "name": name, "input": arguments})
            if self.thinks and len(blocks) < len(say.calls) + 1 + bool(say.text):
                blocks.append({"type": "redacted_thinking", "data": fresh("opaque")})
        self.said.append(blocks)
        cache = {"cache_read_input_tokens": 60, "cache_creation_input_tokens": 30}
        return {
            "id": fresh("msg"),
            "type": "message",
            "role": "assistant",
            "model": "small-1",
            "content": blocks,
            "stop_reason": say.finish or ("tool_use" if say.calls else "end_turn"),
            "stop_sequence": None,
            "usage": {"input_tokens": 10, **cache, "output_tokens": 20},
        }

    def events(self, document: dict[str, Any]) -> Iterator[dict[str, Any]]:
        begun = {"content": [], "stop_reason": None, "usage": {**document["usage"], "output_tokens": 1}}
        yield {"type": "message_start", "message": {**document, **begun}}
        yield {"type": "ping"}
        for index, block in enumerate(document["content"]):
            start, deltas = block, []
            if block["type"] == "text":
                start = {**block, "text": ""}
                deltas = [{"type": "text_delta", "text": half} for half in halves(block["text"])]
            elif block["type"] == "thinking":
                start = {**block, "thinking": "", "signature": ""}
                deltas = [{"type": "thinking_delta", "thinking": half} for half in halves(block["thinking"])]
                deltas.append({"type": "signature_delta", "signature": block["signature"]})
            elif block["type"] == "tool_use":
                start = {**block, "input": {}}
                pieces = ("", *halves(json.dumps(block["input"]) if block["input"] else ""))
                deltas = [{"type": "input_json_delta", "partial_json": piece} for piece in pieces]
            yield {"type": "content_block_start", "index": index, "content_block": start}
            yield from ({"type": "content_block_delta", "index": index, "delta": one} for one in deltas)
            yield {"type": "content_block_stop", "index": index}
        ending = {"stop_reason": document["stop_reason"], "stop_sequence": None}
        yield {
            "type": "message_delta",
            "delta": ending,
            "usage": {"output_tokens": document["usage"]["output_tokens"]},
        }
        yield {"type": "message_stop"}


class Responses(Fake):
    api = "responses"
    parameters = (
        response_create_params.ResponseCreateParamsNonStreaming,
        response_create_params.ResponseCreateParamsStreaming,
    )
    answer_type = openai.types.responses.Response
    event_type = openai.types.responses.ResponseStreamEvent

    def faults(self, request: dict[str, Any]) -> Iterator[str]:
        items = request["input"]
        ids = [one["id"] for one in items if "id" in one]
        if request.get("store") is not False or len(set(ids)) < len(ids):
            yield "Duplicate item found, or a stored response"
        called, answered = (
            sorted(one["call_id"] for one in items if one["type"] == kind)
            for kind in ("function_call", "function_call_output")
        )
        if called != answered:
            yield "No tool output found for function call"
        for at, item in enumerate(items):
            if item["type"] == "reasoning":
                following = [said[1] for said in self.said if said[0] == item]
                after = items[at + 1] if at + 1 < len(items) else {}
                if not following or any(
                    after.get(name) != following[0].get(name) for name in ("id", "phase")
                ):
                    yield "a reasoning item was changed, or provided without its required following item"
        for said in self.said:
            if self.thinks and any(one.get("call_id") in called for one in said) and said[0] not in items:
                yield "a function call was provided without its required reasoning item"

    def document(self, say: Say) -> dict[str, Any]:
        items: list[dict[str, Any]] = []
        if self.thinks:
            items.append(
                {"type": "reasoning", "id": fresh("rs"), "summary": [], "encrypted_content": fresh("opaque")}
            )
        if say.text:
            content = [{"type": "output_text", "text": say.text, "annotations": []}]
            message = {"type": "message", "id": fresh("msg"), "role": "assistant", "status": "completed"}
            phase = {"phase": "commentary" if say.calls else "final_answer"} if self.thinks else {}
            items.append({**message, **phase, "content": content})
        for name, arguments in say.calls:
            call = {
                "type": "function_call",
                "id": fresh("fc"),
                "call_id": fresh("call"),
                "status": "completed",
            }
            items.append({**call, "name": name, "arguments": json.dumps(arguments)})
        self.said.append(items)
        return {
            "id": fresh("resp"),
            "object": "response",
            "created_at": 1,
            "model": "small-1",
            "status": "incomplete" if say.finish else "completed",
            "incomplete_details": {"reason": say.finish} if say.finish else None,
            "error": None,
            "output": items,
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
            "usage": {
                "input_tokens": 100,
                "input_tokens_details": {"cached_tokens": 60, "cache_write_tokens": 30},
                "output_tokens": 20,
                "output_tokens_details": {"reasoning_tokens": 8},
                "total_tokens": TOKENS,
            },
        }

    def events(self, document: dict[str, Any]) -> Iterator[dict[str, Any]]:
        for number, (kind, fields) in enumerate(self._events(document)):
            yield {"type": f"response.{kind}", "sequence_number": number, **fields}

    def _events(self, document: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
        yield "created", {"response": {**document, "status": "in_progress", "output": [], "usage": None}}
        for index, item in enumerate(document["output"]):
            empty = {"message": {"content": []}, "function_call": {"arguments": ""}}.get(item["type"], {})
            yield "output_item.added", {"output_index": index, "item": {**item, **empty}}
            place = {"output_index": index, "item_id": item["id"]}
            for part in item.get("content", ()):
                yield "content_part.added", {**place, "content_index": 0, "part": {**part, "text": ""}}
                for half in halves(part["text"]):
                    yield "output_text.delta", {**place, "content_index": 0, "delta": half, "logprobs": []}
            for half in halves(item["arguments"]) if "arguments" in item else ():
                yield "function_call_arguments.delta", {**place, "delta": half}
            yield "output_item.done", {"output_index": index, "item": item}
        yield document["status"], {"response": document}


FAKES = {fake.api: fake for fake in (Responses, Messages)}
SUMS = (Say("Two sums.", (("add", {"a": 1, "b": 2}), ("add", {"a": 10, "b": 20}))), Say("3 and 30"))
