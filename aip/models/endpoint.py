"""HTTP to one model's endpoint, through the `openai` package: the only module here that opens a connection.

    send     one answer, within `timeout_s`
    stream   its texts as they come, then the whole; ends when nothing comes for `idle_timeout_s`

The package makes the connection, the headers and the request. It is told not to retry, because each attempt is paid for by
itself (`exchange.py`). The bytes of the answer are read and checked in `chat.py`. Cancelling a `send` or a `stream` closes its
connection, at which most endpoints stop generating. Importing the package takes about a second: `load` does it in a thread while
the agent starts.

Only the package's client holds the key. Errors are made anew from the parts that are safe to show, and raised outside of the
`except` they were caught in, so that no request with its headers stays on as their context.

**Dialects.** Which fields an endpoint takes cannot be asked, and a refusal costs nothing. So a request is sent as configured,
and a refusal that names one of these fields changes it, from then on and for all callers of this model:

    refused                                                     sent instead
    max_tokens (OpenAI's reasoning models)                      max_completion_tokens
    max_completion_tokens (Mistral, older servers)              max_tokens
    stream_options (Mistral, which reports usage without it)    nothing
    a prompt and a limit that do not fit into the window        a limit that surely fits; this once only

No field that a caller set is left out: a refused `temperature` is an error.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ..backoff import retry_after_s
from . import meter
from .chat import ANSWER_BYTES_MAX, Answer, Request, StreamedAnswer, read_answer
from .config import ModelConfig
from .errors import (
    CutOff,
    Garbage,
    ModelFailed,
    PromptTooLong,
    Rejected,
    Unreachable,
    endpoint_error,
    error_in,
    without_key,
)
from .structured_output import response_format

if TYPE_CHECKING:
    from openai import AsyncOpenAI

CONNECT_S_MAX = 10.0  # A host that does not answer within it is down or not there.
# The version of openai decides which it uses.
_TRANSPORTS = frozenset({"httpx", "httpx2", "httpcore", "httpcore2"})
# Errors of the transport after which the request was surely not sent.
_NEVER_LEFT = frozenset(
    {"ConnectError", "ConnectTimeout", "PoolTimeout", "UnsupportedProtocol", "ProxyError"}
)
OTHER_LIMIT_FIELD = {"max_tokens": "max_completion_tokens", "max_completion_tokens": "max_tokens"}
# Endpoints' words for a field that they do not know, rather than one with a wrong value: OpenAI and Azure, pydantic (Mistral,
# vLLM), Go.
UNKNOWN_FIELD = (
    "unsupported parameter",
    "unsupported_parameter",
    "unknown parameter",
    "unknown_parameter",
    "unrecognized",
    "extra_forbidden",
    "not permitted",
    "unknown field",
    "unexpected keyword",
)


class Endpoint:
    """A connection pool to one model's endpoint."""

    def __init__(self, config: ModelConfig, key: str) -> None:
        self._config = config
        self._key = key
        self._client: AsyncOpenAI | None = None
        self._headers: dict[str, Any] = {}
        self._dialect = Dialect(config)

    def __repr__(self) -> str:
        return f"Endpoint({self._config.base_url}, {self._config.model})"

    def load(self) -> None:
        """Make the client. Takes about a second where the package is not imported yet."""
        import openai

        # Set everything that the package would otherwise take from the environment: an OPENAI_API_KEY there is not meant
        # for the server that a plan names.
        absent: Any = openai.Omit()
        self._headers = {} if self._key else {"Authorization": absent}
        self._client = openai.AsyncOpenAI(
            base_url=self._config.base_url,
            api_key=self._key or "none",
            organization="",
            project="",
            default_headers={"OpenAI-Organization": absent, "OpenAI-Project": absent},
            max_retries=0,
            timeout=openai.Timeout(
                self._config.timeout_s, connect=min(CONNECT_S_MAX, self._config.timeout_s)
            ),
        )

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()

    async def send(self, request: Request, timeout_s: float) -> Answer:
        """One answer. Raises the errors of `errors.py`."""
        body = bytearray()
        async with aclosing(self._bytes(request, timeout_s, timeout_s, streamed=False)) as parts:
            async for part in parts:
                body += part
                if len(body) > ANSWER_BYTES_MAX:
                    raise Garbage(f"the endpoint's answer does not end after {ANSWER_BYTES_MAX} bytes")
        with self._redacted():
            return read_answer(bytes(body))

    async def stream(self, request: Request, timeout_s: float) -> AsyncGenerator[str | Answer, None]:
        """The answer's texts as they come, and at last the answer. Raises the errors of `errors.py`."""
        answer_stream = StreamedAnswer()
        idle_s = self._config.idle_timeout_s
        async with aclosing(self._bytes(request, timeout_s, idle_s, streamed=True)) as parts:
            async for part in parts:
                texts = answer_stream.feed(part)
                while (text := self._next(texts)) is not None:
                    yield text
                if answer_stream.done:
                    break
        with self._redacted():
            answer = answer_stream.whole()
        if answer.text and not answer_stream.streamed:
            yield answer.text
        yield answer

    async def _bytes(
        self, request: Request, timeout_s: float, idle_s: float, *, streamed: bool
    ) -> AsyncGenerator[bytes, None]:
        """The body of the reply, part by part. Failures of the transport are raised as errors of `errors.py`."""
        # Deadlines are checked between parts: a timeout scope may not stay open across a yield.
        ends = asyncio.get_running_loop().time() + timeout_s
        body: dict[str, Any] | None = self._dialect.body(request, streamed=streamed)
        while body is not None:
            try:
                async with aclosing(self._reply(body, timeout_s, ends, idle_s)) as parts:
                    async for part in parts:
                        yield part
                return
            except ModelFailed as error:
                refused, body = error, self._dialect.other(body, error, request)
        raise refused

    async def _reply(
        self, body: dict[str, Any], timeout_s: float, ends: float, idle_s: float
    ) -> AsyncGenerator[bytes, None]:
        """The body of the reply to one request."""
        assert self._client is not None, "load() comes first"
        failed: ModelFailed
        opened = False
        create = self._client.chat.completions.with_streaming_response.create
        manager = create(**body, extra_headers=self._headers)
        try:
            async with _until(ends, idle_s):
                response = await manager.__aenter__()
            opened = True
            parts = response.iter_bytes().__aiter__()
            while True:
                async with _until(ends, idle_s):
                    part = await anext(parts, None)
                if part is None:
                    return
                yield part
        except TimeoutError:
            failed = CutOff(f"the endpoint was silent for {idle_s:g} s, or not done after {timeout_s:g} s")
        except Exception as error:  # noqa: BLE001 - each exception of the transport becomes an error of ours
            failed = self._failure(error)
        finally:
            if opened:
                await manager.__aexit__(None, None, None)
        raise failed

    def _failure(self, error: Exception) -> ModelFailed:
        import openai

        if isinstance(error, openai.APIStatusError):
            return self._status_failure(error)
        cause = error.__cause__ if isinstance(error, openai.APIConnectionError) else error
        kind, said = type(cause).__name__, self._without_key(str(cause))
        if kind in _NEVER_LEFT:
            return Unreachable(f"no connection to {self._config.base_url}: {said or kind}")
        transport = type(cause).__module__.partition(".")[0] in _TRANSPORTS
        if transport or isinstance(error, OSError | openai.APIConnectionError):
            return CutOff(f"the connection to {self._config.base_url} broke off: {said or kind}")
        return Rejected(f"the request could not be made: {kind}: {said}")

    def _status_failure(self, error: Any) -> ModelFailed:
        # The package takes the mapping out of `error`, where there is one; else the body is as it came.
        said = error_in(error.body) or error.body or error.message
        after_s = pause_in_headers(error.response.headers, time.time())
        return self._safe(endpoint_error(said, self._config.base_url, error.status_code, after_s))

    def _next(self, texts: Iterator[str]) -> str | None:
        """The next text. One by one, so that texts before an error in the same bytes are still read."""
        with self._redacted():
            return next(texts, None)

    @contextmanager
    def _redacted(self) -> Iterator[None]:
        """Remove the key from an error that was read from an answer."""
        try:
            yield
        except ModelFailed as error:
            failed = self._safe(error)
        else:
            return
        raise failed

    def _safe(self, error: ModelFailed) -> ModelFailed:
        error.message = self._without_key(error.message)
        error.args = (error.message,)
        return error

    def _without_key(self, text: str) -> str:
        return without_key(text, self._key)


