"""Finds out whether an agent has begun a client's call, so that the gateway can send a repeat of its key to that agent.

The records of a key lie at one agent, and another agent would act again (`unnamed_agent` in `aip/gateway/service.py`).

    the call has                        it has left
    acted under its client's key        a mark in the agent's ledger (`aip/runtime/turns/repeats.py`)
    made an effect                      the effect's record, whose key contains the call's
    been cut off, or asked a question   a `ClientCall`
    recorded steps                      a transcript
    waited for a person or a time       a message, which only the broker knows
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from aip.base.ids import served_parts
from aip.runtime.addresses import AddressBook
from aip.runtime.delivery.placement import Membership
from aip.runtime.envelope import Kind
from aip.runtime.guard.authority import Authority
from aip.runtime.guard.credential import person_of
from aip.runtime.new_message import NewMessage
from aip.runtime.ports import ANY_REQUEST, EffectGrant
from aip.runtime.state import effect_table, twins
from aip.runtime.state.act_log import log_key
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.repeat_table import id_of
from aip.runtime.transcripts.transcript import id_of_work
from aip.runtime.turns.repeats import BEGUN

from ..base.process import only_clients
from ..clients.shard import ShardClient
from ..ipc.request import handles
from .step_store import StepStore


class BegunCalls:
    def __init__(
        self, table: CheckpointTable, steps: StepStore, members: Callable[[], Awaitable[Membership]]
    ) -> None:
        self._table, self._steps, self._members = table, steps, members

    @handles(ShardClient.has_begun)
    async def _has_begun(self, call: NewMessage) -> bool:
        only_clients("look for a call")
        book, table = AddressBook(await self._members()), self._table
        service, name = book.served(public := book.public(call.recipient), call.recipient)
        agent = service.own_address(name, public.partition("/")[2]) if service else call.recipient
        agents = list(dict.fromkeys((*table.upgrades.versions(agent), *book.twins(agent))))
        if any(self._has_acted(address, call) for address in agents) or any(
            (open.message.sender, open.message.work) == (call.sender, call.work) and open.agent in agents
            for open in self._steps.table.calls.by_id.values()
        ):
            return True
        envelope = Authority(call.tenant).envelope(
            call.work, Kind.CALL, call.sender, agent, call.capability, call.payload
        )
        person = person_of(call.credential)
        works = [id_of_work(envelope, person, served_parts(at)[0], at, call.payload) for at in agents]
        return bool(await self._steps.first_begun(works))

    def _has_acted(self, agent: str, call: NewMessage) -> bool:
        work = id_of("", person_of(call.credential), call.work) + BEGUN
        records = twins.records_for(self._table, agent)
        marks = [log_key(name, work) for stored in records for name in stored.logging]
        if any(self._table.effect(agent, mark)[0] == "done" for mark in marks):
            return True
        own = (key for stored in records for key in stored.effects if not key.startswith("aip."))
        keys = {f"{call.capability}:{call.work}", *(key for key in own if f":{call.work}:" in f"{key}:")}
        return any(self._is_of_caller(agent, key, call) for key in keys)

    def _is_of_caller(self, agent: str, key: str, call: NewMessage) -> bool:
        """Return whether the effect `key` is on record, and not for another person who has chosen the same idempotency key."""
        status, stored = self._table.effect(agent, key)
        if status in ("", "failed"):
            return False
        record = effect_table.read(EffectGrant("done" if status == "done" else "doubt", stored))
        if record.state is effect_table.State.ENTERED and record.request == ANY_REQUEST:
            return key == f"{call.capability}:{call.work}"  # Any other such entry is a counter.
        # The digest of the person includes the effect's own key, or else the key that the first attempt had.
        salts = key.partition(":")[2], call.work, ""
        people = (effect_table.asked_by(ANY_REQUEST, salt, call.credential, "").person for salt in salts)
        return record.request.person in (None, *people)
