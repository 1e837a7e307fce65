"""Runs the platform's operations (`aip.client.api`) for one caller of the gateway, on the gateway's loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from functools import cached_property, partial
from typing import Any

from aip.actors.clients.client_cell import Rights
from aip.actors.kill.service import KillService

from ..base.ids import is_channel
from ..client import Platform
from ..client.api import privacy
from ..client.api.caller import Caller
from ..client.api.session import Session
from ..client.interface import Sent
from ..client.kill_switch import kill_switch
from ..errors import AIPError, NotFound
from ..protocols.message_bodies import Draft
from ..runtime.new_message import NewMessage
from ..storage.settings import Home
from .service import Service, rights_of


class CallersSession(Session):
    def __init__(self, service: Service, caller: Caller, *, is_for_kills: bool = False) -> None:
        self._service, self._is_for_kills = service, is_for_kills
        self.caller = self._caller = caller

    @property
    def platform(self) -> Platform:
        return self._service.platform

    @property
    def clients(self) -> Service:
        return self._service

    @property
    def home(self) -> Home:
        return self._service.home

    async def get[T](self, request: Coroutine[Any, Any, T]) -> T:
        return await request

    async def blocking[**P, T](self, work: Callable[P, T], /, *args: P.args, **named: P.kwargs) -> T:
        # A kill order avoids the service's threads, where it could queue behind long lists.
        in_thread = asyncio.to_thread if self._is_for_kills else self._service.in_thread
        return await in_thread(partial(work, *args, **named))

    async def visible(self, address: str) -> str:
        full = await self._service.resolved(self.tenant, address)
        if not privacy.sees_agent(self, full):
            raise NotFound(f"there is no agent {address}", hint="see `aip agents list`")
        return full

    async def check_stored(self) -> None:
        await self._service.check_stored(self._caller)

    def record(self, changes: Iterable[tuple[str, str, dict[str, Any]]]) -> None:
        self._service.record([*changes], self.person)

    def kill_switch(self) -> KillService:
        return kill_switch(self.home, self.person)

    async def accept(self, sent: Sent) -> str:
        (id,) = await self.send_all(
            [Draft(sent.target, sent.message, sent.capability, sent.idempotency_key, "", sent.priority)]
        )
        if isinstance(id, AIPError):
            raise id
        return id

    async def send_all(self, drafts: Iterable[Draft | AIPError]) -> list[str | AIPError]:
        """Send a batch of messages, and return an id or an error for each. Errors in `drafts` are passed through in place."""
        await self.check_stored()
        messages: list[NewMessage | AIPError] = []
        for draft in drafts:
            try:
                messages.append(draft if isinstance(draft, AIPError) else await self._new(draft))
            except AIPError as refusal:
                messages.append(refusal)
        return await self._service.broker.submit_all(messages)

    async def _new(self, draft: Draft, id: str = "") -> NewMessage:
        recipient, payload, capability, key, conversation, priority = draft
        if not is_channel(recipient):
            recipient = await self._service.resolved(self.tenant, recipient)
        by = self._caller.person
        return self._service.cell.new_message(
            recipient,
            payload,
            capability,
            by=by,
            key=key,
            conversation=conversation,
            id=id,
            shares_key=True,
            priority=priority,
            **self._rights,
        )

    @cached_property
    def _rights(self) -> Rights:
        return rights_of(self._caller)
