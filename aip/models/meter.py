"""The cost of a request: its upper bound before it is sent, and its usage after. Pure arithmetic on integers.

**Before.** A byte-level BPE never produces more tokens than a text has UTF-8 bytes, because every byte is a token and merges
only join tokens. So the bytes of the messages, tools and schema bound the prompt's tokens, plus an allowance for what the chat
template adds (role marks, a default system text, tool instructions). The request's output limit bounds the answer. If the
model's window is known, it bounds the sum of both. The cost is bounded at the highest rates that can apply: the entire prompt
as a cache write, in every tier that the prompt may reach, in every price period.

**After.** The endpoint's reported usage counts if it is plausible. Otherwise the bound counts, or less for a stream that was
stopped (`StreamMeter`). A cost that the endpoint states takes precedence over the prices, because a vendor may serve a model
name with another model or through another host.

Prices are in usd_micro per million tokens. An amount is rounded up to a whole micro-dollar once, at the end.

A picture of any size has at most `PICTURE_TOKENS` tokens, because endpoints scale it down first. Other non-text parts (sound,
files other than a `PdfPart`) have no known bound, so a request with them is refused.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import msgspec

from ..base.formats.amounts import per_million
from ..errors import InvalidPayload
from .chat import Request, as_mapping
from .config import TOKENS_MAX, ModelConfig
from .prices import Prices, Rates
from .profiles.traits import traits_of

# Allowances for the tokens that an endpoint's chat template adds per request, per message and per tool. Per request it adds
# start markers, a default system text, dates and tool instructions. Per message, Llama, Qwen, Mistral and ChatML add 4 to 8.
REQUEST_TOKENS = 512
MESSAGE_TOKENS = 16
TOOL_TOKENS = 64
# The upper bound on a picture's tokens. OpenAI's gpt-4o-mini uses the most: 2,833, plus 5,667 for each of up to 8 tiles (its
# guide "Images and vision", as implemented in agentscope's token/_openai_token_counter.py).
PICTURE_TOKENS = 49_152
REASONING_TOKENS = 16_384  # An estimate, not a bound, for reasoning that the output limit does not cover.
BYTES_PER_TOKEN = 3  # English has about 4, source code and CJK about 3.
# A prompt must leave room for the answer: 1/16 of the context window, and at least `ROOM_TOKENS_MIN` tokens. The required room
# never exceeds half the window. A longer prompt is refused, since its answer might be cut to a single word.
ROOM_PART_MIN = 16
ROOM_TOKENS_MIN = 512
UNSEEN_TOKENS_PER_S = 1_000  # An estimate, not a bound, of how fast a model thinks or writes tool calls.
SILENCE_S_MIN = 2.0  # A shorter pause between two deltas is attributed to the network.
STOP_S = 1.0  # An endpoint may keep generating this long before it notices the closed connection.
TICKS_PER_USD = 10**10  # xAI states costs in these ticks.
STATED_USD_MAX = 10_000  # The highest plausible cost of one request. A larger figure must be in another unit.


@dataclass(frozen=True, slots=True)
class Usage:
    """The token usage and cost of requests. `reported` is false if the endpoint reported none and the bound was used."""

    input_tokens: int = 0
    output_tokens: int = 0
    cached_tokens: int = 0  # Included in `input_tokens`.
    usd_micro: int = 0
    requests: int = 0
    reported: bool = True
    cache_write_tokens: int = 0  # Also included in `input_tokens`.

    @property
    def tokens(self) -> int:
        return self.input_tokens + self.output_tokens

    def __add__(self, other: Usage) -> Usage:
        return Usage(
            self.input_tokens + other.input_tokens,
            self.output_tokens + other.output_tokens,
            self.cached_tokens + other.cached_tokens,
            self.usd_micro + other.usd_micro,
            self.requests + other.requests,
            self.reported and other.reported,
            self.cache_write_tokens + other.cache_write_tokens,
        )

    def as_json(self) -> dict[str, Any]:
        return {
            "input_tokens": self.input_tokens,
            "output_tokens": self.output_tokens,
            "cached_tokens": self.cached_tokens,
            "cache_write_tokens": self.cache_write_tokens,
            "tokens": self.tokens,
            "usd_micro": self.usd_micro,
            "requests": self.requests,
            "reported": self.reported,
        }


@dataclass(frozen=True, slots=True)
class Bound:
    """The upper bounds on one request's tokens and cost. `usd_micro` is None if the model has no price."""

    input_tokens: int
    output_tokens: int
    tokens: int
    usd_micro: int | None

    def as_usage(self) -> Usage:
        """Return the usage that results if the entire bound counts as used."""
        output = min(self.output_tokens, self.tokens)
        return Usage(self.tokens - output, output, 0, self.usd_micro or 0, 1, reported=False)


