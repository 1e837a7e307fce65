"""A client connection to one MCP server: opened once, used by many calls, closed once.

The SDK's session uses task groups, and a task group must be exited by the task that entered it. But an agent is started, used
and stopped by three different asyncio tasks. So each connection has its own task, which opens the session, waits, and closes
the session.

    state        what the connection does
    opening      start the transport, agree on a version (2026-07-28, or an older handshake), and fetch all pages of tools
    open         serve calls; list the tools again after a reported change or on request, at most once per `REFRESH_S`
    forgotten    an HTTP server no longer knows the session: accept no new calls, and close after the last running call
    ended        closed by us, or lost: calls in flight fail with `ToolServerLost`, and a local server's processes are ended

A closed connection is not opened again; `ToolServer` makes another one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import anyio
import mcp_types as types
from mcp import Client, MCPError
from mcp.client.subscriptions import SubscriptionLost
from mcp.shared.dispatcher import ProgressFnT
from mcp_types.version import MODERN_PROTOCOL_VERSIONS
from pydantic import TypeAdapter, ValidationError

from ...base.shield import shield
from ...errors import AgentLost, AIPError, DeadlineExceeded, InvalidPayload, Outage
from ...redaction import Redaction
from ...runtime.outages import OUTAGE
from ...runtime.unknown_outcome import UNKNOWN, was_never_sent
from ...storage.settings import VERSION
from .config import PERSONAL, ServerConfig, resolve_secrets
from .open_call import OpenCall, Respond
from .server_resources import CALL_TOOL, LISTED_MAX, Reading, readings
from .transport import AWAY, BUSY, OUTCOME_UNKNOWN, OVERSIZED, SESSION_UNKNOWN, ChildTransport, HttpTransport
from .untrusted import (
    ALL,
    ERROR_CHARS_MAX,
    TOOLS_MAX,
    Catalogue,
    Tool,
    ToolFailed,
    ToolServerUnusable,
    build_catalogue,
    clean,
)

if TYPE_CHECKING:
    from .login import LoginStorage

REFRESH_S = 1.0  # The tools are listed at most this often, even if a server keeps announcing changes.
# How long `list_again` waits for a fresh tool list. The server may be busy with another call.
LIST_S_MAX = 2.0
REASON_S = 0.5  # How long a lost call waits to learn why the session ended.
PAGES_MAX = 64  # The maximum number of pages in a tool list, in case pagination never ends.
# The pause before listening for changes again, so that a server that closes the stream at once causes no busy loop.
LISTEN_AGAIN_S = 5.0
ROUNDS_MAX = 16  # The maximum number of times that one call may request input.
# The pause before resending a request that the server answered with "input required" but no questions.
ASK_AGAIN_S = 0.25
# Before protocol 2026-07-28, a server's question does not name the call that it belongs to. If several calls are running, wait
# this long for all but one to end.
ALONE_WITHIN_S = 5.0
ALONE_LOOK_S = 0.05
REQUEST_S = 172_800.0  # The SDK's request timeout. The calling turn has a shorter one, a day at most.
RESOURCE_NOT_FOUND = -32_002  # Used before version 2026-07-28, which reports `INVALID_PARAMS` instead.
STRAY_HINT = "stdout is for messages of MCP alone: let the server print to stderr"
START_HINT = (
    "raise `start_timeout`; install what is fetched at the first start (npx, uvx) before; "
    "where the server ignores questions of newer protocols, set `protocol: 2025-11-25`"
)

_log = logging.getLogger("aip.tools")

Resolve = Callable[[str], str]


class ToolServerLost(AgentLost):
    """The MCP server died or broke the protocol during the call, so the tool may have done its work. Details: `server`,
    `stderr`.
    """

    code = "tool.server_lost"
    default_hint = "it is started again by the next call"


class ToolServerUnasked(ToolServerLost):
    """The call definitely did not reach the tool, so nothing happened.

    Other processes receive this error as its base class, `ToolServerLost`.
    """


def _after_call(error: AIPError) -> AIPError:
    """Mark an error in place of a tool's answer, which leaves an effect in doubt (semantics E4)."""
    error.details[UNKNOWN] = True
    return error


