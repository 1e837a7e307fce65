"""A running Raft member: connects the Raft core to its disk, its clock and the other members, and handles requests.

It uses the time of its event loop, so the same code runs in a Ray actor and in the simulator.

Guarantees
  - A write request (`Claim` or `Batch`) is answered once a majority has synced it, in a group of at least `VOTERS_MIN` voters.
  - Votes and acknowledgements are sent after the fsync. Heartbeats do not wait for the disk.
  - At most one `Deliver` request to each member is in flight. Raft messages queued meanwhile are sent together in the next.
  - Any failure of the disk stops the member: `run` raises it, and no request is answered any more.
  - The bytes of a removed file are deleted from the disk at the next snapshot.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from ..errors import AIPError, UsageError
from ..runtime.journal.log import GroupCommit
from .client import NotFetched, fetch, request_to
from .file_table import Batch, Claim, File, OutOfStep, Superseded, decode_table
from .member_store import MemberStore
from .members import MembersChange, Step, decode_change, encode_change
from .messages import DISK, NOBODY, STATE, Entry, EntryKind, HardState, Kind, Message, Snapshot
from .progress import Flow
from .raft import NoMember, NotProposed, Options, Raft, Role
from .repair import VOTERS_MIN
from .requests import (
    UNANSWERED,
    Change,
    Deliver,
    Ended,
    Fetch,
    Install,
    MemberReport,
    NotNow,
    Read,
    ReportRequest,
    Transfer,
    Transport,
    decode_request,
    encode,
    member_name,
)

TICK_S = 0.25
# An election starts after 1.5 to 3 s without word from the leader. If the leader's process exits, one starts at once instead.
OPTIONS = Options(election_ticks=6, writes_later=True, forwards_proposals=False, sent_bytes_max=4 * 2**20)
TURN_S = 0.04  # After the leader exits, members start elections this far apart, to avoid a split vote.
TURNS = 5
# The leader delays entries by this long if the follower is not needed for a majority. The delay batches more entries into one
# request. A request costs about the same, however many entries it carries.
SPARE_AFTER_S = 0.02
# The timeout of a snapshot install. A retry skips the files that have already arrived.
INSTALL_WITHIN_S = 60.0
FETCHED_AGO_S = 5.0  # Compaction waits this long after a `Fetch`, so that a lagging member can catch up.
# Log compaction is postponed while a lagging member fetches files. It goes ahead anyway once the log reaches this multiple of
# `Compaction.log_bytes`.
LOG_SNAPSHOTS_MAX = 8

_messages = msgspec.msgpack.Decoder(list[Message])


@dataclass(frozen=True, slots=True)
class Compaction:
    """The snapshot thresholds: a snapshot is taken after `log_bytes` of log, or `every_s` after the previous snapshot."""

    log_bytes: int = 32 * 2**20
    every_s: float = 60.0


class Member:
    def __init__(
        self,
        store: MemberStore,
        transport: Transport,
        rng: random.Random,
        executor: Executor,
        compaction: Compaction | None = None,
        stopwatch: Callable[[], float] | None = None,
    ) -> None:
        """`stopwatch` measures fsyncs and calls if the event loop's clock is too coarse for them."""
        self.id = store.id
        self.store = store
        self.raft = Raft(store.id, store, rng, OPTIONS, applied=store.applied)
        self._transport = transport
        self._executor = executor
        self._compaction = compaction or Compaction()
        self._commit = GroupCommit(store.journal, executor)
        self._loop = asyncio.get_running_loop()
        self._stopwatch = stopwatch or self._loop.time
        self._failed: asyncio.Future[None] = self._loop.create_future()
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._outboxes: defaultdict[int, list[Message]] = defaultdict(list)
        self._sending: set[int] = set()  # The members with a `Deliver` in flight.
        self._round_trip_s: dict[int, float] = {}  # The latest `Deliver` round trip per member.
        # The members whose `Deliver` request is being handled. Messages queued for them are sent in the response.
        self._answering: list[int] = []
        # Raft responses that must wait for an fsync, as (journal index, messages). The messages are sent once that index is
        # durable.
        self._promises: deque[tuple[int, Sequence[Message]]] = deque()
        self._promises_sent = asyncio.Event()
        self._promises_sent.set()
        self._must_sync = 0  # The index of the last journal record with an entry or a vote.
        self._sync_s = 0.0
        self._proposals: dict[int, tuple[bytes, asyncio.Future[bytes]]] = {}  # Pending entries by log index.
        self._reads: dict[bytes, asyncio.Future[bytes]] = {}
        self._reads_asked = 0
        self._confirmed_reads: deque[tuple[int, bytes]] = deque()
        self._blobs_held = asyncio.Lock()  # Held while a snapshot is taken or installed.
        self._arrived: dict[int, File] = {}  # Files already fetched by an interrupted snapshot install.
        self._fetched_at = -FETCHED_AGO_S

    async def run(self) -> None:
        """Run the member until cancelled. Raises the error that stopped it, if any."""
        self._task(self._tick())
        self._task(self._compact())
        try:
            await self._failed
        finally:
            for task in list(self._tasks):
                task.cancel()

    def _task(self, work: Coroutine[Any, Any, None]) -> None:
        def done(task: asyncio.Task[None]) -> None:
            del self._tasks[task]
            if not task.cancelled() and (error := task.exception()) and not self._failed.done():
                self._failed.set_exception(error)

        task = asyncio.ensure_future(work)
        self._tasks[task] = None
        task.add_done_callback(done)

    async def _tick(self) -> None:
        while True:
            with self._core() as raft:
                raft.tick()
                if raft.role is Role.FOLLOWER and raft.members.all_voters == {self.id}:
                    raft.campaign()
            await asyncio.sleep(TICK_S)

    # Requests -------------------------------------------------------------------------------------------------------

    async def handle(self, payload: bytes) -> bytes:
        """Handle an encoded request (see `requests.py`) and return the encoded response."""
        match request := decode_request(payload):
            case Deliver():
                return encode(await self._receive(request))
            case Claim() | Batch():
                if len(self.raft.members.voters) < VOTERS_MIN:
                    raise self._not_now("cannot accept writes: its group has too few voters yet")
                if isinstance(request, Batch) and not self.store.table.is_new(request):
                    return b""
                return await self._propose(payload, lambda: self.raft.propose(payload))
            case Change(change=change):
                return await self._propose(encode_change(change), lambda: self.raft.propose_change(change))
            case Read():
                return await self._read()
            case Fetch():
                if self.store.applied < request.index:
                    raise self._not_now("has not yet applied the requested log index")
                self._fetched_at = self._loop.time()
                return encode([self.store.blobs.read(*span) for span in request.ranges])
            case ReportRequest():
                return encode(self.report())
            case Install():
                await self._install(request.message)
            case Transfer():
                with self._core() as raft:
                    raft.transfer(request.to)
            case Ended():
                self._task(self._succeed(request.member))
        return b""

    def report(self) -> MemberReport:
        raft, table = self.raft, self.store.table
        return MemberReport(
            self.id,
            raft.role.value,
            raft.term,
            raft.log.committed,
            self.store.applied,
            raft.members.ids,
            table.nodes,
            table.last_member,
            {member: peer.match for member, peer in raft.progress.items() if raft.role is Role.LEADER},
            self._sync_s,
        )

    def _not_now(self, why: str) -> NotNow:
        return NotNow(f"{member_name(self.id)} {why}", leader=self.raft.leader)

    async def _propose(self, data: bytes, propose: Callable[[], None]) -> bytes:
        answer: asyncio.Future[bytes] = self._loop.create_future()
        with self._core() as raft:
            try:
                propose()
            except NotProposed:
                answer.set_exception(self._not_now("takes no entries now"))
            else:
                self._proposals[raft.log.last] = data, answer
        return await answer

    async def _read(self) -> bytes:
        if self.raft.role is not Role.LEADER:
            raise self._not_now("is not the Raft leader")
        self._reads_asked += 1
        context = b"%d" % self._reads_asked
        answer: asyncio.Future[bytes] = self._loop.create_future()
        self._reads[context] = answer
        with self._core() as raft:
            raft.read(context)
        return await answer

    async def _succeed(self, ended: int) -> None:
        """Start an election at once, without waiting for the election timer. `ended` is the leader, whose process has exited."""
        others = sorted(self.raft.members.voters - {ended})
        first_term = term = self.raft.term
        for turn, candidate in enumerate(others * TURNS):
            with self._core() as raft:
                # Forget the dead leader again in each round, since a late message from it makes this member follow it again.
                if raft.leader == ended and raft.term == first_term:
                    raft.forget_leader()
                if raft.leader == NOBODY and candidate == self.id and raft.term == term:
                    raft.campaign()
            if raft.leader != NOBODY:
                return
            term = raft.term  # If the term rises during the sleep, an election is already in progress.
            await asyncio.sleep(TURN_S * (1 + turn / 4))

    # Processing the output of the Raft core ------ -------------------------------------------------------------------

    @contextmanager
    def _core(self) -> Iterator[Raft]:
        """Yield the Raft core. After the block, carry out the core's requests: write to disk, send messages and apply entries."""
        if self._failed.done():
            raise self._not_now("has stopped, and accepts no more requests")
        try:
            yield self.raft
            while self.raft.has_ready:
                self._carry_out()
        except Exception as error:
            self._failed.set_exception(error)
            raise self._not_now("has failed with an error, and is stopping") from error

    def _carry_out(self) -> None:
        ready = self.raft.ready()
        if ready.role is not None:
            self._refuse_waiting()
        for message in ready.messages:
            if message.to == DISK:
                self._write(message, must_sync=ready.must_sync)
            elif message.to == STATE:
                for entry in message.entries:
                    self._apply(entry)
                self._step(message.answers)
            else:
                self._post(message)
        self._confirmed_reads += ready.reads
        while self._confirmed_reads and self._confirmed_reads[0][0] <= self.store.applied:
            answer = self._reads.pop(self._confirmed_reads.popleft()[1], None)
            _settle(answer, encode((self.store.applied, self.store.table)))

    def _refuse_waiting(self) -> None:
        """Fail the pending requests so that clients retry at the next leader. Their entries may still be committed."""
        waiting = [*(answer for _, answer in self._proposals.values()), *self._reads.values()]
        self._proposals, self._reads = {}, {}
        for answer in waiting:
            _settle(answer, self._not_now("no longer leads"))

    def _step(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if message.to != self.id:
                self._post(message)
            else:
                with suppress(NoMember):  # Ignore a late response from a removed member.
                    self.raft.step(message)

    def _write(self, write: Message, *, must_sync: bool) -> None:
        hard = HardState(write.term, write.vote, write.commit)
        self.store.write(None if hard == HardState() else hard, write.entries, write.snapshot)
        if must_sync:
            self._must_sync = self.store.journal.last_index
        if write.answers:
            self._promises.append((self._must_sync, write.answers))
            if self._promises_sent.is_set():
                self._promises_sent.clear()
                self._task(self._send_promises())

    async def _send_promises(self) -> None:
        while self._promises:
            record, answers = self._promises.popleft()
            if record > self.store.journal.durable_index:
                began_s = self._stopwatch()
                await self._commit.durable(record)
                self._sync_s = self._stopwatch() - began_s
            with self._core():
                self._step(answers)
        self._promises_sent.set()

    def _apply(self, entry: Entry) -> None:
        table = self.store.table
        outcome: bytes | AIPError = b""
        try:
            if entry.kind is EntryKind.MEMBERS:
                self._change_members(decode_change(entry.data))
            elif entry.data:
                match request := decode_request(entry.data):
                    case Claim():
                        outcome = encode(table.claim(request))
                    case Batch():
                        table.write(request, self.store.write_blob)
        except (Superseded, OutOfStep, UsageError) as refusal:  # Every member refuses this entry too.
            outcome = refusal
        self.store.applied = entry.index
        self._arrived.clear()
        proposed, answer = self._proposals.pop(entry.index, (entry.data, None))
        _settle(answer, outcome if proposed == entry.data else self._not_now("is changing the members"))

    def _change_members(self, change: MembersChange) -> None:
        """Apply a membership change. Raises `UsageError` if it was based on an outdated view of the group."""
        table, before = self.store.table, self.raft.members
        for step, id in change.steps:
            if step is Step.ADD_LEARNER and id <= table.last_member:
                raise UsageError(f"cannot add the member {member_name(id)}: its id has been used before")
            if step is Step.ADD_VOTER and id not in before.learners:
                raise UsageError(f"cannot promote {member_name(id)} to voter: it is not a learner")
        if len(before.changed(change).voters) < min(VOTERS_MIN, len(before.voters)):
            raise UsageError(f"a group must keep at least {VOTERS_MIN} voters")
        members = self.raft.apply_change(change)
        self.store.members = members.ids
        table.nodes = {id: table.nodes.get(id, change.context.decode()) for id in sorted(members.everybody)}
        table.last_member = max(table.last_member, *members.everybody)

    # Other members --------------------------------------------------------------------------------------------------

    def _post(self, message: Message) -> None:
        if message.kind is Kind.SNAPSHOT:
            self._task(self._send_snapshot(message))
            return
        self._outboxes[message.to].append(message)
        if message.to not in self._sending and self._is_due(message.to):
            self._sending.add(message.to)
            self._task(self._send(message.to))

    def _is_due(self, to: int) -> bool:
        """Return whether the queued messages for the member `to` must be sent now.

        A message that only updates the commit index is not urgent, and waits for the next entry or heartbeat.
        """
        peer = self.raft.progress.get(to)
        is_following = peer is not None and peer.flow is Flow.REPLICATE
        return to not in self._answering and any(
            message.entries or message.kind is not Kind.APPEND or not is_following
            for message in self._outboxes[to]
        )

    def _is_spare(self, to: int) -> bool:
        """Return whether this leader can commit entries without the follower `to`.

        Followers are ranked by how much of the log they have, and then by response time. A follower is spare if the leader and
        the better followers already form a majority.
        """
        raft = self.raft
        if raft.role is not Role.LEADER:
            return False
        followers = sorted(
            raft.members.voters - {self.id},
            key=lambda member: (-raft.progress[member].match, self._round_trip_s.get(member, 0.0)),
        )
        return to in followers[len(raft.members.voters) // 2 :] and raft.progress[to].flow is Flow.REPLICATE

    async def _send(self, to: int) -> None:
        while self._is_due(to):
            if self._is_spare(to):
                await asyncio.sleep(SPARE_AFTER_S)
            began_s = self._stopwatch()
            try:
                answer = await request_to(self._transport, to, Deliver(self.id, self._outboxes.pop(to, [])))
            except UNANSWERED:
                self._outboxes.pop(to, None)
                with self._core() as raft:
                    raft.unreachable(to)
            else:
                self._round_trip_s[to] = self._stopwatch() - began_s
                with self._core():
                    self._step(_messages.decode(answer))
        self._sending.discard(to)

    async def _receive(self, request: Deliver) -> list[Message]:
        self._answering.append(request.sender)
        try:
            with self._core():
                self._step(request.messages)
            # After a slow fsync, the Raft replies go out in a later request instead.
            with suppress(TimeoutError):
                async with asyncio.timeout(TICK_S):
                    await self._promises_sent.wait()
        finally:
            self._answering.remove(request.sender)
        return self._outboxes.pop(request.sender, [])

    # Snapshots ------------------------------------------------------------------------------------------------------

    async def _send_snapshot(self, message: Message) -> None:
        is_there = False
        with suppress(*UNANSWERED, NotFetched):  # If sending fails, Raft retries after the next heartbeat.
            await request_to(self._transport, message.to, Install(message), INSTALL_WITHIN_S)
            is_there = True
        with self._core() as raft:
            raft.snapshot_sent(message.to, is_there=is_there)

    async def _install(self, message: Message) -> None:
        """Fetch and sync the blobs of a snapshot before passing the snapshot to the Raft core."""
        if self._blobs_held.locked() or message.snapshot is None:
            raise self._not_now("cannot install the snapshot: it is busy with another snapshot")
        async with self._blobs_held:
            if message.snapshot.index > self.raft.log.committed:
                try:
                    await self._fetch_blobs(message.sender, message.snapshot)
                except OSError as error:
                    with self._core():
                        raise error
            with self._core() as raft:
                raft.step(message)

    async def _fetch_blobs(self, sender: int, snapshot: Snapshot) -> None:
        store, table = self.store, decode_table(snapshot.state)
        applied, visible = store.applied, set(table.files.values())

        def check_unchanged() -> None:
            # Abort the snapshot install if log entries were applied meanwhile, since they write to the same blobs.
            if store.applied != applied:
                raise self._not_now("aborted the snapshot install: it is catching up from the log")

        def write(blob: int, offset: int, data: bytes) -> None:
            check_unchanged()
            store.write_blob(blob, offset, data)

        def on_whole(file: File) -> None:
            # Remember the file, so that a retried snapshot install need not fetch it again. Skip a file that is still being
            # written, because it may differ in the next snapshot.
            if file in visible:
                self._arrived[file.blob] = file

        present = {file.blob: file for file in store.table.files.values()} | self._arrived
        spans = [(present.get(blob, File()), file) for blob, file in table.blobs().items()]
        sources = [sender, *(voter for voter in snapshot.members.voters if voter not in (sender, self.id))]
        await fetch(self._transport, sources, snapshot.index, spans, write, on_whole)
        await self._loop.run_in_executor(self._executor, store.blobs.sync, store.take_unsynced())
        check_unchanged()

    async def _compact(self) -> None:
        store, limits = self.store, self._compaction
        last_s, last_index = self._loop.time(), 0
        while True:
            await asyncio.sleep(TICK_S)
            now = self._loop.time()
            is_due = store.log_bytes >= limits.log_bytes or now - last_s >= limits.every_s
            if now - self._fetched_at < FETCHED_AGO_S:
                is_due = store.log_bytes >= LOG_SNAPSHOTS_MAX * limits.log_bytes
            if is_due and store.applied > last_index:
                async with self._blobs_held:
                    last_s, last_index = now, store.applied
                    await self._take_snapshot()

    async def _take_snapshot(self) -> None:
        store = self.store
        snapshot, used, last_blob = store.snapshot(), store.table.blobs(), store.table.last_blob

        def is_unused(blob: int) -> bool:
            return blob <= last_blob and blob not in used

        unsynced = [blob for blob in store.take_unsynced() if not is_unused(blob)]
        await self._loop.run_in_executor(self._executor, store.blobs.sync, unsynced)
        store.compact(snapshot)
        await self._loop.run_in_executor(self._executor, store.blobs.remove, is_unused)


def _settle(answer: asyncio.Future[bytes] | None, outcome: bytes | AIPError) -> None:
    if answer is None or answer.done():
        return
    if isinstance(outcome, AIPError):
        answer.set_exception(outcome)
    else:
        answer.set_result(outcome)
