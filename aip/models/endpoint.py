"""Sends HTTP requests to one model's endpoint. No other module in this folder opens a connection.

    method   result
    send     returns one complete answer, within `timeout_s`
    stream   yields text deltas (batched after the first few), then the answer; fails if silent for `idle_timeout_s`
    embed    returns the vectors of some texts, within `timeout_s`
    fetch    returns what a local server says about its models (`local_window.py`)

`dialect.py` builds the request and selects the codec that parses the answer. Failed requests are not retried here, because each
attempt is paid for separately (`exchange.py`). The exception is a request whose API key is refused, since that costs nothing.
It is sent once more if the key has changed (`api_key.py`). Cancelling a `send` or a `stream` closes its connection, which makes
most endpoints stop generating.

The HTTP client's exceptions refer to the request, whose headers hold secrets. So a new error is built from the parts that are
safe to show. It is raised outside the `except` block, so that Python does not attach the original as its context.
"""

from __future__ import annotations

import asyncio
import io
import math
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from functools import cache
from typing import TYPE_CHECKING, Any

import msgspec

from .. import secret
from ..base.system.ownership import owned_client
from ..base.system.tls import trusting
from ..runtime.backoff import retry_after_s
from ..runtime.tick import until_tick_s
from . import cloud, embeddings
from .api_key import REFUSED, ApiKey
from .chat import ANSWER_BYTES_MAX, Answer, Request, decoded
from .config import ModelConfig
from .dialect import Dialect
from .errors import (
    QUOTE_CHARS_MAX,
    CutOff,
    Garbage,
    ModelFailed,
    Rejected,
    Unreachable,
    endpoint_error,
    error_in,
)
from .extra_settings import reference_in
from .profiles.names import how_to_serve
from .rate_headers import RateHeaders
from .route import Departure, departure_trace, route_to

if TYPE_CHECKING:
    from ssl import SSLContext

    from aiohttp import ClientResponse, ClientSession

# How long to wait for the body's end after a stream's last event. They usually arrive together.
END_S_MAX = 0.05
CONNECT_S_MAX = 10.0  # A host that takes longer to connect is considered down.
ERROR_BYTES_MAX = 2**20  # The maximum number of bytes to read from an error response.
# The number of deltas at the start of a stream that are not batched, so that a short answer still streams.
SINGLE_MAX = 8
# The interval at which all streams send their batched text deltas, in seconds. Deltas after the first few are batched because
# each send wakes every process between here and the caller.
JOIN_S = 0.1
# With many open streams, batches are sent less often, to stay near TEXTS_PER_S deltas a second. No delta waits longer than
# `JOIN_S_MAX`.
TEXTS_PER_S, JOIN_S_MAX = 500, 1.0
# Idle connections close before the five-second timeout of common servers, because a request sent on a closing connection would
# be charged in full.
KEEP_ALIVE_S = 4.0


@cache
def _tls(*trusted: str | None) -> SSLContext:
    """Return a TLS context, cached per setting of the trusted certificates."""
    return trusting()


class _Pace:
    """Delays the next read of a response stream, so that its bytes accumulate and are read as one batch.

    `wait` returns at the time `due_at`, or earlier if the stream ends.
    """

    def __init__(self) -> None:
        self.due_at = 0.0
        self.woken = asyncio.Event()

    async def wait(self) -> None:
        loop = asyncio.get_running_loop()
        if self.due_at > loop.time():
            self.woken.clear()
            timer = loop.call_at(self.due_at, self.woken.set)
            await self.woken.wait()
            timer.cancel()


