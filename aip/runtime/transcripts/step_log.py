"""The entries of pieces of work that are at hand: a state machine of the checkpoint shard (semantics W1, W5).

It keeps entries as bytes, in their order, and reads none of them (`transcript.py` does). `decide_*` return the record to journal.

    open      a new attempt; those before it are `Superseded`
    append    the next entry of the latest attempt; one that is there already changes nothing
    part      a large entry is about to get a file of its own, which has to leave with the work
    filed     the work's file has all entries, and the work leaves memory
    unnamed   a person's name leaves the sums of spending that earlier versions kept here, with which the ledger begins

A work that is opened again, or appended to after it was filed, comes back without the entries of its file: `first` counts them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from ...errors import AIPError, BulkheadFull, Corrupt
from ..journal.records import Form, Lift
from ..journal.records import Record as JournalRecord
from ..spending import Charge, Days, Spending
from .transcript import State, Work
from .transcript import StepsLost as StepsLost
from .transcript import Superseded as Superseded

WORKS_MAX = 200_000  # At hand. As many as a cell has agents.


class StepsErased(AIPError):
    """The records of unfinished work were erased with its person. Without them it could act twice, so it does not go on."""

    code = "steps.erased"
    default_hint = "start it afresh with `aip retry`, or with another idempotency key"


class Log(msgspec.Struct, array_like=True):
    """The entries of a work from number `first` on. In a file they are all there."""

    work: Work
    attempt: int = 0
    first: int = 0
    entries: list[bytes] = []
    state: State = "running"
    started_s: float = 0.0
    touched_s: float = 0.0
    parts: list[str] = []  # Digests of its large entries, also of those that a crash kept from being entries.
    filed_us: int = 0  # With `due_s`: its place in the index (`index.py`).
    due_s: int = 0
    is_erased: bool = False  # Then only its id and its state are left.

    @property
    def count(self) -> int:
        return self.first + len(self.entries)


class OpenRecord(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    work: Work
    attempt: int
    count: int  # Of its entries so far.
    started_s: float
    at_s: float


class EntryRecord(msgspec.Struct, frozen=True, array_like=True, tag="e"):
    id: str
    entry: bytes
    state: State
    at_s: float
    charge: Charge | None = None


class FiledRecord(msgspec.Struct, frozen=True, array_like=True, tag="f"):
    id: str


class PartRecord(msgspec.Struct, frozen=True, array_like=True, tag="p"):
    id: str
    digest: str


class UnnamedRecord(msgspec.Struct, frozen=True, array_like=True, tag="u"):
    person: str
    tenant: str | None


Record = OpenRecord | EntryRecord | FiledRecord | PartRecord | UnnamedRecord
RECORD_KIND = 1
_encode = msgspec.msgpack.Encoder().encode
encode_record: Callable[[Record], bytes] = _encode
decode_record: Callable[[bytes], Record] = msgspec.msgpack.Decoder(Record).decode
_snapshot = msgspec.msgpack.Decoder(tuple[dict[str, Log], Days])

# Version 2 has the sums of spending, version 3 entries for timers and cancellations.
# Version 4 has entries for state and for the values of functions.
# Version 5 has steps for the nodes, callbacks and handoffs of frameworks, with their changes to the context,
# and entries for ungoverned requests.
# Version 6 has work under the rules of `aip/v2`, steps that update an agent's state, and digests for a context's earlier data.
FORM = Form((Lift(state=lambda logs: _encode((msgspec.Raw(logs), {}))), Lift(), Lift(), Lift(), Lift()))


def joined(filed: Log | None, known: Log) -> Log:
    """A log that is at hand, with the entries of its file before its own."""
    before = filed or Log(known.work)
    if before.is_erased:
        return before
    if len(before.entries) < known.first:
        raise Corrupt(f"the file of {known.work.id} lacks some of its first {known.first} entries")
    entries, parts = [*before.entries[: known.first], *known.entries], sorted({*before.parts, *known.parts})
    return msgspec.structs.replace(known, first=0, entries=entries, parts=parts)


class StepTable:
    def __init__(self) -> None:
        self.logs: dict[str, Log] = {}
        self.spending = Spending()

    def decide_open(self, work: Work, filed: Log | None, now: float) -> OpenRecord:
        """`filed`: the work's file, if there is one."""
        if filed is not None and filed.is_erased:
            raise StepsErased(f"the records of {work.id} were erased with its person, or lost")
        known = self.logs.get(work.id) or filed
        if work.id not in self.logs and len(self.logs) >= WORKS_MAX:
            raise BulkheadFull(f"{WORKS_MAX} pieces of durable work are in progress, the limit")
        if known is None:
            return OpenRecord(work, 1, 0, now, now)
        return OpenRecord(work, known.attempt + 1, known.count, known.started_s, now)

    def decide_start(self, work: Work, first: bytes, filed: Log | None, now: float) -> list[Record]:
        """Open a work, and give it this entry if it has none."""
        opened = self.decide_open(work, filed, now)
        return (
            [opened, EntryRecord(work.id, first, "running", now)] if first and not opened.count else [opened]
        )

    def decide_append(
        self,
        id: str,
        attempt: int,
        number: int,
        entry: bytes,
        state: State,
        filed: Log | None,
        now: float,
    ) -> list[Record]:
        """`number` is that of the entry in its work, from 0. `filed` is needed if the work is not at hand."""
        known = self.logs.get(id) or filed
        if known is None or known.attempt != attempt or known.is_erased:
            raise Superseded(f"attempt {attempt} at {id} is no longer the latest one")
        if number < known.count:
            return []
        if number > known.count:
            raise StepsLost(f"entry {known.count} of {id} was not recorded")
        back = [] if id in self.logs else [OpenRecord(known.work, attempt, known.count, known.started_s, now)]
        return [*back, EntryRecord(id, entry, state, now)]

    def apply(self, record: Record | JournalRecord) -> None:
        match record:
            case JournalRecord():
                self.apply(decode_record(record.payload))
            case OpenRecord(work=work):
                log = self.logs.setdefault(
                    work.id, Log(work, 0, record.count, [], "running", record.started_s)
                )
                log.work, log.attempt, log.state, log.touched_s = work, record.attempt, "running", record.at_s
            case EntryRecord():
                log = self.logs[record.id]
                log.entries.append(record.entry)
                log.state, log.touched_s = record.state, record.at_s
                if record.charge is not None:
                    self.spending.add(log.work.tenant, log.work.person, record.charge, record.at_s)
            case UnnamedRecord():
                self.spending.erase(record.person, record.tenant)
            case PartRecord():
                self.logs[record.id].parts.append(record.digest)
            case FiledRecord():
                self.logs.pop(record.id, None)

    def whole(self, id: str, filed: Log | None) -> Log | None:
        """The log of a work with all its entries."""
        known = self.logs.get(id)
        return filed if known is None else joined(filed, known)

    def snapshot(self) -> bytes:
        return _encode((self.logs, self.spending.days))

    def restore(self, snapshot: bytes) -> None:
        self.logs, days = _snapshot.decode(snapshot)
        self.spending = Spending(days)


class MemorySteps:
    """`Steps` in this process's memory, for tests: the same table, without a journal or files."""

    def __init__(self) -> None:
        self.table = StepTable()

    async def open(self, work: Work, first: bytes = b"") -> tuple[int, Sequence[bytes]]:
        for record in self.table.decide_start(work, first, None, 0.0):
            self.table.apply(record)
        log = self.table.logs[work.id]
        return log.attempt, list(log.entries)

    def append(self, id: str, attempt: int, number: int, entry: bytes, state: State) -> asyncio.Future[None]:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        try:
            for record in self.table.decide_append(id, attempt, number, entry, state, None, 0.0):
                self.table.apply(record)
        except AIPError as error:
            done.set_exception(error)
        else:
            done.set_result(None)
        return done
