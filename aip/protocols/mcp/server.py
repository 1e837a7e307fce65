"""The MCP server that offers agents as tools, resources and prompts, over stdio (`aip mcp`) and HTTP (the gateway).

It supports 2026-07-28 and the older, handshake-based versions, and makes no policy decisions: each tool call, resource read and
prompt request becomes a message to an agent, and passes the guard like any other. The transport supplies an `Agents` object
with the agents that one caller may use.

    event                               outcome
    an agent fails, or policy refuses   a tool result marked as an error, with the hint; for a resource or prompt, an MCP error
    a name, URI or cursor is unknown    an MCP error
    an agent reports progress           the client gets the progress if it asked for it
    an agent logs a line                the client gets the line if it has set a log level
    an agent asks a question            the client's user or model is asked (`questions.py`)
    the work waits or sleeps            an error that says how to get the outcome later (`waiting_calls.py`)
    the client cancels a request        the call to the agent is cancelled

While a client listens for changes, the server checks once a second whether the agents or any subscribed resources have changed
(`Changes`).
"""

from __future__ import annotations

from cachetools import FIFOCache, LRUCache

from . import sdk_version  # noqa: F401

# isort: split

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import mcp_types as types
from mcp.server import NotificationOptions, Server, ServerRequestContext
from mcp.server.caching import CacheableMethod, CacheHint
from mcp.server.models import InitializationOptions
from mcp.server.request_state import RequestStateBoundary, RequestStateSecurity
from mcp.server.session import ServerSession
from mcp.server.stdio import stdio_server
from mcp.server.streamable_http import MCP_SESSION_ID_HEADER
from mcp.server.subscriptions import (
    ListenHandler,
    PromptsListChanged,
    ResourcesListChanged,
    ResourceUpdated,
    ServerEvent,
    ToolsListChanged,
)
from mcp.shared.exceptions import MCPError
from mcp_types import Completion
from mcp_types.version import MODERN_PROTOCOL_VERSIONS

from ...base.formats.json_schema import resolved
from ...errors import AIPError, InvalidPayload, NotFound, UnknownCapability
from ...runtime.turns.caller_log import LogReader
from .listing import Manifest, MappedCall
from .long_runs import WAIT_S
from .prompts import AgentPrompts, messages
from .questions import Answers, Request, answered, security
from .resources import AgentResources, contents
from .tools import AgentTools, answer, failure

LOOK_EVERY_S = 1.0
# The maximum number of cached tool lists. Callers that may use the same agents share a list, of up to a few hundred kB.
SCOPES_MAX = 256
SESSIONS_MAX = 2_000  # The number of sessions that one gateway replica allows for older clients.
# The maximum number of subscribed resources per session, since their URIs stay in memory.
SUBSCRIBED_MAX = 1_000

LISTS: tuple[CacheableMethod, ...] = (
    "tools/list",
    "resources/list",
    "resources/templates/list",
    "prompts/list",
)
FRESH = CacheHint(ttl_ms=round(LOOK_EVERY_S * 1_000), scope="private")

Paged = types.PaginatedRequestParams | None
OnProgress = Callable[[float | None, str], None]


class Agents(Protocol):
    """The agents that one caller may use."""

    @property
    def scope(self) -> str:
        """A cache key shared by all callers that may use the same agents."""

    @property
    def project(self) -> str:
        """The id of the caller's project."""

    async def revision(self) -> int:
        """Return a number that grows whenever the agents may have changed. Every request calls this, so it must be cheap."""

    async def manifests(self) -> Mapping[str, Manifest]:
        """Return the manifest of each agent, by the agent's name."""

    async def call(
        self,
        address: str,
        capability: str,
        arguments: Mapping[str, Any],
        on_progress: OnProgress,
        answers: Answers,
        log: LogReader | None,
    ) -> Any:
        """Call the agent at `address` on the caller's behalf. Cancelling this coroutine cancels the call. Raises `AIPError`."""


class StdioAgents(Agents, Protocol):
    """The agents available to the single stdio client."""

    async def updated(self, after: int) -> Updated: ...


@dataclass(slots=True)
class _Session:
    """The session settings of a client older than protocol 2026-07-28. Newer clients send these with each request."""

    log_level: int = 0
    resources: set[str] = field(default_factory=set)


class Offers:
    def __init__(self, manifests: Mapping[str, Manifest], wait_s: float) -> None:
        self.tools = AgentTools(manifests, wait_s)
        self.resources = AgentResources(manifests)
        self.prompts = AgentPrompts(manifests)


