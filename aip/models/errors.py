"""Errors of models' endpoints. The class of an error decides whether it is retried, and whether the request may cost anything.

    class               code                 retried here       may be billed     cause
    RateLimited         model.rate_limited   after a wait       no                the endpoint answered 429
    Unreachable         model.unreachable    yes                if output began   a 5xx, or no connection at all
    Unable              model.unable         no                 no                a 5xx that would recur
    CutOff              model.cut_off        yes                yes               the answer stalled or broke off
    Garbage             model.garbage        yes                yes               the answer is malformed (`endings.py`)
    Rejected            model.rejected       no                 no                the request or the API key is wrong
    QuotaExhausted      model.quota          no                 no                the vendor account has no credit
    PromptTooLong       model.too_long       no                 no                the prompt exceeds the context window
    Filtered            model.filtered       no                 reported usage    a filter blocked it; a blocked prompt is free
    Declined            model.declined       no                 reported usage    the model wrote a refusal
    OutputLimitReached  model.output_limit   no                 reported usage    the output limit cut the answer short
    EmptyAnswer         model.empty          once               reported usage    the answer has no text and no tool call
    Unstructured        model.unstructured   one repair round   reported usage    the answer does not fit the schema
    Unpriced            model.unpriced       no                 no, never sent    the model has no prices
    Unbounded           model.unbounded      no                 no, never sent    the request has no maximum cost

An endpoint may request a retry delay. `exchange.py` waits that long, up to its `PAUSE_S_MAX`. If the delay is longer, the error
is raised. The plan's retry of the task then reads the delay from `details["retry_after_s"]`. No error contains a request, a
response or a header. An endpoint's error text is quoted only in part, and without the API key.

**Choosing the class** (`endpoint_error`). An endpoint may report an error in an error response, a stream event or an answer's
`choices`. OpenRouter even reports errors with status 200. The error may be identified by `code`, by `type`, or only by its
text. The same fault gets the same class in every case. The vendors' formats come from these sources:

- OpenRouter, "Errors and Debugging": `error.code` is the HTTP status, also where the reply itself has status 200.
- Azure OpenAI: status 400 with code `content_filter` for a prompt (docs.litellm.ai, "Azure Content Filter Error"), and
  `finish_reason: content_filter` for an answer.
- Gemini: errors are google.rpc.Status, in a list at its OpenAI-compatible endpoint; the retry delay is in a google.rpc.RetryInfo.
  Even its rate limit errors say "You exceeded your current quota", so that phrase is never taken to mean a lack of credit.
- Anthropic, "Errors": an error within a stream has only its `type`; a lack of credit is a 400, recognized by its text.
- OpenAI's Responses: the codes of a failed response (the `openai` package, `types/responses/response_error.py`).
- LiteLLM, `litellm_core_utils/exception_mapping_utils.py` and `core_helpers.py`: vendors' texts for a prompt that is too long,
  and their words for `finish_reason`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, ClassVar

from ..errors import AgentFailed, Refused

# The maximum length of a quote from an endpoint: enough to understand it, and too short to flood a log.
QUOTE_CHARS_MAX = 500


class ModelFailed(AgentFailed):
    """The base of the `model.*` errors: a model's endpoint failed.

    `cost_unknown` means that unreported tokens may have been spent.
    """

    code = "model.failed"
    retried: ClassVar[bool] = False

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        cost_unknown: bool = False,
        after_s: float | None = None,
        **details: Any,
    ) -> None:
        if after_s is not None:
            details["retry_after_s"] = round(after_s, 3)
        super().__init__(message, hint=hint, **details)
        self.cost_unknown = cost_unknown
        self.after_s = after_s  # The retry delay that the endpoint requested.


class RateLimited(ModelFailed):
    """The model's endpoint answered 429, and the call could not wait any longer."""

    code = "model.rate_limited"
    retried = True
    default_hint = (
        "allow the call more time, give the model a `fallback`, or ask its provider for a higher limit"
    )


class Unreachable(ModelFailed):
    """The model's endpoint cannot be reached, or answered 5xx, 408, or an error in the body of a 200."""

    code = "model.unreachable"
    retried = True
    default_hint = "is base_url right, and the endpoint up?"


class Unable(Unreachable):
    """The model's endpoint answered 5xx, and says that it cannot serve this request. A fallback is tried, but no retry."""

    code = "model.unable"
    retryable = retried = False
    default_hint = "change the request or the server's settings, as its message says"


