"""`Link`: a connection to an MCP server that is opened again when it is lost."""

from __future__ import annotations

import asyncio
import contextvars
import weakref
from collections import deque
from typing import TYPE_CHECKING

from ...errors import AgentFailed
from ...runtime.backoff import Backoff
from ...secret import in_env_files, resolve
from .config import ServerConfig
from .connection import Connection, ToolServerLost, ToolServerUnasked
from .open_call import OpenCall

if TYPE_CHECKING:
    from .login import LoginStorage

# The maximum number of restarts within `RESTART_WINDOW_S`. A server that dies more often is broken.
RESTARTS_MAX = 5
RESTART_WINDOW_S = 60.0
BACKOFF = Backoff(initial_s=0.2, factor=2.0, max_s=10.0, jitter=0.0)


class ToolServerDown(AgentFailed):
    """The MCP server died more than five times in a minute, and is not started until that minute has passed."""

    code = "tool.server_down"
    # An automatic retry would be useless: it would come before the server may be started again.
    retryable = False


class RestartBackoff:
    """Decides how often, and how soon, a server that died is restarted. Does no I/O.

    The first restart is immediate; each further restart within the window waits twice as long as the previous one. After
    `RESTARTS_MAX` restarts within the window, there are no more until older failures have left the window.
    """

    __slots__ = ("_failures",)

    def __init__(self) -> None:
        self._failures: deque[float] = deque(maxlen=RESTARTS_MAX + 1)

    def failed(self, now_s: float) -> None:
        """Record that the server died or could not be started."""
        self._failures.append(now_s)

    def recent(self, now_s: float) -> int:
        """Return the number of failures within the window."""
        while self._failures and self._failures[0] <= now_s - RESTART_WINDOW_S:
            self._failures.popleft()
        return len(self._failures)

    def given_up(self, now_s: float) -> bool:
        return self.recent(now_s) > RESTARTS_MAX

    def due_s(self, now_s: float) -> float:
        """Return the earliest time at which the server may be restarted."""
        pause_s = BACKOFF.plain_s(self.recent(now_s) - 1)
        return max(now_s, self._failures[-1] + pause_s) if pause_s else now_s


class Link:
    """A self-reopening connection to an MCP server. It closes the connection when it is garbage collected."""

    def __init__(self, config: ServerConfig, login: LoginStorage | None = None) -> None:
        self.config = config
        self._login = login
        self._backoff = RestartBackoff()
        self._starting = asyncio.Lock()
        self._reopening = False
        self.connection: Connection | None = None
        self.calls = 0
        # The open calls that wait for a person's answer. Each key is (idempotency key of the calling message, digest of the
        # tool name and arguments).
        self.asking: dict[tuple[str, str], OpenCall] = {}

    @property
    def is_asking(self) -> bool:
        return any(call.is_asking and call.can_be_followed for call in self.asking.values())

    async def connected(self) -> Connection:
        """Return the open connection, reconnecting if the server has died. One caller connects while the others wait."""
        async with self._starting:
            if self.connection is None:
                self.connection = await self._connect()
                return self.connection
            if self.connection.alive:
                is_busy = self.calls or self.asking
                if is_busy or all(resolve(ref) == old for ref, old in self._of_env.items()):
                    return self.connection
                # A secret that this idle connection uses has changed in `.env`, so reconnect with the new value.
                await self.connection.close()
            elif self.connection.forgotten and not self._reopening:
                self._reopening = True  # The server only forgot our session, so skip the restart delay.
                await self.connection.leave()
            else:
                await self._wait_to_restart()
                await self.connection.close()
            self._abandon.detach()
            self.connection = await self._connect()
            self._reopening = False
            return self.connection

    async def listed(self) -> Connection:
        """Return the open connection with a recent list of tools."""
        connection = await self.connected()
        await connection.list_again()
        return connection if connection.alive else await self.connected()

    async def connected_again(self) -> Connection:
        """Return the open connection, to retry a call that did not reach the tool.

        If the server is lost again, raise `ToolServerUnasked`, since the tool has still not run.
        """
        try:
            return await self.connected()
        except ToolServerLost as lost:
            raise ToolServerUnasked(lost.message, hint=lost.hint, **lost.details) from None

    async def _wait_to_restart(self) -> None:
        """Count a failure and wait until the server may be restarted. Raise `ToolServerDown` if it has failed too often."""
        clock = asyncio.get_running_loop().time
        # Restarts are suspended after too many recent failures. Count no further failure during a suspension, or frequent calls
        # would prolong it forever.
        if not self._backoff.given_up(clock()):
            self._backoff.failed(clock())
        if self._backoff.given_up(clock()):
            raise ToolServerDown(
                f"tool server {self.config.name} died {self._backoff.recent(clock())} times in {RESTART_WINDOW_S:g} s "
                "and is given up",
                hint="see why in the details of the earlier errors; it is tried again when the minute has passed",
                server=self.config.name,
                outage=self.config.url and self.config.name,
            )
        await asyncio.sleep(self._backoff.due_s(clock()) - clock())

    async def _connect(self) -> Connection:
        used: dict[str, str] = {}
        connection = Connection(self.config, lambda ref: used.setdefault(ref, resolve(ref)), self._login)
        self._of_env: dict[str, str] = {ref: value for ref, value in used.items() if in_env_files(ref)}
        # The connection's long-lived tasks must not inherit the turn's context variables, which keep this agent in memory.
        await asyncio.create_task(connection.open(), context=contextvars.Context())
        self._abandon = weakref.finalize(self, connection.abandon)
        return connection
