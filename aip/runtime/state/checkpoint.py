"""Checkpoints, incarnations and effects of agents: the state machine of a checkpoint shard (semantics A2, A3, A5, E1-E4).

For each agent, the shard stores the highest incarnation ever granted, the holding cell, the last state, and the effects. The
`decide_*` methods validate a request and return the record to journal, or raise; `apply` applies a record. The shard's actor
journals the record between these two calls. So a restarted shard agrees with every answer that a cell has received.

    when a cell activates an agent that is     the result is
    free, or held by the asking cell           the asking cell holds the agent, under the next incarnation
    held by another cell                       nothing changes, and the answer names the holder
    held by another cell, and `force` is set   as for a free agent, unless the asking cell's list of live cells is outdated

That list is outdated if the holder got the agent under a newer list. An outdated list may omit a holder that is alive.

Saving a state and beginning an effect need the current incarnation; a lower one raises `Fenced`. A request to release the agent
is ignored if its incarnation is outdated.

An effect is first `begun`, and then `done` or `failed`. A failed effect is treated as if it had never begun. `effect_table.py`
encodes what is stored with a status, and says whether an effect may begin. People see an effect in doubt in a list to resolve
(`doubt.py`), until its next status is recorded.

Restoring a backup loses the results of later effects. Those effects get the status `made`, which is treated like `begun`. An
agent's record has its newest `done` effects; older ones stay on disk for 90 days (`effect_archive.py`).

An upgrade moves each agent to a newer version of its code when it is next activated (`upgrades.py`).

An agent can be *forgotten* (deleted) with its run or its conversation. Any instance that still runs is Fenced, and a new agent
at the same address gets a higher incarnation than the forgotten one.

A state is normally journaled in full. If it differs from the previous state only in a short range, just that range is
journaled. So an agent whose state grows at one end writes only the addition. Idle agents are paged out of memory
(`agent_store.py`).
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.ids import ANY, is_standing, lineage, plain_type, project_of, type_of
from ...errors import Corrupt, Fenced, UsageError
from ..journal.records import Record as JournalRecord
from ..ports import (
    ANY_REQUEST,
    Act,
    Activated,
    Attempted,
    Claim,
    ClaimChange,
    EffectGrant,
    EffectRequest,
    LeaveClaim,
    Logged,
)
from ..transcripts.transcript import StepsDiverged, Superseded
from ..waits import HELD_KEY
from . import act_log, effect_table
from .agent_store import AgentStore, StoredAgent, joined_writers
from .business_keys import BusinessKeys, digest
from .checkpoint_records import (
    ActivationRecord,
    ClaimRecord,
    DayRecord,
    DoubtRecord,
    EditRecord,
    EffectRecord,
    ForgetRecord,
    HeirRecord,
    NamesRecord,
    OpenIntent,
    Record,
    ReleaseRecord,
    StateRecord,
    SuccessionRecord,
    UpdateRecord,
    _encoder,
    decode_record,
)
from .doubt import CLOSED_MAX, DOUBTS_MAX, Doubt, not_in_doubt
from .effect_archive import Contents, EffectArchive, Span
from .key_names import Names
from .passivated_agents import HELD, Directory
from .shared_keys import BUSINESS, IN_PROJECT, OF_PEOPLE, SHARED, own_key, shared_address
from .upgrades import Upgrades
from .version_routing import Succession, Upgrade

if TYPE_CHECKING:
    from ..journal.pages import Pages

# The maximum number of effects in one agent's record. Beyond it, the oldest completed effects are archived, but never open
# ones.
EFFECTS_KEPT_MAX = 4_096

WHOLE_BYTES = 256  # A state up to this size is journaled in full, since a delta would save nothing.
FORGOTTEN_AT_ONCE = 1_000  # The maximum number of runs, and of agents, in one `ForgetRecord`.

MADE = "made"
_NOTHING_LOGGED = Logged([])
_OPEN = ("begun", MADE)
# Matches the 32-digit conversation id in the address of a conversation's agent (`conversations.py`).
_MARK = re.compile(r"\+([0-9a-f]{32})")


class _Forgotten(msgspec.Struct, array_like=True):
    """Remembers how high the incarnation numbers of deleted agents went, so that a new agent gets a higher number.

    It stores only maxima, so its size does not grow with the number of agents.
    """

    # The highest incarnation of a deleted agent that belonged to no run, by type.
    by_type: dict[str, int] = {}
    of_runs: int = 0
    # The highest run id of any deleted agent. Run ids sort by time, so a run with a higher id has no deleted agents.
    last_run: str = ""

    def add(self, agent: str, incarnation: int) -> None:
        kind, _, run = lineage(agent).partition("/")
        if run:
            self.of_runs, self.last_run = max(self.of_runs, incarnation), max(self.last_run, run)
        else:
            self.by_type[kind] = max(self.by_type.get(kind, 0), incarnation)

    def incarnation(self, agent: str) -> int:
        """Return a number that no deleted agent at this address has exceeded as its incarnation."""
        if not self.by_type and not self.last_run:
            return 0
        kind, _, run = lineage(agent).partition("/")
        if run:
            return self.of_runs if run <= self.last_run else 0
        return self.by_type.get(kind, 0)


class _Snapshot(msgspec.Struct, array_like=True):
    agents: dict[str, StoredAgent]
    successors: dict[str, str]
    upgrades: dict[str, Upgrade] = {}
    forgotten: _Forgotten = msgspec.field(default_factory=_Forgotten)
    sleepers: Directory | None = None
    doubts: list[Doubt] = []
    archive: Contents | None = None
    closed_doubts: list[Doubt] = []
    namesakes: dict[str, list[str]] = {}
    names: dict[str, Names] = {}


class CheckpointTable:
    """Holds the checkpoints, incarnations and effects of one shard. Without `pages` all agents stay in memory."""

    def __init__(self, pages: Pages | None = None, snapshot: _Snapshot | None = None) -> None:
        snapshot = snapshot or _Snapshot({}, {})
        self.store = AgentStore(pages, snapshot.agents, snapshot.sleepers)
        self.archive = EffectArchive(pages, snapshot.archive)
        self.business = BusinessKeys(self.archive, snapshot.namesakes, snapshot.names)
        self.succession = Succession(snapshot.successors, snapshot.upgrades)
        self.upgrades = Upgrades(self.succession, self.store, self.archive)
        self._forgotten = snapshot.forgotten
        self.doubts: dict[str, Doubt] = {}  # The effects in doubt by id, oldest first.
        # The latest doubts that have ended, by id.
        self.closed_doubts = {doubt.id: doubt for doubt in snapshot.closed_doubts}
        self._unjudged = {doubt.id: None for doubt in snapshot.closed_doubts if not doubt.resolved_at}
        # This gets the id and the new value of each open or closed doubt that changes, and None for one that is dropped.
        self.on_doubt: Callable[[str, Doubt | None], None] = lambda id, doubt: None
        self._doubted: dict[str, set[str]] = {}  # The ids of the effects in doubt, by idempotency key.
        # For each held agent, the latest attempt to take logs of acts over, and their keys. Its loss only fails that attempt.
        self._readers: dict[str, tuple[str, tuple[str, ...]]] = {}
        for doubt in snapshot.doubts:
            self._list(doubt)

    def __len__(self) -> int:
        return len(self.store)

    # Decide ---------------------------------------------------------------------------------------------------------

    def decide_activate(
        self, agent: str, cell: str, epoch: int, force: bool, is_finishing: bool = False
    ) -> tuple[Activated, ActivationRecord | ReleaseRecord | None]:
        """Decide whether an agent may start. With `is_finishing`, a version that was replaced may too (`old_work.py`)."""
        stored = self.store.get(agent)
        held = stored is not None and stored.cell and stored.cell != cell
        if stored is not None and held and not (force and epoch >= stored.epoch):
            return Activated(held_by=stored.cell, epoch=stored.epoch), None
        if (successor := self.succession.successor(agent)) and not is_finishing:
            return Activated(successor=successor), ReleaseRecord(agent) if stored and stored.cell else None
        predecessors = self.upgrades.lenders(agent) if successor else self.upgrades.predecessors(agent)
        for predecessor in predecessors:
            old = self.store[predecessor]
            if old.cell and predecessor != agent:
                return Activated(held_by=old.cell, epoch=old.epoch, predecessor=predecessor), None
        if predecessors:
            stored = self.upgrades.inherited(agent, predecessors)
        incarnation = (stored.incarnation if stored else 0) + 1
        if stored is None or predecessors:
            incarnation = max(incarnation, self._forgotten.incarnation(agent) + 1)
        state, written_by = (stored.state, stored.written_by) if stored else (None, "")
        logging, twin = (stored.logging, stored.twin) if stored else ((), "")
        versions = agent, *self.upgrades.versions(successor or agent)
        by_name = {plain_type(version): version for version in reversed(versions)}
        former = tuple(version for version in by_name.values() if version != agent)
        keys = (
            self.business.names_of(project_of(agent)).of_class(plain_type(agent))
            if self.business.names
            else ()
        )
        answer = Activated(
            incarnation,
            state,
            written_by=written_by,
            logging=logging,
            twin=twin,
            renamed_from=former,
            keys=keys,
        )
        return answer, ActivationRecord(agent, incarnation, cell, epoch, stored is None or bool(stored.heir))

    def decide_save(
        self, agent: str, incarnation: int, state: bytes, logged: Logged | None = None
    ) -> StateRecord | EditRecord | UpdateRecord | None:
        stored = self.check(agent, incarnation)
        saved = self._saved(agent, stored, state)
        logged = logged or _NOTHING_LOGGED
        writers = joined_writers(stored.all_writers, logged.writers)
        if saved and (writers, logged.owner) != (stored.writers or ("",), stored.owner):
            saved = msgspec.structs.replace(saved, writers=writers or ("",), owner=logged.owner)
        if not logged.entries:
            return saved
        try:
            entries = self._logged(logged.entries)
        except Superseded:
            if stored.state == state:
                return None  # The request was resent, and a later attempt has acted on its first arrival.
            raise
        counted = self.decide_count(agent, incarnation, logged.counter, 1)[1] if logged.counter else None
        return UpdateRecord([part for part in (*entries, counted, saved) if part is not None])

    def _saved(self, agent: str, stored: StoredAgent, state: bytes) -> StateRecord | EditRecord | None:
        if stored.forgets:
            if self.succession.successor(agent):
                return None
            raise Fenced(
                f"cannot save: {agent} was rolled back, and must restart with its earlier state",
                current=stored.incarnation,
            )
        if stored.state is not None and len(state) > WHOLE_BYTES:
            before, after = _kept(stored.state, state)
            if 2 * (before + after) > len(state):
                return EditRecord(agent, before, state[before : len(state) - after], after)
        return StateRecord(agent, state)

    def decide_release(self, agent: str, incarnation: int) -> ReleaseRecord | None:
        """Return the record that releases an agent; None if the incarnation is outdated, since a newer one may hold the agent."""
        stored = self.store.get(agent)
        return ReleaseRecord(agent) if stored is not None and stored.incarnation == incarnation else None

    def decide_begin(
        self,
        agent: str,
        incarnation: int,
        key: str,
        idempotent: bool,
        cell: str = "",
        request: EffectRequest = ANY_REQUEST,
    ) -> tuple[EffectGrant, EffectRecord | None]:
        """Decide whether an effect may begin. If `cell` is given, it must hold the agent."""
        grant, _ = self.decide_find(agent, incarnation, key, cell=cell)
        if grant.status == "done":
            return grant, None
        if BUSINESS in key:
            self.business.held(agent, key)
        (keeper, key), begun_by = self.place(agent, key), agent
        if grant.status == "doubt":
            record = effect_table.opened(grant.result)
            if effect_table.decide(record, request, idempotent).step is not effect_table.Step.ACT:
                return grant, None
            # An outside system knows an unfinished effect by the address of the agent that began it.
            begun_by = record.begun_by or keeper
        is_repeat = grant.status == "doubt" and BUSINESS in key
        intent = effect_table.intent(request, "" if begun_by == keeper else begun_by, is_repeat)
        return EffectGrant("go", None if begun_by == agent else begun_by.encode()), EffectRecord(
            keeper, key, "begun", intent
        )

    def decide_find(
        self, agent: str, incarnation: int, key: str, default: bytes = b"", cell: str = ""
    ) -> tuple[EffectGrant, EffectRecord | None]:
        """Implement `Checkpoints.find_effect`. If `cell` is given, it must hold the agent."""
        stored = self.check(agent, incarnation)
        if cell and stored.cell != cell:
            raise Fenced(
                f"cannot begin the effect: {agent} is not held by {cell}", current=stored.incarnation
            )
        keeper, key = self.place(agent, key)
        status, result = self._entry(keeper, key) or ("", None)
        if status in _OPEN:
            begun_by = effect_table.opened(result).begun_by or keeper
            # The holder of a business key has waited for other attempts already.
            is_elsewhere = begun_by.partition("/")[2] != agent.partition("/")[2] and BUSINESS not in key
            return EffectGrant(
                "doubt", result, is_elsewhere and status != MADE and not self.doubt_of(keeper, key)
            ), None
        if status or not default:
            return EffectGrant(status or "go", result), None
        return EffectGrant("done", default), EffectRecord(keeper, key, "done", default)

    def place(self, agent: str, key: str) -> tuple[str, str]:
        """Return the address and the key under which an effect of `agent` is recorded (`shared_keys.py`)."""
        if BUSINESS in key:
            return shared_address(agent, key), own_key(key)
        keeper, own = self._keeper(agent), own_key(key)
        # An earlier release has recorded the effects of each replica at that replica.
        if SHARED not in key or self._entry(keeper, own):
            return keeper, own
        first = self.succession.successor(shared := shared_address(agent, key)) or shared
        versions = (first, *self.succession.predecessors(first))
        if key.endswith(OF_PEOPLE):
            # `TYPE/any` takes its twin's records over only when it starts, and it may never start.
            twins = (twin for at in versions for twin in self.upgrades.versions(f"{type_of(at)}/{ANY}"))
            versions += tuple(map(self._keeper, twins))
        return next((version for version in versions if self._entry(version, own)), first), own

    def _entry(self, agent: str, key: str) -> tuple[str, bytes | None] | None:
        if key.startswith(BUSINESS):
            return self.business.entry(agent, key)
        stored = self.store.get(agent)
        return None if stored is None else stored.effects.get(key) or self.archive.find(agent, key)

    def decide_claim(
        self, agent: str, incarnation: int, change: ClaimChange, now: float = 0.0
    ) -> tuple[Claim, ClaimRecord | NamesRecord | DoubtRecord | None]:
        """Implement `Checkpoints.claim`. A fenced incarnation may leave a claim too, since its attempt has ended."""
        if not isinstance(change, LeaveClaim):
            self.check(agent, incarnation)
        claim, record = self.business.decide(agent, change)
        if claim.held is None:
            return claim, record
        why, project = claim.held[1], project_of(agent)
        key = digest(project, why).hex()  # All work that waits for one decision shares a doubt.
        for id in self._doubted.get(key, ()):
            return Claim(held=(id, why)), None
        id = HELD_KEY + digest(key, str(now), size=8).hex()
        doubt = effect_table.new_doubt(
            id, f"{plain_type(agent)}/any", key, "a business key", now, "", project=project
        )
        return Claim(held=(id, why)), DoubtRecord(msgspec.structs.replace(doubt, id=id, why=why))

    def acts(self, agent: str, incarnation: int, key: str, attempt: str = "") -> list[Act]:
        self.check(agent, incarnation)
        reader, keys = self._readers.pop(agent, ("", ()))
        if attempt:
            self._readers[agent] = attempt, (*keys, key) if reader == attempt else (key,)
        return act_log.read(lambda key: (self._entry(agent, key) or ("", None))[1], key)

    def decide_acts(self, agent: str, incarnation: int, to: Attempted, acts: list[Act]) -> list[EffectRecord]:
        """Return the records by which `agent` adds `acts` to a log of its own, or of one of its callers."""
        self.check(agent, incarnation)
        return self._logged([(to, acts)])

    def _logged(self, additions: Iterable[tuple[Attempted, list[Act]]]) -> list[EffectRecord]:
        values: dict[tuple[str, str], bytes] = {}

        def find(keeper: str, key: str) -> bytes | None:
            return values.get((keeper, key)) or (self._entry(keeper, key) or ("", None))[1]

        for to, acts in additions:
            if (keeper := self._keeper(to.agent)) in self.store and to.key.startswith(act_log.PREFIX):
                reader, keys = self._readers.get(keeper, ("", ()))
                for key, value in act_log.added(
                    partial(find, keeper), to, acts, reader if to.key in keys else ""
                ):
                    values[keeper, key] = value
        return [EffectRecord(keeper, key, "done", value) for (keeper, key), value in values.items()]

    def decide_end(
        self, agent: str, key: str, result: bytes | None, is_verdict: bool = False
    ) -> EffectRecord | None:
        """Return the record of an effect's outcome. A fenced incarnation may report it too, since its effect did happen."""
        agent, key = self.place(agent, key)
        status, begun = self._entry(agent, key) or ("", None)
        if status not in _OPEN or (
            result is None and not is_verdict and effect_table.outlasts_failure(begun)
        ):
            return None
        return EffectRecord(agent, key, "failed" if result is None else "done", result)

    def decide_logged(self, agent: str, key: str, is_done: bool) -> EffectRecord | None:
        """Return the record that adds an effect to a restored backup; None if the backup already has the effect.

        The audit log shows that the effect began after the backup was taken. `is_done` means that the effect also finished.
        """
        (agent, key), status = self.place(agent, key), MADE if is_done else "begun"
        entry = self._entry(agent, key)
        return None if entry and entry[0] in ("done", MADE, status) else EffectRecord(agent, key, status)

    def decide_count(
        self, agent: str, incarnation: int, key: str, at_least: int
    ) -> tuple[int, EffectRecord | None]:
        """Increase the stored count of failed tries of the effect `key` to `at_least`.

        Return the count and the record to journal. The record is None if the count was already high enough. The count is stored
        as if it were an effect's result, so it has the same retention period.
        """
        self.check(agent, incarnation)
        agent, key = self.place(agent, key) if key.endswith(IN_PROJECT) else (agent, key)
        _, stored = self._entry(agent, key) or ("", None)
        try:
            count = msgspec.msgpack.decode(stored, type=int) if stored else 0
        except msgspec.DecodeError:
            raise StepsDiverged(
                f"durable work has begun the effect {key.partition(':')[0]!r}, and work without steps cannot continue that",
                hint="give the capability `durable=True` again, and retry",
            ) from None
        if at_least <= count:
            return count, None
        return at_least, EffectRecord(agent, key, "done", _encoder.encode(at_least))

    def decide_day(self, now: float, undecided: Iterable[Span] = ()) -> DayRecord | None:
        """Return the record of a new day, if one is due. `undecided` has the days of the work that waits for a person."""
        return DayRecord(now, self.archive.counted(undecided, now)) if self.archive.is_new_day(now) else None

    def decide_forget(
        self, runs: Sequence[str], conversations: Collection[str]
    ) -> tuple[list[ForgetRecord], list[str]]:
        """Return the records that delete the agents of these runs and conversations, and the skipped conversations.

        Each of `conversations` is the 32-digit id that appears in its agents' keys. A conversation is skipped if a cell holds
        one of its agents.
        """
        matches = list(self.store.marked(_MARK, set(conversations))) if conversations else []
        held = {mark for mark, _, flags in matches if flags & HELD}
        agents = list(dict.fromkeys(agent for mark, agent, _ in matches if mark not in held))
        step = FORGOTTEN_AT_ONCE
        records = [
            ForgetRecord(list(runs[at : at + step]), agents[at : at + step])
            for at in range(0, max(len(runs), len(agents)), step)
        ]
        return records, sorted(held)

    def check(self, agent: str, incarnation: int) -> StoredAgent:
        """Return the agent's record. Raises `Fenced` unless this incarnation may change it."""
        stored = self.store.get(agent)
        if stored is None or stored.incarnation != incarnation:
            current = stored.incarnation if stored else 0
            raise Fenced(
                f"{agent}: incarnation {incarnation} is not the current one ({current})", current=current
            )
        if stored.state is None and self.upgrades.predecessors(agent):
            raise Fenced(
                f"{agent} must restart to load the state of the version that it replaces",
                current=incarnation,
            )
        return stored

    # Effects in doubt -----------------------------------------------------------------------------------------------

    def effect(self, agent: str, key: str) -> tuple[str, bytes | None]:
        """Return the status and result of an effect that this agent began.

        The status is "" if its record may have been dropped.
        """
        agent, key = self.place(agent, key)
        if BUSINESS in key:
            return self._entry(agent, key) or ("failed", None)
        if (stored := self.store.get(agent)) is None:
            return "", None
        return self._entry(agent, key) or (
            "failed" if len(stored.effects) < EFFECTS_KEPT_MAX - 1 else "",
            None,
        )

    def _keeper(self, agent: str) -> str:
        """Return the address that holds this agent's effects: its own, that of another version, or a twin's heir."""
        if (stored := self.store.get(agent)) is None:
            successor = self.succession.successor(agent)
            if is_standing(agent):
                return successor or agent
            # The successor of a service's agent may have handed its record back, or lent it to an older version.
            return self._keeper(successor) if successor else self.upgrades.borrower(agent) or agent
        return self._keeper(stored.heir) if stored.heir else agent

    def doubt_of(self, agent: str, key: str) -> Doubt | None:
        doubts = (self.doubts[id] for id in self._doubted.get(own_key(key), ()))
        return next(
            (doubt for doubt in doubts if self.place(doubt.agent, doubt.key) == self.place(agent, key)), None
        )

    def decide_doubt(self, doubt: Doubt) -> tuple[str, DoubtRecord | None]:
        """Implement `Doubts.doubt_effect`. A later report fills in the fields that the first report left empty."""
        if listed := self.doubt_of(doubt.agent, doubt.key):
            return listed.id, None if (more := listed.merged(doubt)) == listed else DoubtRecord(more)
        status, stored = self.effect(doubt.agent, doubt.key)
        if status in ("done", "failed"):
            return doubt.id, None
        if status == MADE:
            why = "the audit log shows that it HAS HAPPENED after the backup, but its result was lost"
            doubt = msgspec.structs.replace(doubt, why=why)
        if len(self.doubts) >= DOUBTS_MAX:
            return "", None
        begun_by = effect_table.opened(stored).begun_by
        if begun_by and self.place(begun_by, doubt.key) == self.place(doubt.agent, doubt.key):
            doubt = msgspec.structs.replace(doubt, agent=begun_by)
        return doubt.id, DoubtRecord(doubt)

    def decide_resolve(self, id: str, happened: bool, result: Any) -> EffectRecord | DoubtRecord:
        """Return the record of a person's verdict on an effect in doubt. Raises `NotFound`, `UsageError` and `InvalidPayload`."""
        if (doubt := self.doubts.get(id)) is None:
            raise not_in_doubt(id)
        if id.startswith(HELD_KEY):
            raise UsageError(
                f"{id} holds the work under a changed business key, and has no outcome", hint=doubt.why
            )
        status, stored = self.effect(doubt.agent, doubt.key)
        verdict = effect_table.resolved(doubt, stored if status in _OPEN else None, happened, result)
        return self.decide_end(doubt.agent, doubt.key, verdict, True) or DoubtRecord(doubt, False)

    def _list(self, doubt: Doubt) -> None:
        self.doubts[doubt.id] = doubt
        self._doubted.setdefault(own_key(doubt.key), set()).add(doubt.id)
        self.on_doubt(doubt.id, doubt)

    def _unlist(self, doubt: Doubt) -> None:
        del self.doubts[doubt.id]
        self._doubted[key := own_key(doubt.key)].remove(doubt.id)
        if not self._doubted[key]:
            del self._doubted[key]
        if len(closed := self.closed_doubts) >= CLOSED_MAX:
            # The retries of idempotent effects close many doubts, and must not displace what a person has found.
            del closed[oldest := next(iter(self._unjudged or closed))]
            self._unjudged.pop(oldest, None)
            self.on_doubt(oldest, self.doubts.get(oldest))
        self.keep_closed(doubt.closed())

    def keep_closed(self, doubt: Doubt) -> None:
        self.closed_doubts[doubt.id] = doubt
        if not doubt.resolved_at:
            self._unjudged[doubt.id] = None
        self.on_doubt(doubt.id, self.doubts.get(doubt.id, doubt))

    def _blank_doubts(self, is_meant: Callable[[str], bool]) -> None:
        """Erase possibly personal data from the effects in doubt of each agent that satisfies `is_meant`. They stay listed."""
        for doubt in [doubt for doubt in self.doubts.values() if is_meant(doubt.agent)]:
            self._list(doubt.blanked())

    # Apply ----------------------------------------------------------------------------------------------------------

    def apply(self, record: Record) -> None:
        match record:
            case EffectRecord():
                self._apply_effect(record)
            case StateRecord() | EditRecord() | ActivationRecord() | ReleaseRecord():
                self._apply_to_agent(record)
            case UpdateRecord():
                for part in record.parts:
                    self.apply(part)
            case HeirRecord():
                incarnation = max(self.incarnation(record.twin), self._forgotten.incarnation(record.twin))
                self.store[record.twin] = StoredAgent(incarnation, effects={}, heir=record.heir)
            case DayRecord():
                self.archive.begin_day(record.at_s, record.kept, EFFECTS_KEPT_MAX)
                self.business.expire(record.kept)
            case ClaimRecord():
                self.business.apply(record)
                if record.names is not None:
                    self._apply_names(record.names)
            case NamesRecord():
                self._apply_names(record)
            case DoubtRecord():
                (self._list if record.is_open else self._unlist)(record.doubt)
            case ForgetRecord():
                self._blank_doubts(set(record.agents).__contains__)
                for agent, incarnation in self.store.forget(record.runs, record.agents):
                    self._forgotten.add(agent, incarnation)
                    self._readers.pop(agent, None)
                    self.archive.forget(agent)
                self.succession.forget(set(record.runs))
            case _:
                self.upgrades.apply(record)
                if isinstance(record, SuccessionRecord):
                    self.business.rename(record.successor, record.older)

    def _apply_names(self, record: NamesRecord) -> None:
        self.business.apply_names(record)
        for doubt in list(self.doubts.values()) if record.changes_names else ():
            if doubt.id.startswith(HELD_KEY) and doubt.project == record.project:
                self._unlist(doubt)

    def _apply_effect(self, record: EffectRecord) -> None:
        if self.doubts and (doubt := self.doubt_of(record.agent, record.key)):
            self._unlist(doubt)
        if record.key.startswith(BUSINESS):
            self.business.apply_effect(record)
            return
        stored = self.store.get(record.agent) or self._added(record.agent)
        if record.status == "failed":
            stored.effects.pop(record.key, None)
            return
        stored.effects[record.key] = (record.status, record.result)
        if (
            record.key.startswith(act_log.PREFIX)
            and (name := act_log.capability_in(record.key)) not in stored.logging
        ):
            stored.logging += (name,)
        if len(stored.effects) > EFFECTS_KEPT_MAX:
            oldest = next((key for key, (status, _) in stored.effects.items() if status != "begun"), None)
            if oldest is not None:
                self.archive.add(record.agent, oldest, stored.effects.pop(oldest)[1])

    def _apply_to_agent(self, record: StateRecord | EditRecord | ActivationRecord | ReleaseRecord) -> None:
        if isinstance(record, ActivationRecord):
            self.upgrades.inherit(record.agent)
        stored = self.store.get(record.agent) or self._added(record.agent)
        if isinstance(record, StateRecord | EditRecord) and record.writers:
            stored.writers, stored.owner = record.writers, record.owner
        match record:
            case StateRecord():
                stored.state, stored.written_by = record.state, ""
            case EditRecord():
                state = stored.state or b""
                if record.before + record.after > len(state):
                    raise Corrupt(
                        f"{record.agent}: a state delta in the journal does not fit the stored state"
                    )
                stored.state = state[: record.before] + record.middle + state[len(state) - record.after :]
                stored.written_by = ""
            case ActivationRecord():
                stored.incarnation, stored.cell, stored.epoch = record.incarnation, record.cell, record.epoch
                stored.forgets, stored.heir = False, ""
                stored.has_one_key |= record.is_first
            case ReleaseRecord():
                stored.cell, stored.forgets = "", False
                self.store.released(stored)
                self._readers.pop(record.agent, None)

    def _added(self, agent: str) -> StoredAgent:
        stored = self.store[agent] = StoredAgent(effects={})
        return stored

    def erase(self, is_meant: Callable[[str], bool], containing: str = "") -> list[str]:
        """Erase the states and effect results of the agents whose address satisfies `is_meant`. Return their addresses.

        The erasure is not journaled: only a snapshot persists it. `containing` speeds up the search. It must be a substring of
        the key of every matching agent.

        An erased agent may still be running. Its further saves are then ignored, and the method `outdated` reports the agent
        until it stops. Completed effects still count as done.
        """
        self._blank_doubts(is_meant)
        erased = self.store.take_from_disk(is_meant, containing)
        self.archive.erase(erased)
        for agent in erased:
            stored = self.store[agent]
            stored.drop_state()
            stored.effects = {
                key: (status, None if status == "done" else result)
                for key, (status, result) in stored.effects.items()
            }
        return erased

    def incarnation(self, agent: str) -> int:
        stored = self.store.get(agent)
        return stored.incarnation if stored else 0

    def holder(self, agent: str) -> str:
        """Return the cell that holds this agent; "" if none does."""
        stored = self.store.get(agent)
        return stored.cell if stored else ""

    def state(self, agent: str) -> bytes | None:
        stored = self.store.get(agent)
        return stored.state if stored else None

    def snapshot(self) -> bytes:
        awake, sleepers = self.store.contents()
        return msgspec.msgpack.encode(
            _Snapshot(
                awake,
                self.succession.successors,
                self.succession.upgrades,
                self._forgotten,
                sleepers,
                list(self.doubts.values()),
                self.archive.contents(),
                list(self.closed_doubts.values()),
                self.business.namesakes,
                self.business.names,
            )
        )

    @classmethod
    def restore(cls, snapshot: bytes, pages: Pages | None = None) -> CheckpointTable:
        return cls(pages, msgspec.msgpack.decode(snapshot, type=_Snapshot))