class Endpoint:
    """A connection pool to one model's endpoint."""

    def __init__(self, config: ModelConfig, key: ApiKey | str) -> None:
        self._config = config
        self._key = ApiKey.fixed(key) if isinstance(key, str) else key
        self._client: ClientSession | None = None
        self._streams = 0  # The number of open streams.
        self.rate_headers = RateHeaders()
        self._secret_headers: dict[str, ApiKey] = {}
        self._dialect = Dialect(config)

    def __repr__(self) -> str:
        return f"Endpoint({self._config.base_url}, {self._config.model})"

    def load(self) -> None:
        """Read the secrets of `headers`, and import the client. Both may block: call it in a thread."""
        import aiohttp

        self._secret_headers = {
            name.lower(): ApiKey.of_secret(reference)
            for name, value in self._config.headers.items()
            if (reference := reference_in(value))
        }
        self._route = route_to(self._config.base_url)
        is_plain = self._config.base_url.startswith("http:")
        tls = is_plain or _tls(os.environ.get("SSL_CERT_FILE"), os.environ.get("SSL_CERT_DIR"))
        # aiohttp's pool finds a connection in constant time. The pool needs no limit, since `routing/vendor_gate.py` already
        # limits concurrent calls.
        self._new_client: Callable[[], ClientSession] = lambda: aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=KEEP_ALIVE_S, ssl=tls),
            headers={"user-agent": "aip", "accept": "application/json", "content-type": "application/json"},
            timeout=aiohttp.ClientTimeout(connect=min(CONNECT_S_MAX, 0.9 * self._config.timeout_s)),
            proxy=self._route.proxy,
            trace_configs=[departure_trace()],
        )

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()

    async def send(self, request: Request, timeout_s: float) -> Answer:
        """Send a request and return the complete answer. Raises the errors of `errors.py`."""
        body = await _whole(self._bytes(request, timeout_s, timeout_s), ANSWER_BYTES_MAX)
        with self._redacted():
            return self._dialect.marked(self._dialect.codec.read_answer(body))

    async def embed(self, request: embeddings.EmbedRequest, timeout_s: float) -> embeddings.Embeddings:
        """Return the embeddings of the request's texts. Raises the errors of `errors.py`."""
        ends = asyncio.get_running_loop().time() + timeout_s
        parts = self._keyed(
            embeddings.path(request, self._config),
            embeddings.body(request, self._config),
            timeout_s,
            ends,
            timeout_s,
        )
        body = await _whole(parts, embeddings.ANSWER_BYTES_MAX)
        with self._redacted():
            return embeddings.read_answer(body, request)

    async def fetch(self, url: str, timeout_s: float, body: Mapping[str, Any] | None) -> Mapping[str, Any]:
        """Return the JSON object at a URL of this endpoint's server, also that of an error, or else {}. With `body`, use POST."""
        import aiohttp

        # The request for the answer follows, and reports a server that is down. A ValueError is a header that is not allowed.
        with suppress(OSError, aiohttp.ClientError, ModelFailed, ValueError):
            async with asyncio.timeout(timeout_s):
                headers = self._headers({key: await key.current(timeout_s) for key in self._keys()})
                method, data = (
                    ("GET", None) if body is None else ("POST", io.BytesIO(msgspec.json.encode(body)))
                )
                async with self._session().request(
                    method, url, data=data, headers=headers, allow_redirects=False
                ) as response:
                    return decoded(await _body_of(response))
        return {}

    async def stream(self, request: Request, timeout_s: float) -> AsyncGenerator[str | Answer]:
        """Yield the text deltas as they arrive, and finally the complete `Answer`. Raises the errors of `errors.py`."""
        answer_stream, single = self._dialect.codec.stream(), SINGLE_MAX if self._join_ticks() == 1 else 0
        idle_s, chars, pace = self._config.idle_timeout_s, 0, _Pace()
        async with self._counted(self._bytes(request, timeout_s, idle_s, pace)) as parts:
            async for part in parts:
                texts: list[str] = []
                try:
                    with self._redacted():
                        texts.extend(answer_stream.feed(part))
                except ModelFailed:
                    for text in texts:  # Deliver the deltas that arrived before the error.
                        yield text
                    raise
                for text in filter(None, [*texts[:single], "".join(texts[single:])]):
                    single = max(0, single - 1)
                    chars += len(text)
                    pace.due_at = asyncio.get_running_loop().time() + until_tick_s(JOIN_S, self._join_ticks())
                    yield text
                if answer_stream.done:
                    await _read_to_its_end(parts)
                    break
        with self._redacted():
            answer = answer_stream.whole()
        if rest := answer.text[chars:]:  # Deliver any text that was not part of a delta.
            yield rest
        yield self._dialect.marked(answer)

    def _join_ticks(self) -> int:
        return max(1, math.ceil(min(self._streams / TEXTS_PER_S, JOIN_S_MAX) / JOIN_S))

    @asynccontextmanager
    async def _counted(self, parts: AsyncGenerator[bytes]) -> AsyncIterator[AsyncGenerator[bytes]]:
        self._streams += 1
        try:
            yield parts
        finally:
            self._streams -= 1
            await parts.aclose()

    async def _bytes(
        self, request: Request, timeout_s: float, idle_s: float, pace: _Pace | None = None
    ) -> AsyncGenerator[bytes]:
        """Yield the response body in chunks. Transport failures are raised as errors of `errors.py`."""
        # Deadlines are checked between parts: a timeout scope may not stay open across a yield.
        ends = asyncio.get_running_loop().time() + timeout_s
        path = self._dialect.codec.path
        body: dict[str, Any] | None = self._dialect.body(request, streamed=pace is not None)
        while body is not None:
            try:
                async with aclosing(self._keyed(path, body, timeout_s, ends, idle_s, pace)) as parts:
                    async for part in parts:
                        yield part
                return
            except ModelFailed as error:
                refused, body = (
                    error,
                    self._dialect.other(body, error, request) or self._dialect.plainer(body, error),
                )
        raise refused

    async def _keyed(
        self,
        path: str,
        body: dict[str, Any],
        timeout_s: float,
        ends: float,
        idle_s: float,
        pace: _Pace | None = None,
    ) -> AsyncGenerator[bytes]:
        """Send a request and yield the response body. If the API keys are refused, renew them and retry once."""
        now = asyncio.get_running_loop().time
        for is_last in (False, True):
            with Departure().noted():  # A cloud's login may take a while.
                sent = {key: await key.current(ends - now()) for key in self._keys()}
            headers = self._headers(sent, path)
            try:
                async with aclosing(self._reply(path, body, headers, timeout_s, ends, idle_s, pace)) as parts:
                    async for part in parts:
                        yield part
                return
            except Rejected as error:
                if error.status not in REFUSED:
                    raise
                error.hint = cloud.refusal_hint(self._config) or error.hint
                if is_last or not any(
                    [await key.renewed(value, ends - now()) for key, value in sent.items()]
                ):
                    raise

    def _headers(self, sent: Mapping[ApiKey, str], path: str = "") -> dict[str, str]:
        """Return a request's headers, given the current value of each key."""
        headers = {**cloud.key_headers(self._config, sent[self._key]), **self._dialect.headers()}
        # Gemini's own API reads a bearer key as an OAuth token.
        if path.endswith(embeddings.GEMINI_VERB):
            headers = {"x-goog-api-key": sent[self._key], **self._dialect.headers()}
        for name, key in self._secret_headers.items():
            headers[name] = headers[name].rpartition(secret.PREFIX)[0] + sent[key]
        return headers

    def _keys(self) -> list[ApiKey]:
        return [self._key, *self._secret_headers.values()]

    async def _reply(
        self,
        path: str,
        body: dict[str, Any],
        headers: dict[str, str],
        timeout_s: float,
        ends: float,
        idle_s: float,
        pace: _Pace | None,
    ) -> AsyncGenerator[bytes]:
        """Send one request and yield the response body in chunks."""
        failed: ModelFailed
        response: ClientResponse | None = None
        departure = Departure()
        try:
            with departure.noted():
                async with _until(ends, idle_s):
                    response = await self._post(*cloud.routed(self._config, path, body), headers, departure)
            if 200 <= response.status < 300:
                self.rate_headers.newest, content = response.headers, response.content
                if pace is not None:
                    content.on_eof(pace.woken.set)
                while not content.at_eof():
                    if not (part := content.read_nowait()):
                        async with _until(ends, idle_s):
                            part = await content.readany()
                    yield part
                    if pace is not None and not content.is_eof():
                        await pace.wait()
                    if asyncio.get_running_loop().time() >= ends and not content.is_eof():
                        # Buffered bytes are read without waiting, so no timeout would fire.
                        raise TimeoutError
                return
            async with _until(ends, idle_s):
                failed = await self._status_failure(response)
        except Exception as error:  # noqa: BLE001 - each exception of the transport becomes an error of ours
            late = f"the endpoint was silent for {idle_s:g} s, or not done after {timeout_s:g} s"
            is_late = departure.has_left and type(error) is TimeoutError
            failed = CutOff(late) if is_late else self._failure(error, departure.has_left)
        finally:
            if response is not None:
                response.close()  # After a complete answer, the connection is already back in the pool.
        raise failed

    def _session(self) -> ClientSession:
        self._route.check()
        if self._client is None:
            self._client = owned_client(self._new_client(), lambda client: client.close())
        return self._client

    async def _post(
        self, path: str, body: Mapping[str, Any], headers: dict[str, str], departure: Departure
    ) -> ClientResponse:
        """Send one request, and wait for the headers of its reply."""
        if not all(
            value.isascii() and value.isprintable() and value == value.strip() for value in headers.values()
        ):
            raise Rejected(
                "the request could not be made: a header has a character that HTTP does not allow",
                hint="check the secrets in `api_key` and `headers` for a line break or a trailing space",
            )
        # Do not follow redirects if a header could leak: on a redirect to another host, aiohttp removes only `authorization`.
        follow = headers.keys() <= {"authorization"}
        encoded = msgspec.json.encode(body)
        # Wrap a large body in a file object, which aiohttp sends in chunks.
        data = io.BytesIO(encoded) if len(encoded) > 2**20 else encoded
        return await self._session().post(
            self._config.base_url + path,
            data=data,
            headers=headers,
            allow_redirects=follow,
            trace_request_ctx=departure,
        )

    def _failure(self, error: Exception, has_left: bool) -> ModelFailed:
        import aiohttp

        if isinstance(error, ModelFailed):
            return error
        # Avoid `str(error)` for a response error, since it includes the HTTP proxy's URL with its password.
        reason = self._without_key(
            error.message if isinstance(error, aiohttp.ClientResponseError) else str(error)
        )
        kind = type(error).__name__
        if not isinstance(error, OSError | aiohttp.ClientError | aiohttp.http.HttpProcessingError):
            return Rejected(f"the request could not be made: {kind}: {reason}")
        # A request that has left may be redirected to a host that is down.
        if has_left and not isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError):
            return CutOff(f"the connection to {self._route.shown} broke off: {reason or kind}")
        hint = self._route.hint
        if self._config.provider == "ollama" and not hint:
            hint = (
                f"{how_to_serve(self._config.model)}; or name a provider's model in the plan, and set its key"
            )
        return Unreachable(f"no connection to {self._route.shown}: {reason or kind}", hint=hint)

    async def _status_failure(self, response: ClientResponse) -> ModelFailed:
        body = await _body_of(response)
        try:
            document = msgspec.json.decode(body)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            document = body.decode(errors="replace").strip()
        reported = error_in(document) or document or response.reason
        after_s = pause_in_headers(response.headers, time.time())
        is_final = response.headers.get("x-should-retry") == "false"
        failed = endpoint_error(reported, self._route.shown, response.status, after_s, is_final=is_final)
        if response.status == 407:  # Proxy Authentication Required.
            failed.hint = self._route.hint or failed.hint
        return self._safe(failed)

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
        """Redact the keys, then truncate the text. In the opposite order, part of a key could remain."""
        for key in self._keys():
            text = key.hide(text)
        return text[:QUOTE_CHARS_MAX]


