"""The state machine in which a checkpoint shard holds transcript entries in memory (semantics W1, W5).

It stores entries as bytes, in order, and never decodes them (`transcript.py` does). The `decide_*` methods return the records
to journal.

    record    meaning
    open      A new attempt begins. Earlier attempts get `Superseded`.
    append    The latest attempt adds an entry. A repeated entry changes nothing.
    part      A large entry is about to get a file of its own, which must be deleted with the work.
    filed     The work's file has all entries, and the work leaves memory.
    unnamed   A person's name is erased from old spending totals. Earlier versions stored those here; the ledger imports them.

The same journal has the records of `client_calls.py`.

After a piece of work is written to its file, a new attempt or entry brings it back into memory. The entries in the file are not
loaded; `Log.first` is their count.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from ...errors import AIPError, BulkheadFull, Corrupt
from ..journal.paged_map import PagedMap, Root
from ..journal.pages import Pages
from ..journal.records import Form, Lift, Record as JournalRecord
from ..spending import Charge, Days, Spending
from .client_calls import CallRecord, ClientCall, ClientCalls
from .transcript import State, StepsLost as StepsLost, Superseded as Superseded, Work

WORKS_MAX = 200_000  # The maximum number of pieces of work in memory, equal to a cell's limit on agents.


class StepsErased(AIPError):
    """Raised when unfinished work's records were erased with a person's data.

    The work stops, since it could repeat its effects.
    """

    code = "steps.erased"
    default_hint = "start it afresh with `aip retry`, or with another idempotency key"


class Log(msgspec.Struct, array_like=True):
    """The entries of a piece of work, starting at number `first`. A log in a file has all entries."""

    work: Work
    attempt: int = 0
    first: int = 0
    entries: list[bytes] = []
    state: State = "running"
    started_s: float = 0.0
    touched_s: float = 0.0
    # The digests of the large entries, each of which has its own file. After a crash, a digest may be listed although its entry
    # was never appended.
    parts: list[str] = []
    filed_us: int = 0  # Together with `due_s`, this locates the log in the index (`index.py`).
    due_s: int = 0
    is_erased: bool = False  # If true, only the work's id and state remain.

    @property
    def count(self) -> int:
        return self.first + len(self.entries)


class OpenRecord(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    work: Work
    attempt: int
    count: int  # The number of entries that the work has so far.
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


Record = OpenRecord | EntryRecord | FiledRecord | PartRecord | UnnamedRecord | CallRecord
RECORD_KIND = 1
_encode = msgspec.msgpack.Encoder().encode
encode_record: Callable[[Record], bytes] = _encode
decode_record: Callable[[bytes], Record] = msgspec.msgpack.Decoder(Record).decode
_snapshot = msgspec.msgpack.Decoder(tuple[dict[str, Log], Days, dict[str, ClientCall], Root])

# The format versions of the journal. Version 2 adds spending totals, and version 3 entries for timers and cancellations.
# Version 4 adds entries for agent state and for the variables of step functions. Version 5 adds steps for frameworks' nodes,
# callbacks and handoffs, with their context changes, and entries for ungoverned requests. Version 6 adds
# steps that update an agent's state, and digests of the data that a framework's context held before a call. Version 7 adds the
# deadlines of time-outs, the answers of `ctx.patched`, and the changes to LangGraph's `configurable`. Version 8 adds the lengths
# of time-outs that have expired. Version 9 adds the calls of clients. Version 10 has attempts that name their rules.
# Version 11 has attempts with the tag `B`, which have the only rules. Version 12 adds marks in values (`marks.py`).
# Version 13 has the large arguments of abandoned calls in pages. Version 14 adds the entries of redos.
_WITH_CALLS = Lift(state=lambda state: _encode((*msgspec.msgpack.decode(state, type=list[msgspec.Raw]), {})))
_WITH_PAGES = Lift(
    state=lambda state: _encode((*msgspec.msgpack.decode(state, type=list[msgspec.Raw]), Root()))
)
FORM = Form(
    (
        Lift(state=lambda logs: _encode((msgspec.Raw(logs), {}))),
        *(Lift(),) * 6,
        _WITH_CALLS,
        *(Lift(),) * 3,
        _WITH_PAGES,
        Lift(),
    )
)


def joined(filed: Log | None, known: Log) -> Log:
    """Return the in-memory log `known`, with the entries from its file prepended."""
    before = filed or Log(known.work)
    if before.is_erased:
        return before
    if len(before.entries) < known.first:
        raise Corrupt(f"the transcript file of {known.work.id} lacks some of its first {known.first} entries")
    entries, parts = [*before.entries[: known.first], *known.entries], sorted({*before.parts, *known.parts})
    return msgspec.structs.replace(known, first=0, entries=entries, parts=parts)


class StepTable:
    def __init__(self) -> None:
        self.logs: dict[str, Log] = {}
        self.spending = Spending()
        self.calls = ClientCalls()
        self.map = PagedMap()  # The large arguments of abandoned calls.

    def decide_open(self, work: Work, filed: Log | None, now: float) -> OpenRecord:
        """Return the record that opens a new attempt. `filed` is the log from the work's file, if there is one."""
        if filed is not None and filed.is_erased:
            raise StepsErased(f"the records of {work.id} were erased with a person's data, or lost")
        log = self.logs.get(work.id) or filed
        if work.id not in self.logs and len(self.logs) >= WORKS_MAX:
            raise BulkheadFull(f"{WORKS_MAX} pieces of durable work are in progress, which is the limit")
        if log is None:
            return OpenRecord(work, 1, 0, now, now)
        return OpenRecord(work, log.attempt + 1, log.count, log.started_s, now)

    def decide_start(self, work: Work, first: bytes, filed: Log | None, now: float) -> list[Record]:
        """Return the journal records that open a new attempt at `work`.

        If the work has no entries yet, a second record appends the entry `first`. `filed` is the log from the work's file, if
        any.
        """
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
        """Return the journal records that append `entry` at index `number`.

        `filed` is the log from the work's file. It is needed only if the work is not in memory.
        """
        log = self.logs.get(id) or filed
        if log is None or log.attempt != attempt or log.is_erased:
            raise Superseded(f"attempt {attempt} at {id} is no longer the latest one")
        if number < log.count:
            return []
        if number > log.count:
            raise StepsLost(
                f"entry {log.count} of {id} was not recorded, so later transcript entries are refused"
            )
        back = [] if id in self.logs else [OpenRecord(log.work, attempt, log.count, log.started_s, now)]
        return [*back, EntryRecord(id, entry, state, now)]

    def decide_redo(self, id: str, count: int, entry: bytes, filed: Log | None, now: float) -> list[Record]:
        """Return the journal records that append the `entry` of a redo, which was planned from `count` entries.

        It is an attempt of its own, so that one which still runs can append nothing more.
        """
        log = self.logs.get(id) or filed
        if log is None or log.is_erased or log.count != count:
            raise Superseded("the work has gone on while its redo was planned", hint="repeat the redo")
        state: State = "interrupted" if log.state == "running" else log.state
        return [self.decide_open(log.work, filed, now), EntryRecord(id, entry, state, now)]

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
            case _:
                self.calls.apply(record)

    def whole(self, id: str, filed: Log | None) -> Log | None:
        """Return the complete log of the work `id`: the entries of `filed`, which comes from disk, plus those in memory."""
        log = self.logs.get(id)
        return filed if log is None else joined(filed, log)

    def snapshot(self) -> bytes:
        return _encode((self.logs, self.spending.days, self.calls.by_id, self.map.root))

    def restore(self, snapshot: bytes) -> None:
        self.logs, days, calls, root = _snapshot.decode(snapshot)
        self.spending, self.calls = Spending(days), ClientCalls(calls)
        self.map.restore(root)

    @property
    def pages(self) -> Pages | None:
        return self.map.pages

    @pages.setter
    def pages(self, pages: Pages | None) -> None:
        self.map.pages = pages

    def waiting_bytes(self) -> int:
        return self.map.waiting_bytes()

    def page_out(self) -> None:
        self.calls.page_out(self.map)
        self.map.page_out()

    def named_pages(self) -> frozenset[int]:
        return self.map.named_pages()


class MemorySteps:
    """An in-memory store of transcript entries (`Steps`) for tests, without a journal or files."""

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

    async def committed(self, *, is_synced: bool = False) -> None:
        """Return at once, since no other machine takes this store over."""
