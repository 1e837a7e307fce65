"""Directed cases of a running group: its cost, its snapshots, damaged disks, and the choice of the next change of members."""

from __future__ import annotations

import asyncio
import random

import pytest
from simulation.clock import VirtualLoop
from simulation.disk import SimulatedDisk
from simulation.network import Conditions
from simulation.replica_group import COMPACTION, MemoryBlobs, SimulatedGroup
from simulation.simulate import end_tasks

from aip.consensus import repair
from aip.consensus.client import NotFetched
from aip.consensus.file_table import REMOVED, Batch, Claim, Write, checksum_of
from aip.consensus.log import LogBroken
from aip.consensus.member import OPTIONS, TICK_S
from aip.consensus.member_store import MemberStore
from aip.consensus.members import MembersChange, Step
from aip.consensus.messages import MemberIds
from aip.consensus.requests import PART_BYTES_MAX, Change, MemberReport, Transfer
from aip.errors import UsageError


class Group(SimulatedGroup):
    def __init__(self) -> None:
        self.requests = self.batches = 0
        super().__init__(random.Random(0), 3, self._count)
        self.conditions = Conditions(slow=0.0)
        self.writer = self.client()

    def _count(self, *_) -> None:
        self.requests += 1

    async def write(self, path: str, data: bytes, offset: int = 0) -> None:
        self.batches += 1
        await self.writer.request(Batch(1, self.batches, (Write(path, offset, data, checksum_of(data)),)))

    async def fetched(self, path: str) -> bytes:
        (index, table), blobs = await self.writer.read(), MemoryBlobs({}, {})
        await self.writer.fetch(index, [table.files[path]], blobs.write)
        return blobs.now[table.files[path].blob]


def in_a_group(test):
    """Run a test on a virtual clock, with a group whose leader is member 1."""

    def run() -> None:
        async def live() -> None:
            async with asyncio.timeout(120):
                group = Group()
                await group.writer.request(Claim("t", ("",)))
                await asyncio.sleep(1)
                await test(group)

        loop = VirtualLoop(random.Random(0))
        try:
            loop.run_until_complete(live())
        finally:
            end_tasks(loop)

    return run


@in_a_group
async def test_a_write_costs_one_call_and_one_fsync_on_each_member_of_a_majority(group) -> None:
    requests, syncs = group.requests, sum(disk.syncs for disk, _ in group.folders.values())
    for _ in range(100):
        await group.write("a", b"")
    assert group.requests - requests <= 260
    assert sum(disk.syncs for disk, _ in group.folders.values()) - syncs <= 260


@in_a_group
async def test_the_end_of_a_leader_needs_no_election_timer(group) -> None:
    group.stop(1)
    began = asyncio.get_running_loop().time()
    await group.write("a", b"")
    assert asyncio.get_running_loop().time() - began < TICK_S * OPTIONS.election_ticks / 4


@in_a_group
async def test_a_new_member_gets_large_files_in_parts_and_around_a_damaged_copy(group) -> None:
    large = random.Random(1).randbytes(2 * PART_BYTES_MAX + 5)
    await group.write("a", large)
    group.folders[1][1].write(1, 7, b"rot")
    group.destroy(3)
    await asyncio.sleep(10)
    assert group.is_whole
    assert group.folders[4][1].synced[1] == large == await group.fetched("a")
    for _, blobs in group.folders.values():
        blobs.write(1, 7, b"rot")
    with pytest.raises(NotFetched):
        await group.fetched("a")


@in_a_group
async def test_an_erased_file_leaves_the_disks_of_all_members(group) -> None:
    await group.write("a", b"gooseberries")
    await group.write("a", b"", REMOVED)
    await asyncio.sleep(2 * COMPACTION.every_s)
    for disk, blobs in group.folders.values():
        assert b"gooseberries" not in b"".join([*map(disk.read, disk.names()), *blobs.now.values()])


@in_a_group
async def test_a_minority_restores_nothing(group) -> None:
    group.destroy(2)
    group.destroy(3)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(group.restore(), 30)


@in_a_group
async def test_a_group_grows_and_shrinks_and_uses_no_id_twice(group) -> None:
    for group.replicas in (5, 3):
        await asyncio.sleep(8)
        assert group.is_whole
    for step in ((Step.ADD_LEARNER, 5), (Step.ADD_VOTER, 9), (Step.REMOVE, 2)):
        with pytest.raises(UsageError):
            await group.writer.request(Change(MembersChange((step,))))


def test_an_empty_folder_is_no_member() -> None:
    with pytest.raises(LogBroken):
        MemberStore(SimulatedDisk(random.Random(0)), MemoryBlobs({}, {}))


@pytest.mark.parametrize(
    ("answering", "learner_has", "unwanted", "spare", "expected"),
    [
        ((1, 2, 3), None, (), ["n"], None),
        ((1, 2), None, (), ["n"], None),
        ((1, 2), None, (3,), [], None),
        ((1,), None, (2, 3), ["n"], None),
        ((1, 2), None, (3,), ["n"], ((Step.ADD_LEARNER, 5),)),
        ((1, 2, 4), 0, (3,), ["n"], None),
        ((1, 2, 4), 500, (3,), [], ((Step.ADD_VOTER, 4), (Step.REMOVE, 3))),
        ((1, 2, 3, 4), 500, (), [], ((Step.REMOVE, 4),)),
        ((1, 3, 4), 500, (1,), [], Transfer(3)),
    ],
)
def test_a_member_is_replaced_by_a_learner_that_has_caught_up(
    answering, learner_has, unwanted, spare, expected
) -> None:
    ids = MemberIds((1, 2, 3), learners=() if learner_has is None else (4,))
    reports = {
        id: MemberReport(
            id, "leader" if id == 1 else "follower", 2, 500, 500, ids, {}, 4, {4: learner_has}, 0.0
        )
        for id in answering
    }
    found = repair.next_repair(reports, 3, {}, unwanted, spare)
    assert (found.change.steps if isinstance(found, Change) else found) == expected


def test_a_member_that_answers_and_cannot_write_stays_lost() -> None:
    def report(id: int, index: int) -> MemberReport:
        return MemberReport(id, "", 2, index, index, MemberIds((1, 2)), {1: "a", 2: "b"}, 2, {}, 0.0)

    absences = repair.Absences()
    for now_s, applied, expected in ((0, 90, {}), (1, None, {2: 0}), (5, 100, {2: 4}), (9, 105, {})):
        leader = report(1, 100 + now_s)
        absences.update({1: leader} | ({2: report(2, applied)} if applied else {}), leader, now_s)
        assert absences.lost_s(now_s) == expected