class _NotifyingServer(Server[Any]):
    """A server that advertises change notifications in every handshake. The SDK's HTTP transport has no option for that."""

    def create_initialization_options(
        self, notification_options: NotificationOptions | None = None, *args: Any, **kwargs: Any
    ) -> InitializationOptions:
        options = notification_options or NotificationOptions(True, True, True)
        return super().create_initialization_options(options, *args, **kwargs)


class AgentServer:
    """The handlers for MCP requests. `agents_of` returns the agents that a request's sender may use."""

    def __init__(
        self,
        agents_of: Callable[[Request], Agents],
        look: Look,
        version: str,
        state: RequestStateSecurity,
        wait_s: float = WAIT_S,
    ) -> None:
        self._wait_s = wait_s
        self._agents_of = agents_of
        self._changes = Changes(look)
        self._listening: dict[str, ListenHandler] = {}  # One listen handler per project.
        self._sessions: FIFOCache[str, _Session] = FIFOCache(SESSIONS_MAX)
        self._offers: LRUCache[str, tuple[int, Offers]] = LRUCache(SCOPES_MAX)
        self.server: Server[Any] = _NotifyingServer(
            "aip",
            version=version,
            title="Agent Infrastructure Platform",
            cache_hints=dict.fromkeys(LISTS, FRESH),
            on_list_tools=self._list_tools,
            on_call_tool=self._call_tool,
            on_list_resources=self._list_resources,
            on_list_resource_templates=self._list_templates,
            on_read_resource=self._read_resource,
            on_list_prompts=self._list_prompts,
            on_get_prompt=self._get_prompt,
            on_completion=self._complete,
            on_subscribe_resource=self._subscribe,
            on_unsubscribe_resource=self._unsubscribe,
            on_subscriptions_listen=self._listen,
        )
        # Newer protocol versions have no `logging/setLevel`, so the SDK warns if its constructor is given this handler.
        # Registering the handler here avoids the warning.
        self.server.add_request_handler("logging/setLevel", types.SetLevelRequestParams, self._set_log_level)
        # Replace the SDK's default middleware, which creates spans that are never exported.
        self.server.middleware = [RequestStateBoundary(state, default_audience="aip")]
        # Clients older than protocol 2026-07-28 cannot subscribe to changes, so notify them from `initialized` onwards.
        self.server.add_notification_handler(
            "notifications/initialized", types.NotificationParams, self._tell_changes
        )

    async def _offers_for(self, agents: Agents) -> Offers:
        revision = await agents.revision()
        cached = self._offers.get(agents.scope)
        if cached is None or cached[0] != revision:
            cached = self._offers[agents.scope] = (revision, Offers(await agents.manifests(), self._wait_s))
        return cached[1]

    async def _list_tools(self, request: Request, params: Paged) -> types.ListToolsResult:
        with _as_protocol_error():
            offers = await self._offers_for(self._agents_of(request))
            page, following = offers.tools.page(params.cursor if params else None)
        return types.ListToolsResult(tools=page, next_cursor=following)

    async def _list_resources(self, request: Request, params: Paged) -> types.ListResourcesResult:
        with _as_protocol_error():
            offers = await self._offers_for(self._agents_of(request))
            page, following = offers.resources.page(params.cursor if params else None)
        return types.ListResourcesResult(resources=page, next_cursor=following)

    async def _list_templates(self, request: Request, params: Paged) -> types.ListResourceTemplatesResult:
        with _as_protocol_error():
            offers = await self._offers_for(self._agents_of(request))
            page, following = offers.resources.templates_page(params.cursor if params else None)
        return types.ListResourceTemplatesResult(resource_templates=page, next_cursor=following)

    async def _list_prompts(self, request: Request, params: Paged) -> types.ListPromptsResult:
        with _as_protocol_error():
            offers = await self._offers_for(self._agents_of(request))
            page, following = offers.prompts.page(params.cursor if params else None)
        return types.ListPromptsResult(prompts=page, next_cursor=following)

    async def _call_tool(
        self, request: Request, params: types.CallToolRequestParams
    ) -> types.CallToolResult | types.InputRequiredResult:
        agents = self._agents_of(request)
        try:
            call = (await self._offers_for(agents)).tools.understand(params.name, params.arguments or {})
        except UnknownCapability as error:
            raise MCPError(types.INVALID_PARAMS, f"Unknown tool: {error.message}") from None
        except AIPError as error:
            return failure(error)
        if isinstance(call, str):
            return answer(call)
        try:
            result = await _call_agent(request, agents, call, params, self._log_level(request))
        except AIPError as error:
            return failure(error)
        if isinstance(result, types.InputRequiredResult):
            return result
        return answer(result, call.wraps, call.output)

    async def _read_resource(
        self, request: Request, params: types.ReadResourceRequestParams
    ) -> types.ReadResourceResult | types.InputRequiredResult:
        agents = self._agents_of(request)
        with _as_protocol_error(uri=params.uri):
            call = (await self._offers_for(agents)).resources.understand(params.uri)
            result = await _call_agent(request, agents, call, params, self._log_level(request))
        if isinstance(result, types.InputRequiredResult):
            return result
        return types.ReadResourceResult(contents=contents(params.uri, result))

    async def _get_prompt(
        self, request: Request, params: types.GetPromptRequestParams
    ) -> types.GetPromptResult | types.InputRequiredResult:
        agents = self._agents_of(request)
        with _as_protocol_error():
            call = (await self._offers_for(agents)).prompts.understand(params.name, params.arguments or {})
            result = await _call_agent(request, agents, call, params, self._log_level(request))
            if isinstance(result, types.InputRequiredResult):
                return result
            return types.GetPromptResult(messages=messages(result))

    async def _complete(self, request: Request, params: types.CompleteRequestParams) -> types.CompleteResult:
        with _as_protocol_error():
            offers = await self._offers_for(self._agents_of(request))
            if isinstance(params.ref, types.PromptReference):
                takes = offers.prompts.takes(params.ref.name)
            else:
                takes = offers.resources.takes(params.ref.uri)
        return types.CompleteResult(completion=completion(takes, params.argument.name, params.argument.value))

    async def _listen(
        self, request: Request, params: types.SubscriptionsListenRequestParams
    ) -> types.SubscriptionsListenResult:
        project = self._agents_of(request).project
        if project not in self._listening:
            self._listening[project] = ListenHandler(ProjectChanges(self._changes, project))
        return await self._listening[project](request, params)

    def _log_level(self, request: Request) -> int:
        """Return the lowest log level that the client wants, or 0 if it has not asked for logs."""
        if request.protocol_version in MODERN_PROTOCOL_VERSIONS:
            level = (request.meta or {}).get(types.LOG_LEVEL_META_KEY)
            return LOG_LEVELS.get(level, 0) if isinstance(level, str) else 0
        session = self._sessions.get(_session_id(request))
        return 0 if session is None else session.log_level

    # Sessions of the older handshakes ---------------------------------------------------------------------------------

    def _session(self, request: Request) -> _Session:
        return self._sessions.setdefault(_session_id(request), _Session())

    async def _set_log_level(
        self, request: Request, params: types.SetLevelRequestParams
    ) -> types.EmptyResult:
        self._session(request).log_level = LOG_LEVELS[params.level]
        return types.EmptyResult()

    async def _subscribe(self, request: Request, params: types.SubscribeRequestParams) -> types.EmptyResult:
        resources = self._session(request).resources
        if len(resources) >= SUBSCRIBED_MAX:
            raise MCPError(
                types.INVALID_PARAMS, f"limit of {SUBSCRIBED_MAX} subscribed resources in a session reached"
            )
        resources.add(params.uri)
        return types.EmptyResult()

    async def _unsubscribe(
        self, request: Request, params: types.UnsubscribeRequestParams
    ) -> types.EmptyResult:
        self._session(request).resources.discard(params.uri)
        return types.EmptyResult()

    async def _tell_changes(self, request: Request, _: types.NotificationParams) -> None:
        """Send change notifications to a client older than protocol 2026-07-28, until its connection ends."""
        session, pending = self._session(request), asyncio.Event()
        waiting: dict[ServerEvent, None] = {}

        def hear(event: ServerEvent) -> None:
            if not isinstance(event, ResourceUpdated) or event.uri in session.resources:
                waiting[event] = None
                pending.set()

        unsubscribe = self._changes.subscribe(self._agents_of(request).project, hear)
        try:
            while True:
                await pending.wait()
                pending.clear()
                while waiting:
                    event = next(iter(waiting))
                    del waiting[event]
                    await tell(request.session, event)
        finally:
            unsubscribe()
            self._sessions.pop(_session_id(request), None)