class StreamMeter:
    """Estimates an upper bound on the usage of a streamed answer, in case the caller stops reading early.

    Endpoints report usage only at the end of a stream. Each byte of text counts as a token. While no text arrives, the model is
    assumed to be thinking or writing a tool call.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._last_at_s = clock()
        self._silent_s = 0.0
        self._text_bytes = 0

    def add(self, text: str) -> None:
        before_s, self._last_at_s = self._last_at_s, self._clock()
        if not self._text_bytes or self._last_at_s - before_s >= SILENCE_S_MIN:
            self._silent_s += self._last_at_s - before_s
        self._text_bytes += len(text.encode())

    def stopped(self, held: Bound, prices: Prices | None) -> Usage:
        unseen_s = self._silent_s + self._clock() - self._last_at_s + STOP_S
        output = min(held.output_tokens, self._text_bytes + math.ceil(unseen_s * UNSEEN_TOKENS_PER_S))
        prompt, total = held.input_tokens, min(held.tokens, held.input_tokens + output)
        return Bound(prompt, output, total, most_usd_micro(prices, prompt, output, total)).as_usage()


class PdfPart(dict[str, Any]):
    """A message part that holds a PDF. Only AIP creates such parts.

    `tokens` is an upper bound on the PDF's tokens, derived from the size of the model's context window.
    """

    def __init__(self, name: str, url: str, tokens: int) -> None:
        super().__init__(type="file", file={"filename": name, "file_data": url})
        self.tokens = tokens


def prompt_bytes(request: Request) -> int:
    """Return the UTF-8 size of everything that a chat template can turn into prompt text."""
    # Measure each message as JSON. That is an upper bound, since it includes the text and the names of roles and arguments.
    texts = sum(len(msgspec.json.encode(_without_pictures(message))) for message in request.messages)
    # Tools, schemas and tool calls are measured as escaped JSON indented by 4, the longest form that chat templates produce.
    calls = [call for message in request.messages for call in message.get("tool_calls") or ()]
    return texts + sum(_widest(part) for part in (*request.tools, request.schema, *calls) if part is not None)


def _widest(value: Any) -> int:
    try:
        # With an indent, `json` would not use its C encoder.
        return len(msgspec.json.format(json.dumps(value), indent=4))
    except msgspec.DecodeError:  # NaN, or half of a surrogate pair.
        return len(json.dumps(value, indent=4))


def _without_pictures(message: Mapping[str, Any]) -> Mapping[str, Any]:
    content = message.get("content")
    if not isinstance(content, list):
        return message
    return {
        **message,
        "content": [part for part in content if not _is_picture(part) and type(part) is not PdfPart],
    }


def _is_picture(part: Any) -> bool:
    """Return whether a part is a picture that the endpoint reads, either inline or from a URL."""
    image = part.get("image_url") if isinstance(part, Mapping) and part.get("type") == "image_url" else None
    url = image.get("url") if isinstance(image, Mapping) else image
    return isinstance(url, str) and url.startswith(("data:image/", "https://", "http://"))


def _file_tokens(request: Request) -> int:
    """Return an upper bound on the tokens of a request's pictures and PDFs. Raises `InvalidPayload` for unbounded parts."""
    count = window = 0
    for index, message in enumerate(request.messages):
        content = message.get("content")
        for part in content if isinstance(content, list) else ():
            if _is_picture(part):
                count += 1
            elif type(part) is PdfPart:
                window = part.tokens
            elif message.get("role") != "assistant" and (
                not isinstance(part, Mapping) or part.get("type") != "text"
            ):
                # Assistant messages are exempt from this check, because their other parts (such as thinking) are really text
                # too.
                raise InvalidPayload(
                    f"messages[{index}].content has a part that is not text, whose cost cannot be bounded before it is sent",
                    hint="send text, or pictures as image_url with a data: or https: address",
                )
    return window or count * PICTURE_TOKENS


def prompt_tokens_max(request: Request) -> int:
    """Return an upper bound on the prompt tokens of `request`."""
    return _file_tokens(request) + prompt_bytes(request) + _template_tokens(request)


def _template_tokens(request: Request) -> int:
    return REQUEST_TOKENS + MESSAGE_TOKENS * len(request.messages) + TOOL_TOKENS * len(request.tools)