class CutOff(ModelFailed):
    """The model's answer broke off: a time-out, a broken connection or an incomplete stream."""

    code = "model.cut_off"
    retried = True
    default_hint = "raise the model's `timeout` or `idle_timeout` if it is only slow"

    def __init__(self, message: str, *, hint: str = "", **details: Any) -> None:
        super().__init__(message, hint=hint, **{"cost_unknown": True, **details})


class Garbage(ModelFailed):
    """The answer of the model's endpoint is unreadable, or ended for a reason that makes it unusable."""

    code = "model.garbage"
    retried = True
    default_hint = "does base_url speak the model's `api`? By default that is OpenAI's chat completions"

    def __init__(self, message: str, *, hint: str = "", **details: Any) -> None:
        super().__init__(message, hint=hint, **{"cost_unknown": True, **details})


class Rejected(ModelFailed):
    """The model's endpoint rejected the request or the key. The message has its reason."""

    code = "model.rejected"
    retryable = False

    def __init__(self, message: str, *, status: int = 0, hint: str = "", **details: Any) -> None:
        super().__init__(message, hint=hint, status=status, **details)
        self.status = status


class QuotaExhausted(ModelFailed):
    """The account has no credit left. Unlike after a rate limit, waiting does not help."""

    code = "model.quota"
    retryable = False
    default_hint = (
        "add credit to the account behind the model's api_key at its provider, or use another key; "
        "a lower max_output_tokens may fit into what is left"
    )


class PromptTooLong(ModelFailed):
    """The prompt does not fit into the model's context window."""

    code = "model.too_long"
    retryable = False
    default_hint = (
        "send less (fewer tools, shorter results, a smaller memory.bytes_max), lower max_output_tokens, or use a "
        "model with a larger window"
    )


class Filtered(ModelFailed):
    """A content filter refused the prompt or blocked the answer. `details["text"]` is the text written until then."""

    code = "model.filtered"
    retryable = False
    default_hint = "change the prompt, or the content filter's settings at the provider"


class Declined(ModelFailed):
    """The model refused to answer. `details["refusal"]` holds its explanation."""

    code = "model.declined"
    retryable = False
    default_hint = "change the prompt, or use another model"


class OutputLimitReached(ModelFailed):
    """The limit of output tokens ended the answer while the model was thinking, or in the middle of a tool call."""

    code = "model.output_limit"
    retryable = False
    default_hint = "raise max_output_tokens; thinking counts in it"


class EmptyAnswer(ModelFailed):
    """The answer has neither text nor a tool call, though it was not cut off."""

    code = "model.empty"
    retryable = False
    default_hint = "write a clearer prompt, or use another model; `retry: {on: [any]}` of the task asks again"


class Unstructured(ModelFailed):
    """The model's answer does not fit the requested schema, even after one repair."""

    code = "model.unstructured"
    retryable = False
    default_hint = "make the schema simpler, raise max_output_tokens, or use a larger model"


class Unbounded(Refused):
    """A request through the model proxy has no known maximum cost, but its budget is limited. It was not sent."""

    code = "model.unbounded"


class Unpriced(Refused):
    """The model has no `prices`, but a budget limits money. Set its prices, to zero if it is free."""

    code = "model.unpriced"


class WrongDimensions(ModelFailed):
    """The endpoint ignored `dimensions`, or the vectors are too large to return. Omit `dimensions`, or embed fewer texts."""

    code = "model.dimensions"
    retryable = False


class CallLimitReached(Refused):
    """The `limit` of this model call is used up. Raise that limit: a larger budget does not help."""

    code = "refused.call_limit"


class AskFailed(AgentFailed):
    """The base of the `llm.*` errors: an `LLMAgent` did not reach an answer to a prompt."""

    code = "llm.failed"
    retryable = False


class Looped(AskFailed):
    """The model kept making the same tool call without any new result, despite a warning."""

    code = "llm.looped"
    default_hint = (
        "say in the instructions what to do with that answer, or raise repeats_max for an agent that polls"
    )


class StepsExhausted(AskFailed):
    """The model was called `steps_max` times without a final answer."""

    code = "llm.steps_exhausted"
    default_hint = "raise steps_max, or ask for less at once"


