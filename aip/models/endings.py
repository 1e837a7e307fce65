"""The meaning of each reason for which a model's answer can end, in all three APIs. No I/O.

    meaning     `Answer.finish`         what follows
    done        stop, tool_calls        the caller gets the answer
    cut         length                  the caller gets the text, marked as cut; without text, or within a tool call, an error
    refused     content_filter          `Filtered`
    paused      pause_turn              the answer is continued (`exchange.py`)
    ask again   the endpoint's word     the answer is discarded with its tool calls, and the request is retried

A reason that is not listed here or in the model's `done_reasons` is never a success: the request is retried too. So is an answer
that announces a tool call and has none, and a text without any reason, unless `done_reasons` has `none`. A whole tool call needs
no reason. A `stop` at exactly the output limit counts as cut, because some servers never say `length`. `answer_checks.py` applies
these rules to an answer.

Sources: the types of the packages `openai`, `anthropic`, `google-genai` and `botocore`, with which a test compares these tables;
pydantic-ai's `models` for Cohere, Hugging Face, Mistral, OpenRouter and Z.ai; SGLang's `BaseFinishReason` for its early
releases; Baidu's Qianfan for `normal`; earendil-works/pi#2107 for `end`.
"""

from __future__ import annotations

from typing import Any

from .errors import CutOff, ModelFailed

FINISH_CHARS_MAX = 80
PAUSED = "pause_turn"
# The `finish` of an answer that has no reason, no text and no tool call. In `done_reasons`, it stands for a missing reason.
NO_REASON = "none"
WORDS = {
    "stop": "stop end_turn stop_sequence eos eos_token complete completed end normal finish_matched_token "
    "finish_matched_str",
    "tool_calls": "tool_calls tool_call tool_use function_call",
    "length": "length max_tokens max_output_tokens max_messages model_length model_context_window_exceeded continuation "
    "finish_length",
    "content_filter": "content_filter content_filtered refusal guardrail_intervened sensitive safety recitation language "
    "blocklist prohibited_content spii image_safety image_prohibited_content image_recitation escalation model_armor "
    "pup_limited_disabled error_toxic",
    PAUSED: PAUSED,
}
FINISHES = {word: finish for finish, words in WORDS.items() for word in words.split()}
# Ask again: the server gave up on the request.
BROKEN = frozenset(
    {"error", "network_error", "insufficient_system_resource", "abort", "timeout", "server_timeout"}
    | {"reasoning_deadline_exceeded", "steered", "compaction"}
)
# Ask again: the model wrote something that the server could not use.
MALFORMED = frozenset(
    {"function_call_filter", "malformed_function_call", "unexpected_tool_call", "too_many_tool_calls"}
    | {"malformed_tool_use", "malformed_model_output", "malformed_response", "schema_enforcement_failed"}
    | {
        "missing_thought_signature",
        "no_image",
        "image_other",
        "other",
        "finish_reason_unspecified",
        NO_REASON,
    }
)


def finish_of(reason: Any) -> str:
    """Return the `Answer.finish` for an endpoint's reason. A reason to ask again, or an unknown one, is kept unchanged."""
    text = str(reason or "")[:FINISH_CHARS_MAX]
    return FINISHES.get(word_of(text), text)


def word_of(reason: str) -> str:
    """Return a reason as the tables spell it. Gemini adds a suffix: `content_filter: RECITATION`."""
    return reason.lower().partition(":")[0]


def broken_off(finish: str, *, cost_unknown: bool = False) -> ModelFailed:
    return CutOff(
        f"the endpoint broke off: finish_reason {finish}", hint="try again later", cost_unknown=cost_unknown
    )
