"""The state in the orchestrator's journal: pools, runs, schedules, code upgrades, removals, and its start count (term)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

import msgspec

from aip.orchestration.schedules import Schedule, ScheduleState
from aip.runtime.journal.records import Form, Lift, Record
from aip.runtime.stranded import Stranded

from .pool import PoolSpec


class Kind(IntEnum):
    """The kinds of record in the orchestrator's journal."""

    TERM = 1
    POOL = 2
    RUN = 3  # A run is submitted, or continues.
    RUN_ENDED = 4
    RUN_RESTS = 5
    SUCCESSOR = 6  # Records which older versions a type replaces. Their agents move to that type.
    COLOCATED = 7  # Records the node of a group of pools that must all run on one node.
    KEYS_FILED = 8  # Idempotency keys of ended runs have moved to the run catalog.
    REMOVAL = 9
    REMOVED = 10  # The removal is complete.
    TO_FORGET = 11  # Expired conversations whose agents' state is still to be deleted.
    FORGOTTEN = 12
    CODE_REMOVED = 13  # Agent types and pools were removed.
    # Journals may have records of kind 14, which are ignored.
    RUN_FAILED = 15  # A run is listed for a person.
    RUN_UNLISTED = 16
    SCHEDULE = 21
    SCHEDULE_PROGRESS = 22
    SCHEDULE_REMOVED = 23


class RunRecord(msgspec.Struct, frozen=True):
    run: str
    key: str
    at: float


class Removal(msgspec.Struct, frozen=True):
    """Runs or conversations that are being removed (`retention/removal.py`)."""

    by: str
    # The retention cutoff: these runs or conversations ended or were last used before this time. None if a person asked for the
    # removal.
    before_s: float | None
    runs: tuple[str, ...] = ()
    conversations: tuple[str, ...] = ()  # The id hash of each conversation, as it appears in agent addresses.


@dataclass(slots=True)
class ScheduleEntry:
    """A schedule and its progress. `look_at` is the time of its next check (0: now), and is not journaled."""

    schedule: Schedule
    progress: ScheduleState
    look_at: float = 0.0


class _Snapshot(msgspec.Struct, frozen=True):
    term: int
    pools: list[PoolSpec]
    active: list[RunRecord]
    alarms: dict[str, float]
    keys: dict[str, str]
    predecessors: dict[str, tuple[str, ...]]
    nodes: dict[str, str]
    schedules: list[tuple[Schedule, ScheduleState]]
    has_filed_keys: bool = False
    removal: Removal | None = None
    to_forget: list[str] = []
    failed: list[Stranded] = []


_snapshots = msgspec.msgpack.Decoder(_Snapshot)


