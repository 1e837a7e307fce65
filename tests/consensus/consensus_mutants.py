"""Faults in Raft and in the replication around it, each of which breaks a promise. Tests must notice every one."""

from __future__ import annotations

import msgspec
import pytest
from simulation.consensus import Member, MemoryDisk

from aip.consensus import members, raft
from aip.consensus.file_table import FileTable
from aip.consensus.log import Log
from aip.consensus.member import Member as RunningMember
from aip.consensus.member_store import MemberStore
from aip.consensus.members import Members, Outcome
from aip.consensus.messages import NOBODY, Kind, MemberIds, Message
from aip.consensus.raft import Raft
from aip.runtime.journal.replicated import MajorityCommit

Patch = pytest.MonkeyPatch


def a_second_vote_in_a_term(patch: Patch) -> None:
    vote = Raft._on_vote

    def forgetful(self: Raft, message: Message) -> None:
        self.vote = self.leader = NOBODY
        vote(self, message)

    patch.setitem(raft._COMMON, Kind.VOTE, forgetful)


def a_vote_for_a_shorter_log(patch: Patch) -> None:
    patch.setattr(Log, "is_newer", lambda *_: False)


def an_earlier_term_committed_by_counting(patch: Patch) -> None:
    def commit(self: Raft) -> bool:
        index = self.members.agreed({one: known.match for one, known in self.progress.items()})
        is_more = index > self.log.committed
        self.log.commit(max(index, self.log.committed))
        return is_more

    patch.setattr(Raft, "_commit", commit)


def half_of_a_joint_majority_commits(patch: Patch) -> None:
    patch.setattr(Members, "agreed", lambda self, reached: members._agreed(self.voters, reached))


def half_of_a_joint_majority_elects(patch: Patch) -> None:
    def outcome(self: Members, votes: dict[int, bool]) -> Outcome:
        return members._outcome(self.voters, votes)

    patch.setattr(Members, "outcome", outcome)


def a_second_change_before_the_first_is_applied(patch: Patch) -> None:
    patch.setattr(Raft, "_may_change", lambda self, change: bool(self.members.outgoing) == (not change.steps))


def an_answer_before_the_fsync(patch: Patch) -> None:
    patch.setattr(MemoryDisk, "sync", lambda self: None)


def a_follower_that_cuts_a_good_end(patch: Patch) -> None:
    take = Log.take

    def cut(self: Log, index: int, term: int, entries: tuple[raft.Entry, ...], commit: int) -> int | None:
        if entries and self.has(index, term) and entries[0].index > self.committed:
            self.append(entries)
        return take(self, index, term, entries, commit)

    patch.setattr(Log, "take", cut)


def an_empty_disk_that_votes(patch: Patch) -> None:
    crash = Member.crash

    def lose(self: Member) -> None:
        crash(self)
        empty = MemoryDisk(MemberIds((1, 2, 3)), 1, 1)
        self.disk.now = self.disk.safe = empty.now

    patch.setattr(Member, "crash", lose)


def a_read_that_asks_nobody(patch: Patch) -> None:
    def read(self: Raft, message: Message) -> None:
        self._answer_read(message, self.log.committed)

    patch.setattr(Raft, "_begin_read", read)


def a_vote_that_is_not_written(patch: Patch) -> None:
    state = Raft.hard_state.fget
    assert state is not None
    patch.setattr(
        Raft, "hard_state", property(lambda self: msgspec.structs.replace(state(self), vote=NOBODY))
    )


# Around the core


def a_member_that_answers_before_its_fsync(patch: Patch) -> None:
    write = RunningMember._write
    patch.setattr(
        RunningMember, "_write", lambda self, message, must_sync: write(self, message, must_sync=False)
    )


def a_snapshot_before_its_blobs_are_synced(patch: Patch) -> None:
    patch.setattr(MemberStore, "take_unsynced", lambda self: set())


def durable_on_the_local_disk_alone(patch: Patch) -> None:
    patch.setattr(MajorityCommit, "durable", MajorityCommit.synced)


def an_older_writer_let_in(patch: Patch) -> None:
    patch.setattr(
        FileTable, "is_new", lambda self, batch: batch.term < self.term or batch.number > self.batches
    )


def a_repeat_applied_twice(patch: Patch) -> None:
    is_new = FileTable.is_new
    patch.setattr(FileTable, "is_new", lambda self, batch: is_new(self, batch) or True)


def a_restore_from_a_minority(patch: Patch) -> None:
    """Any member gives its own table, without asking the others."""

    async def read(self: RunningMember) -> bytes:
        return msgspec.msgpack.encode((self.store.applied, self.store.table))

    patch.setattr(RunningMember, "_read", read)
