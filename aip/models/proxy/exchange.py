"""Runs one request through the model proxy. The request's maximum cost is reserved first, and its charge is settled last.

    if the request                                         the charge is
    is answered with a plausible usage                     that usage
    is answered with an error status, or not sent          nothing
    streams a single answer, and is stopped early          an upper bound on its usage so far (`meter.StreamMeter`)
    is cut off otherwise, or answered without a usage      its whole reservation

The proxy sets two request fields if it cannot enforce the budget without them:

    `stream_options.include_usage`    for a streamed chat completion; the usage is then removed from the response
    the output token limit             chosen to fit the budget

The proxy does not retry. Each retry by the client is a new request with its own reservation.

`meter.py` computes the maximum cost and the charge, as for an agent's call (`models/exchange.py`). Reserving works differently.
An agent's reservation belongs to its turn, but a proxied request has no turn. So the proxy makes a durable reservation under an
id. It tries lower and lower output limits until the reservation fits the budget.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Protocol

import aiohttp
import msgspec

from ...errors import BudgetExceeded
from ..answer_checks import ending_error
from ..chat import Answer, as_mapping
from ..config import ModelConfig
from ..dialect import CODECS
from ..errors import QUOTE_CHARS_MAX, CutOff, Garbage, ModelFailed, Rejected, Unpriced
from ..local_window import OLLAMA_FINGERPRINT
from ..meter import Bound, StreamMeter, Usage, measured, most_usd_micro, reasoning_allowance
from ..profiles.names import ANSWER_TOKENS
from ..profiles.traits import traits_of
from ..route import is_unsent
from .request import Json, PromptBound, ProxyRequest
from .upstream import Upstream

WARNED_MAX = 64  # The number of models for which a warning is remembered, and so not repeated.


class Budget(Protocol):
    """The budget account that pays for proxied requests."""

    account: str
    limits: Mapping[str, int]

    async def hold(self, amounts: dict[str, int], *, waits: bool = True) -> str:
        """Reserve amounts durably. With `waits`, wait for other calls to free budget. Raises `BudgetExceeded`."""

    def settle(self, hold: str, spent: dict[str, int]) -> None: ...


class Reply(Protocol):
    """The HTTP response that the proxy writes to its client. The code that creates a `Reply` must also close it."""

    async def begin(
        self, status: int, headers: Iterable[tuple[bytes, bytes]], *, is_stream: bool
    ) -> None: ...
    async def write(self, data: bytes) -> None: ...


class ProxyExchange:
    """One proxied request. After `run` ends in any way, `used` holds the charge, and `failure` holds any vendor error."""

    def __init__(self, upstream: Upstream, request: ProxyRequest, budget: Budget, reply: Reply) -> None:
        self.used = Usage()
        self.failure: ModelFailed | None = None
        self.added: Json = {}  # The fields that the proxy adds to the request.
        self._upstream = upstream
        self._request = request
        self._budget = budget
        self._reply = reply
        self._reader: AnswerReader | None = None
        self._is_whole = self._is_free = False
        # Whether the response is a single-choice stream, whose text can be metered.
        self._is_text_seen = False

    async def run(self) -> None:
        if self._request.api == "free":
            await self._pass()
            return
        self._config = self._upstream.config(self._request.model)
        hold, bound = await self._reserve()
        self._written, is_stopped = StreamMeter(), False
        try:
            await self._pass()
        except asyncio.CancelledError as cancelled:
            self._is_free |= is_unsent(cancelled)
            is_stopped = self._is_text_seen
            raise
        finally:
            self.used = self._measured(bound)
            if is_stopped and not self.used.reported and self.failure is None:
                self.used = self._written.stopped(bound, self._config.prices)
            self._budget.settle(hold, _amounts(self.used))

    def result(self) -> dict[str, Any]:
        """Return the answer received so far, for the transcript."""
        reader = self._reader
        answer = reader.answer if reader else None
        return {
            "model": self._request.model,
            "text": answer.text if answer else "".join(reader.texts if reader else ()),
            "tool_calls": [call.as_json() for call in answer.tool_calls] if answer else [],
            "finish": answer.finish if answer else "",
            "usage": self.used.as_json(),
        }

    async def _reserve(self) -> tuple[str, Bound]:
        request, config, budget = self._request, self._config, self._budget
        if config.prices is None and "usd_micro" in budget.limits:
            raise Unpriced(
                f"{config.model} has no known price, and money is limited",
                hint=f"give its USD per million tokens: `aip guard --price {config.model}=INPUT,OUTPUT`, "
                "or `proxy.prices` in gateway.yaml",
            )
        prompt = PromptBound(request, partial(self._upstream.stored, budget.account), config.context_tokens)
        is_limited = "usd_micro" in budget.limits or "tokens" in budget.limits
        if prompt.fault is not None and is_limited:
            raise prompt.fault
        beyond = reasoning_allowance(config.model, request.effort)
        for limit, is_new in output_limits(request, config, budget.limits, self._upstream.output_tokens_max):
            output = request.output_tokens_max(limit + beyond)
            most = most_usd_micro(config.prices, prompt.tokens, output)
            bound = Bound(prompt.tokens, output, prompt.tokens + output, most)
            try:
                hold = await budget.hold(_amounts(bound.as_usage()))
            except BudgetExceeded as error:
                if error.details.get("unit") == "model_calls":
                    raise
                refusal = error
            else:
                self.added = request.limited_to(limit, config.output_limit_field) if is_new else {}
                return hold, bound
        if limit:
            refusal.hint += (
                f"; the last limit tried was {limit:,} tokens: "
                "see `--max-output-tokens`, or `proxy.max_output_tokens` in gateway.yaml"
            )
        raise refusal

    async def _pass(self) -> None:
        try:
            if not await self._attempt(asks_usage=self._request.lacks_usage):
                await self._attempt(asks_usage=False)
        except (aiohttp.ClientError, OSError) as error:
            raise CutOff(
                f"the connection to {self._upstream.base_url} broke off: {type(error).__name__}",
                hint="try again",
            ) from None

    async def _attempt(self, *, asks_usage: bool) -> bool:
        """Send the request and relay its response.

        `asks_usage` adds `stream_options` to request the token usage. Return False if the endpoint refuses that field.
        """
        request, reply, added = self._request, self._reply, self.added
        if asks_usage:
            options = as_mapping(request.document.get("stream_options")) or {}
            added = {**added, "stream_options": {**options, "include_usage": True}}
        self._is_free = False
        try:
            response = await self._upstream.send(request, request.with_fields(added))
        except ModelFailed:
            self._is_free = True
            raise
        try:
            self._is_free = not response.ok
            is_stream = response.ok and response.headers.get("content-type", "").lower().startswith(
                "text/event-stream"
            )
            reader = self._reader = AnswerReader(request.api, is_stream=is_stream, hides_usage=asks_usage)
            self._is_text_seen = is_stream and request.api != "free" and request.output_tokens_max(1) == 1
            await reply.begin(response.status, response.raw_headers, is_stream=is_stream)
            while data := await response.content.readany():
                seen = len(reader.texts)
                events = reader.feed(data)
                for text in reader.texts[seen:]:
                    self._written.add(text)
                if events:
                    await reply.write(events)
        finally:
            response.close()  # After a complete response, the connection is already back in the pool.
        rest = bytes(reader.rest)
        if not response.ok:
            if asks_usage and response.status in (400, 422) and b"stream_options" in rest:
                return False
            rest = self._upstream.key.hide(rest, spares_words=True)
            quote = rest[:QUOTE_CHARS_MAX].decode(errors="replace")
            self.failure = Rejected(f"the vendor answered {response.status}: {quote}", status=response.status)
        self._is_whole = True
        await reply.write(rest)
        return True

    def _measured(self, bound: Bound) -> Usage:
        if self._is_free:
            return Usage()
        if (reader := self._reader) is None:
            return bound.as_usage()
        used = measured(reader.usage(is_whole=self._is_whole), bound, self._config)
        if (failure := reader.failure) is not None:
            failure.message = self._upstream.key.hide(failure.message)[:QUOTE_CHARS_MAX]
            self.failure = failure
            return used if failure.cost_unknown else Usage()
        if reader.answer is not None:  # The client has the answer as it came. The transcript shows the fault.
            self.failure = ending_error(reader.answer)
            if reader.answer.fingerprint == OLLAMA_FINGERPRINT:
                _warn_of_cuts(self._config.model)
        for id in reader.ids:
            is_item = id.startswith((b"rs_", b"msg_", b"fc_"))
            self._upstream.remember(
                self._budget.account, id.decode(), used.output_tokens if is_item else used.tokens
            )
        return used


@lru_cache(WARNED_MAX)
def _warn_of_cuts(model: str) -> None:
    logging.getLogger("aip.guard").warning(
        "Ollama cuts a prompt that exceeds the window of %s without saying so, and the guard passes requests on as they are; "
        "check the window with `ollama ps`, and raise OLLAMA_CONTEXT_LENGTH",
        model,
    )


def _amounts(usage: Usage) -> dict[str, int]:
    return {"usd_micro": usage.usd_micro, "tokens": usage.tokens, "model_calls": usage.requests}


# Chooses the output token limit for a proxied request. No I/O.
#
# The proxy reserves budget for the entire limit, and charges all of it if the call is cut off. Frameworks often send no limit,
# or the model's maximum. That many tokens may cost more than the entire budget. So the limit is lowered until several concurrent
# calls fit the budget. A limit below the model's maximum counts as the client's deliberate choice. It is lowered only if the
# request would otherwise be refused.


SHARES = 4  # One call's output may reserve at most a quarter of a budget.


def output_limits(
    request: ProxyRequest, config: ModelConfig, budget: Mapping[str, int], configured: int | None
) -> Iterator[tuple[int, bool]]:
    """Yield pairs of an output token limit to try, highest first, and whether the request must be changed to use it.

    `configured` is the proxy's own output limit for requests that set none.
    """
    stated, largest = request.output_limit(), traits_of(config.model).output_tokens_max
    unchanged = stated if stated is not None else largest or config.context_tokens
    is_chosen = stated is not None and (largest is None or stated < largest)
    if is_chosen:
        yield stated or 0, False
    elif not configured and not budget.keys() & {"usd_micro", "tokens"} and stated is None:
        # The request is sent without an output limit. If the call is cut off, the yielded number serves to estimate its charge.
        yield config.max_output_tokens, False
        return

    def is_a_share(limit: int) -> bool:
        tokens = request.output_tokens_max(limit)
        costs = {"tokens": tokens, "usd_micro": most_usd_micro(config.prices, 0, tokens) or 0}
        return all(SHARES * cost <= budget[unit] for unit, cost in costs.items() if unit in budget)

    # Anthropic refuses a limit that does not exceed the thinking budget.
    least = request.thinking_tokens + min(configured or ANSWER_TOKENS, ANSWER_TOKENS)
    usual = max(least, configured or config.max_output_tokens)
    limit = usual if unchanged is None else unchanged
    # If no output limit is known, `limit` starts as the size of the context window. Vendors refuse even half of that size as an
    # output limit. So in that case, skip the halving and go straight to `usual`.
    halves = not configured and bool(stated or largest)
    while limit > usual and (configured or not is_a_share(limit)):
        limit = max(usual, limit // 2) if halves else usual
    if not (is_chosen and limit == stated):
        yield limit, limit != unchanged
    while limit > least:
        limit = max(least, limit // 2 if halves else min(usual, limit // 2))
        yield limit, True


# Reads the usage and text of a vendor's response while it is relayed. An unreadable response is still relayed. No I/O.


# The size limit of a response or event. It fits 2,048 embeddings of 3,072 numbers as text.
BUFFER_BYTES_MAX = 128 * 2**20
EVENT_ENDS = (b"\n\n", b"\r\n\r\n")
IDS_MAX = 256  # The maximum number of ids to collect from one response and its items.

# These patterns search raw JSON. Text inside a JSON string cannot match them by accident, because its quotes are escaped.
_ID = re.compile(rb'"id": ?"([\w-]{1,200})"')
_NO_USAGE = re.compile(rb', ?"usage": ?null')
_NO_CHOICES = re.compile(rb'"choices": ?\[\]')
_USAGE_EVENT = re.compile(rb'^data:(?=.*"choices": ?\[\])(?=.*"usage": ?\{).*\n\r?\n', re.MULTILINE)


class _Embedded(msgspec.Struct):
    usage: Any = None


class AnswerReader:
    """Parses a relayed response.

    `feed` returns only complete events, so that an error event can be appended at any time. `rest` holds the bytes of an
    incomplete event.

    `hides_usage` removes the usage from a stream, if the proxy requested it and the client does not expect it.
    """

    def __init__(self, api: str, *, is_stream: bool, hides_usage: bool = False) -> None:
        self.rest = bytearray()
        self.answer: Answer | None = None
        self.failure: ModelFailed | None = None
        self.texts: list[str] = []
        self.ids: set[bytes] = set()  # The ids by which later requests can refer to this response.
        self._api = api
        self._stream = CODECS[api].stream() if is_stream and api in CODECS else None
        self._hides_usage = hides_usage

    def feed(self, data: bytes) -> bytes:
        """Add bytes, and return the events that they complete. Raises `Garbage` above the size limit."""
        rest, searched = self.rest, max(0, len(self.rest) - 3)  # The end of an event may span two parts.
        if len(rest) + len(data) > BUFFER_BYTES_MAX:
            raise Garbage(
                f"the vendor's answer has more than {BUFFER_BYTES_MAX:,} bytes", hint="ask for less"
            )
        rest += data
        if self._stream is None:
            return b""
        if self.failure is None:
            try:
                self.texts += self._stream.feed(data)
            except ModelFailed as error:
                self.failure = error
        end = max(
            (at + len(mark) for mark in EVENT_ENDS if (at := rest.rfind(mark, searched)) >= 0), default=0
        )
        events = bytes(rest[:end])
        del rest[:end]
        self._find_ids(events)
        if not self._hides_usage:
            return events
        return _NO_USAGE.sub(b"", _USAGE_EVENT.sub(b"", events) if _NO_CHOICES.search(events) else events)

    def usage(self, *, is_whole: bool) -> Mapping[str, Any] | None:
        """Finish reading. Return the final usage in the chat completions format, or None if there is none.

        `is_whole` means that the body was read to its end. A stream also counts as finished once its last event has arrived.
        """
        if self.failure is not None or not (is_whole or (self._stream and self._stream.done)):
            return None
        body = bytes(self.rest)
        if self._api not in CODECS:
            with suppress(ValueError, RecursionError):
                return {
                    "completion_tokens": 0,
                    **(as_mapping(msgspec.json.decode(body, type=_Embedded).usage) or {}),
                }
            return None
        self._find_ids(body)
        try:
            self.answer = self._stream.whole() if self._stream else CODECS[self._api].read_answer(body)
        except ModelFailed as error:
            self.failure = error
            return None
        return self.answer.usage

    def _find_ids(self, data: bytes) -> None:
        if self._api == "responses":
            self.ids.update(_ID.findall(data)[: IDS_MAX - len(self.ids)])
