"""The orchestrator's declarations, as its journal keeps them: pools, runs, schedules, successor versions, removals, its term."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

import msgspec

from aip.orchestration.schedules import Progress, Schedule
from aip.runtime.journal.records import Form, Lift, Record

from .pool import PoolSpec

_encode = msgspec.msgpack.Encoder().encode


class Kind(IntEnum):
    """Of a record in the orchestrator's journal."""

    TERM = 1
    POOL = 2
    RUN = 3  # A run is submitted, or continues.
    RUN_ENDED = 4
    RUN_RESTS = 5
    SUCCESSOR = 6  # A type and the older versions whose agents continue as agents of this type.
    COLOCATED = 7  # The node on which a group of pools runs together.
    KEYS_FILED = 8  # Idempotency keys of ended runs, which the catalog of runs has from now on.
    REMOVAL = 9
    REMOVED = 10  # The removal is complete.
    TO_FORGET = 11  # Ended services, and marks of expired conversations, whose agents the shard still has.
    FORGOTTEN = 12
    CODE_REMOVED = 13  # Types, and pools.
    PLAIN_RESULTS = 14  # Written once: the pools whose code expects maps from steps (`plain_results.py`).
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
    before_s: float | None  # Their end or last use was before this; None: a person has named them.
    runs: tuple[str, ...] = ()
    conversations: tuple[str, ...] = ()  # The marks in the keys of their agents.


@dataclass(slots=True)
class ScheduleEntry:
    """A schedule and its progress. `look_at` is the time of its next check (0: now), and is not journaled."""

    schedule: Schedule
    progress: Progress
    look_at: float = 0.0


class _Snapshot(msgspec.Struct, frozen=True):
    term: int
    pools: list[PoolSpec]
    active: list[RunRecord]
    alarms: dict[str, float]
    keys: dict[str, str]
    predecessors: dict[str, tuple[str, ...]]
    nodes: dict[str, str]
    schedules: list[tuple[Schedule, Progress]]
    has_filed_keys: bool = False
    removal: Removal | None = None
    to_forget: list[str] = []
    knows_plain_results: bool = False


_snapshots = msgspec.msgpack.Decoder(_Snapshot)


class Declarations:
    def __init__(self) -> None:
        self.term = 0
        self.pools: dict[str, PoolSpec] = {}
        self.active: dict[str, RunRecord] = {}
        self.alarms: dict[str, float] = {}  # Resting run -> when it continues by itself.
        self.keys: dict[str, str] = {}  # Idempotency key -> run, until the run is filed.
        self.has_filed_keys = False
        self.knows_plain_results = False
        self.removal: Removal | None = None
        self.to_forget: set[str] = set()
        self.predecessors: dict[str, tuple[str, ...]] = {}  # Type -> the older versions that it succeeds.
        self.nodes: dict[str, str] = {}  # Group of colocated pools -> their last node.
        self.schedules: dict[str, ScheduleEntry] = {}

    def apply(self, record: Record) -> None:
        payload = record.payload
        match record.kind:
            case Kind.TERM:
                self.term = int.from_bytes(payload, "big")
            case Kind.POOL:
                spec = msgspec.msgpack.decode(payload, type=PoolSpec)
                self.pools[spec.pool] = spec
            case Kind.PLAIN_RESULTS:
                self.knows_plain_results = True
                for name in msgspec.msgpack.decode(payload):
                    self.pools[name] = msgspec.structs.replace(self.pools[name], plain_results=True)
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
            case Kind.SUCCESSOR:
                successor, older = msgspec.msgpack.decode(payload)
                self.predecessors[successor] = tuple(older)
            case Kind.COLOCATED:
                group, node = msgspec.msgpack.decode(payload)
                self.nodes[group] = node
            case Kind.SCHEDULE:
                schedule = msgspec.msgpack.decode(payload, type=Schedule)
                known = self.schedules.get(schedule.name)  # An update of its service replaces it.
                progress = known.progress if known else Progress(schedule.created_at)
                self.schedules[schedule.name] = ScheduleEntry(schedule, progress)
            case Kind.SCHEDULE_PROGRESS:
                name, progress = msgspec.msgpack.decode(payload, type=tuple[str, Progress])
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
        """In place: the orchestrator's parts share these maps."""
        for name in pools:
            self.pools.pop(name, None)
        self.pools.update({name: spec.without(types) for name, spec in self.pools.items()})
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
        return _encode(_Snapshot(*declared, *retention, self.knows_plain_results))

    def restore(self, snapshot: bytes) -> None:
        found = _snapshots.decode(snapshot)
        self.term = found.term
        self.pools.update({spec.pool: spec for spec in found.pools})
        self.active.update({run.run: run for run in found.active})
        self.alarms.update(found.alarms)
        self.keys.update(found.keys)
        self.predecessors.update(found.predecessors)
        self.nodes.update(found.nodes)
        self.has_filed_keys, self.removal = found.has_filed_keys, found.removal
        self.to_forget.update(found.to_forget)
        self.knows_plain_results = found.knows_plain_results
        self.schedules.update({one.name: ScheduleEntry(one, progress) for one, progress in found.schedules})


def _schedules_above_20(kind: int, payload: bytes) -> tuple[int, bytes]:
    """Version 1 numbered schedules from 5 to 7, which other records have since: the payload tells them apart."""
    if kind == 5 and isinstance(msgspec.msgpack.decode(payload), dict):
        return 21, payload
    if kind == 6 and isinstance(msgspec.msgpack.decode(payload)[1], dict):
        return 22, payload
    return (23 if kind == 7 else kind), payload


# Version 3 takes snapshots. An earlier AIP cannot read them, and must not take the records after one for the whole state.
# Version 4 lacks the idempotency keys of ended runs: an earlier AIP would run their submissions again.
# Version 5 has pools with the rules of `aip/v2`, whose agents an earlier AIP would run under those of `aip/v1`.
FORM = Form((Lift(record=_schedules_above_20), Lift(), Lift(), Lift()))
