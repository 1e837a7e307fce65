"""Lists the dropped times of timers, and turns those and abandoned calls into messages (`aip/runtime/stranded.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from msgspec.structs import replace

from aip.errors import AIPError, UsageError
from aip.messaging import timers
from aip.messaging.states import MessageProgress, State
from aip.runtime import stranded
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.guard.credential import end_after
from aip.runtime.guard.row_index import Found, joined
from aip.runtime.guard.waiting import Place, Reader, WaitQuery
from aip.runtime.stranded import Action, Stranded
from aip.telemetry.metrics import Measure

from ..base.process import Process, only_clients
from ..clients.broker import BrokerClient
from ..clients.shard import ShardClient
from ..ipc.request import handles
from .guard import ATTEMPT_S
from .project import has_ended
from .store import MessageStore


class StrandedWork:
    def __init__(self, broker: Process, store: MessageStore) -> None:
        self._broker = broker
        self._store = store
        self._deciding = (
            asyncio.Lock()
        )  # If two people decide at once, only the decision that counts is logged.

    def _dropped(self, id: str) -> Stranded:
        return stranded.named(
            filter(None, (project.dropped.get(id) for project in self._store.projects_of(None))), id
        )

    def measures(self) -> Iterable[Measure]:
        count = sum(len(project.messages.dropping) for project in self._store.projects.values())
        yield Measure("aip_work_stranded", count, "dropped")

    @handles(BrokerClient.stranded)
    async def _stranded(self, reader: Reader, query: WaitQuery, start: Place, limit: int) -> Found[Stranded]:
        only_clients("list dropped times", besides="kill")
        indexes = [project.dropped for project in self._store.projects_of(reader.project)]
        id = next((index.of_timer[query.id] for index in indexes if query.id in index.of_timer), query.id)
        return joined([index.page(reader, replace(query, id=id), start, limit) for index in indexes], limit)

    @handles(BrokerClient.end_stranded)
    async def _end_stranded(self, id: str, action: Action, by: str) -> list[str]:
        only_clients("decide on stranded work", besides=ShardClient.process)
        async with self._deciding:
            if id.startswith("c-"):
                return [await self._continue_call(id, by)]
            work, broker = self._dropped(id), self._broker
            if action == "continue":
                self._check_not_ended(work)
            await broker.feed.record("stranded.decided", id, work.audited(action, by))
            work = self._dropped(id)  # The agent may have set the timer again.
            project = self._store.project(work.project)
            line = project.messages.get(work.message)[0].line
            ids, written = timers.end_dropped(
                project.messages, work.message, action, broker.clock(), broker.rng
            )
            await project.commit(*written)
        project.delivery.serve(line)
        return ids

    def _check_not_ended(self, work: Stranded) -> None:
        if work.run and has_ended(self._broker.site.home, work.run):
            raise UsageError(
                f"cannot continue {work.id}: its run {work.run} has ended, and with it the records of what was done",
                hint=f"send what is missing as new work, and then run `aip stranded dismiss {work.id}`",
            )

    async def _continue_call(self, id: str, by: str) -> str:
        """Accept the message that continues an abandoned call, under the call's idempotency key and for its person."""
        shard, store, now = ShardClient(self._broker.peers), self._store, self._broker.clock()
        call = await shard.abandoned_call(id)
        self._check_not_ended(work := call.stranded())
        if call.refusal:
            raise UsageError(
                f"cannot continue {id}: {call.refusal}",
                hint=f"see what it has done with `aip audit query --kind effect`, send the rest as new work, and then run "
                f"`aip stranded dismiss {id}`",
            )
        if is_unseen := (peer := PEER.get()) is not None and peer.name == ShardClient.process:
            PEER.set(None)  # No person has seen the call, and the broker sends it in its client's name.
        elif work.is_tell and call.message.recipient == call.agent:
            PEER.set(
                None
            )  # No client may send as an agent. The cell that wrote the record has named only its own recipient.
        credential = store.guard.policy.credentials.renewed(
            call.message.credential, end_after(now + ATTEMPT_S)
        )
        key = f"{call.message.sender}/continued {id} {call.attempt}"
        (message,) = await store.admitted([replace(call.message, key=key, credential=credential)])
        if isinstance(message, AIPError):
            raise message
        # The cell that has written the record may speak only for its own agent.
        if is_unseen and store.guard.placement.addresses.public(call.agent) != call.message.recipient:
            raise UsageError(f"cannot continue {id} without a person: its agent has another address now")
        await self._broker.feed.record("stranded.decided", id, work.audited("continue", by))
        project = store.project(message.tenant)
        if not (accepted := project.messages.known(message)):
            accepted, progress = message.id, MessageProgress(State.ACCEPTED, now, answers=call.answers)
            project.delivery.write(
                *project.messages.accept(message), project.messages.continued(accepted, progress)
            )
        await project.journal.durable()
        project.delivery.serve(message.line)
        await shard.forget_call(id)
        return accepted
