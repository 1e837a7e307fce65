"""Lets a service's agent take over its twins in the checkpoint shard, and hand them back (`aip/runtime/state/twins.py`)."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence

from aip.errors import AIPError, PlatformUnavailable, to_record
from aip.runtime.addresses import AddressBook
from aip.runtime.delivery.peer_identity import VISITOR
from aip.runtime.delivery.placement import Membership
from aip.runtime.ports import Activated, CellLost, NotSent
from aip.runtime.state import twins
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import Record, TakeOverRecord

from ..base.process import Process, check_sender
from ..clients.shard import ShardClient
from ..ipc.request import handles


class ShardTwins:
    def __init__(
        self,
        shard: Process,
        table: CheckpointTable,
        keep: Callable[[Record], None],
        durable: Callable[[], Awaitable[None]],
        members: Callable[[], Awaitable[Membership]],
        retire: Callable[[dict[str, dict[str, int]]], Awaitable[None]],
    ) -> None:
        self._shard, self._table = shard, table
        self._keep, self._durable = keep, durable
        self._members, self._retire = members, retire

    async def before_start(self, agent: str, cell: str, epoch: int, force: bool) -> Activated | None:
        """Let a starting agent take its twins over. Return the answer that keeps it from starting, if there is one."""
        try:
            book = await self._book()
        except PlatformUnavailable as error:
            return Activated(refusal=to_record(error))
        if not self._table.decide_activate(agent, cell, epoch, force)[0].incarnation:
            return None  # The agent still runs elsewhere, or was upgraded.
        while isinstance(decided := twins.decide_hand_back(self._table, book, agent), TakeOverRecord):
            self._take_over(decided)
        decided = decided or twins.decide_take_over(self._table, book, agent)
        if isinstance(decided, TakeOverRecord):
            self._take_over(decided)
            return None
        return self._stopping_holder(decided)

    def _stopping_holder(self, decided: Activated | None) -> Activated | None:
        if decided is not None and decided.predecessor:
            self._shard.task(self.stop(decided.predecessor, decided.held_by))
        return decided

    def before_forgetting(self, runs: Sequence[str]) -> None:
        for record in twins.decide_end(self._table, runs):
            if isinstance(record, TakeOverRecord):
                self._take_over(record)
            else:
                self._keep(record)

    @handles(ShardClient.choose_state)
    async def _choose_state(self, agent: str, keep: str, by: str) -> None:
        check_sender(VISITOR.name)
        book = await self._book()
        self._take_over(twins.decide_choice(self._table, book, agent, keep), by=by)
        await self._durable()

    def _take_over(self, record: TakeOverRecord, **more: str) -> None:
        self._keep(record)
        detail = {"twins": record.twins, "state": record.kept or twins.OWN, **more}
        self._shard.feed.note("agent.took_over", record.agent, detail)

    async def stop(self, twin: str, cell: str) -> None:
        """Stop an agent in `cell`, for whose record another one waits."""
        # The agent's cell asks again in a moment, which repeats this request.
        with contextlib.suppress(AIPError, NotSent, CellLost):
            if self._table.holder(twin) == cell:
                await self._retire({cell: {twin: self._table.incarnation(twin)}})

    async def _book(self) -> AddressBook:
        try:
            return AddressBook(await self._members())
        except NotSent, CellLost:
            raise PlatformUnavailable("the orchestrator does not answer which services run") from None
