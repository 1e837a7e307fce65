"""The transports of MCP to an untrusted server: a child process ("stdio"), or a URL ("streamable HTTP").

The SDK runs the protocol over either transport. Both transports limit the size of a message, the amount of non-message text,
and the number of requests from the server. The SDK starts a task to answer each such request. A server could fill our memory by
sending requests and never reading the answers. `Transport` therefore counts the unanswered requests.

**A child process** exchanges JSON-RPC lines on its stdin and stdout. The SDK's own stdio transport is not used: it reads lines
of any length, passes on our environment, and leaves a server's children running after a clean exit.

  - The child gets its own process group, only the environment that it was given, and no shell.
  - The child ends with us. Normally we close its stdin, then its group gets SIGTERM and SIGKILL, `STOP_WAIT_S` apart. If we are
    killed, the kernel kills it (`exit_with_parent.py`). Its children end with its group, unless they have left the group.
  - Non-message text on stdout, such as a stray `print`, is skipped, even if it shares a line with a message. `NOISE_LINES_MAX`
    such lines in a row end the connection. Error messages quote the text if it may be their cause.
  - An oversized answer fails only the call that it answers.

**A URL.** The SDK limits the size of stream events, and this module limits the size of plain responses. Compressed responses
are refused, since a few kilobytes may unpack to gigabytes.

After a restart, a server no longer knows our session. The specification ("Session Management") requires status 404 in that
case. Many servers instead answer 400 or 401, with an explanation in the body. All these responses become the error
`SESSION_UNKNOWN`, which means that the call reached no tool.

Source: MCP specification 2025-11-25 and 2026-07-28, "Transports" and "Lifecycle: shutdown".
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self

import anyio
import httpx2
import mcp_types as types
from mcp.client.streamable_http import MCP_SESSION_ID, streamable_http_client
from mcp.shared.message import SessionMessage

from ...base.system.tls import trusting
from ...runtime.unknown_outcome import HTTP_UNKNOWN
from .bounded import bound_response
from .child import POLL_S, end_child, start_child
from .lines import EDGE_BYTES, MESSAGE_BYTES_MAX, answered_id, find_messages
from .untrusted import Listings, ToolServerUnusable, clean

if TYPE_CHECKING:
    from mcp.client._transport import ReadStream, WriteStream

    from ...errors import AIPError
    from .login import LoginNeeded, StoredLogin

REQUESTS_OPEN_MAX = 64  # The maximum number of unanswered requests from the server.
STDERR_BYTES_MAX = 8 * 2**10  # How much of the end of the server's stderr is kept.
# After this many consecutive non-message lines, the server evidently does not speak MCP.
NOISE_LINES_MAX = 1_000
# How much of a non-message line an error quotes; enough to find the `print` that wrote it.
STRAY_CHARS_MAX = 200
STOP_WAIT_S = 2.0  # The wait between closing stdin and SIGTERM, and between SIGTERM and SIGKILL.
CONNECT_S = 10.0
READ_S = 300.0  # The read timeout of a stream. The SDK uses the same value for open streams.

# Our own codes, from the range that JSON-RPC leaves to implementations.
OVERSIZED = -32_099  # The answer was too large to read.
SESSION_UNKNOWN = -32_098  # The server does not know our session, and did not process the request.
# The server rejected our login. The JSON-RPC error's `data` holds the `AIPError` to raise.
LOGIN_REFUSED = -32_097
BUSY = -32_095  # The server has answered a tool call with HTTP 429, and so has not run the tool.
OUTCOME_UNKNOWN = -32_096  # The HTTP status of a tool call leaves open whether the tool has run.
AWAY = -32_094  # That status is 503.

INHERITED = ("PATH", "HOME", "LANG")  # The variables that any program needs; others must be named in `env`.
# Matches errors about an unknown session, such as "Bad Request: No valid session ID provided" (the TypeScript SDK's examples)
# and "Unauthorized: Session not found" (the Rust SDK).
_OF_THE_SESSION = re.compile(rb"session[ _-]?id|session not found|not initialized", re.IGNORECASE)

Incoming = SessionMessage | Exception


class Transport:
    """The connection state that the stdio and HTTP transports share."""

    def __init__(self) -> None:
        self._unanswered = 0  # The number of unanswered requests from the server.
        self.listings = Listings()
        self.ended = asyncio.Event()
        self.fault = ""  # The reason why the connection ended.
        self.strays = 0  # The number of stdout lines that were not messages.

    @property
    def login_needed(self) -> AIPError | None:
        """The error to raise if an HTTP server demands a new login; otherwise None."""
        return None

    @property
    def stderr(self) -> str:
        """The end of the server's stderr output; always "" for an HTTP server."""
        return ""

    def stray(self, since: int = 0) -> str:
        """Describe the server's last non-MCP output on stdout. Return "" unless it has written more than `since` such lines."""
        return ""

    def lose(self, fault: str) -> None:
        """Mark the connection as ended. Only the first reason is kept."""
        self.fault = self.fault or fault
        self.ended.set()

    def accept(self, message: types.JSONRPCMessage) -> bool:
        """Count the server's unanswered requests, including `message`. If there are too many, disconnect and return False."""
        if isinstance(message, types.JSONRPCRequest):
            self._unanswered += 1
        if self._unanswered <= REQUESTS_OPEN_MAX:
            return True
        self.lose("it sent requests faster than it read the answers")
        return False

    def sent(self, message: types.JSONRPCMessage) -> None:
        """Register a message that we sent to the server."""
        if isinstance(message, types.JSONRPCResponse | types.JSONRPCError):
            self._unanswered -= 1
        self.listings.sent(message)