def bound(request: Request, config: ModelConfig) -> Bound:
    """Return upper bounds on the tokens and cost of `request` with this model."""
    prompt = prompt_tokens_max(request)
    output = output_limit(request, config) + reasoning_allowance(config.model, config.reasoning)
    total = prompt + output
    if config.context_tokens is not None and not config.is_context_approximate:
        prompt, output, total = (min(count, config.context_tokens) for count in (prompt, output, total))
    return Bound(prompt, output, total, most_usd_micro(config.prices, prompt, output, total))


def reasoning_allowance(model: str, effort: object) -> int:
    """Return the tokens to reserve for reasoning in addition to the output limit."""
    return REASONING_TOKENS if traits_of(model).thinks_beyond_limit and effort != "none" else 0


def most_usd_micro(prices: Prices | None, prompt: int, output: int, total: int | None = None) -> int | None:
    """Return the highest cost of a request with at most these prompt, output and total tokens, or None without prices."""
    if prices is None:
        return None
    return max(
        _most_at(rates, longest, output, prompt + output if total is None else total)
        for period in (prices, *prices.periods)
        for rates, longest in period.up_to(prompt)
    )


def _most_at(rates: Rates, prompt: int, output: int, total: int) -> int:
    # The window may not hold both the largest prompt and the largest output. The cost is highest if the more expensive of the
    # two gets as many tokens as possible.
    if rates.dearest_output >= rates.dearest_input:
        prompt = min(prompt, total - output)
    else:
        output = min(output, total - prompt)
    return per_million(prompt * rates.dearest_input + output * rates.dearest_output) + (rates.request or 0)


