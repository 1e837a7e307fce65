"""Keeps a group at its size: decides from the members' reports which one is added, promoted or removed next. Pure.

A new member begins as a learner on a node that has none. When it has caught up it becomes a voter, in one joint change with the
removal of the member whose place it takes. So a group never has fewer voters than before, and a change is only proposed if the
members that answer are a majority both before and after it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from .members import Members, MembersChange, Outcome, Step
from .raft import Role
from .requests import Change, MemberReport, Transfer

VOTERS_MIN = 3  # A group grows from one member, and promises nothing until it can lose one.
CAUGHT_UP_ENTRIES = 100  # Under load a follower is always a few behind.
LEARNER_LOST_S = 30.0  # Longer than the start of its process.


def newest_of(reports: Mapping[int, MemberReport]) -> MemberReport | None:
    """The report that knows the members best."""
    return leader_of(reports) or max(reports.values(), key=lambda report: report.applied, default=None)


def leader_of(reports: Mapping[int, MemberReport]) -> MemberReport | None:
    """The report of the leader, if a majority answers."""
    leaders = (report for report in reports.values() if report.role == Role.LEADER.value)
    leader = max(leaders, key=lambda report: report.term, default=None)
    return leader if leader is not None and is_majority(Members.of(leader.members), reports) else None


def is_majority(members: Members, present: Collection[int]) -> bool:
    return bool(members.voters) and members.outcome(dict.fromkeys(present, True)) is Outcome.WON


def has_caught_up(id: int, leader: MemberReport) -> bool:
    return leader.matched[id] >= max(1, leader.committed - CAUGHT_UP_ENTRIES)


class Absences:
    """The time for which members have been of no use.

    A voter is back when its log grows again. An answer is not enough: a member whose disk is full answers after each restart.
    """

    def __init__(self) -> None:
        self._since: dict[int, tuple[float, int]] = {}  # With the index that was committed then.

    def update(self, reports: Mapping[int, MemberReport], newest: MemberReport, now_s: float) -> None:
        def is_back(id: int, committed: int) -> bool:
            has_grown = id in reports and reports[id].applied >= min(committed + 1, newest.committed)
            return id in reports and (has_grown or id not in self._since or id in newest.members.learners)

        since = {id: self._since.get(id, (now_s, newest.committed)) for id in newest.nodes}
        self._since = {id: one for id, one in since.items() if not is_back(id, one[1])}

    def lost_s(self, now_s: float) -> dict[int, float]:
        return {id: now_s - at_s for id, (at_s, _) in self._since.items()}


def next_repair(
    reports: Mapping[int, MemberReport],
    replicas: int,
    lost_s: Mapping[int, float],
    unwanted: Collection[int],
    spare_nodes: Sequence[str],
) -> Change | Transfer | None:
    """The next request for the leader. `lost_s` is that of `Absences`; `unwanted` voters are replaced."""
    leader = leader_of(reports)
    if leader is None or leader.members.outgoing:
        return None
    members = Members.of(leader.members)
    # The first one is missed least.
    voters = sorted(members.voters, key=lambda id: (id not in unwanted, id in reports, id == leader.id, -id))
    is_short = len(voters) < replicas
    needs_one = is_short or (len(voters) == replicas and voters[0] in unwanted)
    learner = min(members.learners, default=0)
    if learner and (not needs_one or lost_s.get(learner, 0.0) >= LEARNER_LOST_S):
        return Change(MembersChange(((Step.REMOVE, learner),)))
    if needs_one and not learner and spare_nodes:
        new = (Step.ADD_LEARNER, leader.last_member + 1)
        return Change(MembersChange((new,), context=spare_nodes[0].encode()))
    if learner in reports and has_caught_up(learner, leader):
        steps = [(Step.ADD_VOTER, learner), *([] if is_short else [(Step.REMOVE, voters[0])])]
    elif len(voters) > replicas:
        steps = [(Step.REMOVE, voters[0])]
    else:
        return None
    if (Step.REMOVE, leader.id) in steps:
        return Transfer(next(id for id in reversed(voters) if id in reports and id != leader.id))
    change = MembersChange(tuple(steps))
    return Change(change) if is_majority(members.changed(change), reports) else None


def is_removed(id: int, reports: Mapping[int, MemberReport]) -> bool:
    """Whether a member's folder may be deleted. Until the others know of its removal, they may need its vote."""
    leader = leader_of(reports)
    if leader is None or id > leader.last_member:
        return False
    return all(id not in report.nodes for report in reports.values() if report.id in leader.nodes)