def _session_id(request: Request) -> str:
    """Return the id of a client's HTTP session, or "" for stdio, which has only one session."""
    return "" if request.request is None else str(request.request.headers.get(MCP_SESSION_ID_HEADER, ""))


async def _call_agent(
    request: Request,
    agents: Agents,
    call: MappedCall,
    params: types.InputResponseRequestParams,
    log_level: int,
) -> Any:
    """Call the agent. Return its answer or its questions, after its progress and log lines have reached the client."""
    reports = Reports(request, call.agent.partition("/")[0], log_level)

    earlier = Answers.of(params)
    earlier.key = earlier.key or call.key

    async def once(answers: Answers) -> Any:
        return await agents.call(
            call.agent, call.capability, call.arguments, reports.progress, answers, reports.log
        )

    try:
        result = await answered(request, earlier, once)
        await reports.sent()
        return result
    finally:
        reports.close()


@contextmanager
def _as_protocol_error(**data: Any) -> Iterator[None]:
    """Convert an `AIPError` to an MCP protocol error, for requests whose result type cannot carry an error."""
    try:
        yield
    except AIPError as error:
        text = f"{error.message} ({error.hint})" if error.hint else error.message
        is_clients = isinstance(error, InvalidPayload | NotFound | UnknownCapability)
        code = types.INVALID_PARAMS if is_clients else types.INTERNAL_ERROR
        raise MCPError(code, text, {"code": error.code, "retryable": error.retryable, **data}) from None


