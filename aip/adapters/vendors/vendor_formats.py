"""Translates requests of the OpenAI and Anthropic SDKs to calls of a plan's model, and translates the answers back.

OpenAI's Responses and Anthropic's Messages are first converted to chat completions (`chat_completions.py`). In all three
formats, a field that would change the answer and cannot be translated raises `InvalidPayload` with its name. Does no I/O.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

from ...errors import InvalidPayload
from ...models.input.model_tools import digest
from .chat_completions import arguments_of, chunks, completion

Json = dict[str, Any]
Answer = Mapping[str, Any]

RESPONSE_ID = "resp_aip_"  # The prefix of response ids made by AIP, which no vendor knows.


class Format:
    """Translates one request in chat completions format. Subclasses handle the other formats.

    `self.arguments` holds the translated request, for the `chat` capability of the plan's model.
    """

    # Whether the request asks the vendor to store the answer, so that later requests can refer to it.
    is_stored = False

    def __init__(self, body: Json, earlier: dict[str, list[Json]]) -> None:
        """`earlier` maps the id of each earlier response in this turn to the conversation up to that response."""
        self.model, self._body, self._earlier = str(body.get("model")), body, earlier
        self._text = ""  # The text streamed so far.
        self.arguments = arguments_of(self._as_chat(dict(body)))

    def _as_chat(self, body: Json) -> Json:
        if body.get("web_search_options") is not None:
            _refuse("web_search_options")
        self.is_stored = bool(body.get("store"))
        return {**body, "messages": [_chat_message(msg) for msg in body["messages"]]}

    def whole(self, answer: Answer) -> Json:
        """Return the response body for a complete answer."""
        return completion(answer, self.model)

    def events(self, part: Answer) -> Iterator[Json]:
        """Convert one part of `chat_stream` to the events of a streamed response."""
        has_usage = (self._body.get("stream_options") or {}).get("include_usage")
        return (c for c in chunks(part, self.model) if c["choices"] or has_usage)

    def _id(self, answer: Answer | None = None) -> str:
        return digest(self.model, {"asked": self.arguments, "text": answer and answer["text"]})[:24]


def _chat_message(message: Json) -> Json:
    """Return a chat message without null fields, and without the fields that only OpenAI's SDK uses.

    A message has such fields if user code copied it from an earlier response. A null `content` is kept.
    """
    fields = {name: value for name, value in message.items() if value is not None or name == "content"}
    if calls := fields.pop("tool_calls", None):
        fields["tool_calls"] = [
            _call(call["id"], call["function"]["name"], call["function"]["arguments"]) for call in calls
        ]
    return {name: value for name, value in fields.items() if name not in ("parsed", "annotations")}


def _call(id: str, name: str, arguments: str) -> Json:
    return {"id": id, "type": "function", "function": {"name": name, "arguments": arguments}}


def _function(tool: Json, schema: Any) -> Json:
    fields = {"name": tool["name"], "description": tool.get("description"), "strict": tool.get("strict")}
    function = {name: value for name, value in {**fields, "parameters": schema}.items() if value is not None}
    return {"type": "function", "function": function}


def _content(parts: list[Json]) -> Any:
    return parts[0]["text"] if len(parts) == 1 and parts[0]["type"] == "text" else parts or ""


def _refuse(what: str) -> NoReturn:
    raise InvalidPayload(f"{what}: this is not supported by the plan's model")


# OpenAI's Responses -----------------------------------------------------------------------------------------------------


class Responses(Format):
    def _as_chat(self, body: Json) -> Json:
        self.is_stored, self._numbers = body.get("store") is not False, itertools.count()
        self._said: list[Json] = []
        if previous := body.pop("previous_response_id", None):
            self._said += self._earlier.get(previous) or _refuse("previous_response_id")
        items = body.pop("input")
        for item in [{"role": "user", "content": items}] if isinstance(items, str) else items:
            _add_item(self._said, item)
        instructions = body.pop("instructions", None)
        body["messages"] = [*[{"role": "system", "content": instructions}] * bool(instructions), *self._said]
        body["max_tokens"] = body.pop("max_output_tokens", None)
        body["tools"] = [
            _function(tool, tool.get("parameters"))
            if tool["type"] == "function"
            else _refuse(f"tool {tool['type']}")
            for tool in body.get("tools") or ()
        ]
        if isinstance(choice := body.get("tool_choice"), dict):
            name = choice["name"] if choice["type"] == "function" else _refuse("tool_choice")
            body["tool_choice"] = {"type": "function", "function": {"name": name}}
        text = body.pop("text", None) or {}
        if form := text.get("format"):
            body["response_format"] = {"type": form["type"], "json_schema": form}
        body["verbosity"] = text.get("verbosity")
        for name, usual in (("include", []), ("background", False), ("truncation", "disabled")):
            if body.get(name) == usual:
                del body[name]
        return body

    def whole(self, answer: Answer) -> Json:
        output = [self._message(answer["text"])] if answer["text"] or not answer["tool_calls"] else []
        output += [
            {"type": "function_call", "id": f"fc_{call['id']}", "call_id": call["id"], "status": "completed"}
            | {"name": call["name"], "arguments": call["arguments"]}
            for call in answer["tool_calls"]
        ]
        reply, usage, history = self._response(output), answer["usage"], list(self._said)
        # A streamed response has already sent its id, which must not change.
        if not self._body.get("stream"):
            reply["id"] = RESPONSE_ID + self._id(answer)
        for item in output:
            _add_item(history, item)
        self._earlier[reply["id"]] = history
        reason = {"length": "max_output_tokens", "content_filter": "content_filter"}.get(answer["finish"])
        return reply | {
            "status": "incomplete" if reason else "completed",
            "incomplete_details": {"reason": reason} if reason else None,
            "usage": {
                "input_tokens": usage["input_tokens"],
                "output_tokens": usage["output_tokens"],
                "total_tokens": usage["tokens"],
                "input_tokens_details": {"cached_tokens": usage.get("cached_tokens", 0)},
                "output_tokens_details": {"reasoning_tokens": usage.get("reasoning_tokens", 0)},
            },
        }

    def events(self, part: Answer) -> Iterator[Json]:
        for kind, fields in self._events(part):
            yield {"type": f"response.{kind}", "sequence_number": next(self._numbers), **fields}

    def _events(self, part: Answer) -> Iterator[tuple[str, Json]]:
        delta = part["delta"] if "delta" in part else part["text"][len(self._text) :]
        if "delta" in part and not delta:
            return
        empty = self._message("")
        place = {"item_id": empty["id"], "output_index": 0, "content_index": 0}
        if not self._text:
            yield "created", {"response": self._response([])}
            yield "in_progress", {"response": self._response([])}
            if delta or not part["tool_calls"]:
                begun = {**empty, "content": [], "status": "in_progress"}
                yield "output_item.added", {"output_index": 0, "item": begun}
                yield "content_part.added", {**place, "part": empty["content"][0]}
        if delta:
            self._text += delta
            yield "output_text.delta", {**place, "delta": delta, "logprobs": []}
        if "delta" in part:
            return
        reply = self.whole(part)
        for index, item in enumerate(reply["output"]):
            if item["type"] == "message":
                yield "output_text.done", {**place, "text": part["text"], "logprobs": []}
                yield "content_part.done", {**place, "part": item["content"][0]}
            else:
                at, arguments = {"item_id": item["id"], "output_index": index}, item["arguments"]
                yield "output_item.added", {"output_index": index, "item": {**item, "arguments": ""}}
                yield "function_call_arguments.delta", {**at, "delta": arguments}
                yield "function_call_arguments.done", {**at, "name": item["name"], "arguments": arguments}
            yield "output_item.done", {"output_index": index, "item": item}
        yield reply["status"], {"response": reply}

    def _message(self, text: str) -> Json:
        head = {"type": "message", "id": f"msg_{self._id()}", "role": "assistant", "status": "completed"}
        return {**head, "content": [{"type": "output_text", "text": text, "annotations": []}]}

    def _response(self, output: list[Json]) -> Json:
        usual = {"tools": [], "tool_choice": "auto", "parallel_tool_calls": True, "metadata": {}}
        return {
            **{name: self._body.get(name, default) for name, default in usual.items()},
            "id": RESPONSE_ID + self._id(),
            "object": "response",
            "created_at": 0,
            "model": self.model,
            "status": "in_progress",
            "output": output,
        }


def _add_item(messages: list[Json], item: Json) -> None:
    kind = item.get("type") or "message"
    if kind == "message":
        messages.append({"role": item["role"], "content": _item_content(item["content"])})
    elif kind == "function_call":
        is_continued = messages and messages[-1]["role"] == "assistant"
        last: Json = messages.pop() if is_continued else {"role": "assistant", "content": None}
        call = _call(item["call_id"], item["name"], item["arguments"])
        messages.append({**last, "tool_calls": [*last.get("tool_calls", ()), call]})
    elif kind == "function_call_output":
        content = _item_content(item["output"])
        messages.append({"role": "tool", "tool_call_id": item["call_id"], "content": content})
    else:
        _refuse(f"input {kind}")


def _item_content(content: Any) -> Any:
    def part(block: Json) -> Json:
        if block["type"] in ("input_text", "output_text"):
            return {"type": "text", "text": block["text"]}
        if block["type"] != "input_image" or not block.get("image_url"):
            _refuse(f"content {block['type']}")
        image = {"url": block["image_url"], "detail": block.get("detail") or "auto"}
        return {"type": "image_url", "image_url": image}

    return content if isinstance(content, str) else _content([part(item) for item in content])


# Anthropic's messages ---------------------------------------------------------------------------------------------------

CHOICES = {"auto": "auto", "any": "required", "none": "none"}
STOP_REASONS = {"length": "max_tokens", "content_filter": "refusal"}


class Messages(Format):
    def _as_chat(self, body: Json) -> Json:
        system = body.pop("system", None)
        messages = [*[{"role": "system", "content": system}] * bool(system), *body["messages"]]
        body["messages"] = [chat for message in messages for chat in _turn_messages(message)]
        body["stop"] = body.pop("stop_sequences", None)
        body["tools"] = [
            _function(tool, tool["input_schema"])
            if tool.get("type") in (None, "custom")
            else _refuse(f"tool {tool['type']}")
            for tool in body.get("tools") or ()
        ]
        if choice := body.get("tool_choice"):
            named = {"type": "function", "function": {"name": choice.get("name")}}
            body["tool_choice"] = named if choice["type"] == "tool" else CHOICES[choice["type"]]
            body["parallel_tool_calls"] = not choice.get("disable_parallel_tool_use")
        config = dict(body.pop("output_config", None) or {})
        if form := config.pop("format", None):
            body["response_format"] = {"type": form["type"], "json_schema": form}
        body["reasoning_effort"] = config.pop("effort", None)
        for name in config:
            _refuse(f"output_config.{name}")
        if body.get("thinking") == {"type": "disabled"}:
            del body["thinking"]
        if messages[-1]["role"] == "assistant":
            _refuse("the beginning of an answer")
        body.pop("cache_control", None)
        return body

    def whole(self, answer: Answer) -> Json:
        content = [{"type": "text", "text": answer["text"]}] if answer["text"] else []
        content += [
            {"type": "tool_use", "id": call["id"], "name": call["name"], "input": _input(call)}
            for call in answer["tool_calls"]
        ]
        reason = STOP_REASONS.get(answer["finish"], "tool_use" if answer["tool_calls"] else "end_turn")
        return self._message(content, reason, answer["usage"])

    def events(self, part: Answer) -> Iterator[Json]:
        delta = part["delta"] if "delta" in part else part["text"][len(self._text) :]
        if "delta" in part and not delta:
            return
        if not self._text:
            yield {"type": "message_start", "message": self._message([], None, {})}
        if delta and not self._text:
            yield {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}
        if delta:
            self._text += delta
            yield {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": delta}}
        if "delta" in part:
            return
        reply = self.whole(part)
        for index, block in enumerate(reply["content"]):
            if block["type"] == "tool_use":
                partial = {"type": "input_json_delta", "partial_json": json.dumps(block["input"])}
                yield {"type": "content_block_start", "index": index, "content_block": {**block, "input": {}}}
                yield {"type": "content_block_delta", "index": index, "delta": partial}
            yield {"type": "content_block_stop", "index": index}
        end = {"stop_reason": reply["stop_reason"], "stop_sequence": None}
        yield {"type": "message_delta", "delta": end, "usage": reply["usage"]}
        yield {"type": "message_stop"}

    def _message(self, content: list[Json], reason: str | None, usage: Mapping[str, int]) -> Json:
        read, written = usage.get("cached_tokens", 0), usage.get("cache_write_tokens", 0)
        return {
            "id": f"msg_{self._id()}",
            "type": "message",
            "role": "assistant",
            "model": self.model,
            "content": content,
            "stop_reason": reason,
            "stop_sequence": None,
            "usage": {
                "input_tokens": max(0, usage.get("input_tokens", 0) - read - written),
                "output_tokens": usage.get("output_tokens", 0),
                "cache_read_input_tokens": read,
                "cache_creation_input_tokens": written,
            },
        }


def _turn_messages(message: Json) -> Iterator[Json]:
    """Convert an Anthropic message to chat messages. Its tool results become separate messages."""
    role, content = message["role"], message["content"]
    parts, calls = [], []
    for block in _blocks(content):
        if block["type"] == "tool_use":
            calls.append(_call(block["id"], block["name"], json.dumps(block["input"])))
        elif block["type"] == "tool_result":
            result = [{"type": "text", "text": "error:"}] if block.get("is_error") else []
            result += map(_block_part, _blocks(block.get("content") or ""))
            yield {"role": "tool", "tool_call_id": block["tool_use_id"], "content": _content(result)}
        else:
            parts.append(_block_part(block))
    if parts or calls:
        yield {"role": role, "content": _content(parts), **({"tool_calls": calls} if calls else {})}


def _blocks(content: Any) -> list[Json]:
    return [{"type": "text", "text": content}] if isinstance(content, str) else content


def _block_part(block: Json) -> Json:
    if block["type"] == "text":
        return {"type": "text", "text": block["text"]}
    if block["type"] != "image" or (source := block["source"])["type"] not in ("url", "base64"):
        _refuse(f"content {block['type']}")
    url = source.get("url") or f"data:{source['media_type']};base64,{source['data']}"
    return {"type": "image_url", "image_url": {"url": url}}


def _input(call: Mapping[str, Any]) -> Json:
    """Parse the arguments of a tool call.

    If their text is not a JSON object, return `{"arguments": TEXT}`. The guard checks such a call in this same form.
    """
    try:
        parsed = json.loads(call["arguments"] or "{}")
    except ValueError, RecursionError:
        parsed = None
    return parsed if isinstance(parsed, dict) else {"arguments": call["arguments"]}


# The format of a request, by its URL path.
FORMATS: Mapping[str, type[Format]] = {
    "/chat/completions": Format,
    "/responses": Responses,
    "/v1/messages": Messages,
}
