"""A checkpoint shard stores each agent's latest state, incarnation number and effects in one journal.

Its process also stores the recorded steps of durable work (`step_store.py`).

Every change is journaled before it is acknowledged (semantics A2, A5, E1-E3). A saved state is acknowledged after the write,
and an effect after the fsync. With replicas, both wait for a majority.

A cell's requests come in batches, because ten thousand agents may start in one second. Each request gets its own answer, and a
batch waits for one sync at most.

A cell may not start an agent in another cell. Only the cell that hosts an agent may save and release the agent (B6). That cell
also begins the agent's effects. The effect gateway may begin them too, after it has authenticated the cell's request.

After an upgrade, the shard tells cells to release all agents of older versions. The journal shows which of these agents remain,
so a crash loses no progress.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from operator import methodcaller

import msgspec

from aip.base.ids import is_guarded, project_of, served_parts
from aip.errors import AIPError, PlatformUnavailable, to_record
from aip.migrations.agent_keys import former_agent
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER, VISITOR
from aip.runtime.delivery.placement import Membership
from aip.runtime.guard.conversations import is_of, owner_name
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.disk_space import typed, with_room
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.partitions import process_of
from aip.runtime.ports import Activated, CellLost, KeyName, LeaveClaim, NoteAct, NotSent
from aip.runtime.settlement import Open
from aip.runtime.state.checkpoint import ShardState
from aip.runtime.state.checkpoint_records import FORM, RECORD_KIND, DoubtRecord, Record, encode_record
from aip.runtime.state.owners import OwnedAgents
from aip.runtime.state.twins import decide_heir, decide_respelling, may_have_twins
from aip.runtime.state.version_routing import ALL, Upgrade
from aip.storage import stores
from aip.telemetry.metrics import Measure

from ..base.process import Process
from ..clients.broker import BrokerClient
from ..clients.cell import CellClient
from ..clients.effects import EffectsClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.run import run_process
from ..clients.shard import (
    Activation,
    AddActs,
    AnyHolderRequest,
    ChangeClaim,
    CountTries,
    ErasedStates,
    FindEffect,
    Forgotten,
    Granted,
    HolderAnswer,
    Intent,
    Outcome,
    ReadActs,
    Release,
    Save,
    ShardClient,
    StandForTwin,
)
from ..ipc.request import handlers_of, handles
from ..records.in_use import InUse, merged, names_of
from .abandoned_calls import AbandonedCalls
from .begun_calls import BegunCalls
from .canary_watch import TrialWatch
from .cleared_labels import ClearedLabels
from .doubts import ShardDoubts
from .old_work import OldWork
from .service_states import ServiceStates
from .step_store import StepStore
from .twins import ShardTwins

# The size at which a batched response is cut off. One more 8 MiB result still fits the packet size limit.
ANSWER_BYTES_MAX = 12 * 2**20
RETIRE_EVERY_S = 0.2
RETIRE_AGAIN_S = 1.0  # The retry delay while the orchestrator or a cell is restarting.
ERASED_STOP_S = 5.0  # How long an erasure waits for agents to stop. This is below the client's timeout.
RETIRED_MAX = 10_000  # The maximum number of outdated agents in one request to a cell.
FINAL_EVERY_S = 60.0  # How often to check for upgrades and effect records that have expired.
ASKED_EVERY_S = 3_600.0  # How often to ask whether undecided work still needs the oldest effect records.
SNAPSHOT_RECORDS = 200_000  # Records between snapshots. Replaying this many takes about a second.
FRESH_COMMIT_S = 0.05  # For this long after a commit, the database counts as reachable.
DONE = HolderAnswer()


class CheckpointShard(Process):
    role = "checkpoint"

    async def opened(self) -> None:
        folder = stores.CHECKPOINTS.at(self.site.home)
        storage_holder = f"{self.name}#{self.generation}"
        storage = DiskStorage(folder, holder=storage_holder)
        state = ShardState()
        self._journal = StateJournal(
            storage, state, form=FORM, snapshot_records=SNAPSHOT_RECORDS, start_task=self.task
        )
        self._table = state.table
        self._steps = StepStore(
            self.site.home,
            storage_holder,
            self.clock,
            lambda agent: _only(agent, VISITOR.name if is_guarded(agent) else self._table.holder(agent)),
            self.task,
            self.feed.note,
            self._all_in_use,
        )
        self._outdated = asyncio.Event()
        self._outdated.set()
        self.task(self._retire())
        self.task(with_room(self._expire))
        self.task(self._journal.keep_purging())
        self._trials = TrialWatch(self, self._table, self._members, self._switch)
        self._doubts = ShardDoubts(
            self, self._table, self._keep, self._journal.durable, self._members, state.intents
        )
        self._old_work = OldWork(self._table)
        self._twins = ShardTwins(
            self, self._table, self._keep, self._journal.durable, self._members, self._retire_each
        )
        self.methods |= handlers_of(
            ServiceStates(self, self._table, self._forget_agents, self._journal.purge, self._members)
        )
        self._calls = AbandonedCalls(self, self._steps, self._members)
        self.methods |= handlers_of(self._steps, self._trials, self._doubts, self._twins, self._calls)
        self.methods |= handlers_of(
            BegunCalls(self._table, self._steps, self._members), ClearedLabels(self, self._members)
        )
        self._has_names = asyncio.Event()
        if self._table.business.lacks_names:
            from aip.migrations.key_names import declared_keys

            self.task(self._find_names(await asyncio.to_thread(declared_keys, self.site.home)))
        else:
            self._has_names.set()
        self.task(self._calls.keep_reviewing())
        self.task(self._doubts.keep_reviewing())
        self.task(self._doubts.retried.keep_watching())
        self.task(self._trials.keep())

    async def _find_names(self, declared: list[tuple[str, KeyName]]) -> None:
        from aip.migrations.key_names import survey

        records = await asyncio.to_thread(survey, self.site.home, declared)

        async def keep() -> None:
            self._keep(*records)

        await with_room(keep)
        self._has_names.set()

    def counts(self) -> tuple[int, int, int, int]:
        return len(self._table), 0, 0, 0

    def measures(self) -> Iterable[Measure]:
        return self._calls.measures()

    @handles(ShardClient.writable)
    async def _writable(self) -> None:
        self._journal.journal.check()

    def _keep(self, *records: Record | None) -> None:
        present = [record for record in records if record is not None]
        if present:
            self._journal.append(*((RECORD_KIND, encode_record(record)) for record in present))
            for record in present:
                self._table.apply(record)

    @handles(ShardClient.activate)
    async def _activate(self, activations: list[Activation], /) -> list[Activated]:
        answers: list[Activated] = []
        await self._has_names.wait()
        members = await self._old_work.membership((agent for agent, *_ in activations), self._members)
        for agent, cell, epoch, force in activations:
            _only(agent, cell)
            if former := former_agent(self._table, agent):
                answers.append(Activated(successor=former))
                continue
            if decided := self._old_work.decide(agent, cell, epoch, force, members, time.monotonic()):
                answers.append(self._take_turns(agent, *decided))
                continue
            self._keep(decide_respelling(self._table, agent))
            if may_have_twins(self._table, agent) and (
                hindrance := await self._twins.before_start(agent, cell, epoch, force)
            ):
                answers.append(hindrance)
                continue
            answer, record = self._table.decide_activate(agent, cell, epoch, force)
            # Journal each activation at once, since a batch may name an agent twice. A write takes microseconds.
            self._keep(record)
            answers.append(answer)
        # Replicate before answering, so that an incarnation number is never issued twice. Without replicas, no fsync is needed.
        # A power cut may lose the numbers, but it also ends the cells that received them.
        if self.replicas is not None:
            await self._journal.durable()
        return answers

    def _take_turns(self, agent: str, answer: Activated, record: Record | None) -> Activated:
        """Carry out a decision on old work, and have the release stopped whose turn it is not."""
        self._keep(record)
        if answer.incarnation:
            self._outdated.set()
        elif answer.predecessor not in ("", agent):
            self.task(self._twins.stop(answer.predecessor, answer.held_by))
        return answer

    @handles(ShardClient.for_agents)
    async def _for_agents(self, requests: list[AnyHolderRequest], /) -> list[HolderAnswer]:
        answers: list[HolderAnswer] = []
        answer_bytes, syncs = 0, False
        for request in requests:
            if answer_bytes > ANSWER_BYTES_MAX:
                break  # The response is full. The caller resends the requests that were not answered.
            try:
                answer, must_sync = self._for_agent(request)
            except (AIPError, OSError) as error:
                answer, must_sync = HolderAnswer(error=to_record(typed(error))), False
            answers.append(answer)
            stored = answer.grant.result or answer.claim.record or b""
            answer_bytes += len(msgspec.msgpack.encode(answer.acts) if answer.acts else stored)
            syncs |= must_sync
        if syncs:
            await self._journal.durable()
        return answers

    def _for_agent(self, request: AnyHolderRequest) -> tuple[HolderAnswer, bool]:
        """Journal one request. Return its answer, and whether that must wait for a sync."""
        table, agent, incarnation = self._table, request.agent, request.incarnation
        records: Sequence[Record | None] = ()
        answer, syncs = DONE, False
        match request:
            case Save(state=state, logged=logged):
                records = [table.decide_save(agent, incarnation, state, logged)]
                syncs = self.replicas is not None or bool(logged and logged.counter)
            case AddActs():
                records = table.decide_acts(agent, incarnation, request.to, request.acts)
                syncs = request.syncs or bool(records and self.replicas is not None)
            case ReadActs():
                table.check(agent, incarnation)
                _only(agent, table.holder(agent))  # The read takes the log from other attempts.
                answer = HolderAnswer(acts=table.acts(agent, incarnation, request.key, request.attempt))
            case CountTries():
                count, counted = table.decide_count(agent, incarnation, request.key, request.at_least)
                records, answer, syncs = (
                    [counted],
                    HolderAnswer(count),
                    request.syncs and request.at_least > 0,
                )
            case FindEffect():
                grant, found = table.decide_find(agent, incarnation, request.key, request.default)
                _only(agent, table.holder(agent), EffectsClient.process)
                self._keep(found)
                return HolderAnswer(grant=grant), request.syncs and grant.status == "done"
            case ChangeClaim(change=change):
                claim, changed = table.decide_claim(agent, incarnation, change, self.clock())
                if isinstance(changed, DoubtRecord):
                    self._doubts.announce_hold(changed.doubt)
                records, answer = [changed], HolderAnswer(claim=claim)
                syncs = claim.status == "done" or (isinstance(change, NoteAct) and change.syncs)
                if isinstance(change, LeaveClaim):
                    self._keep(changed)
                    return answer, syncs
            case Release():
                records = [table.decide_release(agent, incarnation)]
                if records[0] is None:
                    return DONE, False
            case StandForTwin(heir=heir):
                table.check(agent, incarnation)
                if _is_in_service_of(agent, heir):
                    records = [decide_heir(table, heir)]
                # An agent's own changes follow in this journal, but a message goes to the broker's.
                syncs = heir != agent
        _only(agent, table.holder(agent))
        self._keep(*records)
        return answer, syncs

    @handles(ShardClient.begin)
    async def _begin_durably(self, intents: list[Intent], /) -> list[Granted]:
        # Sync the steps first: a power cut must not lose a model's answer but keep the effect that it requested (W5).
        await self._steps.durable()
        answers = await self._begin(intents)
        await self._journal.durable()  # Sync always, since a reply may rely on an earlier unsynced record.
        return answers

    @handles(ShardClient.begin_before_audit)
    async def _begin_before_audit(self, intents: list[Intent], /) -> list[Granted]:
        assert self.replicas is not None
        # An intent that is written in an outage leaves its effect in doubt, although that never begins.
        if time.monotonic() - self.replicas.confirmed_at_s > FRESH_COMMIT_S:
            await self.replicas.majority()
        answers = await self._begin(intents)
        if not all(grant and grant.status == "go" for grant, _ in answers):
            await self._journal.durable()  # No audit entry follows a replay.
        return answers

    @handles(ShardClient.end)
    async def _end_durably(self, outcomes: list[Outcome], /) -> None:
        await self._end(outcomes)
        await self._journal.durable()

    @handles(ShardClient.begin_soon)
    async def _begin(self, intents: list[Intent], /) -> list[Granted]:
        answers: list[Granted] = []
        pending: dict[tuple[str, str], Record] = {}
        answer_bytes = 0
        for agent, incarnation, key, idempotent, cell, request in intents:
            if answer_bytes > ANSWER_BYTES_MAX:
                break  # The response is full. The caller resends the requests that were not answered.
            self._keep_before(agent, key, pending)
            asked = msgspec.structs.replace(request, retried_by="") if request.retried_by else request
            try:
                grant, record = self._table.decide_begin(agent, incarnation, key, idempotent, cell, asked)
                _only(agent, self._table.holder(agent), EffectsClient.process)
            except AIPError as error:
                answers.append((None, to_record(error)))
                continue
            if record is not None:
                pending[record.agent, record.key] = self._doubts.begun(
                    record, agent, key, idempotent, request.retried_by
                )
            answers.append((grant, None))
            answer_bytes += len(grant.result or b"")
        self._keep(*pending.values())
        return answers

    @handles(ShardClient.end_soon)
    async def _end(self, outcomes: list[Outcome], /) -> None:
        pending: dict[tuple[str, str], Record] = {}
        for agent, key, result in outcomes:
            self._keep_before(agent, key, pending)
            if (record := self._table.decide_end(agent, key, result)) is not None:
                pending[record.agent, record.key] = record
                self._doubts.recorded(record, key)
        self._keep(*pending.values())

    def _keep_before(self, agent: str, key: str, pending: dict[tuple[str, str], Record]) -> None:
        """Journal all `pending` records if one of them is for the effect `key` of `agent`.

        The next request for that effect must see the result of the earlier request.
        """
        if pending and self._table.place(agent, key) in pending:
            self._keep(*pending.values())
            pending.clear()

    @handles(ShardClient.forget)
    async def _forget(self, runs: Sequence[str] = (), conversations: Sequence[str] = ()) -> Forgotten:
        brokers = () if runs else map(process_of, range(self.site.limits.broker_partitions))
        _only("forgotten agents", OrchestratorClient.process, *brokers)
        # A conversation's agent stays while something open needs it, such as an effect in doubt.
        needed = self._own_in_use().kept() & set(conversations) if conversations else set()
        forgotten = await self._forget_agents(
            self._table.succession.without_services(runs), sorted(set(conversations) - needed)
        )
        return {**forgotten, "held": [*forgotten["held"], *sorted(needed)]}

    async def _forget_agents(self, runs: Sequence[str], conversations: Sequence[str] = ()) -> Forgotten:
        self._twins.before_forgetting(runs)  # This comes first, so that an expired conversation is found.
        before = len(self._table)
        records, held = self._table.decide_forget(runs, conversations)
        for record in records:
            self._keep(record)
        count = before - len(self._table)
        await self._journal.durable()
        return {"agents": count, "held": held}

    @handles(ShardClient.purge)
    async def _purge(self) -> None:
        _only("forgotten agents", OrchestratorClient.process)
        await self._journal.purge()

    @handles(ShardClient.erase_conversations)
    async def _erase_conversations(
        self, person: str, tenant: str, by: str, mark: str = ""
    ) -> tuple[int, int]:
        _only(person, VISITOR.name)
        from aip.orchestration.platform_ledger import pseudonym  # Most shards erase nothing.

        erased = self._table.erase(
            lambda agent: mark in agent and is_of(agent, person) and project_of(agent) == tenant,
            # Every matching address contains this substring, which speeds up the search. The person's name is cut at its first
            # dot, because the addresses of a service's agents escape dots.
            mark or owner_name(person).partition(".")[0],
        )
        self._table.business.erase(person, tenant, mark)
        self._outdated.set()
        await self._journal.compact()
        whose = tenant, pseudonym(person), mark  # A restore repeats the erasure by this.
        self.feed.note(
            "conversations.erased", tenant or "default", {"agents": len(erased), "by": by, "rows": [whose]}
        )
        return len(erased), await self._stop_erased(erased)

    @handles(ShardClient.erase_person)
    async def _erase_person(self, owned: OwnedAgents, spared_runs: list[str], dry_run: bool) -> ErasedStates:
        _only(owned.person, VISITOR.name)
        from .erasure import StateErasure

        erasure = StateErasure(self._table, owned, spared_runs, dry_run=dry_run)
        for _ in erasure.steps():
            await asyncio.sleep(0)
        if not dry_run:
            self._outdated.set()
            await self._journal.compact()
            erasure.found.busy = await self._stop_erased(erasure.found.states)
        return erasure.found

    async def _stop_erased(self, erased: list[str]) -> int:
        """Wait a while for agents whose state is erased to stop, and return the number that still run."""
        until = self.clock() + ERASED_STOP_S
        outdated = self._table.upgrades.outdated
        while (busy := sum(map(len, outdated(erased).values()))) and self.clock() < until:  # noqa: ASYNC110
            await asyncio.sleep(RETIRE_EVERY_S)
        return busy

    @handles(ShardClient.erase_transcripts)
    async def _erase_transcripts(
        self,
        person: str,
        tenant: str | None,
        by: str,
        messages: list[str] | None = None,
        unindexed: Sequence[str] = (),
    ) -> int:
        _only("the transcripts of a person", VISITOR.name, *([process_of(0)] if messages else ()))
        count = await self._steps.erase(
            person, tenant, None if messages is None else set(messages), unindexed
        )
        if count:
            project = "all" if tenant is None else tenant or "default"
            self.feed.note("transcripts.erased", project, {"transcripts": count, "by": by})
        return count

    @handles(ShardClient.erase_work)
    async def _erase_work(self, transcripts: list[str], events: list[str], by: str) -> tuple[int, int]:
        _only("the work of others", VISITOR.name)
        agents = sum(len(self._table.erase(methodcaller("endswith", key), key)) for key in events)
        if agents:
            self._outdated.set()
            await self._journal.compact()
        count = await self._steps.erase_ended(transcripts)
        self.feed.note("transcripts.erased", "all", {"transcripts": count, "agents": agents, "by": by})
        return count, agents

    # Upgrades -------------------------------------------------------------------------------------------------------

    @handles(ShardClient.succeed)
    async def _succeed(
        self,
        successor: str,
        predecessors: Sequence[str],
        share: int = ALL,
        seen: dict[str, str] | None = None,
        watch: tuple[float, bool] | None = None,
        by: str = "",
    ) -> tuple[int, int]:
        run = successor.partition("/")[2].partition(".")[0]
        _only(successor, *((run_process(run),) if run else (VISITOR.name, OrchestratorClient.process)))
        record = self._table.upgrades.decide_succeed(successor, predecessors, share, seen)
        watching = None
        if watch is not None and self._table.upgrades.version_beside(successor, predecessors, share):
            watching = self._table.upgrades.decide_watch(
                successor, *watch, self.clock(), is_new=record is not None
            )
        await self._switch(record, watching)
        if record is not None and not run:
            self.feed.note("upgrade.done", successor, {"from": predecessors, "share": share, "by": by})
        return self._table.upgrades.count_inherited(successor) if record is not None else (0, 0)

    @handles(ShardClient.take_back)
    async def _take_back(self, successor: str, before: bool, by: str = "") -> tuple[int, int]:
        _only(successor, VISITOR.name)
        record = self._table.upgrades.decide_return(successor, before)
        older = self._table.succession.upgrades[successor].before
        await self._switch(record)
        state = "before" if before else "now"
        self.feed.note("upgrade.taken_back", successor, {"to": older, "state": state, "by": by})
        return self._table.upgrades.count_inherited(older)

    async def _switch(self, *records: Record | None) -> None:
        self._keep(*records)
        await self._journal.durable()
        self._outdated.set()

    async def _expire(self) -> None:
        """Periodically finalise upgrades that can no longer be rolled back, and drop expired effect records."""
        asked_at_s = -math.inf
        while True:
            self._keep(*self._table.upgrades.decide_final(self.clock()))
            if self._table.decide_day(self.clock()) and time.monotonic() >= asked_at_s + ASKED_EVERY_S:
                asked_at_s = time.monotonic()
                with suppress(PlatformUnavailable):  # The records stay until the others answer.
                    undecided = (await self._all_in_use()).days
                    self._keep(self._table.decide_day(self.clock(), undecided))
            await asyncio.sleep(FINAL_EVERY_S)

    @handles(ShardClient.versions)
    async def _versions(
        self, successor: str, older: Sequence[str], share: int = ALL
    ) -> tuple[dict[str, str], str]:
        self._table.upgrades.decide_succeed(successor, older, share)
        return self._table.upgrades.in_charge(older), self._table.upgrades.version_beside(
            successor, older, share
        )

    @handles(ShardClient.canaries)
    async def _canaries(self) -> list[str]:
        upgrades = self._table.succession.upgrades.items()
        return [kind for new, upgrade in upgrades if upgrade.share < ALL for kind in (new, upgrade.before)]

    @handles(ShardClient.upgrades)
    async def _upgrades(self) -> dict[str, Upgrade]:
        return dict(self._table.succession.upgrades)

    @handles(ShardClient.successors)
    async def _successors(self, agents: list[str], /) -> list[str]:
        return [self._table.succession.successor(agent) for agent in agents]

    @handles(ShardClient.predecessors)
    async def _predecessors(self, agent: str, /) -> list[str]:
        return [*self._table.succession.predecessors(agent)]

    @handles(ShardClient.staying)
    async def _staying(self, types: Sequence[str]) -> int:
        return self._table.upgrades.count_staying(types)

    @handles(ShardClient.standing)
    async def _standing(self) -> dict[str, list[int]]:
        return self._table.upgrades.standing()

    async def _retire(self) -> None:
        while True:
            await self._outdated.wait()
            self._outdated.clear()
            outdated = self._table.upgrades.outdated()
            while outdated:
                try:
                    await self._retire_each(outdated)
                except (AIPError, NotSent, CellLost) as error:
                    self.feed.note("upgrade.waits", self.name, {"error": str(error)[:500]})
                    await asyncio.sleep(RETIRE_AGAIN_S)
                await asyncio.sleep(RETIRE_EVERY_S)
                if self._outdated.is_set():
                    # A new upgrade or rollback has begun. List all outdated agents again, without waiting for the earlier ones
                    # to stop.
                    self._outdated.clear()
                    outdated = self._table.upgrades.outdated()
                else:
                    outdated = self._table.upgrades.outdated(
                        [agent for agents in outdated.values() for agent in agents]
                    )

    async def _retire_each(self, outdated: dict[str, dict[str, int]]) -> None:
        """Tell each cell to release its agents of older versions. `outdated` maps cells to their agents and incarnations.

        If a cell is no longer running, the shard releases the cell's agents itself.
        """
        lost: Exception | None = None
        members = {cell.cell_id for cell in (await self._members()).cells()}
        for cell, agents in outdated.items():
            batch = list(agents)[:RETIRED_MAX]
            gone = batch
            if cell in members:
                try:
                    gone = await CellClient(self.peers, cell).retire.once(batch)
                except (NotSent, CellLost) as error:
                    lost = error  # Raise this only after the other cells have been told.
                    continue
            self._keep(*(self._table.decide_release(agent, agents[agent]) for agent in gone))
        if lost is not None:
            raise lost

    async def _members(self) -> Membership:
        """Fetch the current membership, and use it to route requests to cells."""
        membership = await OrchestratorClient(self.peers).membership.once()
        self.peers.where = {cell.cell_id: cell.node for cell in membership.cells()}.get
        return membership

    @handles(ShardClient.in_use)
    async def _in_use(self) -> InUse:
        _only("the records in use", OrchestratorClient.process)
        return self._own_in_use()

    def _own_in_use(self) -> InUse:
        used = self._calls.in_use()
        for doubt in self._table.doubts.values():
            used.add(Open.DOUBT, (doubt.run, *names_of(doubt.agent)), doubt.at)
            used.worked(Open.DOUBT, doubt.at, doubt.at)
        return used

    async def _all_in_use(self) -> InUse:
        reports = [await OrchestratorClient(self.peers).in_use()]
        if stores.has_messages(self.site.home):
            reports.append(await BrokerClient(self.peers).as_started().in_use())
        return merged([*reports, self._own_in_use()])

    async def closing(self) -> None:
        await self._steps.close()
        await self._journal.close(snapshot=True)


def _is_in_service_of(agent: str, heir: str) -> bool:
    return bool(run := served_parts(heir)[0]) and agent.partition("/")[2].startswith(f"{run}.")


def _only(subject: str, *names: str) -> None:
    """Raise `SenderNotAllowed` unless the calling process is one of `names`. `subject` names the requested state.

    Check an agent's incarnation before calling this, since that check gives a more specific error.
    """
    peer = PEER.get()
    if peer is not None and peer.name not in names:
        raise SenderNotAllowed(
            f"request refused: the process {peer} does not hold {subject}, so it may not read or change that state"
        )