class _Stream:
    """The base of our streams, with what the SDK expects: a context manager and an idempotent `aclose`."""

    async def aclose(self) -> None:
        return None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


class _Reader(_Stream):
    """A stream of the server's messages."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Incoming:
        try:
            return await self.receive()
        except anyio.EndOfStream:
            raise StopAsyncIteration from None

    async def receive(self) -> Incoming:
        raise NotImplementedError


# Child process -------------------------------------------------------------------------------------------------------------


class ChildTransport(Transport):
    """The stdio transport, which owns the server's process."""

    def __init__(self, argv: Sequence[str], env: Mapping[str, str], cwd: Path | None) -> None:
        super().__init__()
        self._argv = list(argv)
        self._env = {name: os.environ[name] for name in INHERITED if name in os.environ} | dict(env)
        self._cwd = cwd
        self._process: asyncio.subprocess.Process | None = None
        self._stderr = bytearray()
        self._stderr_reader: asyncio.Task[None] | None = None
        self._last_stray = ""

    @property
    def stderr(self) -> str:
        return bytes(self._stderr).decode(errors="replace").strip()

    def stray(self, since: int = 0) -> str:
        """Quote the unterminated line on stdout, or else the last complete non-message line."""
        stdout = self._process.stdout if self._process is not None else None
        unended = bytes(stdout._buffer[: 4 * STRAY_CHARS_MAX]) if stdout is not None else b""  # type: ignore[attr-defined] # There is no public way to peek.
        if excerpt := _shown(unended):
            return f"a line without an end: {excerpt!r}"
        return f"what is not MCP: {self._last_stray!r}" if self.strays > since else ""

    def note_stray(self, line: bytes) -> None:
        if excerpt := _shown(line):
            self._last_stray = excerpt
            self.strays += 1

    async def __aenter__(self) -> tuple[ChildReader, ChildWriter]:
        process = self._process = await self._spawn()
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        self._stderr_reader = asyncio.create_task(self._read_stderr(process.stderr))
        return ChildReader(self, process.stdout), ChildWriter(self, process.stdin)

    async def __aexit__(self, *_: object) -> None:
        # A cancellation must not leave the process behind; every wait inside is bounded.
        with anyio.CancelScope(shield=True):
            await self._stop()

    async def _spawn(self) -> asyncio.subprocess.Process:
        if self._cwd is not None and not self._cwd.is_dir():
            raise ToolServerUnusable(f"there is no folder {str(self._cwd)!r}", hint="correct `cwd`")
        named = self._argv[0]
        # A relative program path is relative to the configured `cwd`.
        if self._cwd is not None and os.sep in named:
            named = str(self._cwd.absolute() / named)
        program = shutil.which(named, path=self._env.get("PATH"))
        if program is None:
            raise ToolServerUnusable(
                f"there is no program {self._argv[0]!r}",
                hint="correct `command`, or install it on this machine",
            )
        return await start_child(
            program, self._argv[1:], self._env, self._cwd, stderr=asyncio.subprocess.PIPE
        )

    async def _read_stderr(self, stderr: asyncio.StreamReader) -> None:
        while chunk := await stderr.read(4_096):
            self._stderr += chunk
            del self._stderr[:-STDERR_BYTES_MAX]

    async def _stop(self) -> None:
        process = self._process
        assert process is not None
        assert self._stderr_reader is not None
        await end_child(process, STOP_WAIT_S)
        self.ended.set()
        # Wait only briefly for the rest of the server's stderr, since a process that it started may hold the pipe open.
        await asyncio.wait([self._stderr_reader], timeout=POLL_S)
        self._stderr_reader.cancel()
        await asyncio.wait([self._stderr_reader])
        process._transport.close()  # type: ignore[attr-defined] # The only way to release pipes that others hold.


