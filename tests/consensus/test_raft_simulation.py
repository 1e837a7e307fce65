"""Groups under faults drawn from seeds, and what seeds hardly find. Every mutant of the core is noticed."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import consensus_mutants as mutants
import pytest
from simulation.consensus import MemoryDisk, simulate

from aip.consensus.members import MembersChange, Step, Transition, decode_change
from aip.consensus.messages import DISK, STATE, Entry, EntryKind, Kind, MemberIds, Message
from aip.consensus.raft import Options, Raft, Role

SEEDS = 25
SEEDS_MAX = 400  # For a mutant. Where to look first: `NOTICED_AT`.
NOTICED_AT: dict[object, int] = {
    mutants.a_second_vote_in_a_term: 13,
    mutants.a_read_that_asks_nobody: 31,
    mutants.a_vote_that_is_not_written: 280,
}


def test_raft_invariants_hold_under_faults() -> None:
    injected = set()
    for seed in range(SEEDS):
        result = simulate(seed)
        assert not result.violations, (
            f"replay with scripts/simulate consensus --verbose {seed}: {result.violations}"
        )
        injected |= result.injected.keys()
    assert injected >= {"crash", "cut", "change", "transfer", "compact", "forget"}


def test_a_seed_replays_exactly() -> None:
    assert simulate(3).digest == simulate(3).digest != simulate(4).digest


@pytest.mark.nightly
@pytest.mark.parametrize(
    "mutant",
    [
        mutants.a_second_vote_in_a_term,
        mutants.a_vote_for_a_shorter_log,
        mutants.a_second_change_before_the_first_is_applied,
        mutants.an_answer_before_the_fsync,
        mutants.a_follower_that_cuts_a_good_end,
        mutants.an_empty_disk_that_votes,
        mutants.a_read_that_asks_nobody,
        mutants.a_vote_that_is_not_written,
    ],
    ids=lambda mutant: mutant.__name__,
)
def test_the_simulation_detects_each_mutant(
    mutant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    for seed in (NOTICED_AT.get(mutant, 0), *range(SEEDS_MAX)):
        if simulate(seed).violations:
            return
    raise AssertionError(f"{SEEDS_MAX} seeds did not notice")


# What seeds hardly find ---------------------------------------------------------------------------------------------------


class Trio:
    """Members that hear only what a test delivers."""

    def __init__(self, *ids: int, voters: tuple[int, ...]) -> None:
        self.disks = {id: MemoryDisk(MemberIds(voters), 1, 1) for id in ids}
        options = Options(pre_vote=False, check_quorum=False)
        self.all = {
            id: Raft(id, disk, random.Random(id), options, applied=1) for id, disk in self.disks.items()
        }
        self.messages: list[Message] = []
        self.applied: dict[int, list[Entry]] = {id: [] for id in ids}

    def settle(self, *ids: int) -> None:
        """Have these members hear each other until nothing is left to say. What goes to others is lost."""
        is_busy = True
        while is_busy:
            is_busy = False
            for id in ids:
                while self.all[id].has_ready:
                    is_busy = True
                    self.work(id)
            heard, self.messages = self.messages, []
            for message in heard:
                if message.to in ids and message.sender in ids:
                    is_busy = True
                    self.all[message.to].step(message)

    def work(self, id: int) -> None:
        ready = self.all[id].ready()
        assert not {one.to for one in ready.messages} & {DISK, STATE}
        self.disks[id].write(ready.hard_state, ready.entries, ready.snapshot)
        self.messages += ready.messages
        for entry in ready.committed:
            self.applied[id].append(entry)
            if entry.kind is EntryKind.MEMBERS:
                self.all[id].apply_change(decode_change(entry.data))
        self.all[id].advance()

    def elect(self, id: int, *others: int) -> None:
        self.all[id].campaign()
        self.settle(id, *others)


def test_an_entry_of_an_earlier_term_is_committed_only_with_one_of_this_term(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def committed_alone() -> bool:
        """Whether a leader commits the old entry before its own first one has a majority."""
        disk = MemoryDisk(MemberIds((1, 2, 3)), 1, 1)
        disk.write(None, [Entry(2, 2, data=b"old")], None)
        raft = Raft(1, disk, random.Random(0), Options(pre_vote=False, check_quorum=False), applied=1)
        raft.term = 3
        raft.campaign()
        raft.ready()
        raft.advance()
        raft.step(Message(kind=Kind.VOTED, sender=2, to=1, term=4))
        assert raft.role is Role.LEADER
        raft.ready()
        raft.advance()
        raft.step(Message(kind=Kind.APPENDED, sender=2, to=1, term=4, index=2))
        return raft.log.committed == 2

    assert not committed_alone()
    mutants.an_earlier_term_committed_by_counting(monkeypatch)
    assert committed_alone()


@pytest.mark.parametrize(
    "mutant", [mutants.half_of_a_joint_majority_commits, mutants.half_of_a_joint_majority_elects]
)
def test_joint_consensus_needs_both_majorities(
    mutant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    def decides_alone() -> bool:
        """Whether the new voters decide something before the change has ended."""
        group = Trio(1, 2, 3, 4, 5, voters=(1, 2, 3))
        group.elect(1, 2, 3)
        swap = MembersChange(
            ((Step.REMOVE, 2), (Step.REMOVE, 3), (Step.ADD_VOTER, 4), (Step.ADD_VOTER, 5)),
            Transition.TWO_STEPS_ASKED,
        )
        group.all[1].propose_change(swap)
        group.settle(1, 2, 3, 4, 5)
        assert group.all[1].members.outgoing == {1, 2, 3}
        group.all[1].propose(b"alone")
        group.settle(1, 4, 5)  # The other old voters hear nothing.
        group.elect(4, 1, 5)
        return any(b"alone" in [one.data for one in group.applied[id]] for id in (1, 4)) or (
            group.all[4].role is Role.LEADER
        )

    assert not decides_alone()
    mutant(monkeypatch)
    assert decides_alone()


def test_every_mutant_is_tried() -> None:
    source = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*_simulation.py"))
    named = [
        name for name, one in vars(mutants).items() if callable(one) and one.__module__ == mutants.__name__
    ]
    assert all(f"mutants.{name}" in source for name in named if name != "Patch")
