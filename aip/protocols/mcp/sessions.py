"""Manages the sessions with one MCP server. A session's owner is a person or a conversation.

For a server started by a command, each session is a process. A session ends after it has been idle for a while. At
`sessions_max`, the session that has been idle longest is closed to make room. If all are in use, a new session has to wait.

One session has no owner (`NOBODY`). If the plan configures a shared session, all callers use this ownerless session. Otherwise,
callers without a session of their own use it just to list the tools. The first of them to call a tool becomes its owner.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...errors import BulkheadFull
from .config import ServerConfig
from .link import Link

if TYPE_CHECKING:
    from .login import LoginStorage

PROCESSES_MAX, CONNECTIONS_MAX = 16, 256  # The defaults of `sessions_max` for a command and for a URL.

Owner = tuple[str, ...]
NOBODY: Owner = ()


@dataclass(slots=True)
class _Session:
    link: Link
    login_s: float  # When the personal login that the session uses was granted.
    owner: Owner = NOBODY
    users: int = 0
    timer: asyncio.TimerHandle | None = None


class Sessions:
    def __init__(self, config: ServerConfig, idle_s: float) -> None:
        self._config, self._idle_s = config, idle_s
        self._owned_max = config.sessions_max or (PROCESSES_MAX if config.command else CONNECTIONS_MAX)
        self._open: dict[Owner, _Session] = {}  # Ordered from least to most recently used.
        self._released = asyncio.Event()

    def link_of(self, owner: Owner) -> Link | None:
        return self._open[owner].link if owner in self._open else None

    @asynccontextmanager
    async def use(
        self, owner: Owner, login: LoginStorage | None = None, login_s: float = 0.0
    ) -> AsyncIterator[Link]:
        """Keep the owner's session open during the block. Raise `BulkheadFull` if none becomes free within the call timeout."""
        await self._make_room(owner)
        if owner in self._open and self._open[owner].login_s != login_s:
            self.end(owner)  # A new login may be for another account, which must not inherit the session.
        session = (
            self._open.get(owner)
            or self._open.pop(NOBODY, None)
            or _Session(Link(self._config, login), login_s)
        )
        self._open[owner], session.owner = session, owner
        session.users += 1
        try:
            yield session.link
        finally:
            session.users -= 1
            self._release(session)

    async def _make_room(self, owner: Owner) -> None:
        until = asyncio.get_running_loop().time() + self._config.timeout_s
        while owner and owner not in self._open and len(self._open.keys() - {NOBODY}) >= self._owned_max:
            if idle := [session for session in self._open.values() if session.owner and not session.users]:
                self.end(min(idle, key=lambda session: session.link.is_asking).owner)
                continue
            self._released.clear()
            try:
                async with asyncio.timeout_at(until):
                    await self._released.wait()
            except TimeoutError:
                raise BulkheadFull(
                    f"all {self._owned_max} sessions of tool server {self._config.name} are in use",
                    hint="try again later, or raise its `sessions_max`",
                ) from None

    def _release(self, session: _Session) -> None:
        self._released.set()
        if session.timer:
            session.timer.cancel()
        if session.users:
            return
        if self._open.get(session.owner) is not session:
            if session.link.connection:
                session.link.connection.abandon()
        elif session.owner:
            self._open[session.owner] = self._open.pop(session.owner)
            session.timer = asyncio.get_running_loop().call_later(
                self._idle_s, self._expire, session, context=contextvars.Context()
            )

    def _expire(self, session: _Session) -> None:
        if session.users or session.link.is_asking:
            self._release(session)
        else:
            self.end(session.owner)

    def end(self, owner: Owner) -> None:
        """End a session now, or when its last call ends."""
        if session := self._open.pop(owner, None):
            self._release(session)

    async def close(self) -> None:
        connections = [session.link.connection for session in self._open.values()]
        for owner in list(self._open):
            self.end(owner)
        await asyncio.gather(*(connection.close() for connection in connections if connection))

    def abandon(self) -> None:
        """Close all sessions without waiting. Any thread may call this."""
        for session in list(self._open.values()):
            if session.link.connection:
                session.link.connection.abandon()
