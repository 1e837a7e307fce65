"""Serves OpenAI's chat completions API to frameworks in process, backed by the plan's model.

`openai_client` is an OpenAI client for a framework whose own model speaks chat completions. It sends nothing anywhere: its
transport turns each request into a call of the plan's model, guarded and paid for like any other. The framework keeps its own
translation of messages, tools and output types. The client's retries are off: the model agent retries by itself, and reserves
each attempt.

Request settings that the plan's model supports are passed on, and settings that do not affect the answer are ignored. **Any
other setting is refused by name**, since dropping it would silently change the behaviour that the author asked for.
"""

from __future__ import annotations

import functools
import importlib
import json
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

from ...errors import InvalidPayload, UsageError
from ..calls.turn_limits import RunModel, TurnLimits

if TYPE_CHECKING:
    from openai import AsyncOpenAI

# This name never resolves (RFC 6761), so a request that escaped to the network would fail.
BASE_URL = "http://plan.invalid/v1"

PASSED_AS = {
    "temperature": "temperature",
    "max_tokens": "max_output_tokens",
    "max_completion_tokens": "max_output_tokens",
}
# These fields only affect delivery or the endpoint's bookkeeping, not the answer.
OF_VENDOR = frozenset(
    {"user", "safety_identifier", "metadata", "store", "service_tier"}
    | {"prompt_cache_key", "prompt_cache_retention"}
)
IGNORED = OF_VENDOR | {"model", "stream", "stream_options"}
CURES = {
    "service_tier": "write it in the `extra_body` of the plan's model, with its `prices`",
    "timeout": "give the plan's model a `timeout`",
}
TRANSLATED = frozenset(
    {"messages", "tools", "tool_choice", "response_format", "stop", "reasoning", "web_search_options"}
)
SETTINGS = frozenset(
    {
        "parallel_tool_calls",
        "reasoning_effort",
        "verbosity",
        "top_p",
        "seed",
        "presence_penalty",
        "frequency_penalty",
    }
)
# A setting with its default value has no effect, so it is ignored.
DEFAULTS: Mapping[str, Any] = {
    "n": 1,
    "parallel_tool_calls": True,
    "verbosity": "medium",
    "presence_penalty": 0,
    "frequency_penalty": 0,
}
FINISHES = ("stop", "length", "tool_calls", "content_filter")


def openai_client(turn: TurnLimits | RunModel) -> AsyncOpenAI:
    """Return an OpenAI client that routes every request to the plan's model for this turn."""
    import openai

    http: Any = openai.DefaultAsyncHttpxClient(transport=_transport(turn))
    return openai.AsyncOpenAI(api_key="of-the-plan", base_url=BASE_URL, http_client=http, max_retries=0)


def _transport(turn: TurnLimits | RunModel) -> Any:
    import openai

    # Find the httpx package that this version of openai depends on.
    name = openai.DefaultAsyncHttpxClient.__mro__[1].__module__.partition(".")[0]
    http: Any = importlib.import_module(name)

    class Events(http.AsyncByteStream):  # type: ignore[misc]
        """A stream of server-sent events. Closing it early cancels the model call."""

        def __init__(self, parts: AsyncGenerator[bytes]) -> None:
            self._parts = parts

        def __aiter__(self) -> AsyncIterator[bytes]:
            return self._parts

        async def aclose(self) -> None:
            await self._parts.aclose()

    class Transport(http.AsyncBaseTransport):  # type: ignore[misc]
        async def handle_async_request(self, request: Any) -> Any:
            if not request.url.path.endswith("/chat/completions"):
                raise UsageError(
                    f"unsupported endpoint {request.url.path}: the plan's model answers chat completions and nothing else",
                    hint="remove the feature that needs this endpoint from the agent, or give that feature its own client",
                )
            if request.extensions.get("timeout", {}).get("read") not in (None, openai.DEFAULT_TIMEOUT.read):
                warn_of_ignored("timeout")
            body = json.loads(await request.aread())
            arguments, model = arguments_of(body), str(body.get("model"))
            if body.get("stream"):
                events = Events(_events(turn, arguments, model))
                return http.Response(200, headers={"content-type": "text/event-stream"}, stream=events)
            return http.Response(200, json=completion(await turn.chat(arguments), model))

    return Transport()


async def _events(
    turn: TurnLimits | RunModel, arguments: dict[str, Any], model: str
) -> AsyncGenerator[bytes]:
    async with aclosing(turn.chat_stream(arguments)) as parts:
        async for part in parts:
            for chunk in chunks(part, model):
                yield f"data: {json.dumps(chunk)}\n\n".encode()
    yield b"data: [DONE]\n\n"


# Requests ---------------------------------------------------------------------------------------------------------------


@functools.cache
def warn_of_ignored(name: str) -> None:
    """Warn, once per process, that the plan's model does not obey this setting of a request."""
    cure = CURES.get(name, "write it in the `extra_body` of the plan's model")
    logging.getLogger("aip.agent").warning("the plan's model ignores a request's %s; %s", name, cure)