async def serve_stdio(agents: StdioAgents, version: str, wait_s: float = WAIT_S) -> None:
    """Serve the client at stdin and stdout until it closes stdin."""
    server = AgentServer(lambda _: agents, agents.updated, version, security(None), wait_s=wait_s).server
    async with stdio_server() as (incoming, outgoing):
        await server.run(incoming, outgoing, server.create_initialization_options())


# Autocompletes an argument that an MCP client's user is typing, from the choices in the capability's schema. Does no I/O.


VALUES_MAX = 100  # The maximum number of completions that MCP allows in one response.
LEVELS_MAX = 4  # The maximum nesting of `anyOf` and `oneOf` to follow, since types can be recursive.


def completion(takes: Mapping[str, Any], argument: str, typed: str) -> Completion:
    """Return the argument's allowed values that begin with `typed`. `takes` is the schema of all arguments."""
    properties = takes.get("properties")
    schema = properties.get(argument) if isinstance(properties, Mapping) else None
    matches = [value for value in _choices(schema, takes) if value.lower().startswith(typed.lower())]
    return Completion(values=matches[:VALUES_MAX], total=len(matches), has_more=len(matches) > VALUES_MAX)


def _choices(schema: Any, root: Any, levels: int = LEVELS_MAX) -> list[str]:
    node = resolved(schema, root)
    if not levels or not isinstance(node, Mapping):
        return []
    if node.get("type") == "boolean":
        return ["true", "false"]
    listed = node.get("enum") or ([node["const"]] if "const" in node else [])
    branches = [*(node.get("anyOf") or ()), *(node.get("oneOf") or ())]
    direct = [str(value) for value in listed if value is not None]
    return [*direct, *(value for branch in branches for value in _choices(branch, root, levels - 1))]


# Sends an agent's progress and log lines to the calling MCP client, in order and before the answer.


REPORTS_MAX = 1_000  # The maximum number of reports queued for a slow client. The oldest are dropped.
# The increment for a progress report without a higher fraction, since MCP requires progress to grow.
STEP = 1e-4

# Maps MCP's log levels, which are those of syslog (RFC 5424), to `logging` levels.
LOG_LEVELS: dict[str, int] = {
    "debug": 10,
    "info": 20,
    "notice": 25,
    "warning": 30,
    "error": 40,
    "critical": 50,
    "alert": 60,
    "emergency": 70,
}


