"""Sends a program's calls and messages.

They are sent from the program's own cell, as `client/…`, and the guard checks them as it checks an agent's messages.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from aip.actors.clients.client_cell import ClientCell, Rights
from aip.actors.ipc.platform_keys import credentials_of
from aip.actors.records.platform import PlatformRecord
from aip.actors.records.running import sockets_of

from ..base.ids import escaped, is_channel, project_of
from ..errors import AIPError, NotFound
from ..governance.kill import Fence
from ..runtime.guard.credential import LOCAL, OWNER_ROLE, Claims
from ..storage import stores
from ..storage.settings import Home
from .interface import CallRequest, Sent, whoami
from .lifetime import GRACE_S, within
from .local_connection import ProgramPeers, has_ended, next_part

if TYPE_CHECKING:
    from ..runtime.new_message import NewMessage
    from .chat_client import ChatClient
    from .connection import Connection


async def join_cell(home: Home, record: PlatformRecord, prefix: str = "client") -> ClientCell:
    """Create a cell for this process and join it to the platform."""
    name = f"{prefix}-{os.getpid()}-{random.getrandbits(24):06x}"
    fence = Fence(stores.KILL.at(home))
    peers = ProgramPeers(home, record)
    cell = ClientCell(sockets_of(record), name, fence, record.in_force, credentials_of(home), peers=peers)
    try:
        await cell.join()
    except BaseException:
        peers.close()
        raise
    return cell


class Caller:
    """Calls agents until the platform stops or restarts. The caller's cell joins the platform when the first message is sent."""

    def __init__(self, platform: Connection, record: PlatformRecord) -> None:
        self._platform = platform
        self._record = record
        self._cell: ClientCell | None = None
        self._owner = ""
        self._joining = asyncio.Lock()
        self._waiting: WeakSet[Any] = WeakSet()

    async def joined(self) -> ClientCell:
        async with self._joining:
            if self._cell is None:
                self._cell = await join_cell(self._platform.home, self._record)
        cell = self._cell
        if not cell.peers.is_connected(cell.orchestrator.process) and cell.peers.has_platform_ended():
            raise has_ended(self._platform.home)
        return cell

    async def leave(self) -> None:
        if self._cell is not None and self._cell.peers.has_platform_ended():
            await self._cell.end_lost_calls(has_ended(self._platform.home))
        elif self._cell is not None:
            for task in self._waiting:  # Cancel calls while the called agents can still be notified.
                task.cancel()
            await asyncio.gather(*self._waiting, return_exceptions=True)
        if self._cell is not None:
            await self._cell.leave()

    async def call(self, call: CallRequest) -> Any:
        self._waiting.add(asyncio.current_task())
        async with within(call.remaining_s + GRACE_S):
            return await _start((await self.joined()).call, call)

    async def stream(self, call: CallRequest) -> AsyncGenerator[Any]:
        # The timeout of a stream starts when the stream is first read.
        call = replace(call, began_s=time.monotonic())
        async with within(call.remaining_s + GRACE_S):
            cell = await self.joined()
        async with aclosing(_start(cell.stream, call)) as parts:
            while True:
                async with within(call.remaining_s + GRACE_S):
                    taken = await next_part(parts)
                if not taken:
                    return
                yield taken[0]

    async def owners_chat(self) -> ChatClient:
        from .chat_client import ChatClient

        cell = await self.joined()
        return ChatClient(cell, await self._platforms_owner(cell))

    async def _platforms_owner(self, cell: ClientCell) -> str:
        # `whoami()` is unreliable here: it reads LOGNAME, which may name another account after `su`.
        try:
            self._owner = self._owner or await cell.registry.owner()
        except NotFound:  # The platform still runs an earlier version of AIP, which has no such request.
            self._owner = whoami()
        return self._owner

    def send(self, messages: Sequence[Sent]) -> list[str | AIPError]:
        types: dict[str, str] = {}
        targets = dict.fromkeys(sent.target for sent in messages)
        resolved = {target: self._addressed(target, types) for target in targets}
        by = whoami()

        def made(cell: ClientCell, sent: Sent) -> NewMessage | AIPError:
            if isinstance(target_or_error := resolved[sent.target], AIPError):
                return target_or_error
            address, rights = target_or_error
            try:
                return cell.new_message(
                    address,
                    sent.message,
                    sent.capability,
                    by=by,
                    key=sent.idempotency_key,
                    shares_key=True,
                    priority=sent.priority,
                    **rights,
                )
            except AIPError as error:
                return error

        async def send() -> list[str | AIPError]:
            cell = await self.joined()
            return await cell.broker.submit_all(made(cell, sent) for sent in messages)

        return self._platform.get(send())

    def _addressed(self, target: str, types: dict[str, str]) -> tuple[str, Rights] | AIPError:
        """Return a target's address and the rights for messages to it, or the error that refuses such messages.

        `types` remembers the full name of each type, since resolving one takes a request to the registry.
        """
        try:
            kind, _, key = escaped(target).partition("/")
            if key and kind in types:
                address = f"{types[kind]}/{key}"
            else:
                address = target if is_channel(target) else self._platform._address(target)
                if key and address.partition("/")[2] == key:
                    types[kind] = address.partition("/")[0]
            return address, _as_owner(address)
        except AIPError as error:
            return error


def _start(method: Callable[..., Any], call: CallRequest) -> Any:
    fields = {"idempotency_key": call.idempotency_key, "answers": call.answers, **_as_owner(call.target)}
    return method(
        call.target,
        call.capability,
        call.arguments or {},
        call.timeout_s,
        is_exact=call.result_type is not None,
        **fields,
    )


def _as_owner(address: str) -> Rights:
    """Return the `person` and `tenant` with which to message `address` as the owner of its project.

    `person` is None for the default project, which needs no identity claims.
    """
    tenant = project_of(address)
    return {
        "person": Claims(whoami(), (OWNER_ROLE,), (LOCAL,), project=tenant) if tenant else None,
        "tenant": tenant,
    }