def arguments_of(body: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a request body to the arguments of `chat`. Raise `InvalidPayload`, naming the setting, if one is unsupported."""
    arguments: dict[str, Any] = {"messages": body.get("messages") or []}
    settings = _reasoning(body.get("reasoning"))
    for name, value in body.items():
        if name in OF_VENDOR and value and value not in ("auto", "default"):
            warn_of_ignored(name)
        if (
            value is None
            or name in TRANSLATED
            or name in IGNORED
            or (name in DEFAULTS and value == DEFAULTS[name])
        ):
            continue
        if name in SETTINGS:
            settings[name] = value
            continue
        if name not in PASSED_AS:
            raise InvalidPayload(
                f"{name}: this is not supported by the plan's model",
                hint="remove this unsupported setting from the framework's model settings",
            )
        arguments[PASSED_AS[name]] = value
    tools, choice = _tools(body.get("tools") or []), body.get("tool_choice")
    schema = _schema(body.get("response_format"))
    stop = body.get("stop")
    if tools:
        arguments["tools"] = tools
        if choice not in (None, "auto"):
            arguments["tool_choice"] = choice
    if schema is not None:
        arguments["schema"] = schema
    if stop:
        arguments["stop"] = [stop] if isinstance(stop, str) else stop
    if settings:
        arguments["settings"] = settings
    if (search := body.get("web_search_options")) is not None:
        arguments["web_search"] = search
    return arguments


def _reasoning(given: Any) -> dict[str, Any]:
    """Convert the `reasoning` field of Responses and OpenRouter to a setting. Summary options do not affect the answer."""
    if given is None:
        return {}
    if not isinstance(given, Mapping):
        raise InvalidPayload("`reasoning` is not a map; write a map, such as {effort: low}")
    for name, value in given.items():
        if value is not None and name not in ("effort", "summary", "generate_summary"):
            raise InvalidPayload(
                f"reasoning.{name}: the plan's model does not support this option",
                hint="set only `reasoning.effort`",
            )
    return {"reasoning_effort": given["effort"]} if given.get("effort") else {}


def _tools(tools: list[dict[str, Any]]) -> list[dict[str, Any]]:
    for tool in tools:
        if tool.get("type") != "function":
            raise InvalidPayload(
                f"tools: unsupported tool of type {tool.get('type')!r}; the plan's model calls functions only"
            )
    return tools


def _schema(response_format: Any) -> dict[str, Any] | None:
    kind = (response_format or {}).get("type", "text")
    if kind == "text":
        return None
    if kind == "json_object":
        return {"type": "object"}
    if kind == "json_schema":
        schema: dict[str, Any] = response_format["json_schema"]["schema"]
        return schema
    raise InvalidPayload(f"response_format: unsupported type {kind!r}; use text, json_object or json_schema")


# Answers ----------------------------------------------------------------------------------------------------------------


def completion(answer: Mapping[str, Any], model: str) -> dict[str, Any]:
    """Convert the result of `chat` to a chat completion response body."""
    message: dict[str, Any] = {"role": "assistant", "content": answer["text"] or None}
    if answer["tool_calls"]:
        message["tool_calls"] = _calls(answer)
    choice = {"index": 0, "message": message | _annotations(answer), "finish_reason": _finish(answer)}
    return {**_head("chat.completion", model), "choices": [choice], "usage": _usage(answer)}


def chunks(part: Mapping[str, Any], model: str) -> Iterator[dict[str, Any]]:
    """Convert one part of `chat_stream` to the chunks of a streamed response."""
    head = _head("chat.completion.chunk", model)
    if "delta" in part:
        delta: dict[str, Any] = {"role": "assistant", "content": part["delta"]}
        yield {**head, "choices": [{"index": 0, "delta": delta, "finish_reason": None}]}
        return
    calls = [{"index": index, **call} for index, call in enumerate(_calls(part))]
    delta = ({"role": "assistant", "tool_calls": calls} if calls else {}) | _annotations(part)
    yield {**head, "choices": [{"index": 0, "delta": delta, "finish_reason": _finish(part)}]}
    yield {**head, "choices": [], "usage": _usage(part)}


def _head(kind: str, model: str) -> dict[str, Any]:
    return {"id": "chat", "object": kind, "created": 0, "model": model}


def _calls(answer: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [
        {
            "id": call["id"],
            "type": "function",
            "function": {"name": call["name"], "arguments": call["arguments"]},
        }
        for call in answer["tool_calls"]
    ]


def _annotations(answer: Mapping[str, Any]) -> dict[str, Any]:
    cited = [{"type": "url_citation", "url_citation": citation} for citation in answer.get("citations", ())]
    return {"annotations": cited} if cited else {}


def _finish(answer: Mapping[str, Any]) -> str:
    if answer["finish"] in FINISHES:
        return str(answer["finish"])
    return "tool_calls" if answer["tool_calls"] else "stop"


def _usage(answer: Mapping[str, Any]) -> dict[str, Any]:
    usage = answer["usage"]
    return {
        "prompt_tokens": usage["input_tokens"],
        "completion_tokens": usage["output_tokens"],
        "total_tokens": usage["tokens"],
        # Answers recorded by an earlier version lack `cache_write_tokens`.
        "prompt_tokens_details": {
            unit: usage.get(unit, 0) for unit in ("cached_tokens", "cache_write_tokens")
        },
    }