def _kept(old: bytes, new: bytes) -> tuple[int, int]:
    """Return the lengths of the common prefix and of the non-overlapping common suffix of two byte strings."""
    most = min(len(old), len(new))
    before = _longest(most, lambda count: old[:count] == new[:count])
    after = _longest(most - before, lambda count: old[len(old) - count :] == new[len(new) - count :])
    return before, after


def _longest(most: int, same: Callable[[int], bool]) -> int:
    """Return the largest count up to `most` for which `same` is true. Bisection needs only a few memcmp passes."""
    return bisect_left(range(1, most + 1), True, key=lambda count: not same(count))


class ShardState:
    """Adapts a `CheckpointTable` to the `PagedState` interface of the shard's journal."""

    def __init__(self) -> None:
        self._pages: Pages | None = None
        self.table = CheckpointTable()
        # The intents since the snapshot that have no outcome, by their places (`actors/shard/doubts.py`).
        self.intents: dict[tuple[str, str], OpenIntent] = {}

    @property
    def pages(self) -> Pages | None:
        return self._pages

    @pages.setter
    def pages(self, pages: Pages | None) -> None:
        self._pages, self.table = pages, CheckpointTable(pages)

    def restore(self, snapshot: bytes) -> None:
        self.table = CheckpointTable.restore(snapshot, self._pages)

    def apply(self, record: JournalRecord) -> None:
        self.table.apply(change := decode_record(record.payload))
        if isinstance(change, EffectRecord):
            self.intents.pop((change.agent, change.key), None)
            if change.intent:
                self.intents[change.agent, change.key] = change.intent

    def snapshot(self) -> bytes:
        return self.table.snapshot()

    def waiting_bytes(self) -> int:
        return self.table.store.waiting_bytes() + self.table.archive.map.waiting_bytes()

    def page_out(self) -> None:
        self.table.store.page_out()
        if self._pages is not None:
            self.table.archive.map.page_out()

    def named_pages(self) -> frozenset[int]:
        return self.table.store.named_pages() | self.table.archive.map.named_pages()
