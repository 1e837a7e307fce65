"""The members of a group and a home's replicator on the virtual loop: the platform's own code on simulated disks and wires."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial

from aip.consensus import member_store, repair
from aip.consensus.client import GroupClient, NotFetched, reports_of, request_to
from aip.consensus.file_table import Claim, Superseded
from aip.consensus.member import Compaction, Member
from aip.consensus.member_store import FOUNDER, MemberStore
from aip.consensus.members import Step
from aip.consensus.replicator import Changed, OpenFile, Replicator
from aip.consensus.requests import UNANSWERED, Change, Ended, Request
from aip.errors import UsageError
from aip.runtime.journal.replicated import Replicas
from aip.runtime.ports import CellLost, NotSent

from .clock import SlowDisk
from .disk import SimulatedDisk
from .network import CALM, Fate, Process

CONTROL = 0  # The sender of requests that come from no member.
REPLACE_AFTER_S = 4.0
LOOK_EVERY_S = 0.3
COMPACTION = Compaction(log_bytes=8_000, every_s=5.0)  # Small, so that members often need a snapshot.

Disks = dict[str, SimulatedDisk]  # The folders of a home, by name.


class MemoryBlobs:
    """`Blobs`, of which a power cut keeps the synced bytes, and by chance more."""

    def __init__(self, now: Mapping[int, bytes], synced: Mapping[int, bytes]) -> None:
        self.now, self.synced = dict(now), dict(synced)

    def write(self, blob: int, offset: int, data: bytes) -> None:
        old = self.now.get(blob, b"")
        self.now[blob] = old[:offset].ljust(offset, b"\0") + data + old[offset + len(data) :]

    def read(self, blob: int, offset: int, size_bytes: int) -> bytes:
        return self.now.get(blob, b"")[offset : offset + size_bytes]

    def sync(self, blobs: Iterable[int]) -> None:
        self.synced |= {blob: self.now[blob] for blob in blobs}

    def remove(self, is_unused: Callable[[int], bool]) -> None:
        for blob in list(filter(is_unused, self.now)):
            del self.now[blob]
            self.synced.pop(blob, None)

    def power_cut(self, rng: random.Random) -> MemoryBlobs:
        left = self.synced | {blob: data for blob, data in self.now.items() if rng.random() < 0.3}
        return MemoryBlobs(left, left)


class SimulatedGroup:
    """Grows from its founder, and replaces lost members as the orchestrator does. Failures go to the loop's exception handler."""

    def __init__(self, rng: random.Random, replicas: int, event: Callable[..., None]) -> None:
        self.rng = rng
        self.replicas = replicas
        self.conditions = CALM
        self.cut: set[tuple[int, int]] = set()  # From whom to whom nothing arrives.
        self.unwanted: set[int] = set()
        self.folders: dict[int, tuple[SimulatedDisk, MemoryBlobs]] = {}
        self.members: dict[int, Member] = {}  # The running ones.
        self.speeds: defaultdict[int, SlowDisk] = defaultdict(SlowDisk)
        self._processes: dict[int, Process] = {}
        self._event = event
        self._keeper = Process("keeper", 0)
        self._create(FOUNDER)
        watched(self._keeper.task(self._keep()))

    def client(self) -> GroupClient:
        async def running() -> list[int]:
            return self.rng.sample(sorted(self.members), len(self.members))

        return GroupClient(partial(self.send, CONTROL), running)

    async def send(self, sender: int, to: int, payload: bytes) -> bytes:
        fate = self.conditions.fate(self.rng, frames=True)
        if fate in (Fate.LATE, Fate.TWICE):
            self._keeper.task(self._deliver_late(to, payload))
        await self._travel(sender, to)
        if fate in (Fate.NOT_SENT, Fate.LOST_BEFORE, Fate.LATE):
            raise NotSent(to)
        answer = await self._deliver(to, payload)
        await self._travel(to, sender)
        if fate is Fate.LOST_AFTER:
            raise CellLost(to)
        return answer

    async def _travel(self, sender: int, to: int) -> None:
        await asyncio.sleep(self.conditions.delay(self.rng))
        if (sender, to) in self.cut:
            await asyncio.sleep(self.rng.uniform(1.0, 10.0))  # A partition is silence first.
            raise CellLost(to)

    async def _deliver(self, to: int, payload: bytes) -> bytes:
        if to not in self.members:
            raise NotSent(to)
        self._event("request", to, len(payload))
        handling = self._processes[to].task(self.members[to].handle(payload))
        # Its caller may have left.
        handling.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([handling])
        if handling.cancelled():
            raise CellLost(to)
        return handling.result()

    async def _deliver_late(self, to: int, payload: bytes) -> None:
        await asyncio.sleep(self.rng.expovariate(1.0))
        with suppress(*UNANSWERED, Superseded, UsageError, NotFetched):
            await self._deliver(to, payload)

    def tell(self, to: int, request: Request) -> None:
        async def send() -> None:
            with suppress(*UNANSWERED):
                await request_to(partial(self.send, CONTROL), to, request)

        self._keeper.task(send())

    # Members

    def _create(self, id: int) -> None:
        disk = SimulatedDisk(self.rng)
        member_store.create(disk, id, f"node-{id}")
        self.folders[id] = disk, MemoryBlobs({}, {})
        self.start(id)

    def start(self, id: int) -> None:
        if id in self.members or id not in self.folders:
            return
        process = self._processes[id] = Process(f"m-{id}", 0)

        async def send(to: int, payload: bytes) -> bytes:
            if not process.alive:
                raise NotSent(to)
            return await self.send(id, to, payload)

        member = Member(MemberStore(*self.folders[id]), send, self.rng, self.speeds[id], COMPACTION)
        self.members[id] = member
        watched(process.task(member.run()))

    def stop(self, id: int, *, loses_power: bool = False) -> None:
        if self.members.pop(id, None) is None:
            return
        self._processes.pop(id).crash()
        disk, blobs = self.folders[id]
        if loses_power:
            self.folders[id] = disk.power_cut(), blobs.power_cut(self.rng)
            return
        self.folders[id] = disk.kill(), MemoryBlobs(blobs.now, blobs.synced)
        for other in self.members:
            self.tell(other, Ended(id))

    def destroy(self, id: int) -> None:
        self.stop(id, loses_power=True)
        del self.folders[id]

    @property
    def is_whole(self) -> bool:
        """Whether all members run, and agree that they are the voters."""
        known = [member.raft.members for member in self.members.values()]
        ids = self.folders.keys()
        return len(known) == self.replicas and all(one.voters == one.everybody == ids for one in known)

    async def _keep(self) -> None:
        loop, transport = asyncio.get_running_loop(), partial(self.send, CONTROL)
        absences = repair.Absences()
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            reports = await reports_of(transport, list(self.members))
            if (leader := repair.leader_of(reports)) is None:
                continue
            absences.update(reports, leader, loop.time())
            lost_s = absences.lost_s(loop.time())
            unwanted = self.unwanted | {id for id in lost_s if lost_s[id] > REPLACE_AFTER_S}
            for id in [id for id in self.folders if repair.is_removed(id, reports)]:
                self.destroy(id)
            if (request := repair.next_repair(reports, self.replicas, lost_s, unwanted, ["spare"])) is None:
                continue
            with suppress(*UNANSWERED, UsageError):
                await request_to(transport, leader.id, request)
                self._event("repaired", request)
                if isinstance(request, Change) and request.change.steps[0][0] is Step.ADD_LEARNER:
                    self._create(request.change.steps[0][1])

    async def restore(self) -> tuple[Disks, MemoryTokens]:
        """A new home from the replicas, as `aip up --restore` makes it. Waits for a majority."""
        client = self.client()
        while True:
            with suppress(Superseded, NotFetched):
                tokens = MemoryTokens(self.rng, (await client.read())[1].token)
                await client.request(tokens.next_claim())
                index, table = await client.read()
                blobs = MemoryBlobs({}, {})
                await client.fetch(index, table.files.values(), blobs.write)
                break
        disks: Disks = defaultdict(partial(SimulatedDisk, self.rng))
        for path, file in table.files.items():
            folder, name = path.split("/")
            disks[folder].write(name, blobs.read(file.blob, 0, file.size_bytes))
            disks[folder].sync_folder()
        return disks, tokens