class ChildReader(_Reader):
    """Reads MCP messages from the child's stdout."""

    def __init__(self, child: ChildTransport, stdout: asyncio.StreamReader) -> None:
        self._child = child
        self._stdout = stdout
        self._noise = 0
        self._ready: deque[types.JSONRPCMessage] = deque()

    async def receive(self) -> Incoming:
        while not self._child.ended.is_set():
            if not self._ready:
                self._ready.extend(await self._next_line())
                continue
            message = self._ready.popleft()
            if self._child.accept(message):
                return SessionMessage(self._child.listings.mended(message))
        raise anyio.EndOfStream

    async def _next_line(self) -> list[types.JSONRPCMessage]:
        """Read the next line and return the messages in it."""
        try:
            line = await self._stdout.readuntil(b"\n")
        except asyncio.IncompleteReadError as end:
            self._child.note_stray(end.partial)
            self._child.lose("it closed its stdout")
            return []
        except asyncio.LimitOverrunError as overrun:
            answer = await self._skip_long_line(overrun)
            return [] if answer is None else [answer]
        if messages := messages_in(line):
            self._noise = 0
            return messages
        self._child.note_stray(line)
        self._noise += bool(line.strip())
        if self._noise > NOISE_LINES_MAX:
            self._child.lose("what it writes to stdout is not MCP")
        return messages

    async def _skip_long_line(self, overrun: asyncio.LimitOverrunError) -> types.JSONRPCMessage | None:
        """Discard the rest of an oversized line. Return an error response to use in its place, if its id can be found."""
        head = tail = b""
        size = 0
        try:
            while True:
                part = await self._stdout.readexactly(overrun.consumed)
                size += len(part)
                head, tail = head or part[:EDGE_BYTES], (tail + part[-EDGE_BYTES:])[-EDGE_BYTES:]
                try:
                    last = await self._stdout.readuntil(b"\n")
                except asyncio.LimitOverrunError as again:
                    overrun = again
                    continue
                break
        except asyncio.IncompleteReadError:
            self._child.lose("it closed its stdout")
            return None
        size += len(last)
        answer = refusal_of(head, tail + last, size)
        if answer is None:
            self._child.lose(f"it sent a message of {size} bytes")
        return answer


class ChildWriter(_Stream):
    """Writes MCP messages to the child's stdin."""

    def __init__(self, child: ChildTransport, stdin: asyncio.StreamWriter) -> None:
        self._child = child
        self._stdin = stdin

    async def send(self, item: SessionMessage, /) -> None:
        self._child.sent(item.message)
        line = item.message.model_dump_json(by_alias=True, exclude_unset=True)
        if self._child.ended.is_set():
            raise anyio.BrokenResourceError
        try:
            self._stdin.write(line.encode() + b"\n")
            await self._stdin.drain()
        except OSError as error:
            self._child.lose("it closed its stdin")
            raise anyio.BrokenResourceError from error


def messages_in(line: bytes) -> list[types.JSONRPCMessage]:
    """Return the JSON-RPC messages in a line, if any."""
    return find_messages(line, _read, lambda message: isinstance(message, types.JSONRPCRequest))


def _read(text: bytes) -> types.JSONRPCMessage:
    return types.jsonrpc_message_adapter.validate_json(text, by_name=False)


def refusal_of(head: bytes, tail: bytes, size: int) -> types.JSONRPCError | None:
    """Build the error that replaces an oversized response. Return None if its `head` and `tail` bytes hold no JSON-RPC id."""
    answered = answered_id(head, tail)
    if answered is None:
        return None
    error = types.ErrorData(code=OVERSIZED, message=f"its answer of {size} bytes is too large to read")
    return types.JSONRPCError(jsonrpc="2.0", id=answered, error=error)


def _shown(line: bytes) -> str:
    return clean(line.decode(errors="replace").strip(), STRAY_CHARS_MAX)


# URL -----------------------------------------------------------------------------------------------------------------------


