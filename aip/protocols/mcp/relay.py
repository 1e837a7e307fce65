"""The proxy process between a client and an external MCP server.

The server is a child process of the proxy. The client is connected to the proxy's stdin and stdout.

`Conversation` (`guard.py`) decides what to do with each line. This module starts the server, forwards the lines, and asks the
`dispatch` callback to admit calls. The server starts before the connection to the platform is ready. So the client's
`initialize` request is answered without that delay.

The server inherits our working directory, environment and stderr, as if the client had started it directly. The server runs
only as long as the client does:

    event                                     consequence
    the client closes our stdin or stops us   we close the server's stdin, then end its process group
    we are killed                             the kernel kills the server (`exit_with_parent.py`)
    the server exits                          open requests get an error that says so, and we exit with the server's exit code
    a kill order stops a call                 the server is killed unless it confirms the cancellation within `CONFIRM_S`

Only MCP messages reach the client. They are written to a duplicate of the original stdout descriptor. All other output is
redirected to stderr.
"""

from __future__ import annotations

from . import sdk_version  # noqa: F401

# isort: split

import asyncio
import contextlib
import os
import shutil
import signal
import stat
import sys
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Any, cast

from ...errors import AIPError, Killed, NotFound, from_record, to_record
from .child import POLL_S, end_child, signal_group, start_child
from .guard import Action, Ask, Conversation, GuardLogLine, HeldRequest, Over, ToClient, ToServer
from .lines import LineSplitter, LongLine

CHUNK_BYTES = 64 * 2**10  # The capacity of a Linux pipe.
# The wait after closing the server's stdin, and after each signal. It is shorter than the 2 s per step that a client gives us.
STOP_WAIT_S = 1.0
CONFIRM_S = 2.0  # The time for the server to confirm a cancellation. A silent server may still be working.
# How long to wait for the last output of an exited server. A process that it left behind may hold the pipe open.
LAST_WORDS_S = 0.5

Dispatch = Callable[[HeldRequest], Awaitable[None]]