class Reports:
    def __init__(self, request: ServerRequestContext[Any, Any], agent: str, log_level: int) -> None:
        """`agent` is used as the logger's name. If `log_level` is set, the client gets log lines of that level and above."""
        self._request = request
        self._agent = agent
        self.log = LogReader(log_level, self._add_line) if log_level else None
        self._waiting: deque[Callable[[], Awaitable[None]]] = deque(maxlen=REPORTS_MAX)
        self._sending: asyncio.Task[None] | None = None
        self._last = -STEP

    def progress(self, fraction: float | None, text: str) -> None:
        self._add(partial(self._send_progress, fraction, text))

    def _add_line(self, level: int, text: str) -> None:
        self._add(partial(self._send_line, level, text))

    def _add(self, report: Callable[[], Awaitable[None]]) -> None:
        self._waiting.append(report)
        if self._sending is None or self._sending.done():
            self._sending = asyncio.ensure_future(self._send())

    async def _send(self) -> None:
        while self._waiting:
            await self._waiting.popleft()()

    async def _send_progress(self, fraction: float | None, text: str) -> None:
        is_ahead = fraction is not None and fraction > self._last
        self._last = fraction if fraction is not None and is_ahead else self._last + STEP
        total = None if fraction is None else 1.0
        await self._request.session.report_progress(self._last, total, text or None)

    async def _send_line(self, level: int, text: str) -> None:
        name: Any = next((label for label in reversed(LOG_LEVELS) if LOG_LEVELS[label] <= level), "debug")
        params = types.LoggingMessageNotificationParams(level=name, logger=self._agent, data=text)
        line = types.LoggingMessageNotification(params=params)
        await self._request.session.send_notification(line, self._request.request_id)

    async def sent(self) -> None:
        if self._sending is not None:
            await self._sending

    def close(self) -> None:
        if self._sending is not None:
            self._sending.cancel()


# Notifies MCP clients of changes to the agents, and to the individual resources that they subscribe to.
#
# While any client listens, the platform's registry is polled once a second. Clients of version 2026-07-28 listen with an
# explicit request; older clients listen from the moment they send `initialized`.


OF_AGENTS = (ToolsListChanged(), ResourcesListChanged(), PromptsListChanged())


class Updated(Protocol):
    """The result of one poll for changes.

    `revision` grows when the agents change. `changed` has the (project, URI) of each resource that changed since the previous
    poll. `last` is the sequence number of the newest resource change, from which the next poll continues.
    """

    @property
    def revision(self) -> int: ...
    @property
    def last(self) -> int: ...
    @property
    def changed(self) -> Sequence[tuple[str, str]]: ...


Look = Callable[[int], Awaitable[Updated]]
"""Returns the changes after the given update number. For a negative number, it reports no resources."""


class Changes:
    """Notifies listeners of changes. Agent changes go to all listeners, and resource changes to those of the same project.

    It polls only while it has listeners.
    """

    def __init__(self, look: Look, every_s: float = LOOK_EVERY_S) -> None:
        self._look = look
        self._every_s = every_s
        self._listeners: dict[object, tuple[str, Callable[[ServerEvent], None]]] = {}
        self._looking: asyncio.Task[None] | None = None

    def subscribe(self, project: str, listener: Callable[[ServerEvent], None]) -> Callable[[], None]:
        token = object()
        self._listeners[token] = (project, listener)
        if self._looking is None:
            self._looking = asyncio.ensure_future(self._watch())

        def unsubscribe() -> None:
            self._listeners.pop(token, None)
            if not self._listeners and self._looking is not None:
                self._looking.cancel()
                self._looking = None

        return unsubscribe

    async def _watch(self) -> None:
        revision: int | None = None
        last = -1
        while True:
            # Ignore a failed poll, as during a restart: the next poll catches up.
            with suppress(AIPError):
                updated = await self._look(last)
                listeners = list(self._listeners.values())
                if revision is not None and updated.revision != revision:
                    for _, listener in listeners:
                        for event in OF_AGENTS:
                            listener(event)
                revision, last = updated.revision, updated.last
                for project, uri in updated.changed:
                    for subscribed, listener in listeners:
                        if subscribed == project:
                            listener(ResourceUpdated(uri))
            await asyncio.sleep(self._every_s)


class ProjectChanges:
    """An SDK `SubscriptionBus` that delivers the changes visible to one project's clients."""

    def __init__(self, changes: Changes, project: str) -> None:
        self._changes = changes
        self._project = project

    async def publish(self, event: ServerEvent) -> None:
        raise NotImplementedError  # The SDK's interface requires this method, but `Changes` polls for the events instead.

    def subscribe(self, listener: Callable[[ServerEvent], None]) -> Callable[[], None]:
        return self._changes.subscribe(self._project, listener)


async def tell(client: ServerSession, event: ServerEvent) -> None:
    """Send a change notification to a client of a protocol version before 2026-07-28."""
    match event:
        case ResourceUpdated(uri=uri):
            await client.send_resource_updated(uri)
        case ToolsListChanged():
            await client.send_tool_list_changed()
        case ResourcesListChanged():
            await client.send_resource_list_changed()
        case PromptsListChanged():
            await client.send_prompt_list_changed()