class MemoryTokens:
    def __init__(self, rng: random.Random, token: str = "") -> None:
        self._rng = rng
        self._tokens: tuple[str, ...] = (token,)

    def next_claim(self) -> Claim:
        claim = Claim(self._rng.randbytes(8).hex(), self._tokens)
        self._tokens += (claim.token,)
        return claim

    def claimed(self, claim: Claim) -> None:
        self._tokens = (claim.token,)


class DiskFiles:
    """The `Source` of simulated disks, which finds changes by comparing."""

    def __init__(self, disks: Disks) -> None:
        self._disks = disks
        self._seen: dict[str, bytes | None] = {}
        self._operations: list[tuple[SimulatedDisk, int]] = []  # Their counts when `_seen` was read.

    def begin(self, known: Collection[str]) -> None:
        self._seen = dict.fromkeys(known)

    def changes(self, *, settling: bool = False) -> Mapping[str, Changed]:
        operations = [(disk, disk.operations) for disk in self._disks.values()]
        if operations == self._operations:
            return {}
        now = {
            f"{folder}/{name}": disk.read(name)
            for folder, disk in self._disks.items()
            for name in disk.names()
        }
        found = dict.fromkeys([path for path in self._seen if path not in now], Changed.ANYHOW)
        for path, data in now.items():
            if data != (before := self._seen.get(path)):
                found[path] = Changed.GROWN if before and data.startswith(before) else Changed.ANYHOW
        if settling and Changed.ANYHOW not in found.values():
            return {}
        self._seen, self._operations = dict(now), operations
        return found

    @contextmanager
    def open(self, path: str) -> Iterator[OpenFile | None]:
        folder, name = path.split("/")
        if name not in self._disks[folder].names():
            yield None
            return
        data = self._disks[folder].read(name)
        yield OpenFile(len(data), 0, lambda size_bytes, offset: data[offset : offset + size_bytes])


class ReplicatorProcess(Process):
    """The replicator of a home, with the `Replicas` of its writers."""

    def __init__(self, group: SimulatedGroup, disks: Disks, tokens: MemoryTokens) -> None:
        super().__init__("replicator", 0)
        self.tokens = tokens
        self._replicator = Replicator(DiskFiles(disks), tokens, group.client())
        self.replicas = Replicas(self._replicator.flush)
        watched(self.task(self._run()))

    async def _run(self) -> None:
        with suppress(Superseded):  # Its writers wait for ever.
            await self._replicator.run()


def watched(task: asyncio.Task[None]) -> None:
    """Report the failure of a task at once, not when it is collected."""
    task.add_done_callback(lambda done: done.cancelled() or done.result())