class Relay:
    def __init__(self, command: Sequence[str]) -> None:
        self.conversation = Conversation()
        self._command = list(command)
        self._tasks: dict[HeldRequest, asyncio.Task[None]] = {}  # The dispatch task of each open call.
        self._over: dict[
            HeldRequest, asyncio.Future[None]
        ] = {}  # Resolved when a call sent to the server ends.
        self._others: set[asyncio.Task[None]] = set()
        self._ending = asyncio.Event()

    async def start(self) -> None:
        """Start the server. Raise `NotFound` if the program does not exist."""
        program = shutil.which(self._command[0])
        if program is None:
            raise NotFound(
                f"there is no program {self._command[0]!r}",
                hint="correct the command after `--`, or install it; a client may have another PATH than your shell",
            )
        self._stdout = os.dup(1)
        os.dup2(2, 1)
        self._server_out, stdout = os.pipe()
        try:
            self._server = await start_child(
                program, self._command[1:], dict(os.environ), None, stderr=None, stdout=stdout
            )
        finally:
            os.close(stdout)

    async def run(self, dispatch: Dispatch) -> int:
        """Relay until the client or the server ends. Returns the exit code."""
        self._dispatch = dispatch
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, self._ending.set)
        self._client_out = await _open_output(self._stdout)
        client = await self._read(_pipe_of(0), self.conversation.from_client)
        server = await self._read(self._server_out, self.conversation.from_server)
        signalled: asyncio.Task[Any] = asyncio.create_task(self._ending.wait())
        ended = asyncio.create_task(self._server.wait())
        ends: list[asyncio.Future[Any]] = [server, ended, client, signalled]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        by_itself = not client.done() and not signalled.done()
        if by_itself:
            await asyncio.wait(ends[:2], timeout=LAST_WORDS_S)
        for waiting in self._tasks.values():
            waiting.cancel()
        await end_child(self._server, STOP_WAIT_S)
        await asyncio.wait({server}, timeout=LAST_WORDS_S)
        code = await ended
        if by_itself:
            how = f"ended with exit code {code}" if code >= 0 else f"was ended by signal {-code}"
            _say(f"the server {how}")
            await self._carry_out_all(self.conversation.server_ended(how))
        await self._client_out.flush()
        left = (client, server, signalled, *self._tasks.values(), *self._others)
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)
        if not by_itself:
            return 0
        return code if code >= 0 else 128 - code  # The shell's convention for a signal.

    async def exchange(self, call: HeldRequest) -> None:
        """Send an admitted call to the server and wait until it ends. The answer is forwarded unless `call.is_held` delays it."""
        line = self.conversation.admit(call)
        if line is None:
            return
        over = self._over[call] = asyncio.get_running_loop().create_future()
        try:
            if (room := self._to_server(line)) is not None:
                await room
            await over
        finally:
            del self._over[call]

    # Lines ----------------------------------------------------------------------------------------------------------

    async def _read(
        self, descriptor: int, decide: Callable[[bytes | LongLine], Iterable[Action]]
    ) -> asyncio.Future[None]:
        """Start performing the actions for each line of a pipe. Return a future that resolves when the pipe is closed."""
        reader = _LineReader(lambda line: self._carry_out(decide(line)))
        await asyncio.get_running_loop().connect_read_pipe(lambda: reader, os.fdopen(descriptor, "rb", 0))
        return reader.ended

    def _carry_out(self, actions: Iterable[Action]) -> Coroutine[Any, Any, None] | None:
        """Perform actions in order. Return None if all are done, or a coroutine for the rest if one has to wait."""
        # Exhaust the generator at once: the state that it reads may change while we wait.
        left = deque(actions)
        while left:
            if (room := self._do(left.popleft())) is not None:
                return self._wait_and_go_on(room, left)
        return None

    async def _wait_and_go_on(self, room: Awaitable[None], left: deque[Action]) -> None:
        await room
        while left:
            if (room_again := self._do(left.popleft())) is not None:
                await room_again

    async def _carry_out_all(self, actions: Iterable[Action]) -> None:
        if (rest := self._carry_out(actions)) is not None:
            await rest

    def _do(self, action: Action) -> Awaitable[None] | None:
        """Perform one action. Return an awaitable if the next action must wait for a pipe to drain."""
        match action:
            case ToServer(line):
                return self._to_server(line)
            case ToClient(line):
                return self._client_out.write(line + b"\n")
            case Ask(call):
                task = self._tasks[call] = asyncio.create_task(self._ask(call))
                task.add_done_callback(lambda _: self._tasks.pop(call))
            case Over(call, is_cancelled):
                self._end(call, is_cancelled)
            case GuardLogLine(text):
                _say(text)
        return None

    def _to_server(self, line: bytes) -> Awaitable[None] | None:
        assert self._server.stdin is not None
        return _write(self._server.stdin, line + b"\n")

    # Calls ----------------------------------------------------------------------------------------------------------

    async def _ask(self, call: HeldRequest) -> None:
        try:
            await self._dispatch(call)
        except Exception as raised:  # noqa: BLE001 - the client waits for an answer, whatever went wrong here
            error = raised if isinstance(raised, AIPError) else from_record(to_record(raised))
            await self._carry_out_all(self.conversation.release(call, error))
            await self._carry_out_all(self.conversation.refuse(call, error))
            if isinstance(error, Killed) and self.conversation.is_at_work(call):
                task = asyncio.create_task(self._end_unless_confirmed(call))
                self._others.add(task)
                task.add_done_callback(self._others.discard)
        else:
            await self._carry_out_all(self.conversation.release(call, None))

    def _end(self, call: HeldRequest, is_cancelled: bool) -> None:
        over = self._over.get(call)
        if over is not None and not over.done():
            over.set_result(None)
        elif is_cancelled and (task := self._tasks.get(call)) is not None:
            task.cancel()  # The client cancelled a call that the platform has not yet admitted.

    async def _end_unless_confirmed(self, call: HeldRequest) -> None:
        await asyncio.sleep(CONFIRM_S)
        if self.conversation.is_at_work(call):
            _say(f"the server did not confirm that it stopped {call.capability}: it is ended")
            signal_group(self._server.pid, signal.SIGKILL)


