"""Finds and lists the calls of clients that have acted and were then cut off (`aip/runtime/transcripts/client_calls.py`)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from aip.base.ids import call_root
from aip.base.time_scale import scaled
from aip.errors import AgentLost, AIPError, Fenced
from aip.runtime import stranded
from aip.runtime.delivery.placement import Membership
from aip.runtime.guard.restore_record import last_restore
from aip.runtime.guard.row_index import Found
from aip.runtime.guard.stranded_index import StrandedIndex
from aip.runtime.guard.waiting import Place, Reader, WaitQuery
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.settlement import Open
from aip.runtime.stranded import Stranded
from aip.runtime.transcripts.client_calls import CallEnded, CallListed, ClientCall
from aip.telemetry.metrics import Measure

from ..base.process import Process, check_sender, only_clients
from ..clients.broker import BrokerClient
from ..clients.shard import ShardClient
from ..ipc.request import handles
from ..records.in_use import InUse, names_of
from .step_store import StepStore

REVIEW_EVERY_S = scaled(2.0)
CRASHES = (AgentLost.code, Fenced.code)  # With any other cause, the client has given up or has got an error.
CONTINUED_BY = "platform"  # The audit log has this in place of a person.

_log = logging.getLogger("aip.stranded")


class AbandonedCalls:
    def __init__(
        self, shard: Process, steps: StepStore, members: Callable[[], Awaitable[Membership]]
    ) -> None:
        self._shard = shard
        self._steps = steps
        self._members = members
        self._listed = StrandedIndex()
        steps.table.calls.on_change = self._changed
        for id in steps.table.calls.by_id:
            self._changed(id)

    def _changed(self, id: str) -> None:
        call = self._steps.table.calls.by_id.get(id)
        self._listed.put(id, call.stranded() if call and call.is_listed else None)

    def measures(self) -> Iterable[Measure]:
        yield Measure("aip_work_stranded", len(self._listed), "abandoned")

    def in_use(self) -> InUse:
        """Return the records that the recorded calls of clients need. Each of those is stranded, or may become so."""
        used = InUse()
        for call in self._steps.table.calls.by_id.values():
            names = call.transcript, call_root(call.message.work), call.run, *names_of(call.agent)
            used.add(Open.STRANDED, names, call.since_s)
            used.worked(Open.STRANDED, call.since_s, call.lists_at_s or self._shard.clock())
        return used

    async def keep_reviewing(self) -> None:
        while True:
            self._steps.has_new_call.clear()
            if all(call.is_listed for call in self._steps.table.calls.by_id.values()):
                await self._steps.has_new_call.wait()
            running = {call.attempt for call in self._steps.table.calls.by_id.values() if not call.cause}
            await asyncio.sleep(REVIEW_EVERY_S)
            with suppress(
                AIPError, NotSent, CellLost, OSError
            ):  # The next review follows an outage or a full disk.
                await self._review(running)

    async def _review(self, running: set[str]) -> None:
        """List and delete the calls that are due. Only those in `running` are checked for their cell, since most are short."""
        calls, lost = self._steps.table.calls, set[str]()
        if slow := list(filter(None, map(calls.of_attempt, running))):
            living = {f"{cell.cell_id}#{cell.generation}" for cell in (await self._members()).cells()}
            lost = {call.attempt for call in slow if call.holder not in living}
        # This precedes the listing, so that a crash in between cannot leave a call to a person.
        now = self._shard.clock()
        for id in [id for id, call in calls.by_id.items() if now >= call.lists_at_s and self._goes_on(call)]:
            try:
                await BrokerClient(self._shard.peers).end_stranded(id, "continue", CONTINUED_BY)
            except AIPError as error:
                _log.warning("The call %s cannot go on by itself (%s), and is listed.", id, error.code)
        if records := list(calls.review(now, lost)):
            self._steps.keep_calls(records)
        for record in records:
            if isinstance(record, CallListed) and (call := calls.of_attempt(record.attempt)):
                stranded.announce(call.stranded())
                if call.is_large:
                    self._steps.compact_soon()

    def _goes_on(self, call: ClientCall) -> bool:
        """Return whether a call that was cut off continues by itself. In a restored state, it may be done already."""
        is_due = call.continues and call.has_acted and call.cause in CRASHES and not call.is_listed
        return is_due and not last_restore(self._shard.site.home).holds(call.since_s)

    @handles(ShardClient.stranded)
    async def _stranded(self, reader: Reader, query: WaitQuery, start: Place, limit: int) -> Found[Stranded]:
        only_clients("list abandoned calls", besides="kill")
        return self._listed.page(reader, query, start, limit)

    @handles(ShardClient.abandoned_call)
    async def _abandoned_call(self, id: str) -> ClientCall:
        check_sender(BrokerClient.process)
        call = self._steps.table.calls.by_id.get(id)
        if call is None or not (call.is_listed or self._goes_on(call)):
            raise stranded.not_stranded(id)
        return self._steps.table.calls.whole(call, self._steps.table.map)

    @handles(ShardClient.forget_call)
    async def _forget_call(self, id: str) -> None:
        check_sender(BrokerClient.process)
        await self._forget(id)

    @handles(ShardClient.dismiss_stranded)
    async def _dismiss(self, id: str, by: str) -> None:
        only_clients("dismiss an abandoned call")
        if (work := self._listed.get(id)) is None:
            raise stranded.not_stranded(id)
        await self._shard.feed.record("stranded.decided", id, work.audited("dismiss", by))
        await self._forget(id)

    async def _forget(self, id: str) -> None:
        if call := self._steps.table.calls.by_id.get(id):
            self._steps.keep_calls([CallEnded(call.attempt)])
            if call.is_listed:
                await self._steps.durable()
