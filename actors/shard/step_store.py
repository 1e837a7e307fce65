"""The recorded steps of durable work, in the process of the checkpoint shard (semantics W1, W5).

    cell ── ShardSteps ──► StepStore ──► journal `state/steps` ── after the attempt ──► a file in `state/transcripts`

An entry is journaled before it is acknowledged, so it survives `kill -9`. The journal is synced with the next group commit, and
also before any effect begins. So a power cut cannot keep an effect but lose the model answer that requested it.

The steps of work in progress are kept in memory. When the work ends or waits, a background task writes its steps to a
transcript file. The same happens if the work records nothing for a long time, since its attempt may have died. A busy store
delays these writes for some seconds, so that many files share their syncs. Until then, readers get the steps from the journal.

A transcript is removed when it expires (`transcripts/lifetime.py`), when its run ends, or when its user's data is erased. A
removal first finds the transcripts in the index. It then deletes their files, their journal records and their index rows, in
that order. If a crash interrupts a removal, repeating the removal completes it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any

import msgspec

from aip.base.system import NO_ROOM
from aip.errors import AIPError, Corrupt, NotFound, to_record
from aip.orchestration.machine.run_lifecycle import ENDED, RunState
from aip.orchestration.stored_runs import last_view, last_view_changed
from aip.runtime.batcher import MESSAGE_BYTES_MAX
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.guard.conversations import conversation_owner
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import DiskFull
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.ports import Clock
from aip.runtime.settlement import Ending
from aip.runtime.tick import next_tick
from aip.runtime.transcripts import lifetime
from aip.runtime.transcripts.client_calls import CallEnded, CallRecord, ClientCall
from aip.runtime.transcripts.files import (
    INLINE_BYTES_MAX,
    RUN,
    WORK,
    TranscriptFiles,
    digest_of,
    is_reference,
)
from aip.runtime.transcripts.index import ALL, person_key
from aip.runtime.transcripts.step_log import (
    FORM,
    RECORD_KIND,
    EntryRecord,
    FiledRecord,
    Log,
    OpenRecord,
    PartRecord,
    Record,
    StepTable,
    Superseded,
    UnnamedRecord,
    encode_record,
    joined,
)
from aip.runtime.transcripts.transcript import REHEARSAL, Redo, Work, encode_entry
from aip.storage import stores
from aip.storage.settings import Home

from ..base.process import only_clients
from ..clients.orchestrator import OrchestratorClient
from ..clients.shard import ShardClient
from ..clients.steps import Answer, Append, Open, Read, Request, ShardSteps
from ..ipc.request import handles
from ..records.in_use import InUse

FILE_EVERY_S = 0.5
GATHER_S = 5.0  # While entries keep arriving, ended work waits at most this long to be written to its file.
FILED_AT_ONCE_MAX = 1_000
SILENT_S = 600.0
# Entries that were written to files stay in the journal until it is compacted. That happens once they exceed `COMPACT_BYTES`
# and half the journal, or `COMPACT_AFTER_S` after a file was written. Work in progress alone causes no compaction, which would
# only rewrite it.
COMPACT_BYTES = 16 * 2**20
COMPACT_AFTER_S = 60.0
SWEEP_EVERY_S = 2.0
# The cost of checking one run's files, as a multiple of the cost of scanning one transcript in memory.
WORKS_OF_RUN = 100
PLANS_MAX = 1_000  # The maximum number of plans whose `transcripts` setting is cached.
# No transcript expires for this long after the store starts. After a long downtime, interrupted work must be sent again before
# its transcript expires.
SWEEP_AFTER_START_S = 60.0
# The maximum total size of entries per answer. One more entry of the largest size still fits a packet.
PAGE_BYTES_MAX = MESSAGE_BYTES_MAX // 3

_DONE = Answer()


class StepStore:
    """Stores the steps of durable work. The journal is created on first use.

    `check(agent)` raises unless the calling process hosts that agent.
    """

    def __init__(
        self,
        home: Home,
        holder: str,
        clock: Clock,
        check: Callable[[str], None],
        start_task: Callable[[Coroutine[Any, Any, None]], object],
        note: Callable[[str, str, dict[str, Any]], None],
        all_in_use: Callable[[], Awaitable[InUse]] | None = None,
    ) -> None:
        self._all_in_use = all_in_use
        self.files = TranscriptFiles(home.state)
        self.table = StepTable()
        self._home = home
        self._folder = stores.STEPS.at(home)
        self._holder = holder
        self._clock = clock
        self._check = check
        self._start_task = start_task
        self._note = note
        self._journal: StateJournal | None = None
        # The size of all entries in the journal, and of those that are already written to files.
        self._entry_bytes = self._filed_bytes = 0
        self._resting: dict[str, None] = {}  # The ids of in-memory work that has ended or is waiting.
        self._is_busy = False  # Whether an entry has arrived since the last check for work to write out.
        self._gathers_until = 0.0
        self._silent_at = 0.0  # When to next check for running work that has long recorded nothing.
        # The runs whose agents have had work in memory. A run is dropped when it ends.
        self._runs: set[str] = set()
        self._compact_at: float | None = None
        self._filing = asyncio.Lock()  # This lock is held while transcripts are written or removed.
        self._changing: frozenset[str] = frozenset()  # Ids being changed or removed. Requests for them wait.
        self._started_s = clock()
        # Maps each run that was unfinished at the last check to the modification time of its status file.
        self._lasting: dict[str, int] = {}
        # The service runs that `_refuse_ended` has already seen. It checks only once per run whether earlier runs have ended.
        self._services: deque[str] = deque(maxlen=PLANS_MAX)
        self._plan_labels: dict[tuple[str, tuple[int, int]], Mapping[str, str]] = {}
        self._is_closed = False
        self.has_new_call = asyncio.Event()
        if self._folder.is_dir():
            self._opened()
            self._runs = {log.work.run for log in self.table.logs.values() if lifetime.is_in_run(log.work)}
            self._compact_at = clock()  # The previous process may have left obsolete entries in the journal.

    def _opened(self) -> StateJournal:
        if self._journal is None:
            with _needing_room("the journal of steps"):
                storage = DiskStorage(self._folder, holder=self._holder)
            try:
                self._journal = StateJournal(
                    storage, self.table, form=FORM, start_task=self._start_task, takes_snapshots=False
                )
            except BaseException:
                storage.close()
                raise
            self._start_task(self._keep_filing())
        return self._journal

    def _keep(self, records: Sequence[Record], *, can_wait: bool = False) -> None:
        self._opened().append(
            *[(RECORD_KIND, encode_record(record)) for record in records], can_wait=can_wait
        )
        for record in records:
            if isinstance(record, EntryRecord):
                self._entry_bytes += len(record.entry)
                self._is_busy = True
                if record.state != "running":
                    self._resting[record.id] = None
            elif isinstance(record, OpenRecord) and lifetime.is_in_run(record.work):
                self._runs.add(record.work.run)
            self.table.apply(record)

    def keep_calls(self, records: Sequence[CallRecord]) -> None:
        """Journal records of clients' calls. They need no sync of their own, since one precedes each effect."""
        self._keep(records, can_wait=True)
        self.has_new_call.set()
        self._compact_at = (
            self._compact_at or self._clock() + COMPACT_AFTER_S
        )  # They hold the calls' arguments.

    @handles(ShardSteps.commit_steps)
    async def durable(self) -> None:
        if self._journal is not None:
            await self._journal.durable()

    async def close(self) -> None:
        self._is_closed = True
        if self._journal is not None:
            try:
                await self.file()
                await self._end_runs()
                await self._compact()
            except (OSError, AIPError) as error:  # The journal still has every record.
                self._not_filed(error)
            await self._journal.close()

    # Requests of cells ----------------------------------------------------------------------------------------------

    @handles(ShardSteps.steps)
    async def serve(self, requests: list[Request], /) -> list[Answer]:
        answers: list[Answer] = []
        size_bytes = 0
        while len(answers) < len(requests) and size_bytes < PAGE_BYTES_MAX:
            records = self._plain_entries(requests, len(answers))
            try:
                if records:
                    self._keep(records)
                    answer = _DONE
                else:
                    answer = await self._answer(requests[len(answers)], PAGE_BYTES_MAX - size_bytes)
            except AIPError as error:
                answer = Answer(error=to_record(error))
            answers += [answer] * max(1, len(records))
            size_bytes += sum(map(len, answer.entries))
        return answers

    @handles(ShardSteps.first_begun)
    async def first_begun(self, ids: list[str]) -> str:
        for id in ids:
            await self._unchanged(id)
            if id in self.table.logs or self.files.has(id):
                return id
        return ""

    @handles(ShardClient.redo)
    async def redo(self, id: str, count: int, entry: Redo, said: dict[str, str]) -> None:
        only_clients("redo work")
        await self._unchanged(id)
        filed, data = self.files.read(id), encode_entry(entry)
        if not ((log := self.table.whole(id, filed)) and log.entries[count : count + 1] == [data]):
            self._keep(self.table.decide_redo(id, count, data, filed, self._clock()))
            work = self.table.logs[id].work
            # The log could never erase a result, so it has only the digest.
            detail = {
                **said,
                "run": work.run,
                "tenant": work.tenant,
                "result": entry.result and digest_of(entry.result),
            }
            detail |= {"step": entry.number, "forgotten": len(entry.forgotten), "reads": [*entry.reads]}
            self._note("transcript.redone", id, {name: value for name, value in detail.items() if value})
        await self.durable()

    def _plain_entries(self, requests: list[Request], start: int) -> list[Record]:
        """Return journal records for a series of simple requests, beginning at `requests[start]`.

        A simple request appends a small, new entry to a transcript in memory. The series ends at the first other request. The
        caller journals all the records in one write.
        """
        records: list[Record] = []
        counts: dict[str, int] = {}
        logs, now = self.table.logs, self._clock()
        for request in islice(requests, start, None):
            if not isinstance(request, Append) or len(request.entry) > INLINE_BYTES_MAX:
                break
            id, log = request.id, logs.get(request.id)
            if log is None or log.attempt != request.attempt or id in self._changing:
                break
            if request.number != counts.get(id, log.count):
                break
            counts[id] = request.number + 1
            records.append(EntryRecord(id, request.entry, request.state, now))
        return records

    async def _answer(self, request: Request, room_bytes: int) -> Answer:
        if isinstance(request, Open | Read):
            return await self._read(request, room_bytes)
        if isinstance(request, Append):
            await self._append(request)
        elif isinstance(request, ClientCall):
            self._check(request.agent)
            self.keep_calls([request])
        elif self.table.calls.of_attempt(request.attempt):
            self.keep_calls([request])
        return _DONE

    async def _read(self, request: Open | Read, room_bytes: int) -> Answer:
        """Return the entries of a transcript that fit into `room_bytes`. `Open` first starts a new attempt."""
        # Files are small, and are read on the event loop so that no file write can come between the read and the decision.
        id = request.work.id if isinstance(request, Open) else request.id
        if isinstance(request, Open):
            if "message" in request.work.labels:
                request = Open(await self._of_message(request.work), request.first)
            await self._refuse_ended(request.work)
        await self._unchanged(id)
        filed = self.files.read(id)
        if isinstance(request, Open):
            self._check(request.work.agent)
            first = request.first if len(request.first) <= INLINE_BYTES_MAX else b""
            # The start record of a new transcript needs no fsync of its own, since it is synced with the first step.
            is_new = filed is None and id not in self.table.logs
            self._keep(self.table.decide_start(request.work, first, filed, self._clock()), can_wait=is_new)
        log = self.table.whole(id, filed)
        if log is None or (isinstance(request, Read) and log.attempt != request.attempt):
            raise Superseded(f"this attempt is superseded, since another attempt at {id} has begun")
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

    async def _refuse_ended(self, work: Work) -> None:
        """Raise `ServiceEnded` if `work` began in an earlier run of its service, and that run ended before the work finished.

        The work may continue if its transcript still exists.
        """
        if not (tombstone := lifetime.tombstone_id(work)) or self._journal is None:
            return
        # This may be the first work of a service's new run. The periodic sweep may not have noticed yet that the previous run
        # ended. So clean up after ended runs now.
        if work.run not in self._services:
            await self._end_runs()
            self._services.append(work.run)
        if self.files.has(tombstone) and not self.files.has(work.id):
            raise lifetime.ServiceEnded(
                f"cannot continue: this call of {work.capability} began in a service that has ended"
            )

    async def _of_message(self, work: Work) -> Work:
        """Return the `work` of a durable message with two things filled in: the plan's `transcripts` label, and `is_private`.

        Other work gets these from its envelope, which carries the plan's labels and the calling agents. An envelope from the
        broker carries neither.
        """
        labels = work.labels
        if lifetime.LABEL not in labels and RUN.match(work.run):
            labels = {**labels, **await self._kept_by_plan(work.run)}
        is_private = work.is_private or bool(conversation_owner(labels.get("sender", "")))
        return msgspec.structs.replace(work, labels=labels, is_private=is_private)

    async def _kept_by_plan(self, run: str) -> Mapping[str, str]:
        """Return the `transcripts` label of a run's plan as a mapping, which is empty if the plan has no such label."""
        from ..records.run_spec import spec_version

        key = run, spec_version(self._home, run)
        if (labels := self._plan_labels.get(key)) is None:
            if len(self._plan_labels) >= PLANS_MAX:
                self._plan_labels.clear()
            labels = self._plan_labels[key] = await asyncio.to_thread(_read_plan_labels, self._home, run)
        return labels

    async def _append(self, request: Append) -> None:
        id, entry = request.id, request.entry

        def decide() -> list[Record]:
            filed = None if id in self.table.logs else self.files.read(id)
            return self.table.decide_append(
                id, request.attempt, request.number, entry, request.state, filed, self._clock()
            )

        await self._unchanged(id)
        records = decide()
        if records and len(entry) > INLINE_BYTES_MAX:
            digest = digest_of(entry)
            self._keep([*records[:-1], PartRecord(id, digest)])
            # Replicas never get the file without this record, so neither this step nor those behind it wait for them.
            await self._opened().synced()
            with _needing_room(f"a step of {len(entry)} bytes"):
                entry = await asyncio.to_thread(self.files.put_large, id, digest, entry)
            await self._unchanged(id)
            log = self.table.whole(id, self.files.read(id))
            if log is None or digest not in log.parts:  # The work was removed meanwhile.
                self.files.remove_parts(id, [digest])
            records = decide()
        self._keep(records)

    async def _unchanged(self, id: str) -> None:
        while id in self._changing:
            async with self._filing:
                pass

    # Files ----------------------------------------------------------------------------------------------------------

    async def _keep_filing(self) -> None:
        failing: set[object] = set()
        while True:
            for turn in range(round(SWEEP_EVERY_S / FILE_EVERY_S)):
                await next_tick(FILE_EVERY_S)
                # Run each job even if another fails: on a full disk, writing files fails, but `sweep` must still free space.
                for work in (self._file_if_due, self._compact_if_due, *(() if turn else (self.sweep,))):
                    if self._is_closed:
                        return
                    try:
                        await work()
                    except (OSError, AIPError) as error:
                        if work not in failing:
                            self._not_filed(error)
                        failing.add(work)
                    else:
                        failing.discard(work)

    def _not_filed(self, error: Exception) -> None:
        self._note("transcript.not_filed", str(self.files.folder), {"error": str(error)[:500]})

    async def _file_if_due(self) -> None:
        is_busy, self._is_busy = self._is_busy, False
        now = self._clock()
        # The upper bound ends the batching delay if the clock was set back.
        is_gathering = now < self._gathers_until <= now + GATHER_S
        if is_busy and is_gathering and len(self._resting) < FILED_AT_ONCE_MAX:
            return
        if self._resting:
            self._gathers_until = now + GATHER_S
        await self.file()

    async def file(self) -> None:
        """Write the work that is not in progress to its transcript files, and drop it from memory."""
        async with self._filing:
            now, logs = self._clock(), self.table.logs
            if now >= self._silent_at:
                self._silent_at = now + SILENT_S / 10
                self._resting = dict.fromkeys(logs)
            candidates = (logs[id] for id in self._resting if id in logs)
            due = [log for log in candidates if log.state != "running" or log.touched_s < now - SILENT_S]
            self._resting = dict.fromkeys(log.work.id for log in due)
            for start in range(0, len(due), FILED_AT_ONCE_MAX):
                await self._file(due[start : start + FILED_AT_ONCE_MAX])

    async def _file(self, due: list[Log]) -> None:
        copies = [msgspec.structs.replace(log, entries=[*log.entries], parts=[*log.parts]) for log in due]
        damaged: dict[str, Corrupt] = {}

        def write() -> None:
            complete = []
            for log in copies:
                try:
                    complete.append(joined(self.files.read(log.work.id), log))
                except Corrupt as error:  # One damaged file must not block the other writes.
                    damaged[log.work.id] = error
                    # If `log.first` is not 0, the earlier entries were only in the damaged file. The work cannot be replayed
                    # without them. Mark the transcript as erased, which stops the work.
                    if log.first:
                        self.files.remove_parts(log.work.id, self.files.parts_on_disk(log.work.id))
                    complete.append(lifetime.erased(log, log.touched_s) if log.first else log)
            self.files.write(complete, self._clock())

        await asyncio.to_thread(write)
        for error in damaged.values():
            self._not_filed(error)
        # Keep in memory any transcript that an attempt has added to meanwhile.
        self._leave([log.work.id for log, copy in zip(due, copies, strict=True) if log == copy])

    def _leave(self, ids: Sequence[str]) -> None:
        if ids:
            size_bytes = sum(len(entry) for id in ids for entry in self.table.logs[id].entries)
            self._keep([FiledRecord(id) for id in ids])
            for id in ids:
                self._resting.pop(id, None)
            self._filed_bytes += size_bytes
            self.compact_soon()

    def compact_soon(self) -> None:
        self._compact_at = self._compact_at or self._clock() + COMPACT_AFTER_S

    async def _compact_if_due(self) -> None:
        is_wasteful = self._filed_bytes > max(COMPACT_BYTES, self._entry_bytes // 2)
        if is_wasteful or self._clock() >= (self._compact_at or float("inf")):
            await self._compact()

    async def _compact(self) -> None:
        await self._opened().compact()
        self._entry_bytes = sum(len(entry) for log in self.table.logs.values() for entry in log.entries)
        self._filed_bytes, self._compact_at = 0, None

    # Removal --------------------------------------------------------------------------------------------------------

    async def sweep(self) -> None:
        """Remove expired transcripts, and finalise those of runs that have ended."""
        await self._end_runs()
        now = self._clock()
        if now < self._started_s + SWEEP_AFTER_START_S:
            return
        index = self.files.index
        for due_s in await asyncio.to_thread(index.times):
            if due_s > now:
                break
            used = await self._all_in_use() if self._all_in_use else InUse()
            async with self._filing:
                await self._sweep(due_s, used)

    async def _sweep(self, due_s: int, used: InUse) -> None:
        lasts: dict[str, bool] = {}

        def after(log: Log) -> Log | None:
            if log.due_s != due_s:  # Keep a transcript whose expiry time has changed meanwhile.
                return log
            if used.obstacle(Ending.RETENTION, *lifetime.needed_as(log)):
                return msgspec.structs.replace(log)
            run = log.work.run
            if lifetime.is_of_task(log.work) and RUN.match(run):
                if run not in lasts:
                    lasts[run] = self._end_of(run) is None
                if lasts[run]:
                    return msgspec.structs.replace(log)
            return None

        await self._change(await asyncio.to_thread(self.files.index.ids, ALL, due_s), after)
        await asyncio.to_thread(self.files.index.drop, due_s)

    async def _end_runs(self) -> None:
        # `_runs` lists the runs that may have transcripts in memory, and the files of each are checked below. If the list is
        # long, it is cheaper to shorten it first by scanning those transcripts.
        if len(self._runs) > len(self.table.logs) // WORKS_OF_RUN:
            self._runs = {log.work.run for log in self.table.logs.values() if lifetime.is_in_run(log.work)}
        in_memory = set(self._runs)

        def ended() -> dict[str, float]:
            ends, lasting = {}, {}
            for run in filter(RUN.match, {*in_memory, *self.files.awaited_runs()}):
                changed = last_view_changed(self._home, run) if (self._home.runs / run).is_dir() else -1
                if changed != self._lasting.get(run) and (at_s := self._end_of(run)) is not None:
                    ends[run] = at_s
                else:
                    lasting[run] = changed
            self._lasting = lasting
            return ends

        for run, at_s in (await asyncio.to_thread(ended)).items():
            async with self._filing:
                await self._end_run(run, at_s)

    def _end_of(self, run: str) -> float | None:
        """Return when a run ended, or None if it has not. A run without a folder counts as having ended long ago."""
        if not (self._home.runs / run).is_dir():
            return 0.0
        try:
            view = last_view(self._home, run)
        except NotFound, ValueError:  # An unreadable view does not prove that the run has ended.
            return None
        return None if view is None or view["state"] not in ENDED else float(view["finished_at_s"] or 0.0)

    async def _end_run(self, run: str, at_s: float) -> None:
        now, kept, may_go_on = self._clock(), [], False
        with suppress(NotFound, ValueError):
            view = await asyncio.to_thread(last_view, self._home, run)
            may_go_on = view is not None and view["state"] == RunState.FAILED
            if view and (error := view.get("error")):  # A failed compensation or clean-up can be retried.
                may_go_on |= "not_undone" in error["details"]

        def after(log: Log) -> Log | None:
            if at_s and log.started_s > at_s and self._end_of(run) is None:  # A person has retried the run.
                kept.append(log.work.id)
                return log
            if not lifetime.has_ended(log) and lifetime.tombstone_id(log.work):
                self.files.write([lifetime.tombstone(log.work, now)], now)
            return lifetime.after_its_run(log, now, may_go_on)

        filed = await asyncio.to_thread(self.files.index.ids, ("awaits", run))
        in_memory = [id for id, log in self.table.logs.items() if log.work.run == run]
        if await self._change([*filed, *in_memory], after):
            await self._compact()
        if not kept:
            self.files.forget_run(run)
            if not any(log.work.run == run for log in self.table.logs.values()):
                self._runs.discard(run)

    async def erase(
        self, person: str, tenant: str | None, messages: set[str] | None = None, unindexed: Sequence[str] = ()
    ) -> int:
        """Remove a person's transcripts in the project `tenant` (None means all projects), and return how many.

        With `messages`, only those messages' transcripts are removed. `unindexed` lists more transcript ids to check, which the
        per-person index lacks.
        """
        if self._journal is None:
            return 0
        now, kept, erased = self._clock(), set(), set()

        def is_meant(log: Log) -> bool:
            is_for = messages is None or log.work.labels.get("message") in messages
            return is_for and lifetime.is_of_person(log.work, person, tenant)

        def after(log: Log) -> Log | None:
            if not is_meant(log):
                if log.work.person:
                    kept.add(log.work.id)
                return log
            erased.add(log.work.id)
            is_over = log.state == "succeeded" and log.work.id not in in_memory
            return None if is_over else lifetime.erased(log, now)

        async with self._filing:
            filed = await asyncio.to_thread(self.files.index.ids, person_key(person))
            logs = self.table.logs
            in_memory = {id for id, log in logs.items() if is_meant(log)}
            with _needing_room("the marks of erased work"):
                await self._change([*filed, *in_memory, *filter(WORK.match, unindexed)], after)
                for call in [*self.table.calls.by_id.values()] if messages is None else ():
                    work = Work(
                        id="", agent="", capability="", tenant=call.message.tenant, person=call.person
                    )
                    if lifetime.is_of_person(work, person, tenant):
                        self._keep([CallEnded(call.attempt)])
                if messages is None and self.table.spending.knows(person, tenant):
                    self._keep([UnnamedRecord(person, tenant)])
                await self._compact()
                await asyncio.to_thread(self.files.index.keep_only, person_key(person), kept)
        return len(erased)

    async def erase_ended(self, ids: Sequence[str]) -> int:
        """Erase those of the given transcripts whose work has ended, and return their number. Erased work cannot be repeated."""
        if self._journal is None:
            return 0
        now, erased = self._clock(), set()

        def after(log: Log) -> Log:
            if log.is_erased or not lifetime.has_ended(log):
                return log
            erased.add(log.work.id)
            return lifetime.erased(log, now)

        async with self._filing:
            with _needing_room("the marks of erased work"):
                await self._change([id for id in ids if WORK.match(id)], after)
                await self._compact()
        return len(erased)

    @handles(ShardClient.forget_transcripts)
    async def forget_runs(self, runs: list[str], whatever_plans_say: bool) -> None:
        if (peer := PEER.get()) is not None and peer.name != OrchestratorClient.process:
            raise SenderNotAllowed(f"{peer} may not remove the transcripts of runs")
        if self._journal is None:
            return

        def after(log: Log) -> Log | None:
            work = log.work
            # A run may have sent work to agents that do not belong to the run. Those agents may still resume unfinished work,
            # so keep its transcripts.
            is_over = lifetime.is_in_run(work) or lifetime.is_of_task(work) or log.state == "succeeded"
            is_over |= work.capability == REHEARSAL
            is_wanted = lifetime.outlasts_its_run(work) and not whatever_plans_say
            return None if work.run in runs and is_over and not is_wanted else log

        def without_original(log: Log) -> Log | None:
            original = log.work.labels.get(lifetime.ORIGINAL, "")
            is_copy = log.work.capability == REHEARSAL and WORK.match(original)
            is_orphan = is_copy and original not in self.table.logs and not self.files.has(original)
            return None if is_orphan else log

        def filed(*kinds: str) -> list[str]:
            return [id for run in runs for kind in kinds for id in self.files.index.ids((kind, run))]

        async with self._filing:
            logs = self.table.logs
            in_memory = [id for id, log in logs.items() if log.work.run in runs]
            await self._change([*await asyncio.to_thread(filed, "run", "awaits"), *in_memory], after)
            copies = [id for id, log in logs.items() if log.work.labels.get(lifetime.ORIGINAL_RUN) in runs]
            await self._change([*await asyncio.to_thread(filed, "rehearsed"), *copies], without_original)
            if self._compact_at is not None:  # The journal still holds records of removed work.
                await self._compact()

    async def _change(self, ids: Sequence[str], after: Callable[[Log], Log | None]) -> int:
        """Replace or remove transcripts, and return how many were removed. The caller must hold `_filing`.

        `after` runs in a thread. It returns a new log, None to remove the transcript, or the same log to leave it unchanged.
        """
        ids, removed = list(dict.fromkeys(ids)), 0
        for start in range(0, len(ids), FILED_AT_ONCE_MAX):
            batch = ids[start : start + FILED_AT_ONCE_MAX]
            self._changing = frozenset(batch)
            try:
                changed, gone = await asyncio.to_thread(self._change_files, batch, after)
                self._leave([id for id in (*changed, *gone) if id in self.table.logs])
            finally:
                self._changing = frozenset()
            removed += len(gone)
        return removed

    def _change_files(
        self, ids: list[str], after: Callable[[Log], Log | None]
    ) -> tuple[list[str], list[str]]:
        files, changed, gone = self.files, [], []
        for id in ids:
            try:
                log = self.table.whole(id, files.read(id))
            except Corrupt:  # Delete a damaged transcript, since it may contain the data to be erased.
                files.remove_parts(id, files.parts_on_disk(id))
                gone.append(id)
                continue
            if log is None:
                gone.append(id)  # The transcript does not exist, but a crash may have left a temporary file.
            elif log.is_erased and id in self.table.logs:
                # The process crashed after it erased the file, but before it journaled the erasure.
                changed.append(log)
            elif (new := after(log)) is not log:
                if new is None or new.is_erased:
                    files.remove_parts(id, log.parts)
                if new is None:
                    gone.append(id)
                else:
                    changed.append(new)
        files.remove(gone)  # Remove first, to free disk space for the writes.
        files.write(changed, self._clock())
        return [log.work.id for log in changed], gone


def _read_plan_labels(home: Home, run: str) -> Mapping[str, str]:
    from aip.migrations.plans import stored_plan  # Most shards never read a plan.

    from ..records.run_spec import read_spec

    try:
        spec = read_spec(home, run)
    except NotFound:
        return {}
    labels = stored_plan(spec.plan_source, spec.plan_file).labels
    return {name: value for name, value in labels.items() if name == lifetime.LABEL}


def erase_offline(home: Home, person: str, clock: Clock, unindexed: Sequence[str] = ()) -> int:
    """Erase a person's transcripts in all projects while no platform runs. Raises `JournalHeld` if one does."""

    async def erase() -> int:
        store = StepStore(
            home, "aip audit erase", clock, lambda _: None, asyncio.ensure_future, lambda *_: None
        )
        try:
            return await store.erase(person, None, None, unindexed)
        finally:
            await store.close()

    return asyncio.run(erase())


@contextmanager
def _needing_room(what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
        raise DiskFull(f"the disk has no room for {what}") from None