class BadArguments(AskFailed):
    """The model wrote arguments that do not fit a tool, in three steps in a row."""

    code = "llm.bad_arguments"
    default_hint = "describe the tool's parameters better, or use a more capable model"


# From an endpoint's error to a class ------------------------------------------------------------------------------------


QUOTA_CODES = frozenset(
    {"insufficient_quota", "billing_hard_limit_reached", "billing_not_active", "credit_balance_exhausted"}
    | {
        "organization_spend_limit_exceeded",
        "project_spend_limit_exceeded",
        "organization_usage_limit_exceeded",
    }
    | {
        "budget_exceeded",
        "enforced_spend_limit_reached",
        "exceeded_current_quota_error",
        "blocked_api_access",
    }
)
QUOTA_WORDS = re.compile(
    r"credit balance is too low|reached your (specified )?(workspace )?api usage limits"  # Anthropic
    r"|(exceed|reach)[^.]{0,60} spend(ing)? (limit|cap)"  # Anthropic, xAI, Gemini
    r"|credits are depleted|insufficient balance"  # Gemini; Z.ai, Kimi
    r"|key limit exceeded|free-models-per-day"  # OpenRouter
)
# These phrases mark a request that the server can never serve, which llama.cpp reports with status 500.
UNABLE_WORDS = ("input is not supported", "requires --jinja", "cannot use both json_schema")
FILTER_CODES = frozenset(
    {"content_filter", "content_policy_violation", "image_content_policy_violation"}
    | {"bio_policy", "cyber_policy", "misalignment_policy_violation"}
)
FILTER_WORDS = (
    "content management policy",
    "our safety system",
    "responsibleaipolicyviolation",
    "content filtering policy",
    "violating our usage policy",
)
STATUS_OF_CODE = {
    "authentication_error": 401,
    "billing_error": 402,
    "permission_error": 403,
    "not_found_error": 404,
    "request_too_large": 413,
    "rate_limit_error": 429,
    "rate_limit_exceeded": 429,
    "too_many_requests": 429,
    "overloaded_error": 529,
    "invalid_prompt": 400,
    "data_residency_mismatch": 400,
    "invalid_request_error": 400,
}
LENGTH_CODES = frozenset({"context_length_exceeded", "exceed_context_size_error"})
LENGTH_WORDS = (
    "context length",  # OpenAI, vLLM, DeepSeek, OpenRouter, Mistral, LM Studio, SGLang
    "context window",
    "exceed context limit",  # Anthropic: the prompt and the limit of output together
    "context size",  # llama.cpp
    "exceeds the maximum number of tokens",  # Gemini
    "maximum prompt length",  # xAI
    "maximum model length",  # vLLM
    "model token limit",  # Kimi
    "prompt is too long",  # Anthropic
    "prompt too long",  # Ollama
    "cannot be greater than max_model_len",  # vLLM: the limit of output alone is above the window
    "cannot be greater than max_total_tokens",
)


def error_in(document: Any) -> Any:
    """Return the error in an endpoint's JSON document, as a mapping or a string, or None if there is none."""
    if isinstance(document, list):  # Gemini wraps its error in a list.
        return next((error for item in document[:1] if (error := error_in(item))), None)
    if not isinstance(document, Mapping):
        return None
    if document.get("error"):
        return document["error"]
    # Mistral and older vLLM do not wrap the error in an `error` field.
    return document if str(document.get("object")).lower() == "error" or "detail" in document else None


