"""Answers and refusals of endpoints that speak chat completions: a row for each vendor.

Each row is one endpoint whose model is given a tool `add`, calls it twice in one answer (1 + 2 and 10 + 20), and then tells what
read. `endpoint(vendor)` plays it, streamed or not, and refuses what that vendor refuses. `FAILURES` hold no answer.

The forms are those of the vendors' own pages and source code, named in `source`, or of recorded answers. To try another endpoint,
add a row.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from scripted_server import Raw, Reply

from aip.models import (
    CutOff,
    Declined,
    EmptyAnswer,
    Filtered,
    ModelFailed,
    OutputLimitReached,
    PromptTooLong,
    QuotaExhausted,
    RateLimited,
    Rejected,
    Unreachable,
)
from aip.models.errors import Unable

SUMS = ((1, 2), (10, 20))
USAGE = {"prompt_tokens": 12, "completion_tokens": 5, "total_tokens": 17}
SIGNATURE = (
    "EjQKMgEMOdbHJChLX75QUCJjyYlm" * 40
)  # Longer than any id: the recorded ones have 100 to 5,000 characters.
WINDOW = 4_096


def call(identity: str, a: int, b: int, **own: Any) -> dict[str, Any]:
    function = {"name": "add", "arguments": json.dumps({"a": a, "b": b})}
    return {"id": identity, "type": "function", "function": function, **own}


def pieces(calls: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Calls as OpenAI streams them: the head, then the arguments in two pieces."""
    found = []
    for index, one in enumerate(calls):
        text = one["function"]["arguments"]
        head = {**one, "index": index, "function": {**one["function"], "arguments": ""}}
        found.append({"tool_calls": [head]})
        found += [
            {"tool_calls": [{"index": index, "function": {"arguments": piece}}]}
            for piece in (text[:5], text[5:])
        ]
    return found


@dataclass(frozen=True)
class Vendor:
    name: str
    source: str
    message: dict[str, Any]  # With which the model calls its tool.
    deltas: list[Any]  # The same, streamed. A text is a line as it is; what has `choices` is a whole chunk.
    refuses: Callable[[dict[str, Any]], Reply | None] = lambda request: None
    usage: dict[str, Any] = field(default_factory=lambda: dict(USAGE))
    tokens: int = 17  # That an answer costs.
    text: Callable[[str], Any] = str  # The `content` of an answer in words.
    beside: dict[str, Any] = field(default_factory=dict)  # Its other fields.
    config: dict[str, Any] = field(
        default_factory=dict
    )  # Of the model in the plan, where it is not the default.
    requests: int = 2  # Until the answer, refused ones too.


def endpoint(vendor: Vendor) -> Callable[[dict[str, Any]], Reply | Raw]:
    def answer(request: dict[str, Any]) -> Reply | Raw:
        if (refusal := vendor.refuses(request)) is not None:
            return refusal
        read = [_plain(message["content"]) for message in request["messages"] if message["role"] == "tool"]
        said = {"role": "assistant", "content": vendor.text(" ".join(read)), **vendor.beside}
        message, finish = (said, "stop") if read else (vendor.message, "tool_calls")
        if request.get("stream"):
            return events([said] if read else vendor.deltas, finish, vendor.usage)
        return Reply(completion(message, finish, vendor.usage))

    return answer


def _plain(content: Any) -> str:
    return content if isinstance(content, str) else content[0]["text"]


def completion(message: dict[str, Any], finish: str | None = "stop", usage: Any = None) -> dict[str, Any]:
    choice = {"index": 0, "message": message, "finish_reason": finish}
    return {
        "id": "x",
        "object": "chat.completion",
        "created": 1,
        "model": "m",
        "choices": [choice],
        "usage": usage,
    }


def events(deltas: list[Any], finish: str | None, usage: Any = None) -> Raw:
    return Raw("".join(_lines(deltas, finish, usage)).encode(), "text/event-stream")


def _lines(deltas: list[Any], finish: str | None, usage: Any) -> Iterator[str]:
    for delta in deltas:
        if isinstance(delta, str):
            yield delta
        elif "choices" in delta:
            yield f"data: {json.dumps(delta)}\n\n"
        else:
            yield f"data: {json.dumps({'choices': [{'index': 0, 'delta': delta, 'finish_reason': None}]})}\n\n"
    yield f"data: {json.dumps({'choices': [{'index': 0, 'delta': {}, 'finish_reason': finish}]})}\n\n"
    if usage is not None:
        yield f"data: {json.dumps({'choices': [], 'usage': usage})}\n\n"
    yield "data: [DONE]\n\n"