def _until(ends: float, idle_s: float) -> asyncio.Timeout:
    return asyncio.timeout_at(min(ends, asyncio.get_running_loop().time() + idle_s))


@dataclass(slots=True)
class Dialect:
    """The fields that one endpoint takes: OpenAI's, except those that it has refused."""

    config: ModelConfig
    limit_field: str = ""
    stream_options: bool = True

    def __post_init__(self) -> None:
        self.limit_field = self.limit_field or self.config.output_limit_field

    def body(self, request: Request, *, streamed: bool) -> dict[str, Any]:
        """The fields of the request, as this endpoint takes them."""
        body: dict[str, Any] = {
            "model": self.config.model,
            "messages": list(request.messages),
            self.limit_field: meter.output_limit(request, self.config),
        }
        if request.tools:
            body["tools"] = list(request.tools)
            if request.tool_choice is not None:
                body["tool_choice"] = request.tool_choice
        if request.schema is not None:
            body["response_format"] = response_format(request.schema)
        if request.temperature is not None:
            body["temperature"] = request.temperature
        if request.stop:
            body["stop"] = list(request.stop)
        if streamed:
            body["stream"] = True
            if self.stream_options:
                body["stream_options"] = {"include_usage": True}
        return body

    def other(self, body: dict[str, Any], error: ModelFailed, request: Request) -> dict[str, Any] | None:
        """The body to send after `body` was refused with `error`; None where nothing can be changed."""
        field = next(name for name in OTHER_LIMIT_FIELD if name in body)
        if isinstance(error, PromptTooLong):
            sure = meter.sure_output_limit(request, self.config)
            return {**body, field: sure} if 1 <= sure < body[field] else None
        words = error.message.lower()
        if not isinstance(error, Rejected) or not any(word in words for word in UNKNOWN_FIELD):
            return None
        if "stream_options" in body and "stream_options" in words:
            self.stream_options = False
            return {name: value for name, value in body.items() if name != "stream_options"}
        if field in words and field == self.config.output_limit_field:
            self.limit_field = OTHER_LIMIT_FIELD[field]
            rest = {name: value for name, value in body.items() if name != field}
            return {**rest, self.limit_field: body[field]}
        return None


# Pauses that an endpoint asks for ---------------------------------------------------------------------------------------


def pause_in_headers(headers: Mapping[str, str], now_s: float) -> float | None:
    """The pause that a reply's headers ask for, or None.

    `retry-after-ms` (OpenAI, Azure) is finer than `Retry-After`, so it goes first. Both come with status 429 and with 503.
    """
    try:
        milliseconds = float(headers.get("retry-after-ms") or "nan")
    except ValueError:
        milliseconds = math.nan
    if math.isfinite(milliseconds):
        return max(0.0, milliseconds / 1_000)
    return retry_after_s(headers.get("retry-after"), now_s)