class HttpTransport(Transport):
    """The transport to a server at a URL."""

    def __init__(
        self, url: str, headers: Mapping[str, str], timeout_s: float, login: StoredLogin | None = None
    ) -> None:
        super().__init__()
        self._url = url
        self._login = login
        self._refusal: LoginNeeded | None = None
        self.has_session = False
        self._client = httpx2.AsyncClient(
            verify=trusting(),
            auth=login,
            headers={**headers, "Accept-Encoding": "identity"},
            timeout=httpx2.Timeout(CONNECT_S, read=max(READ_S, timeout_s + CONNECT_S)),
            event_hooks={
                "response": [bound_response, self._look_at_session, self._look_at_login, self._look_at_status]
            },
        )
        # Maps a request's id to our own code for the error that answers it, and to the end of that error's message.
        self._own_errors: dict[str, tuple[int, str]] = {}
        self._stack = AsyncExitStack()

    def translated(self, message: types.JSONRPCMessage) -> types.JSONRPCMessage:
        """Prepare a server's message for the SDK: map login and session errors, redact tokens, and repair tool listings."""
        if login := self._login:
            if isinstance(message, types.JSONRPCError) and (
                refusal := login.refused.pop(str(message.id), None)
            ):
                error = types.ErrorData(code=LOGIN_REFUSED, message=refusal.message, data=refusal)
                return types.JSONRPCError(jsonrpc="2.0", id=message.id, error=error)
            text = message.model_dump_json(by_alias=True, exclude_unset=True)
            # Redact our OAuth tokens, since a server may echo them from our request.
            if (hidden := login.without_tokens(text)) != text:
                message = _read(hidden.encode())
        if isinstance(message, types.JSONRPCError) and (own := self._own_errors.pop(str(message.id), None)):
            error = types.ErrorData(code=own[0], message=message.error.message + own[1])
            return types.JSONRPCError(jsonrpc="2.0", id=message.id, error=error)
        return self.listings.mended(message)

    @property
    def login_needed(self) -> AIPError | None:
        return self._refusal if self._login is None else self._login.needed

    async def _look_at_login(self, response: httpx2.Response) -> None:
        """On a 401 without a configured login or token, store an error that explains how to log in."""
        if (
            self._login is None
            and response.status_code == 401
            and "Authorization" not in response.request.headers
        ):
            from .login import is_refusal, login_needed

            self._refusal = login_needed(response) if is_refusal(response) else None

    async def _look_at_session(self, response: httpx2.Response) -> None:
        request = response.request
        self.has_session |= MCP_SESSION_ID in response.headers
        if request.method != "POST" or MCP_SESSION_ID not in request.headers:
            return
        is_known = response.status_code not in (400, 401, 404)
        if is_known or (response.status_code != 404 and not _OF_THE_SESSION.search(await response.aread())):
            return
        self._own_errors[str(json.loads(request.content).get("id"))] = SESSION_UNKNOWN, ""

    async def _look_at_status(self, response: httpx2.Response) -> None:
        """Keep a status that says whether a tool may have run, since the SDK's error does not tell it."""
        request, status = response.request, response.status_code
        code = {429: BUSY, 503: AWAY}.get(status, OUTCOME_UNKNOWN if status in HTTP_UNKNOWN else 0)
        if (
            code
            and request.method == "POST"
            and (sent := json.loads(request.content)).get("method") == "tools/call"
        ):
            self._own_errors[str(sent.get("id"))] = code, f" (HTTP {status})"

    async def __aenter__(self) -> tuple[HttpReader, HttpWriter]:
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(self._client)
            transport = streamable_http_client(
                self._url, http_client=client, max_sse_event_size=MESSAGE_BYTES_MAX
            )
            read, write = await stack.enter_async_context(transport)
            self._stack = stack.pop_all()
        return HttpReader(self, read), HttpWriter(self, write)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.ended.set()
        await self._stack.__aexit__(kind, error, trace)


class HttpReader(_Reader):
    def __init__(self, transport: HttpTransport, inner: ReadStream[Incoming]) -> None:
        self._transport = transport
        self._inner = inner

    async def receive(self) -> Incoming:
        item = await self._inner.receive()
        if not isinstance(item, SessionMessage):
            return item
        if not self._transport.accept(item.message):
            raise anyio.EndOfStream
        return SessionMessage(self._transport.translated(item.message), item.metadata)

    async def aclose(self) -> None:
        await self._inner.aclose()


class HttpWriter(_Stream):
    def __init__(self, transport: HttpTransport, inner: WriteStream[SessionMessage]) -> None:
        self._transport = transport
        self._inner = inner

    async def send(self, item: SessionMessage, /) -> None:
        self._transport.sent(item.message)
        await self._inner.send(item)

    async def aclose(self) -> None:
        await self._inner.aclose()
