"""The recorded steps of durable work, in the process of the checkpoint shard (semantics W1, W5).

    cell ── ShardSteps ──► StepStore ──► journal `state/steps` ── after the attempt ──► a file in `state/transcripts`

An entry is in the journal when it is answered, so it survives `kill -9`. It is synced with the next group commit, and before any
effect begins: no effect outlives the answer of the model that asked for it.

Memory has the work that is in progress. Work that has ended or waits is written to its file in the background, and so is work
that has been silent for long: its attempt may have died.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import msgspec

from aip.errors import AIPError, ErrorRecord, from_record, to_record
from aip.runtime.batcher import MESSAGE_BYTES_MAX, Batcher
from aip.runtime.disk import DiskStorage
from aip.runtime.journal import DiskFull
from aip.runtime.journal_format import Record as JournalRecord
from aip.runtime.ports import Clock
from aip.runtime.state_journal import StateJournal
from aip.runtime.step_log import (
    FiledRecord,
    Log,
    Record,
    StepTable,
    Superseded,
    decode_record,
    encode_record,
)
from aip.runtime.transcript import State, Work
from aip.runtime.transcript_files import INLINE_BYTES_MAX, TranscriptFiles, is_reference

from .peers import Peers

RECORD_KIND = 1
FILE_EVERY_S = 0.5
FILED_AT_ONCE_MAX = 1_000
SILENT_S = 600.0
# The journal keeps what was filed until it is compacted: after so many bytes, or so long after something was filed.
COMPACT_BYTES = 16 * 2**20
COMPACT_AFTER_S = 60.0
PAGE_BYTES_MAX = (
    MESSAGE_BYTES_MAX // 3
)  # Of entries in one answer; one more, the largest, still fits a packet.


class Open(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    work: Work


class Append(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    id: str
    attempt: int
    number: int
    entry: bytes
    state: State


class Read(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """Asks for the entries of an open work from this number on."""

    id: str
    attempt: int
    number: int


class Answer(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    attempt: int = 0
    count: int = 0
    entries: list[bytes] = []
    error: ErrorRecord | None = None


Request = Open | Append | Read
_requests = msgspec.msgpack.Decoder(list[Request])
_answers = msgspec.msgpack.Decoder(list[Answer])
_encode = msgspec.msgpack.Encoder().encode
_DONE = Answer()


class _Journaled(StepTable):
    def apply(self, record: Any) -> None:
        super().apply(decode_record(record.payload) if isinstance(record, JournalRecord) else record)


class StepStore:
    """`check` raises if the peer does not hold an agent. The journal is made by the first piece of durable work."""

    def __init__(
        self,
        state: Path,
        holder: str,
        clock: Clock,
        check: Callable[[str], None],
        start_task: Callable[[Coroutine[Any, Any, None]], object],
        note: Callable[[str, str, dict[str, Any]], None],
    ) -> None:
        self.files = TranscriptFiles(state)
        self.table = _Journaled()
        self._folder = state / "steps"
        self._holder = holder
        self._clock = clock
        self._check = check
        self._start_task = start_task
        self._note = note
        self._journal: StateJournal | None = None
        self._written_bytes = 0  # Since the journal was compacted.
        self._compact_at: float | None = None
        self._filing = asyncio.Lock()
        if self._folder.is_dir():
            self._opened()

    def _opened(self) -> StateJournal:
        if self._journal is None:
            storage = DiskStorage(self._folder, holder=self._holder)
            self._journal = StateJournal(storage, self.table, start_task=self._start_task)
            self._start_task(self._keep_filing())
        return self._journal

    def _keep(self, records: Sequence[Record]) -> None:
        encoded = [(RECORD_KIND, encode_record(record)) for record in records]
        self._opened().append(*encoded)
        self._written_bytes += sum(len(data) for _, data in encoded)
        for record in records:
            self.table.apply(record)

    async def durable(self) -> None:
        if self._journal is not None:
            await self._journal.durable()

    async def close(self) -> None:
        if self._journal is not None:
            await self.file()
            await self._compact()
            await self._journal.close()

    # Requests of cells ----------------------------------------------------------------------------------------------

    async def serve(self, payload: bytes) -> bytes:
        """Answer requests in their order, each on its own, as far as the answers fit."""
        answers, size_bytes = [], 0
        for request in _requests.decode(payload):
            try:
                answers.append(await self._answer(request, PAGE_BYTES_MAX - size_bytes))
            except AIPError as error:
                answers.append(Answer(error=to_record(error)))
            size_bytes += sum(map(len, answers[-1].entries))
            if size_bytes >= PAGE_BYTES_MAX:
                break
        return _encode(answers)

    async def _answer(self, request: Request, room_bytes: int) -> Answer:
        if isinstance(request, Append):
            await self._append(request)
            return _DONE
        # Files are small and read on the loop: filing must not come between a look at one and the decision.
        id = request.work.id if isinstance(request, Open) else request.id
        filed = self.files.read(id)
        if isinstance(request, Open):
            self._check(request.work.agent)
            self._keep([self.table.decide_open(request.work, filed, self._clock())])
        log = self.table.whole(id, filed)
        if log is None or (isinstance(request, Read) and log.attempt != request.attempt):
            raise Superseded(f"another attempt at {id} has begun")
        self._check(log.work.agent)
        page: list[bytes] = []
        for stored in log.entries[request.number if isinstance(request, Read) else 0 :]:
            if room_bytes <= 0:
                break
            page.append(
                await asyncio.to_thread(self.files.entry, id, stored) if is_reference(stored) else stored
            )
            room_bytes -= len(page[-1])
        return Answer(log.attempt, log.count, page)

    async def _append(self, request: Append) -> None:
        id, entry = request.id, request.entry

        def decide() -> list[Record]:
            filed = None if id in self.table.logs else self.files.read(id)
            return self.table.decide_append(
                id, request.attempt, request.number, entry, request.state, filed, self._clock()
            )

        records = decide()
        if records and len(entry) > INLINE_BYTES_MAX:
            try:
                entry = await asyncio.to_thread(self.files.put_large, id, entry)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                raise DiskFull(f"the disk has no room for a step of {len(entry)} bytes") from None
            records = decide()
        self._keep(records)

    # Files ----------------------------------------------------------------------------------------------------------

    async def _keep_filing(self) -> None:
        is_failing = False
        while True:
            await asyncio.sleep(FILE_EVERY_S)
            try:
                await self.file()
                if self._written_bytes > COMPACT_BYTES or self._clock() >= (self._compact_at or float("inf")):
                    await self._compact()
            except (OSError, AIPError) as error:  # The journal has it all, until the disk has room again.
                if not is_failing:
                    self._note("transcript.not_filed", str(self.files.folder), {"error": str(error)[:500]})
                is_failing = True
            else:
                is_failing = False

    async def file(self) -> None:
        """Write the work that is not in progress to its files, and let it leave memory."""
        async with self._filing:
            silent_s = self._clock() - SILENT_S
            due = [
                log for log in self.table.logs.values() if log.state != "running" or log.touched_s < silent_s
            ]
            for start in range(0, len(due), FILED_AT_ONCE_MAX):
                await self._file(due[start : start + FILED_AT_ONCE_MAX])

    async def _file(self, due: list[Log]) -> None:
        copies = [msgspec.structs.replace(log, entries=list(log.entries)) for log in due]

        def write() -> None:
            for log in copies:
                filed = self.files.read(log.work.id) if log.first else None
                before = filed.entries[: log.first] if filed is not None else []
                self.files.write(msgspec.structs.replace(log, first=0, entries=[*before, *log.entries]))

        await asyncio.to_thread(write)
        same = [
            log for log, copy in zip(due, copies, strict=True) if log == copy
        ]  # No attempt came meanwhile.
        self._keep([FiledRecord(log.work.id) for log in same])
        self._compact_at = self._compact_at or self._clock() + COMPACT_AFTER_S

    async def _compact(self) -> None:
        # Not while the work in progress is most of the journal, which would be written again and again.
        await self._opened().compact()
        at_hand_bytes = sum(len(entry) for log in self.table.logs.values() for entry in log.entries)
        self._written_bytes, self._compact_at = -at_hand_bytes, None


class ShardSteps:
    """`Steps` over the process of the checkpoint shard. The requests of a cell travel together, in their order."""

    def __init__(self, peers: Peers, shard: str) -> None:
        self._peers = peers
        self._shard = shard
        self._requests: Batcher[bytes, Answer] = Batcher(self._send)

    async def open(self, work: Work) -> tuple[int, Sequence[bytes]]:
        first = await self._requests.submit(_encode(Open(work)))
        entries = list(first.entries)
        while len(entries) < first.count:
            entries += (
                await self._requests.submit(_encode(Read(work.id, first.attempt, len(entries))))
            ).entries
        return first.attempt, entries

    def append(self, id: str, attempt: int, number: int, entry: bytes, state: State) -> asyncio.Future[Any]:
        return self._requests.submit(_encode(Append(id, attempt, number, entry, state)))

    async def _send(self, requests: list[bytes]) -> list[Answer | AIPError]:
        payload = _encode([msgspec.Raw(request) for request in requests])
        answers = _answers.decode(await self._peers.request_with_retry(self._shard, "steps", payload))
        return [from_record(answer.error) if answer.error else answer for answer in answers]