async def _body_of(response: ClientResponse) -> bytes:
    """Read a response that is not an answer, up to about `ERROR_BYTES_MAX`."""
    body = bytearray()
    async for part in response.content.iter_any():
        body += part
        if len(body) > ERROR_BYTES_MAX:
            break
    return bytes(body)


async def _whole(parts: AsyncGenerator[bytes], size_bytes_max: int) -> bytes:
    body = bytearray()
    async with aclosing(parts):
        async for part in parts:
            body += part
            if len(body) > size_bytes_max:
                raise Garbage(f"the endpoint's answer does not end after {size_bytes_max} bytes")
    return bytes(body)


async def _read_to_its_end(parts: AsyncGenerator[bytes]) -> None:
    """Drain a stream so that its connection can be reused. A connection with unread data would be closed."""
    with suppress(TimeoutError, ModelFailed):  # The answer is already complete.
        async with asyncio.timeout(END_S_MAX):
            async for _ in parts:
                pass


def _until(ends: float, idle_s: float) -> asyncio.Timeout:
    return asyncio.timeout_at(min(ends, asyncio.get_running_loop().time() + idle_s))


# Pauses that an endpoint asks for ---------------------------------------------------------------------------------------


def pause_in_headers(headers: Mapping[str, str], now_s: float) -> float | None:
    """Return the retry delay in seconds that a response's headers request, or None.

    `retry-after-ms` (OpenAI, Azure) is more precise than `Retry-After`, so it takes precedence. Both occur with 429 and 503.
    """
    try:
        milliseconds = float(headers.get("retry-after-ms") or "nan")
    except ValueError:
        milliseconds = math.nan
    if math.isfinite(milliseconds):
        return max(0.0, milliseconds / 1_000)
    return retry_after_s(headers.get("retry-after"), now_s)
