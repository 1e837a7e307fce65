"""Keeps a Raft group at its configured size: decides from the members' reports which member to add, promote or remove next.

No I/O.

A new member starts as a learner on a node without a member. Once it has caught up, one joint change promotes it to voter and
removes the member that it replaces. So a group never has fewer voters than before. A change is proposed only if the responding
members are a majority both before and after it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from .members import Members, MembersChange, Outcome, Step
from .raft import Role
from .requests import Change, MemberReport, Transfer

VOTERS_MIN = 3  # A group starts with one member, but accepts writes only once it has this many voters.
# The lag that still counts as caught up: under load, a follower always lags a little.
CAUGHT_UP_ENTRIES = 100
LEARNER_LOST_S = 30.0  # A learner is removed after being absent this long, which is longer than its startup.


def newest_of(reports: Mapping[int, MemberReport]) -> MemberReport | None:
    """Return the report with the newest membership: the leader's, or else that of the member with the highest applied index."""
    return leader_of(reports) or max(reports.values(), key=lambda report: report.applied, default=None)


def leader_of(reports: Mapping[int, MemberReport]) -> MemberReport | None:
    """Return the leader's report, or None unless a leader and a majority have responded."""
    leaders = (report for report in reports.values() if report.role == Role.LEADER.value)
    leader = max(leaders, key=lambda report: report.term, default=None)
    return leader if leader is not None and is_majority(Members.of(leader.members), reports) else None


def is_majority(members: Members, present: Collection[int]) -> bool:
    return bool(members.voters) and members.outcome(dict.fromkeys(present, True)) is Outcome.WON


def has_caught_up(id: int, leader: MemberReport) -> bool:
    return leader.matched[id] >= max(1, leader.committed - CAUGHT_UP_ENTRIES)


class Absences:
    """Tracks how long each member has been unavailable.

    A voter counts as recovered only when its log grows again. A response is not enough, since a member with a full disk
    responds after each restart.
    """

    def __init__(self) -> None:
        # For each absent member's id: the time and the group's commit index when its absence began.
        self._since: dict[int, tuple[float, int]] = {}

    def update(self, reports: Mapping[int, MemberReport], newest: MemberReport, now_s: float) -> None:
        def is_back(id: int, committed: int) -> bool:
            has_grown = id in reports and reports[id].applied >= min(committed + 1, newest.committed)
            return id in reports and (has_grown or id not in self._since or id in newest.members.learners)

        since = {id: self._since.get(id, (now_s, newest.committed)) for id in newest.nodes}
        self._since = {id: absence for id, absence in since.items() if not is_back(id, absence[1])}

    def lost_s(self, now_s: float) -> dict[int, float]:
        return {id: now_s - at_s for id, (at_s, _) in self._since.items()}


def next_repair(
    reports: Mapping[int, MemberReport],
    replicas: int,
    lost_s: Mapping[int, float],
    unwanted: Collection[int],
    spare_nodes: Sequence[str],
) -> Change | Transfer | None:
    """Return the next membership change or leadership transfer that repairs the group, or None.

    `lost_s` maps member ids to the seconds for which they have been unavailable. The voters in `unwanted` are replaced.
    """
    leader = leader_of(reports)
    if leader is None or leader.members.outgoing:
        return None
    members = Members.of(leader.members)
    # Sort the voters so that the best candidate for removal comes first.
    voters = sorted(members.voters, key=lambda id: (id not in unwanted, id in reports, id == leader.id, -id))
    is_short = len(voters) < replicas
    needs_voter = is_short or (len(voters) == replicas and voters[0] in unwanted)
    learner = min(members.learners, default=0)
    if learner and (not needs_voter or lost_s.get(learner, 0.0) >= LEARNER_LOST_S):
        return Change(MembersChange(((Step.REMOVE, learner),)))
    if needs_voter and not learner and spare_nodes:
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
    """Return whether all responding members know that member `id` was removed.

    Only then may its folder be deleted, because until then its vote may be needed.
    """
    leader = leader_of(reports)
    if leader is None or id > leader.last_member:
        return False
    return all(id not in report.nodes for report in reports.values() if report.id in leader.nodes)