def output_limit(request: Request, config: ModelConfig) -> int:
    """Return the output token limit to send with the request.

    vLLM and others refuse a request if its prompt and output limit together exceed the context window. So the limit leaves room
    for the prompt, if the window's size is known. The prompt's tokens are estimated from its bytes. If that estimate proves too
    low, use `sure_output_limit`.
    """
    limit, window = _asked_limit(request, config), config.context_tokens
    if window is None:
        return limit
    prompt = prompt_tokens_max(request) - _template_tokens(request)
    likely = -(-prompt // BYTES_PER_TOKEN) + _template_tokens(request)
    return max(1, min(limit, max(window - likely, _room_min(window))))


def how_to_raise_limit(request: Request, config: ModelConfig) -> str:
    """Return the hint for an answer that `output_limit` has cut, which names the lowest of the limits."""
    limit, own, planned = _asked_limit(request, config), request.max_output_tokens, config.max_output_tokens
    if (room := output_limit(request, config)) < limit:
        return f"the context window of {config.context_tokens} tokens has left only {room}: send less, or use a larger window"
    if limit == traits_of(config.model).output_tokens_max:
        return f"{config.model} cannot write more than {limit} tokens: ask for less, or use another model"
    if own and own <= planned:
        return f"raise max_output_tokens of the agent or the call, which is {own}; that of the model caps it at {planned}"
    caps = f" and caps the {own} of the agent or the call" if own else ""
    return f"raise max_output_tokens of the model in the plan, which is {planned}{caps}"


def sure_output_limit(request: Request, config: ModelConfig) -> int:
    """Return an output token limit that fits the context window even if the prompt has its maximum possible token count.

    Return 0 or less if the window's size is unknown, or if too little room is left for an answer.
    """
    if config.context_tokens is None:
        return 0
    limit, room = _asked_limit(request, config), config.context_tokens - prompt_tokens_max(request)
    return min(limit, room) if room >= min(limit, _room_min(config.context_tokens)) else min(room, 0)


def _room_min(window: int) -> int:
    return max(window // ROOM_PART_MIN, min(ROOM_TOKENS_MIN, window // 2))


def _asked_limit(request: Request, config: ModelConfig) -> int:
    largest = traits_of(config.model).output_tokens_max
    return min(filter(None, (request.max_output_tokens, config.max_output_tokens, largest)))


class _Counts(NamedTuple):
    """The token counts of an answered request."""

    prompt: int
    output: int
    cached: int  # Included in `prompt`.
    written: int  # Cache writes, also included in `prompt`.
    written_1h: int  # Writes to the one-hour cache, included in `written`.
    reasoning: int  # Included in `output`.

    def usd_micro(self, rates: Rates) -> int:
        write = _either(rates.cache_write, rates.input)
        millionths = (
            (self.prompt - self.cached - self.written) * rates.input
            + self.cached * _either(rates.cached_input, rates.input)
            + (self.written - self.written_1h) * write
            + self.written_1h * _either(rates.cache_write_1h, write)
            + (self.output - self.reasoning) * rates.output
            + self.reasoning * _either(rates.reasoning, rates.output)
        )
        return per_million(millionths) + (rates.request or 0)


def _either(given: int | None, otherwise: int) -> int:
    return otherwise if given is None else given


def measured(
    reported: Mapping[str, Any] | None,
    held: Bound,
    config: ModelConfig,
    clock: Callable[[], float] = time.time,
) -> Usage:
    """Return the token usage and cost of an answered request, from the figures that the endpoint `reported`.

    If the figures are missing or implausible, use `held`, the upper bound that was reserved for the request.
    """
    counts, prices = _counts(reported), config.prices
    if counts is None:
        used = held.as_usage()
    else:
        cost = 0 if prices is None else counts.usd_micro(prices.at(clock()).for_prompt(counts.prompt))
        used = Usage(counts.prompt, counts.output, counts.cached, cost, 1, cache_write_tokens=counts.written)
    stated, is_complete = _stated(as_mapping(reported) or {}, config.provider)
    if stated is None or (stated < used.usd_micro and not (is_complete and used.reported)):
        return used
    return replace(used, usd_micro=stated)


def _stated(usage: Mapping[str, Any], provider: str) -> tuple[int | None, bool]:
    """Return the cost in usd_micro that a usage object states, and whether that is certainly the full cost.

    A cost of 0 may mean that it is unknown.
    """
    if (ticks := _usd_micro(usage.get("cost_in_usd_ticks"), TICKS_PER_USD)) is not None:
        return ticks, ticks > 0
    stated = usage.get("cost")
    # Perplexity nests the cost in `total_cost`.
    cost = _usd_micro(stated.get("total_cost") if isinstance(stated, Mapping) else stated)
    # With `is_byok`, `cost` is only OpenRouter's fee; the upstream vendor bills the user's own key.
    if cost is not None and usage.get("is_byok"):
        behind = _usd_micro((as_mapping(usage.get("cost_details")) or {}).get("upstream_inference_cost"))
        return cost + (behind or 0), bool(behind)
    return cost, provider == "openrouter" or "is_byok" in usage


def _usd_micro(amount: Any, per_usd: int = 1) -> int | None:
    if type(amount) not in (int, float) or not 0 <= amount <= STATED_USD_MAX * per_usd:
        return None
    return math.ceil(round(float(amount) * 10**6 / per_usd, 6))  # Round off floating-point noise first.


def _counts(reported: Mapping[str, Any] | None) -> _Counts | None:
    """Parse a usage in the chat completions format. A count that exceeds the total it belongs to is capped at that total.

    Thinking is part of the output. Where an endpoint leaves it out of `completion_tokens` (Gemini, xAI), it is in `total_tokens`.
    """
    if not isinstance(reported, Mapping):
        return None
    prompt, total = _count(reported.get("prompt_tokens")), _count(reported.get("total_tokens"))
    completion = _count(reported.get("completion_tokens"))
    if not prompt or (completion is None and total is None):
        # No request has an empty prompt: the template alone makes tokens. Zero means "not counted".
        return None
    output = max(completion or 0, (total or 0) - prompt)
    # DeepSeek reports cached tokens as `prompt_cache_hit_tokens`.
    cached = _detail(reported, "prompt", "cached_tokens", "prompt_cache_hit_tokens")
    written = _detail(reported, "prompt", "cache_write_tokens", "cache_creation_input_tokens")
    written_1h = min(_detail(reported, "prompt", "cache_write_1h_tokens"), prompt)
    written = min(max(written, written_1h), prompt)
    reasoning = _detail(reported, "completion", "reasoning_tokens") or output - _either(completion, output)
    return _Counts(prompt, output, min(cached, prompt - written), written, written_1h, min(reasoning, output))


def _detail(reported: Mapping[str, Any], of: str, name: str, at_top: str = "") -> int:
    """Return the count `name` from the field `{of}_tokens_details`, or else the top-level field `at_top`, or else 0."""
    details = reported.get(f"{of}_tokens_details")
    count = _count(details.get(name)) if isinstance(details, Mapping) else None
    return _either(count, _count(reported.get(at_top)) or 0)


def _count(value: Any) -> int | None:
    plausible = isinstance(value, int) and not isinstance(value, bool) and 0 <= value <= TOKENS_MAX
    return value if plausible else None
