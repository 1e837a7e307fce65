"""The wire format of OpenAI's chat completions and models endpoints, following the types of `openai` 3.76. Does no I/O.

An agent has its own model, settings and tools. Front ends send `temperature`, `max_tokens`, `tools` and the like by default, so
these are ignored. A request that demands another form of answer is refused, and the error names the field.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any

from pydantic import BaseModel, Field

from ...errors import AIPError, BudgetExceeded, NotFound, UsageError
from .host import INSTRUCTING, MESSAGES_MAX, Json, Part, in_words, parsed, text_in

ROLES = r"^(system|developer|user|assistant|tool|function)$"
TYPES = {401: "authentication_error", 403: "permission_error", 424: "server_error", 429: "rate_limit_error"}
# Maps AIP's error codes to the OpenAI codes that clients act on.
CODES = {
    "refused.key": "invalid_api_key",
    "refused.rate": "rate_limit_exceeded",
    "refused.quota": "insufficient_quota",
    BudgetExceeded.code: "insufficient_quota",
    "model.too_long": "context_length_exceeded",
}


class Message(BaseModel):
    role: Annotated[str, Field(pattern=ROLES)]
    content: str | list[Part] | None = None


class StreamOptions(BaseModel):
    include_usage: bool | None = None


class Request(BaseModel):
    model: Annotated[str, Field(min_length=1, max_length=200)]
    messages: Annotated[list[Message], Field(min_length=1, max_length=MESSAGES_MAX)]
    stream: bool | None = None
    stream_options: StreamOptions | None = None
    n: int | None = None
    logprobs: bool | None = None
    modalities: list[str] | None = None
    response_format: dict[str, Any] | None = None
    tool_choice: Any = None
    function_call: Any = None
    user: Any = None
    safety_identifier: Any = None  # The successor of `user`.

    @property
    def context(self) -> str:
        return "\n\n".join(text_in(msg.content) for msg in self.messages if msg.role in INSTRUCTING).strip()


def read_request(body: bytes) -> Request:
    """Parse a chat completion request. Raise `UsageError` if it is invalid or demands something unsupported."""
    request = parsed(Request, body)
    demands = {
        "n": request.n not in (None, 1),
        "logprobs": request.logprobs,
        "modalities": set(request.modalities or ()) - {"text"},
        "response_format": (request.response_format or {}).get("type", "text") != "text",
        "tool_choice": request.tool_choice not in (None, "auto", "none"),
        "function_call": request.function_call not in (None, "auto", "none"),
    }
    for name, is_demanded in demands.items():
        if is_demanded:
            raise UsageError(
                f"{name} is not supported: an agent gives one answer, as text",
                hint="leave it out",
                param=name,
            )
    last = next((msg for msg in reversed(request.messages) if msg.role not in INSTRUCTING), None)
    has_files = last and isinstance(last.content, list) and any(p.type != "text" for p in last.content)
    if last is None or last.role != "user" or not (has_files or text_in(last.content).strip()):
        raise UsageError("the last message must be a user message with text", param="messages")
    return request


def model_of(agent: Json) -> Json:
    return {"id": agent["agent"], "object": "model", "created": int(agent["since_s"]), "owned_by": "aip"}


def unknown_model(name: str) -> NotFound:
    return NotFound(
        f"there is no agent {name[:200]!r} that you may chat with", hint="`models` lists them", param="model"
    )


def _head(turn: Json, model: str, kind: str) -> dict[str, Any]:
    return {"id": f"chatcmpl-{turn['turn']}", "object": kind, "created": int(turn["at_s"]), "model": model}


def completion(
    turn: Json,
    model: str,
    text: str,
    usages: Sequence[Json],
    left_out: Sequence[str] = (),
    finish_reason: str = "stop",
) -> Json:
    message = {"role": "assistant", "content": text, "refusal": None}
    choice = {"index": 0, "message": message, "logprobs": None, "finish_reason": finish_reason}
    return {
        **_head(turn, model, "chat.completion"),
        "choices": [choice],
        "usage": _usage(usages),
        **_extra(left_out),
    }


def chunk(
    turn: Json,
    model: str,
    delta: Mapping[str, str],
    finish_reason: str | None = None,
    left_out: Sequence[str] = (),
) -> Json:
    choice = {"index": 0, "delta": delta, "logprobs": None, "finish_reason": finish_reason}
    return {**_head(turn, model, "chat.completion.chunk"), "choices": [choice], **_extra(left_out)}


def _extra(left_out: Sequence[str]) -> Json:
    """Return the response field that lists file content which the model did not get. OpenAI's SDKs keep unknown fields."""
    return {"aip_left_out": list(left_out)} if left_out else {}


def usage_chunk(turn: Json, model: str, usages: Sequence[Json]) -> Json:
    return {**_head(turn, model, "chat.completion.chunk"), "choices": [], "usage": _usage(usages)}


def _usage(usages: Sequence[Json]) -> Json:
    names = {"prompt_tokens": "input_tokens", "completion_tokens": "output_tokens", "total_tokens": "tokens"}
    return {theirs: sum(usage[ours] for usage in usages) for theirs, ours in names.items()}


def error_of(error: AIPError, status: int) -> tuple[int, Json]:
    """Return OpenAI's status and body for an error whose status in `/v1` is `status`. `aip_code` holds AIP's own code."""
    param, code = error.details.get("param") or None, CODES.get(error.code, error.code)
    kind = TYPES.get(status, "server_error" if status >= 500 else "invalid_request_error")
    if code == "insufficient_quota":
        status, kind = 429, code
    elif code == "context_length_exceeded":
        status, kind = 400, "invalid_request_error"
    elif isinstance(error, NotFound) and param == "model":
        code = "model_not_found"
    body = {"message": in_words(error), "type": kind, "param": param, "code": code, "aip_code": error.code}
    return status, {"error": body}
