"""The membership of a Raft group: majorities and membership changes.

A change of a single voter takes effect immediately. Any other change takes two steps (joint consensus): until it ends, each
decision needs a majority of both the old and the new voters. Learners receive the log but do not vote.

Source: D. Ongaro, "Consensus: Bridging Theory and Practice" (2014), chapter 4.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, IntEnum

import msgspec

from ..errors import UsageError
from .messages import NOBODY, MemberIds

Ids = frozenset[int]
NONE: Ids = frozenset()


class Step(IntEnum):
    ADD_VOTER = 0
    REMOVE = 1
    KEEP = 2  # Leaves the member's role unchanged.
    ADD_LEARNER = 3


class Transition(IntEnum):
    AUTO = 0  # Use one step if possible. Otherwise use two, and start the second automatically.
    TWO_STEPS = 1
    TWO_STEPS_ASKED = 2  # Use two steps; the application must start the second itself.


class MembersChange(msgspec.Struct, frozen=True, array_like=True):
    """A membership change. An empty change ends joint consensus."""

    steps: tuple[tuple[Step, int], ...] = ()
    transition: Transition = Transition.AUTO
    context: bytes = b""

    @property
    def ends(self) -> bool:
        return not self.steps and self.transition is Transition.AUTO

    @property
    def takes_two(self) -> bool:
        return self.transition is not Transition.AUTO or len(self.steps) > 1


_decode = msgspec.msgpack.Decoder(MembersChange).decode


def encode_change(change: MembersChange) -> bytes:
    """Encode a change as entry data. The change that ends joint consensus is empty, so size limits never reject it."""
    return b"" if change == MembersChange() else msgspec.msgpack.encode(change)


def decode_change(data: bytes) -> MembersChange:
    return _decode(data) if data else MembersChange()


class Outcome(Enum):
    OPEN = "open"
    WON = "won"
    LOST = "lost"


class Members(msgspec.Struct, frozen=True):
    voters: Ids = NONE
    outgoing: Ids = NONE  # The old voters during joint consensus.
    learners: Ids = NONE
    learners_next: Ids = NONE  # Old voters that become learners when the change ends.
    ends_by_itself: bool = False

    @classmethod
    def of(cls, ids: MemberIds) -> Members:
        return cls(
            frozenset(ids.voters),
            frozenset(ids.outgoing),
            frozenset(ids.learners),
            frozenset(ids.learners_next),
            ids.ends_by_itself,
        )

    @property
    def ids(self) -> MemberIds:
        return MemberIds(
            tuple(sorted(self.voters)),
            tuple(sorted(self.outgoing)),
            tuple(sorted(self.learners)),
            tuple(sorted(self.learners_next)),
            self.ends_by_itself,
        )

    @property
    def all_voters(self) -> Ids:
        return self.voters | self.outgoing

    @property
    def everybody(self) -> Ids:
        return self.voters | self.outgoing | self.learners

    # Quorum decisions

    def agreed(self, reached: Mapping[int, int]) -> int:
        """Return the highest number that a majority has reached. `reached` maps member ids to a number such as a log index.

        During joint consensus, both voter sets need a majority.
        """
        groups = [group for group in (self.voters, self.outgoing) if group]
        return min((_agreed(group, reached) for group in groups), default=0)

    def outcome(self, votes: Mapping[int, bool]) -> Outcome:
        """Return the result of a vote. An empty voter set counts as agreeing."""
        results = {_outcome(group, votes) for group in (self.voters, self.outgoing)}
        if Outcome.LOST in results:
            return Outcome.LOST
        return Outcome.OPEN if Outcome.OPEN in results else Outcome.WON

    # Membership changes. Each method raises `UsageError` if the change is impossible.

    def changed(self, change: MembersChange) -> Members:
        if change.ends:
            return self.end()
        if change.takes_two:
            return self.begin(change.steps, by_itself=change.transition is not Transition.TWO_STEPS_ASKED)
        return self.at_once(change.steps)

    def at_once(self, steps: Sequence[tuple[Step, int]]) -> Members:
        if self.outgoing:
            raise UsageError("another change of members is under way", hint="finish that change first")
        changed = self._with(steps)
        if len(self.voters ^ changed.voters) > 1:
            raise UsageError("several voters cannot change at once", hint="make the change in two steps")
        return changed

    def begin(self, steps: Sequence[tuple[Step, int]], *, by_itself: bool) -> Members:
        if self.outgoing:
            raise UsageError("another change of members is under way", hint="finish that change first")
        if not self.voters:
            raise UsageError(
                "cannot begin joint consensus: a group without voters must be changed in one step"
            )
        return msgspec.structs.replace(self, outgoing=self.voters, ends_by_itself=by_itself)._with(steps)

    def end(self) -> Members:
        if not self.outgoing:
            raise UsageError("cannot end joint consensus: no change of members is under way")
        return Members(voters=self.voters, learners=self.learners | self.learners_next)

    def _with(self, steps: Sequence[tuple[Step, int]]) -> Members:
        voters, learners, later = set(self.voters), set(self.learners), set(self.learners_next)
        for step, member in steps:
            if step is Step.KEEP or member == NOBODY or (step is Step.ADD_LEARNER and member in learners):
                continue
            for group in (voters, learners, later):
                group.discard(member)
            if step is Step.ADD_VOTER:
                voters.add(member)
            elif step is Step.ADD_LEARNER:
                (later if member in self.outgoing else learners).add(member)
        if not voters:
            raise UsageError("invalid membership change: no voter would be left")
        return Members(
            frozenset(voters), self.outgoing, frozenset(learners), frozenset(later), self.ends_by_itself
        )


def _agreed(group: Ids, reached: Mapping[int, int]) -> int:
    return sorted(reached.get(member, 0) for member in group)[(len(group) - 1) // 2]


def _outcome(group: Ids, votes: Mapping[int, bool]) -> Outcome:
    needed = len(group) // 2 + 1 if group else 0
    granted = sum(votes.get(member, False) for member in group)
    if granted >= needed:
        return Outcome.WON
    return Outcome.OPEN if granted + sum(id not in votes for id in group) >= needed else Outcome.LOST
