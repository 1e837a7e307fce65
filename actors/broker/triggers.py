"""Turns each trigger event into one message, sent on behalf of the trigger's principal, such as `user:webhook/desk.orders`."""

from __future__ import annotations

import hashlib
from typing import Any

import msgspec

from aip.base.ids import event_queue, stored_key
from aip.base.principals import trigger_id
from aip.errors import AIPError, NotFound, PlatformUnavailable
from aip.governance.projects import Role
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.guard.credential import Claims
from aip.runtime.guard.restore_record import COPY_CURE, is_paused_copy
from aip.storage.settings import Home

from ..base.process import only_clients
from ..clients.broker import BrokerClient
from ..clients.orchestrator import OrchestratorClient
from ..ipc.request import handles
from ..records.triggers import call_of, find
from .failed_work import FailedWork
from .store import MessageStore


class BrokerTriggers:
    def __init__(self, store: MessageStore, failed_work: FailedWork, home: Home) -> None:
        self._home = home
        self._failed_work = failed_work
        self._store = store

    @handles(BrokerClient.trigger)
    async def _trigger(
        self, tenant: str, service: str, name: str, event: dict[str, Any], cause: str = ""
    ) -> str:
        return (await self._receive_event(tenant, service, name, event, cause))[0]

    @handles(BrokerClient.receive_event)
    async def _receive_event(
        self, tenant: str, service: str, name: str, event: dict[str, Any], cause: str = ""
    ) -> tuple[str, bool]:
        if (peer := PEER.get()) is not None and peer.name != OrchestratorClient.process:
            only_clients("send the events of triggers")
        if is_paused_copy(self._home):
            raise PlatformUnavailable("triggers are paused, since the database is a copy", hint=COPY_CURE)
        store = self._store
        try:
            record, trigger = find(await store.types.records(), tenant, service, name)
        except NotFound:
            record, trigger = find(await store.types.records(is_fresh=True), tenant, service, name)
        person = trigger_id(trigger.kind, service, name)
        causes = trigger.occurrence_of(event), event["id"]
        # Both ids detect duplicate events. `id` also recognises an event that is resent under a new event id. `former_id`
        # is derived from the event id alone, and occurs in older journals.
        id, former_id = (hashlib.sha256(f"{name} {cause}".encode()).hexdigest()[:24] for cause in causes)
        if trigger.delivers:
            # Imported late: it loads the CEL expression engine, which most brokers never need.
            from aip.orchestration.event_names import name_of

            to, capability, arguments = event_queue(name_of(trigger.delivers, event)), "", {"data": event}
        else:
            to = f"{record.name}/{stored_key(record.name, trigger.key or f'event-{id}')}"
            capability, arguments = call_of(trigger, record.manifest, event)
        async with store.joined() as cell:
            claims = Claims(person, Role.named(trigger.role).included, (), tenant)
            new = cell.new_message(to, arguments, capability, by=person, person=claims, tenant=tenant, key=id)
        project = store.project(tenant)
        # Detect a duplicate by its idempotency key alone, since a redelivered event's content or the plan may have changed.
        for key in dict.fromkeys((new.key, new.key.removesuffix(id) + former_id)):
            if existing := project.messages.with_key(key) or project.messages.events.message(key):
                current = await self._failed_work.redelivered(project, existing)
                return current, current == existing
        (message,) = store.guard.checked([new])
        if isinstance(message, AIPError):
            raise message
        limited = msgspec.structs.replace(
            message,
            attempts=trigger.attempts,
            within_s=trigger.within_s,
            priority=trigger.priority,
            causes=(cause,) if cause else (),
            scheduled_at=event["id"] if trigger.schedule() else "",
        )
        (result,) = await store.keep([limited])
        if isinstance(result, AIPError):
            raise result
        return result, False