def _say(text: str) -> None:
    print(f"aip: {text}", file=sys.stderr, flush=True)


# Our own stdin and stdout ----------------------------------------------------------------------------------------------


def _is_pipe(descriptor: int) -> bool:
    mode = os.fstat(descriptor).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def _pipe_of(descriptor: int) -> int:
    """Return a descriptor for the same input that the event loop can poll.

    If `descriptor` is a file or terminal, start a thread that copies its data into a new pipe.
    """
    if _is_pipe(descriptor):
        return descriptor
    source, (descriptor, target) = descriptor, os.pipe()
    threading.Thread(target=_copy, args=(source, target), name="stdin", daemon=True).start()
    return descriptor


class _LineReader(asyncio.Protocol):
    """Calls a handler directly for each line that arrives on a pipe. Reading pauses while the handler has to wait."""

    def __init__(self, handle: Callable[[bytes | LongLine], Coroutine[Any, Any, None] | None]) -> None:
        """`handle` returns a coroutine if it has to wait, otherwise None."""
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._handle = handle
        self._splitter = LineSplitter()
        self._lines: deque[bytes | LongLine] = deque()
        self._task: asyncio.Task[None] | None = None
        self._is_over = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Cast, since an `isinstance` check would fail for uvloop's transports.
        self._transport = cast(asyncio.ReadTransport, transport)

    def data_received(self, data: bytes) -> None:
        self._lines.extend(self._splitter.feed(data))
        self._go_on()

    def connection_lost(self, error: Exception | None) -> None:
        self._lines.append(self._splitter.rest())
        self._is_over = True
        self._go_on()

    def _go_on(self) -> None:
        while self._lines and self._task is None:
            if (rest := self._handle(self._lines.popleft())) is not None:
                self._task = asyncio.ensure_future(rest)
                self._task.add_done_callback(self._handled)
                if not self._is_over:
                    self._transport.pause_reading()
        if self._is_over and self._task is None and not self.ended.done():
            self.ended.set_result(None)

    def _handled(self, task: asyncio.Task[None]) -> None:
        self._task = None
        if not self._is_over:
            self._transport.resume_reading()
        self._go_on()


def _write(writer: asyncio.StreamWriter, data: bytes) -> Awaitable[None] | None:
    """Write to a pipe, and return an awaitable if its reader is behind. A closed pipe is ignored: `run` notices the exit."""
    with contextlib.suppress(ConnectionError):
        writer.write(data)
        if writer.transport.get_write_buffer_size() > CHUNK_BYTES:
            return _drained(writer)
    return None


async def _drained(writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(ConnectionError):
        await writer.drain()


def _copy(source: int, target: int) -> None:
    with contextlib.suppress(OSError):
        while data := os.read(source, CHUNK_BYTES):
            os.write(target, data)
    os.close(target)


class _PipeOutput:
    """Output to the client through a pipe. A closed pipe is ignored: the client is exiting, and our stdin will end too."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer

    def write(self, data: bytes) -> Awaitable[None] | None:
        return _write(self._writer, data)

    async def flush(self) -> None:
        transport = self._writer.transport
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_WORDS_S):
                while transport.get_write_buffer_size() and not transport.is_closing():  # noqa: ASYNC110 - it has no event
                    await asyncio.sleep(POLL_S)


class _FileOutput:
    """Output to a file or terminal, which needs no flow control."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, data: bytes) -> None:
        while data:
            data = data[os.write(self._descriptor, data) :]

    async def flush(self) -> None:
        return None


async def _open_output(descriptor: int) -> _PipeOutput | _FileOutput:
    if not _is_pipe(descriptor):
        return _FileOutput(descriptor)
    loop = asyncio.get_running_loop()
    transport, protocol = await loop.connect_write_pipe(
        asyncio.streams.FlowControlMixin, os.fdopen(descriptor, "wb", 0)
    )
    return _PipeOutput(asyncio.StreamWriter(transport, protocol, None, loop))