def repeated(request: dict[str, Any]) -> list[dict[str, Any]]:
    """The assistant's messages with tool calls, as they come back."""
    return [message for message in request["messages"] if message.get("tool_calls")]


def error(status: int, message: str, code: Any = None, **more: Any) -> Reply:
    return Reply(
        {"error": {"message": message, "type": "invalid_request_error", "param": None, "code": code, **more}},
        status,
    )


# What each refuses ------------------------------------------------------------------------------------------------------


def openai_refuses(request: dict[str, Any]) -> Reply | None:
    if "max_tokens" not in request:
        return None
    return error(
        400,
        "Unsupported parameter: 'max_tokens' is not supported with this model. Use 'max_completion_tokens' instead.",
        "unsupported_parameter",
        param="max_tokens",
    )


def azure_refuses(request: dict[str, Any]) -> Reply | None:
    return (
        error(400, "Unrecognized request argument supplied: stream_options")
        if "stream_options" in request
        else None
    )


def gemini_refuses(request: dict[str, Any]) -> Reply | None:
    for message in repeated(request):
        if message["tool_calls"][0].get("extra_content") != {"google": {"thought_signature": SIGNATURE}}:
            status = {
                "code": 400,
                "message": "Function call is missing a thought_signature",
                "status": "INVALID_ARGUMENT",
            }
            return Reply([{"error": status}], 400)
    return None


def mistral_refuses(request: dict[str, Any]) -> Reply | None:
    if "stream_options" in request:
        extra = {
            "type": "extra_forbidden",
            "loc": ["body", "stream_options"],
            "msg": "Extra inputs are not permitted",
        }
        return Reply(
            {
                "object": "error",
                "message": {"detail": [extra]},
                "type": "invalid_request_error",
                "code": None,
            },
            422,
        )
    roles = [message["role"] for message in request["messages"]]
    if ("tool", "user") in pairwise(roles):
        order = "Unexpected role 'user' after role 'tool'"
        return Reply(
            {"object": "error", "message": order, "type": "invalid_request_message_order", "code": "3230"},
            400,
        )
    for message in repeated(request):
        if message["content"] != MISTRAL_THINKING:
            return Reply({"object": "error", "message": "the thinking was changed", "code": "3000"}, 400)
    return None


def deepseek_refuses(request: dict[str, Any]) -> Reply | None:
    """Required after every answer to a request with tools, even if the answer called none."""
    said = [message for message in request["messages"] if message["role"] == "assistant"]
    if "tools" not in request or all(message.get("reasoning_content") == "Two sums." for message in said):
        return None
    return error(
        400,
        "The `reasoning_content` in the thinking mode must be passed back to the API.",
        "invalid_request_error",
    )


def openrouter_refuses(request: dict[str, Any]) -> Reply | None:
    if all(message.get("reasoning_details") == OPENROUTER_DETAILS for message in repeated(request)):
        return None
    raw = json.dumps({"error": {"message": "thinking blocks cannot be modified"}})
    return Reply(
        {"error": {"message": "Provider returned error", "code": 400, "metadata": {"raw": raw}}}, 400
    )


def litellm_refuses(request: dict[str, Any]) -> Reply | None:
    told = [message["tool_call_id"] for message in request["messages"] if message["role"] == "tool"]
    ids = [one["id"] for message in repeated(request) for one in message["tool_calls"]]
    if ids == told and all(identity.endswith(f"__thought__{SIGNATURE}") for identity in ids[:1]):
        return None
    return error(400, "litellm.BadRequestError: GeminiException - missing a thought_signature", "400")


def local_refuses(request: dict[str, Any]) -> Reply | None:
    """vLLM and Ollama parse the arguments of earlier calls."""
    for message in repeated(request):
        for one in message["tool_calls"]:
            try:
                json.loads(one["function"]["arguments"])
            except ValueError:
                return error(400, "invalid tool call arguments")
    return None