def endpoint_error(
    error: Any,
    where: str = "the endpoint",
    status: int | None = None,
    after_s: float | None = None,
    *,
    is_final: bool = False,
) -> ModelFailed:
    """Convert an endpoint's `error` to the matching exception. `status` is the HTTP status, if that was an error status.

    `is_final` means that the response has the header `X-Should-Retry: false`.
    """
    fields: Mapping[str, Any] = error if isinstance(error, Mapping) else {"message": error}
    text = _text(fields)
    codes = {str(fields.get(key)).lower() for key in ("code", "type", "status")}
    if isinstance(more := fields.get("details"), Mapping):  # Anthropic nests an error code here.
        codes.add(str(more.get("error_code")))
    status = status or _status(fields.get("code"))
    after_s = _delay_s(fields) if after_s is None else after_s
    message = f"{where} answered {status}: {text}" if status else f"{where} reports an error: {text}"
    words = text.lower()
    details: dict[str, Any] = {"status": status} if status else {}
    # Detect Gemini's daily quota. The retry delay that it reports ends within a minute, so waiting would not help.
    is_daily = re.search(r"'quotaId': '\w{0,100}PerDay", str(more))
    if status == 402 or codes & QUOTA_CODES or QUOTA_WORDS.search(words) or is_daily:
        return QuotaExhausted(message, **details)
    if codes & FILTER_CODES or any(word in words for word in FILTER_WORDS) or _moderated(fields, status):
        return Filtered(message, **details)
    # "Request too large" (OpenAI, Groq) means more tokens than the account may send per minute, so waiting cannot help.
    if (
        status == 413
        or codes & LENGTH_CODES
        or "request too large" in words
        or (status != 429 and any(word in words for word in LENGTH_WORDS))
    ):
        return PromptTooLong(message, **details)
    if after_s is not None:
        message += f" (it asks for a pause of {after_s:g} s)"
    if status == 429 or "rate_limit_exceeded" in codes:
        return (
            QuotaExhausted(message, **details)
            if is_final
            else RateLimited(message, after_s=after_s, **details)
        )
    if status is None or status >= 500 or status in (408, 409, 425):
        if is_final or status == 501 or any(word in words for word in UNABLE_WORDS):
            return Unable(message, **details)
        return Unreachable(message, after_s=after_s, **details)
    return Rejected(message, status=status, hint=_hint(status, fields, words))


def _text(said: Mapping[str, Any]) -> str:
    """Return the error's human-readable text. OpenRouter puts its upstream vendor's text in `metadata.raw`."""
    message = said.get("message") or said.get("detail") or said.get("code") or "no reason given"
    metadata = said.get("metadata")
    raw = metadata.get("raw") if isinstance(metadata, Mapping) else None
    return f"{message}: {raw}" if isinstance(raw, str) and raw else str(message)


def _status(code: Any) -> int | None:
    """Return an error's `code` as an HTTP status if it is one, given as a number or a string (LiteLLM)."""
    text = str(code)
    return int(text) if re.fullmatch(r"[45]\d\d", text) else None


def status_of(error: Any) -> int | None:
    """Infer an HTTP status for an error that OpenAI's Responses or Anthropic's Messages API sent in a stream or with a 200."""
    fields = error if isinstance(error, Mapping) else {}
    codes = {str(fields.get(key)).lower() for key in ("code", "type")}
    named = next((status for code, status in STATUS_OF_CODE.items() if code in codes), None)
    return named or (400 if any("image" in code for code in codes) else None)


def _delay_s(said: Mapping[str, Any]) -> float | None:
    """Return the retry delay in a google.rpc.RetryInfo, such as "34.07s", in seconds."""
    details = said.get("details")
    for detail in details if isinstance(details, list) else ():
        delay = detail.get("retryDelay") if isinstance(detail, Mapping) else None
        if isinstance(delay, str) and re.fullmatch(r"\d{1,9}(\.\d{1,9})?s", delay):
            return float(delay[:-1])
    return None


def _moderated(said: Mapping[str, Any], status: int | None) -> bool:
    """Return whether OpenRouter's moderation refused the request: status 403 with the flagged input."""
    metadata = said.get("metadata")
    return status == 403 and isinstance(metadata, Mapping) and "flagged_input" in metadata


def _hint(status: int, said: Mapping[str, Any], words: str) -> str:
    if "v1/responses" in words:
        off = ", or turn its reasoning off: `reasoning: none`" if "reasoning_effort" in words else ""
        return f"give the model `api: responses`{off}"
    if status < 400:
        return "write the address that it redirects to as base_url"
    if status in (401, 403):
        return "is api_key the right one? store it with `aip secret set NAME`"
    if status == 404:
        return "is `model` its name at this endpoint, and base_url complete, such as https://HOST/v1? does it speak this `api`?"
    if status == 400 and not said.get("param") and (sampling := re.search("temperature|top_p", words)):
        return f"this model does not accept this `{sampling[0]}`: leave it out"
    if any(word in words for word in ("thinking", "effort")):
        return "set the model's `reasoning` to a value that it takes, or leave it out"
    if "max_tokens" in words or "max_completion_tokens" in words:
        return "set max_output_tokens to what this model can write"
    param = said.get("param")
    if isinstance(param, str) and param:
        return f"this endpoint does not accept this `{param[:80]}`: change it, or leave it out"
    return "this endpoint does not accept the request"