class Declarations:
    def __init__(self) -> None:
        self.term = 0
        self.pools: dict[str, PoolSpec] = {}
        self.active: dict[str, RunRecord] = {}
        self.alarms: dict[str, float] = {}  # Passivated run -> the time at which it resumes.
        self.keys: dict[str, str] = {}  # Idempotency key -> run, until the run is in the catalog.
        self.has_filed_keys = False
        self.removal: Removal | None = None
        self.to_forget: set[str] = set()
        self.predecessors: dict[str, tuple[str, ...]] = {}  # Type -> the older versions that it succeeds.
        self.nodes: dict[str, str] = {}  # Group of colocated pools -> their last node.
        self.schedules: dict[str, ScheduleEntry] = {}
        self.failed: dict[str, Stranded] = {}  # The failed runs that wait for a person.
        self.on_failed: Callable[[str], None] = lambda run: None  # This gets each run whose entry changes.

    def apply(self, record: Record) -> None:
        payload = record.payload
        match record.kind:
            case Kind.TERM:
                self.term = int.from_bytes(payload, "big")
            case Kind.POOL:
                spec = msgspec.msgpack.decode(payload, type=PoolSpec)
                self.pools[spec.pool] = spec
            case Kind.RUN:
                run = msgspec.msgpack.decode(payload, type=RunRecord)
                self.active[run.run] = run
                self.alarms.pop(run.run, None)
                if run.key:
                    self.keys[run.key] = run.run
            case Kind.RUN_ENDED:
                self.active.pop(payload.decode(), None)
                self.alarms.pop(payload.decode(), None)
            case Kind.RUN_RESTS:
                name, at = msgspec.msgpack.decode(payload)
                self.active.pop(name, None)
                self.alarms[name] = at
            case Kind.RUN_FAILED:
                failure = msgspec.msgpack.decode(payload, type=Stranded)
                self.failed[failure.run] = failure
                self.on_failed(failure.run)
            case Kind.RUN_UNLISTED:
                self.failed.pop(payload.decode(), None)
                self.on_failed(payload.decode())
            case Kind.SUCCESSOR:
                successor, older = msgspec.msgpack.decode(payload)
                self.predecessors[successor] = tuple(older)
            case Kind.COLOCATED:
                group, node = msgspec.msgpack.decode(payload)
                self.nodes[group] = node
            case Kind.SCHEDULE:
                schedule = msgspec.msgpack.decode(payload, type=Schedule)
                entry = self.schedules.get(schedule.name)  # If this replaces a schedule, keep its progress.
                progress = entry.progress if entry else ScheduleState(schedule.created_at)
                self.schedules[schedule.name] = ScheduleEntry(schedule, progress)
            case Kind.SCHEDULE_PROGRESS:
                name, progress = msgspec.msgpack.decode(payload, type=tuple[str, ScheduleState])
                self.schedules[name].progress = progress
            case Kind.SCHEDULE_REMOVED:
                self.schedules.pop(payload.decode(), None)
            case _:
                self._apply_retention(record.kind, payload)

    def _apply_retention(self, kind: int, payload: bytes) -> None:
        match kind:
            case Kind.KEYS_FILED:
                self.has_filed_keys = True
                for key in msgspec.msgpack.decode(payload):
                    self.keys.pop(key, None)
            case Kind.REMOVAL:
                self.removal = msgspec.msgpack.decode(payload, type=Removal)
                runs = set(self.removal.runs)
                for run in runs:
                    self.alarms.pop(run, None)
                    self.failed.pop(run, None)
                    self.on_failed(run)
                self.to_forget -= runs
                for key in [key for key, run in self.keys.items() if run in runs]:
                    del self.keys[key]
            case Kind.REMOVED:
                self.removal = None
            case Kind.TO_FORGET:
                self.to_forget.update(msgspec.msgpack.decode(payload))
            case Kind.FORGOTTEN:
                self.to_forget.difference_update(msgspec.msgpack.decode(payload))
            case Kind.CODE_REMOVED:
                self._remove_code(*msgspec.msgpack.decode(payload, type=tuple[set[str], list[str]]))

    def _remove_code(self, types: set[str], pools: list[str]) -> None:
        """Remove types and pools. The maps are changed in place, because the orchestrator's components share them."""
        for name in pools:
            self.pools.pop(name, None)
        self.pools.update({name: spec.without(types) for name, spec in self.pools.items()})
        for gone in sorted(types & self.predecessors.keys()):
            # Link the versions before a removed one to its successors, so that a service still knows all its versions.
            before = self.predecessors[gone]
            for successor, older in self.predecessors.items():
                if gone in older:
                    every = dict.fromkeys((*older, *before))
                    self.predecessors[successor] = tuple(kind for kind in every if kind != successor)
        for successor, older in list(self.predecessors.items()):
            self.predecessors[successor] = tuple(kind for kind in older if kind not in types)
            if successor in types or not self.predecessors[successor]:
                del self.predecessors[successor]
        for group in self.nodes.keys() - {spec.together for spec in self.pools.values()}:
            del self.nodes[group]

    def snapshot(self) -> bytes:
        schedules = [(entry.schedule, entry.progress) for entry in self.schedules.values()]
        pools, active = list(self.pools.values()), list(self.active.values())
        declared = self.term, pools, active, self.alarms, self.keys, self.predecessors, self.nodes, schedules
        retention = self.has_filed_keys, self.removal, sorted(self.to_forget)
        return msgspec.msgpack.encode(_Snapshot(*declared, *retention, list(self.failed.values())))

    def restore(self, snapshot: bytes) -> None:
        state = _snapshots.decode(snapshot)
        self.term = state.term
        self.pools.update({spec.pool: spec for spec in state.pools})
        self.active.update({run.run: run for run in state.active})
        self.alarms.update(state.alarms)
        self.keys.update(state.keys)
        self.predecessors.update(state.predecessors)
        self.nodes.update(state.nodes)
        self.has_filed_keys, self.removal = state.has_filed_keys, state.removal
        self.to_forget.update(state.to_forget)
        self.failed.update({failure.run: failure for failure in state.failed})
        self.schedules.update(
            {plan.name: ScheduleEntry(plan, progress) for plan, progress in state.schedules}
        )


def _schedules_above_20(kind: int, payload: bytes) -> tuple[int, bytes]:
    """Convert a version 1 journal record: schedule records of `kind` 5 to 7 become kinds 21 to 23.

    Other records also use kinds 5 and 6, so the payload's shape tells them apart.
    """
    if kind == 5 and isinstance(msgspec.msgpack.decode(payload), dict):
        return 21, payload
    if kind == 6 and isinstance(msgspec.msgpack.decode(payload)[1], dict):
        return 22, payload
    return (23 if kind == 7 else kind), payload


# Each format version keeps an older AIP from misreading the journal. Version 3 adds snapshots: an older AIP would mistake the
# records after a snapshot for the full state. Version 4 omits the idempotency keys of ended runs: an older AIP would repeat
# those runs. Versions 5 and 7 add pools with another `salt`, whose agents an older AIP would run under other rules.
# Version 6 adds failed runs and the dropped times of schedules, which an older AIP would forget.
FORM = Form((Lift(record=_schedules_above_20), *(Lift(),) * 5))