def vllm_refuses(request: dict[str, Any]) -> Reply | None:
    prompt = len(json.dumps(request["messages"])) // 4
    if prompt + request["max_tokens"] <= WINDOW:
        return local_refuses(request)
    return error(
        400,
        f"This model's maximum context length is {WINDOW} tokens. However, you requested {prompt + request['max_tokens']} tokens "
        f"({prompt} in the messages, {request['max_tokens']} in the completion).",
        400,
    )


# The rows ---------------------------------------------------------------------------------------------------------------

PLAIN = [call(f"call_{index}", *sums) for index, sums in enumerate(SUMS)]
SIGNED = [
    call("function-call-1", *SUMS[0], extra_content={"google": {"thought_signature": SIGNATURE}}),
    call("function-call-2", *SUMS[1]),
]
MISTRAL_THINKING = [{"type": "thinking", "thinking": [{"type": "text", "text": "Two sums."}]}]
OPENROUTER_DETAILS = [
    {
        "type": "reasoning.text",
        "text": "Two sums.",
        "signature": "c2lnbmVk",
        "format": "anthropic-claude-v1",
        "index": 0,
    },
    {"type": "reasoning.encrypted", "data": "c2VhbGVk", "id": "r1", "index": 1},
]
LITELLM = [call(f"call_1__thought__{SIGNATURE}", *SUMS[0]), call("call_2", *SUMS[1])]
AZURE_SAFE = {"hate": {"filtered": False, "severity": "safe"}}

VENDORS = [
    Vendor(
        "openai",
        "The `openai` package, types/chat: chat_completion_message.py, completion_create_params.py (max_completion_tokens)",
        {"role": "assistant", "content": None, "refusal": None, "annotations": [], "tool_calls": PLAIN},
        [{"role": "assistant", "content": None, "refusal": None}, *pieces(PLAIN)],
        openai_refuses,
        requests=3,
    ),
    Vendor(
        "azure",
        "learn.microsoft.com, Azure OpenAI, Content streaming",
        {"role": "assistant", "content": None, "tool_calls": PLAIN},
        [
            {
                "choices": [],
                "prompt_filter_results": [{"prompt_index": 0, "content_filter_results": AZURE_SAFE}],
            },
            *pieces(PLAIN),
            {
                "choices": [
                    {
                        "index": 0,
                        "finish_reason": None,
                        "content_filter_offsets": {},
                        "content_filter_results": {},
                    }
                ]
            },
        ],
        azure_refuses,
    ),
    Vendor(
        "gemini",
        "ai.google.dev, OpenAI compatibility; Thought signatures. Calls have no index; thinking is only in total_tokens",
        {"role": "assistant", "tool_calls": SIGNED},
        [{"role": "assistant", "tool_calls": [one]} for one in SIGNED],
        gemini_refuses,
        usage={"prompt_tokens": 12, "completion_tokens": 5, "total_tokens": 117},
        tokens=117,
    ),
    Vendor(
        "mistral",
        "docs.mistral.ai, Reasoning; its OpenAPI document (ThinkChunk, extra fields forbidden)",
        {"role": "assistant", "content": MISTRAL_THINKING, "tool_calls": PLAIN},
        [
            {"role": "assistant", "content": ""},
            *(
                {"content": [{"type": "thinking", "thinking": [{"type": "text", "text": t}]}]}
                for t in ("Two ", "sums.")
            ),
            {"tool_calls": [{**one, "index": index} for index, one in enumerate(PLAIN)]},
        ],
        mistral_refuses,
        text=lambda text: [*MISTRAL_THINKING, {"type": "text", "text": text}],
    ),
    Vendor(
        "deepseek",
        "api-docs.deepseek.com, Thinking Mode (tool calls); Rate Limit (keep-alive comments)",
        {"role": "assistant", "content": "", "reasoning_content": "Two sums.", "tool_calls": PLAIN},
        [
            ": keep-alive\n\n",
            {"role": "assistant", "content": None, "reasoning_content": "Two "},
            {"content": None, "reasoning_content": "sums."},
            *pieces(PLAIN),
        ],
        deepseek_refuses,
        beside={"reasoning_content": "Two sums."},
    ),
    Vendor(
        "openrouter",
        "openrouter.ai/docs, Streaming (comments); Reasoning Tokens (reasoning_details come back unmodified)",
        {
            "role": "assistant",
            "content": "",
            "reasoning": "Two sums.",
            "reasoning_details": OPENROUTER_DETAILS,
            "tool_calls": [{**one, "index": index} for index, one in enumerate(PLAIN)],
        },
        [
            ": OPENROUTER PROCESSING\n\n",
            *(
                {
                    "role": "assistant",
                    "content": "",
                    "reasoning": t,
                    "reasoning_details": [{**OPENROUTER_DETAILS[0], **d}],
                }
                for t, d in (
                    ("Two ", {"text": "Two ", "signature": None}),
                    ("sums.", {"text": "sums.", "signature": None}),
                    ("", {"text": "", "signature": "c2lnbmVk"}),
                )
            ),
            {"role": "assistant", "content": "", "reasoning_details": [OPENROUTER_DETAILS[1]]},
            *pieces(PLAIN),
        ],
        openrouter_refuses,
    ),
    Vendor(
        "litellm",
        "litellm_core_utils/prompt_templates/factory.py: encode_tool_call_id_with_signature",
        {
            "role": "assistant",
            "content": None,
            "tool_calls": LITELLM,
            "function_call": None,
            "provider_specific_fields": None,
        },
        [{"role": "assistant", "tool_calls": [{**one, "index": 0}]} for one in LITELLM],
        litellm_refuses,
    ),
    Vendor(
        "ollama",
        "ollama/ollama, openai/openai.go: ToChatCompletion, ToStreamChunks, FromCompletionToolCall",
        {
            "role": "assistant",
            "content": "",
            "reasoning": "Two sums.",
            "tool_calls": [{**one, "index": 0} for one in PLAIN],
        },
        [
            {"role": "assistant", "content": "", "reasoning": "Two sums."},
            *({"content": "", "tool_calls": [{**one, "index": 0}]} for one in PLAIN),
        ],
        local_refuses,
    ),
    Vendor(
        "vllm",
        "vllm-project/vllm, entrypoints/openai/chat_completion and renderers/params.py (_token_len_check)",
        {
            "role": "assistant",
            "content": None,
            "reasoning": "Two sums.",
            "tool_calls": PLAIN,
            "function_call": None,
        },
        [{"role": "assistant", "content": ""}, {"reasoning": "Two sums."}, *pieces(PLAIN)],
        vllm_refuses,
        config={"context_tokens": WINDOW, "max_output_tokens": WINDOW},
    ),
]


