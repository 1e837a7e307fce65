"""A home with replicas under faults drawn from a seed: the second half of `scripts/simulate consensus`.

Requests are lost, late, doubled and cut off. Members are killed, lose power with torn ends, get slow disks, lose their disks, and
are replaced. The control node loses power, or is restored elsewhere while its old incarnation goes on writing. Checked are

    C1          a restored journal is a prefix of what was written, with all that was acknowledged
    C1          each file that a restored record names is there
    C3          nothing that a superseded home writes is acknowledged
    read        a read has all that was acknowledged or read before it began; with one writer, that is linearizability
    applied     at the end all members have the same table, and intact blobs
    live        after the faults, writes are acknowledged and the group is whole
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict, deque
from functools import partial

import msgspec

from aip.consensus.file_table import checksum_of
from aip.consensus.requests import PART_BYTES_MAX, Transfer
from aip.runtime.journal.log import Journal
from aip.runtime.journal.replicated import MajorityCommit, ReplicatedJournal

from .clock import NoThreads, VirtualLoop
from .disk import SimulatedDisk
from .invariants import Checker
from .network import CALM, Conditions
from .replica_group import CONTROL, Disks, MemoryTokens, ReplicatorProcess, SimulatedGroup, watched
from .simulate import Result, end_tasks

FAULTS_S = 25.0
PATIENCE_S = 200.0
JOURNALS = ("one", "two")
FILES = "files"
ROUGH = Conditions(not_sent=0.02, lost_after=0.04, late=0.02, twice=0.04)
FAULTS = (
    "kill",
    "power",
    "blackout",
    "disk",
    "slow",
    "cut",
    "heal",
    "heal",
    "replace",
    "transfer",
    "home",
    "restore",
)


class ControlNode:
    """A home with a writer for each journal. A record is the name of a file, which was written before it."""

    def __init__(self, story: Replication, disks: Disks, tokens: MemoryTokens) -> None:
        self.disks = disks
        self.process = ReplicatorProcess(story.group, disks, tokens)
        self.is_superseded = False
        self.written = {name: _records(disks[name]) for name in JOURNALS}
        self._story = story
        for name in JOURNALS:
            watched(self.process.task(self._write(name)))

    async def _write(self, name: str) -> None:
        story, written, files = self._story, self.written[name], self.disks[FILES]
        journal = ReplicatedJournal(self.disks[name], self.process.replicas)
        commit = MajorityCommit(journal, NoThreads())
        while True:
            await asyncio.sleep(story.rng.expovariate(3.0))
            file = story.rng.randbytes(6).hex()
            files.write(file, file.encode() * (PART_BYTES_MAX // 10 if story.rng.random() < 0.002 else 1))
            files.sync_folder()
            journal.append(1, file.encode())
            written.append(file)
            if story.rng.random() < 0.1:
                story.rng.choice([journal.snapshot, journal.compact])(msgspec.msgpack.encode(written))
            if story.rng.random() < 0.6:
                was_superseded = self.is_superseded
                await commit.durable()
                story.checker.check("C3", not was_superseded, f"{file} of a superseded home was acknowledged")
                story.acknowledged[name].add(file)


def _records(disk: SimulatedDisk) -> list[str]:
    journal = Journal(disk.kill())
    snapshot = journal.newest_snapshot()
    before = [] if snapshot is None else msgspec.msgpack.decode(snapshot.state)
    return [*before, *(record.payload.decode() for record in journal.replay())]


class Replication:
    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        self.rng = random.Random(f"{seed} replication")
        self.checker = Checker(loop.time)
        self.injected: Counter[str] = Counter()
        self.acknowledged: dict[str, set[str]] = {name: set() for name in JOURNALS}
        self._earlier: list[ControlNode] = []
        self._loop = loop
        self._restoring: asyncio.Task[None] | None = None

    async def live(self) -> None:
        rng = self.rng
        group = self.group = SimulatedGroup(rng, rng.choice([3, 3, 5]), self.checker.event)
        self.home = ControlNode(self, defaultdict(partial(SimulatedDisk, rng)), MemoryTokens(rng))
        watched(asyncio.ensure_future(self._read()))
        await asyncio.sleep(rng.choice([0.5, 4.0, 4.0]))
        group.conditions = rng.choice([CALM, ROUGH])
        while self._loop.time() < FAULTS_S:
            await asyncio.sleep(rng.expovariate(0.6))
            self._inject(rng.choice(FAULTS), rng.choice(list(group.folders)))
            if self.checker.violations:
                return
        group.conditions, group.cut = CALM, set()
        for speed in group.speeds.values():
            speed.pause_s = 0.0
        try:
            async with asyncio.timeout(PATIENCE_S):
                await self._come_to_rest()
        except TimeoutError:
            self.checker.violate("live", f"no rest: {[member.report() for member in group.members.values()]}")

    def _inject(self, fault: str, id: int) -> None:
        group, rng = self.group, self.rng
        is_restoring = self._restoring is not None and not self._restoring.done()
        if fault in ("kill", "power", "blackout"):
            for one in list(group.members) if fault == "blackout" else [id]:
                group.stop(one, loses_power=fault != "kill")
                self._loop.call_later(rng.expovariate(0.5), group.start, one)
        elif fault == "disk" and group.is_whole:
            group.destroy(id)
        elif fault == "slow":
            group.speeds[id].pause_s = rng.choice([0.05, 0.5, 2.0])
        elif fault == "cut":
            others = [one for one in (CONTROL, *group.folders) if rng.random() < 0.8]
            group.cut = {(id, one) for one in others} | {(one, id) for one in others if rng.random() < 0.8}
        elif fault == "heal":
            group.cut = set()
        elif fault == "replace":
            group.unwanted.add(id)
        elif fault == "transfer":
            group.tell(id, Transfer(id))
        elif fault == "home" and not is_restoring:
            self.home.process.crash()
            self._continue(
                {name: disk.power_cut() for name, disk in self.home.disks.items()}, self.home.process.tokens
            )
        elif fault == "restore" and not is_restoring:
            watched(task := asyncio.ensure_future(self._restore()))
            self._restoring = task
        else:
            return
        self.injected[fault] += 1
        self.checker.event("fault", fault, id)

    async def _restore(self) -> None:
        disks, tokens = await self.group.restore()
        self.home.is_superseded = True
        self._continue(disks, tokens)

    def _continue(self, disks: Disks, tokens: MemoryTokens) -> None:
        """Begin a home on these disks, and check what they have."""
        self._earlier.append(self.home)
        self.home = ControlNode(self, defaultdict(partial(SimulatedDisk, self.rng), disks), tokens)
        files = self.home.disks[FILES]
        for name, found in self.home.written.items():
            lost = self.acknowledged[name] - set(found)
            self.checker.check("C1", not lost, f"journal {name} has lost {sorted(lost)}")
            is_prefix = any(one.written[name][: len(found)] == found for one in self._earlier)
            self.checker.check("C1", is_prefix, f"journal {name} has what was never written")
            missing = set(found) - {
                file for file in files.names() if files.read(file).endswith(file.encode())
            }
            self.checker.check(
                "C1", not missing, f"journal {name} names {sorted(missing)}, which are missing"
            )

    async def _read(self) -> None:
        newest = 0
        while True:
            await asyncio.sleep(self.rng.expovariate(1.0))
            before = [f"{FILES}/{file}" for files in self.acknowledged.values() for file in files]
            index, table = await self.group.client().read()
            is_fresh = index >= newest and all(path in table.files for path in before)
            self.checker.check("read", is_fresh, f"a read at {index} lacks what was there before it")
            newest = index

    async def _come_to_rest(self) -> None:
        group = self.group
        if self._restoring is not None:
            await self._restoring
        await self.home.process.replicas.majority()
        await self._restore()
        await self.home.process.replicas.majority()
        self.home.process.crash()
        # Polled: members have no event for having caught up.
        while not group.is_whole or len({one.store.applied for one in group.members.values()}) > 1:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        stores = [member.store for member in group.members.values()]
        for store in stores:
            is_intact = all(
                checksum_of(store.blobs.read(blob, 0, file.size_bytes)) == file.checksum
                for blob, file in store.table.blobs().items()
            )
            self.checker.check(
                "applied", is_intact and store.table == stores[0].table, f"m-{store.id} differs"
            )


def simulate(seed: int, *, verbose: bool = False) -> Result:
    loop = VirtualLoop(random.Random(f"{seed} loop"))
    story = Replication(seed, loop)
    checker = story.checker
    if verbose:
        checker.tail = deque()
    loop.set_exception_handler(
        lambda _, context: checker.violate("internal", f"{context['message']}: {context.get('exception')!r}")
    )
    try:
        loop.run_until_complete(story.live())
    except Exception as error:  # noqa: BLE001 - whatever the platform's code raises, it should not
        checker.violate("internal", repr(error))
    found = (list(checker.violations), list(checker.tail), checker.checked, story.injected)
    result = Result(seed, "replicas", checker.events, checker.digest, *found)
    end_tasks(loop)
    return result