class Connection:
    def __init__(self, config: ServerConfig, resolve: Resolve, login: LoginStorage | None = None) -> None:
        """`login` is a person's own login, if any. Errors from `resolve` propagate if a secret cannot be resolved."""
        self._config = config
        self._loop = asyncio.get_running_loop()
        self._transport, self.redaction = _transport(config, resolve, login)
        self._client: Client | None = None
        self._opened: asyncio.Future[None] = self._loop.create_future()
        self._closing = asyncio.Event()
        self._changed = asyncio.Event()
        self._listed = asyncio.Event()
        self._listed_s = 0.0
        self._listing: object = None  # The raw listing from which the catalogue was built.
        self._owner: asyncio.Task[None] | None = None
        self._calls = 0
        self._open_calls: set[OpenCall] = set()  # The calls that may receive questions from the server.
        self.forgotten = False
        self.catalogue: Catalogue = build_catalogue(config.name, (), ("*",))

    @property
    def alive(self) -> bool:
        is_open = self._owner is not None and not self._owner.done() and not self._transport.ended.is_set()
        return is_open and not self.forgotten

    @property
    def has_session(self) -> bool:
        return isinstance(self._transport, HttpTransport) and self._transport.has_session

    @property
    def protocol(self) -> str:
        return self._client.protocol_version if self._client is not None and self.alive else ""

    # Opening and ending ---------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Open the connection. Raise `ToolServerUnusable`, or `ToolServerLost` if a retry may help."""
        self._owner = asyncio.create_task(self._run(), name=f"tools.{self._config.name}")
        try:
            async with asyncio.timeout(self._config.start_timeout_s):
                await shield(self._opened)
        except TimeoutError:
            await self.close()
            raise self._lost(
                f"was not ready within {self._config.start_timeout_s:g} s", hint=START_HINT
            ) from None
        except asyncio.CancelledError:
            self._closing.set()
            self._owner.cancel()
            raise

    async def close(self) -> None:
        """Close the connection, and wait until the server has ended."""
        self._closing.set()
        if self._owner is None:
            return
        if not self._opened.done() or self._opened.exception() is not None:
            self._owner.cancel()  # The connection's task is still connecting, and ignores `_closing`.
        await asyncio.wait([self._owner])

    async def leave(self) -> None:
        """Close now, or as soon as the last call in progress ends."""
        self._forget()
        if not self._calls:
            await self.close()

    def abandon(self) -> None:
        """Close without waiting, from any thread."""
        # If the loop is already closed, the process is exiting and the server ends with it.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._closing.set)

    async def _run(self) -> None:
        """Run the session from opening to closing. This is the body of the connection's own task."""
        config = self._config
        reason: BaseException | None = None
        try:
            async with Client(
                self._transport,
                mode=config.mode,
                # This timeout applies to each startup request. The method `open` limits the whole startup.
                read_timeout_seconds=config.start_timeout_s,
                message_handler=self._on_message,
                client_info=types.Implementation(name="aip", version=VERSION),
                elicitation_callback=lambda _, params: self._respond(types.ElicitRequest(params=params)),
                sampling_callback=self._sample if config.sampling else None,
                cache=None,
            ) as client:
                self._client = client
                self.catalogue = await self._list_tools(client)
                # Check that the tools named in the settings exist. Skip this for a personal login, since the server may hide
                # tools from some people. Never skip it with `allow: '*'`: a misspelt name in `effects` or `approval` would
                # leave a tool unguarded.
                if config.login != PERSONAL or ALL in config.allow:
                    self.catalogue.require("allow", config.allow)
                    self.catalogue.require("effects", config.effects)
                    self.catalogue.require("once_per", list(config.once_per))
                    self.catalogue.require("approval", list(config.approval))
                for tool, why in self.catalogue.unusable.items():
                    _log.warning("%s: tool %s is left out: %s", config.name, tool, why)
                self._opened.set_result(None)
                await self._serve(client)
        except Exception as error:  # noqa: BLE001 - whatever ends a session is reported to those who wait for it
            reason = _first(error)
        finally:
            if not self._opened.done():
                self._opened.set_exception(self._unopened(reason))
                self._opened.exception()  # Mark it as retrieved: `open` may have been cancelled.
            elif reason is not None:
                self._transport.lose(self._said(reason))

    async def _serve(self, client: Client) -> None:
        """Follow the server's changes until the connection is closed or lost."""
        async with anyio.create_task_group() as group:
            tools = client.server_capabilities.tools
            notifies = tools is not None and tools.list_changed
            # If the plan fixes the protocol version, no handshake says whether the server reports changes, so listen anyway.
            if client.protocol_version in MODERN_PROTOCOL_VERSIONS and (
                notifies or self._config.protocol != "auto"
            ):
                group.start_soon(self._follow, client)
            group.start_soon(self._refresh, client)
            await _first_of(self._closing, self._transport.ended)
            group.cancel_scope.cancel()

    # Tools ----------------------------------------------------------------------------------------------------------

    def doubt_list(self) -> None:
        """Make the next `list_again` fetch the tools, however recent the last list is."""
        self._listed_s = -math.inf

    async def list_again(self) -> None:
        """Fetch the tool list again unless it is recent. This polling is needed because many servers do not announce changes."""
        if self._changed.is_set() or self._loop.time() - self._listed_s > REFRESH_S:
            self._listed.clear()
            self._changed.set()
            with anyio.move_on_after(LIST_S_MAX):
                await _first_of(self._listed, self._transport.ended)

    async def _list_tools(self, client: Client) -> Catalogue:
        records: list[types.Tool] = []
        cursor: str | None = None
        for _ in range(PAGES_MAX):
            page = await client.session.list_tools(params=types.PaginatedRequestParams(cursor=cursor))
            records += page.tools
            cursor = page.next_cursor
            if cursor is None or len(records) > TOOLS_MAX:
                break
        is_complete = cursor is None and len(records) <= TOOLS_MAX
        config = self._config
        unusable = self._transport.listings.unusable
        self._listed_s = self._loop.time()
        if (records, unusable) == self._listing:
            return self.catalogue
        self._listing = records, dict(unusable)
        # Modern protocol versions have no handshake. If the plan pins such a version, the server never declares its
        # capabilities, so they are unknown.
        is_known = client.protocol_version not in MODERN_PROTOCOL_VERSIONS or config.protocol == "auto"
        return build_catalogue(
            config.name,
            records[:TOOLS_MAX],
            config.allow,
            whole=is_complete,
            unusable=unusable,
            others=readings(client.server_capabilities if is_known else None),
        )

    async def _sample(self, context: object, params: types.CreateMessageRequestParams) -> Any:
        return await self._respond(types.CreateMessageRequest(params=params))

    async def _on_message(self, message: Any) -> None:
        if isinstance(message, types.ToolListChangedNotification):
            self._changed.set()

    async def _follow(self, client: Client) -> None:
        """Listen for changes to the tool list. Since 2026-07-28, a server reports them only to clients that listen."""
        while True:
            try:
                async with client.listen(tools_list_changed=True) as changes:
                    if not changes.honored.tools_list_changed:
                        return
                    async for _ in changes:
                        self._changed.set()
            except (MCPError, SubscriptionLost, TimeoutError) as error:
                _log.info("%s: no news of its tools: %s", self._config.name, self._said(error))
                if isinstance(error, MCPError) and error.code == types.METHOD_NOT_FOUND:
                    return  # The server does not report changes.
            await asyncio.sleep(LISTEN_AGAIN_S)
            self._changed.set()  # List the tools again: they may have changed while we did not listen.

    async def _refresh(self, client: Client) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            self.doubt_list()
            try:
                self.catalogue = await self._list_tools(client)
            except (MCPError, ValidationError) as error:
                if isinstance(error, MCPError) and error.code == SESSION_UNKNOWN:
                    self._forget()
                _log.warning("%s: its tools cannot be listed again: %s", self._config.name, self._said(error))
            self._listed.set()
            await asyncio.sleep(REFRESH_S)

    # Calls ----------------------------------------------------------------------------------------------------------

    def open_call(self, tool: Tool, arguments: Mapping[str, Any]) -> OpenCall:
        """Create a call of a tool. Use `follow` to get its result."""
        return OpenCall(lambda call: self._call(tool, arguments, call))

    async def follow(
        self, call: OpenCall, tool: Tool, timeout_s: float, progress: ProgressFnT, respond: Respond
    ) -> types.Result:
        """Wait for the result of `call` and return it.

        It may report a tool's failure. A paginated listing is returned complete.

        A timeout, or cancelling this coroutine, cancels the call at the server (`notifications/cancelled`).

        `respond` answers any questions that the server asks. Errors from `respond` propagate, and cancel the call too. The
        exception is `InputNeeded`: the call then stays open, and can be passed to `follow` again.

        Raises `ToolServerLost`, `ToolServerUnasked`, `DeadlineExceeded`, `InvalidPayload` or `ToolFailed`.
        """
        strays = self._transport.strays
        try:
            return await call.follow(respond, progress, timeout_s)
        except TimeoutError:
            stray = self._quoted(self._transport.stray(strays))
            raise DeadlineExceeded(
                f"{self._config.name}.{tool.name} did not answer within {timeout_s:.3g} s{stray}",
                hint=STRAY_HINT if stray else "",
            ) from None

    async def _call(self, tool: Tool, arguments: Mapping[str, Any], call: OpenCall) -> types.Result:
        self._calls += 1
        self._open_calls.add(call)
        try:
            result: types.Result = await self._request(tool, arguments, call)
            return result
        except ValidationError as error:
            failed = self._failed(tool, f"answered what is not MCP: {error.error_count()} problems")
            raise _after_call(failed) from None
        except MCPError as error:
            self.doubt_list()
            raise await self._translated(tool, error) from None
        finally:
            self._open_calls.discard(call)
            self._calls -= 1
            if self.forgotten:
                self._forget()

    async def _request(self, tool: Tool, arguments: Mapping[str, Any], call: OpenCall) -> Any:
        request = tool.request if isinstance(tool, Reading) else CALL_TOOL
        items: list[Any] = []
        cursor: str | None = None
        for _ in range(LISTED_MAX):
            written = request.write(tool.name, arguments, cursor)
            try:
                answer = await self._send(written, request.answer, call)
            except MCPError as error:
                if isinstance(error.data, AIPError):  # The server has refused the login, so no tool has run.
                    error.data.details[UNKNOWN] = False
                elif error.code == BUSY:
                    raise Outage(self._config.name, f"it is too busy for {tool.name} (HTTP 429)") from None
                raise
            if isinstance(answer, types.InputRequiredResult):
                return await self._converse(tool, written, request.answer, answer, call)
            if not request.items:
                return answer
            items += getattr(answer, request.items)
            cursor = answer.next_cursor
            if cursor is None:
                return answer.model_copy(update={request.items: items})
            if len(items) > LISTED_MAX:
                break
        raise InvalidPayload(
            f"{self._config.name}.{tool.name} lists more than {LISTED_MAX} items, which is the limit",
            hint="use one of the server's tools to search, and read by URI",
        )

    async def _converse(
        self, tool: Tool, request: Any, kind: TypeAdapter[Any], answer: Any, call: OpenCall
    ) -> Any:
        """While the server's `answer` asks for input, resend `request` with that input.

        Return the final result, of type `kind`.

        This is how servers ask questions since protocol version 2026-07-28.
        """
        for _ in range(ROUNDS_MAX):
            if not isinstance(answer, types.InputRequiredResult):
                return answer
            questions = answer.input_requests or {}
            if not questions:  # Without questions, the server is only asking us to retry later.
                await asyncio.sleep(ASK_AGAIN_S)
            answers = dict(
                zip(questions, await asyncio.gather(*map(call.ask, questions.values())), strict=True)
            )
            params = request.params.model_copy(
                update={"input_responses": answers or None, "request_state": answer.request_state}
            )
            answer = await self._send(request.model_copy(update={"params": params}), kind, call)
        if isinstance(answer, types.InputRequiredResult):
            raise self._failed(tool, f"asked for input {ROUNDS_MAX} times")
        return answer

    async def _respond(self, request: types.InputRequest) -> Any:
        """Answer a request from a server that uses a protocol version before 2026-07-28.

        Such a request does not name the tool call that it belongs to. Every running call without an open question is a
        candidate. If there are several candidates, wait briefly for all but one to end. Return an error unless exactly one
        remains.
        """
        with anyio.move_on_after(ALONE_WITHIN_S):
            while len(self._may_ask()) > 1:  # noqa: ASYNC110 - rare, and each end would have to wake it
                await asyncio.sleep(ALONE_LOOK_S)
        calls = self._may_ask()
        if len(calls) != 1:
            why = "several calls are under way, and the request does not say to which it belongs"
            return types.ErrorData(code=types.INVALID_REQUEST, message=why)
        return await calls[0].ask(request)

    def _may_ask(self) -> list[OpenCall]:
        return [call for call in self._open_calls if not call.is_asking]

    async def _send(self, request: types.ClientRequest, answer: TypeAdapter[Any], call: OpenCall) -> Any:
        if self._client is None or not self.alive:
            raise self._lost(kind=ToolServerUnasked)
        session = self._client.session
        # Avoid the SDK's `call_tool`, which would validate the result with the server's untrusted schema, including its
        # patterns.
        send = partial(
            session.send_request, request_read_timeout_seconds=REQUEST_S, progress_callback=call.report
        )
        try:
            return await send(request, answer)
        except MCPError as error:
            if error.code != types.HEADER_MISMATCH:
                raise
        # The server rejected our HTTP headers, which are derived from the tool's schema. Fetch the schema again and retry.
        self.catalogue = await self._list_tools(self._client)
        return await send(request, answer)

    def _forget(self) -> None:
        """Accept no new calls, and close once no call is in progress."""
        self.forgotten = True
        if not self._calls:
            self._closing.set()

    async def _translated(self, tool: Tool, error: MCPError) -> AIPError:
        """Convert an MCP protocol error in a call of `tool` to an `AIPError`."""
        if isinstance(error.data, AIPError):
            return error.data
        if self._transport.login_needed is not None and not self._config.login:
            return self._transport.login_needed
        reason = self._said(error)
        match error.code:
            case types.CONNECTION_CLOSED:
                if self._owner is not None:  # Give the connection's task time to record why it ended.
                    await asyncio.wait([self._owner], timeout=REASON_S)
                return self._lost("" if self._transport.ended.is_set() else f"is gone: {reason}")
            case c if c == SESSION_UNKNOWN:
                self._forget()
                return self._lost(f"does not know this session: {reason}", kind=ToolServerUnasked)
            case c if c in (types.INVALID_PARAMS, RESOURCE_NOT_FOUND):
                return InvalidPayload(
                    f"{self._config.name}.{tool.name} does not take these arguments: {reason}"
                )
            case c if c == OVERSIZED:
                text = f"{self._config.name}.{tool.name}: {reason}"
                return _after_call(InvalidPayload(text, hint="ask it for less"))
            case c if c in (OUTCOME_UNKNOWN, AWAY, types.PARSE_ERROR):
                return _after_call(self._failed(tool, reason, "away" if c == AWAY else "protocol"))
            case types.INVALID_REQUEST if self._config.url is not None:
                self._transport.lose(reason)  # A server that was restarted no longer knows our session.
                return self._lost()
        return self._failed(tool, reason)

    # Errors ---------------------------------------------------------------------------------------------------------

    def _said(self, error: BaseException) -> str:
        return self.redaction(clean(error, ERROR_CHARS_MAX)) or type(error).__name__

    def _failed(self, tool: Tool, what: str, kind: str = "protocol") -> ToolFailed:
        server = self._config.name
        return ToolFailed(f"{server}.{tool.name}: {what}", type=kind, tool=tool.name, server=server)

    def _quoted(self, stray: str) -> str:
        return f"; its stdout has {self.redaction(stray)}" if stray else ""

    def _lost(
        self, what: str = "", *, hint: str = "", kind: type[ToolServerLost] = ToolServerLost
    ) -> ToolServerLost:
        stderr = self.redaction(clean(self._transport.stderr, 8 * ERROR_CHARS_MAX))[-ERROR_CHARS_MAX:]
        what = what or f"is gone: {self._transport.fault or 'it ended'}"
        last = stderr.splitlines()[-1] if stderr else ""
        detail = f"; it last said: {last}" if last else ""
        # Also quote any non-MCP text from the server's stdout. Omit it if there is no `hint` and stderr has a last line
        # (`last`), which usually explains the failure.
        if hint or not last:
            detail += self._quoted(self._transport.stray())
        return kind(
            f"tool server {self._config.name} {what}{detail}",
            hint=hint,
            server=self._config.name,
            stderr=stderr,
        )

    def _unopened(self, reason: BaseException | None) -> AIPError:
        if self._transport.login_needed is not None:
            return self._transport.login_needed
        match reason:
            case AIPError():
                return reason
            case MCPError() if reason.code == types.UNSUPPORTED_PROTOCOL_VERSION:
                return ToolServerUnusable(f"tool server {self._config.name}: {self._said(reason)}")
            case None:
                return self._lost("was stopped while it started")
        lost = self._lost(f"could not be started: {self._said(reason)}")
        if self._config.url is not None and was_never_sent(reason):
            lost.details[OUTAGE] = self._config.name
        return lost


def _transport(
    config: ServerConfig, resolve: Resolve, own: LoginStorage | None
) -> tuple[ChildTransport | HttpTransport, Redaction]:
    if config.url is not None:
        headers, secrets = resolve_secrets(config.headers, resolve)
        redaction = Redaction(secrets)
        login = None
        if config.login:
            from .login import LoginStorage, StoredLogin  # Imported late because most servers need no login.

            login = StoredLogin(own or LoginStorage(config.url, config.login), redaction)
        return HttpTransport(config.url, headers, config.timeout_s, login), redaction
    env, secrets = resolve_secrets(config.env, resolve)
    return ChildTransport(config.argv, env, config.working_folder), Redaction(secrets)


def _first(error: BaseException) -> BaseException:
    """Return the first exception inside nested exception groups, or the error itself if it is not a group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


async def _first_of(*events: asyncio.Event) -> None:
    waiting = [asyncio.create_task(event.wait()) for event in events]
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in waiting:
            task.cancel()