# Answers without an answer ------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Failure:
    name: str
    reply: Reply
    error: type[ModelFailed]
    tokens: int = 0  # That it costs.
    requests: int = 1  # With one retry allowed: 2 where asking again may help.
    hint: str = ""  # What it tells a person to change.


def said(finish: str | None, content: Any = None, usage: Any = USAGE, **message: Any) -> Reply:
    return Reply(completion({"role": "assistant", "content": content, **message}, finish, usage))


GEMINI_QUOTA = "You exceeded your current quota, please check your plan and billing details."
GEMINI_PAUSE = {"@type": "type.googleapis.com/google.rpc.RetryInfo", "retryDelay": "90s"}
CUT = {"id": "c", "type": "function", "function": {"name": "add", "arguments": '{"a": 1, "b"'}}

FAILURES = [
    *(
        Failure(name, Reply({"error": said}, status), QuotaExhausted)
        for name, status, said in (
            (
                "anthropic workspace",
                400,
                {"message": "You have reached your specified workspace API usage limits."},
            ),
            (
                "anthropic tier",
                429,
                {"message": "…", "details": {"error_code": "enforced_spend_limit_reached"}},
            ),
            ("openai project", 429, {"code": "project_spend_limit_exceeded"}),
            (
                "xai credits",
                403,
                "Your team has either used all available credits or reached its monthly spending limit.",
            ),
            (
                "gemini day",
                429,
                {"details": [{"violations": [{"quotaId": "GenerateRequestsPerDayPerProject"}]}]},
            ),
        )
    ),
    Failure("final 429", Reply({"error": "no"}, 429, {"x-should-retry": "false"}), QuotaExhausted),
    Failure("final 503", Reply({"error": "no"}, 503, {"x-should-retry": "false"}), Unable),
    Failure("llama.cpp without tools", Reply({"error": "tools param requires --jinja flag"}, 500), Unable),
    Failure("openai quota", error(429, GEMINI_QUOTA, "insufficient_quota"), QuotaExhausted, hint="api_key"),
    Failure(
        "openai too long", error(400, "…", "context_length_exceeded"), PromptTooLong, hint="max_output_tokens"
    ),
    Failure(
        "openai too much a minute",
        error(429, "Request too large for m: Limit 9, Requested 10"),
        PromptTooLong,
    ),
    Failure("openai refusal", said("stop", refusal="I can't help with that."), Declined, 17, hint="prompt"),
    Failure("openai all thinking", said("length", ""), OutputLimitReached, 17, hint="max_output_tokens"),
    Failure(
        "openai rate",
        Reply({"error": {"message": "slow down"}}, 429, {"retry-after-ms": "5"}),
        RateLimited,
        requests=2,
    ),
    Failure(
        "openai overloaded", Reply({"error": {"message": "busy"}}, 503, {"retry-after": "90"}), Unreachable
    ),
    Failure(
        "azure prompt",
        error(400, "The response was filtered", "content_filter"),
        Filtered,
        hint="content filter",
    ),
    Failure("azure answer", said("content_filter"), Filtered, 17, hint="content filter"),
    Failure("azure half an answer", said("content_filter", "It is"), Filtered, 17, hint="content filter"),
    Failure(
        "gemini recitation",
        said(
            "content_filter: RECITATION",
            usage={"prompt_tokens": 12, "completion_tokens": 0, "total_tokens": 12},
        ),
        Filtered,
        12,
    ),
    Failure("gemini safety", said("SAFETY", usage={"prompt_tokens": 12, "total_tokens": 12}), Filtered, 12),
    Failure(
        "gemini rate",
        Reply([{"error": {"code": 429, "message": GEMINI_QUOTA, "details": [GEMINI_PAUSE]}}], 429),
        RateLimited,
    ),
    Failure(
        "gemini too long",
        Reply(
            [
                {
                    "error": {
                        "code": 400,
                        "message": "The input token count exceeds the maximum number of tokens allowed",
                    }
                }
            ],
            400,
        ),
        PromptTooLong,
    ),
    Failure(
        "mistral too long",
        Reply(
            {
                "object": "error",
                "message": "Prompt contains 9 tokens, too large for model with 8 maximum context length",
            },
            400,
        ),
        PromptTooLong,
    ),
    Failure(
        "mistral all thinking",
        said("length", MISTRAL_THINKING),
        OutputLimitReached,
        17,
        hint="max_output_tokens",
    ),
    Failure("deepseek balance", error(402, "Insufficient Balance"), QuotaExhausted, hint="credit"),
    Failure("deepseek thought only", said("stop", "", reasoning_content="hm"), EmptyAnswer, 34, requests=2),
    Failure("deepseek no capacity", said("insufficient_system_resource", usage=None), CutOff, requests=2),
    Failure(
        "openrouter credit",
        Reply({"error": {"message": "more credits", "code": 402}}),
        QuotaExhausted,
        hint="credit",
    ),
    Failure(
        "openrouter down",
        Reply({"error": {"message": "provider down", "code": 502}}),
        Unreachable,
        requests=2,
    ),
    Failure(
        "openrouter moderation",
        Reply(
            {
                "error": {
                    "message": "flagged",
                    "code": 403,
                    "metadata": {"reasons": ["x"], "flagged_input": "y"},
                }
            },
            403,
        ),
        Filtered,
    ),
    Failure(
        "litellm too long",
        error(
            400, "litellm.ContextWindowExceededError: This model's maximum context length is 8 tokens", "400"
        ),
        PromptTooLong,
    ),
    Failure(
        "litellm budget",
        error(400, "Budget has been exceeded!", "400", type="budget_exceeded"),
        QuotaExhausted,
    ),
    Failure("ollama no such model", error(404, 'model "x" not found'), Rejected, hint="model"),
    Failure(
        "vllm too long",
        error(
            400,
            "This model's maximum context length is 8 tokens. However, your prompt contains 9 input tokens",
            400,
        ),
        PromptTooLong,
    ),
    Failure(
        "vllm half a call", said("length", tool_calls=[CUT]), OutputLimitReached, 17, hint="max_output_tokens"
    ),
]
