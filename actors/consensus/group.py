"""The orchestrator's management of the Raft group: it runs the members and the replicator, and replaces lost members.

It has no state of its own. The membership is in the group's log, and the members' locations follow from the folders on the
nodes, so a new orchestrator finds both again. `aip/consensus/repair.py` decides the changes.

The processes are temporary children, which this module restarts. So their supervisor never gives up, however often a member
dies. A node with a member has an actor, so Ray's autoscaler does not remove it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from aip.consensus import repair
from aip.consensus.client import reports_of, request_to
from aip.consensus.members import Step
from aip.consensus.requests import UNANSWERED, Change, Ended, MemberReport, Transfer, member_id, member_name
from aip.consensus.settings import ConsensusSettings, group_of, settings_of
from aip.errors import AIPError, ErrorRecord, NoMajority, NotFound, PlatformUnavailable, UsageError, to_record
from aip.results.platform import ConsensusStatus, ConsensusSummary, MemberRow
from aip.runtime.supervision.supervisor import ChildSpec, ChildState, Restart
from aip.storage.settings.file import SettingsInvalid
from aip.telemetry.metrics import Measure

from ..base.process import Process
from ..base.supervisor import Branch, Child
from ..clients.consensus import ReplicatorClient
from ..clients.kill import KillClient
from ..ipc.paths import CONTROL
from ..ipc.peers import REPLICATOR
from ..ipc.platform_keys import platform_key
from ..nodes.cluster import ClusterNodes, is_ordinary
from .folders import MemberFolders, on_node, pinned_to
from .member import MemberProcess, MemberTransport, group_key
from .replicator import ReplicatorProcess

LOOK_EVERY_S = 1.0
REPAIR_EVERY_S = 0.2  # The polling interval while a learner is catching up.
# The delay before a dead member is restarted, so that its startup does not hold up an election.
ELECTION_S = 0.5
# A new group counts as starting, rather than as having lost its quorum, until it first has a majority or this time has passed.
STARTING_S = 60.0
START_AGAIN_S = 10.0  # The pause after a failed start.
SHUN_S = 60.0  # If no member folder could be created on a node, that node gets no member for this long.
# The key and the length of the pause between attempts to move Raft leadership. Each attempt briefly blocks writes.
LEAD, LEAD_AGAIN_S = "lead", 60.0
TRANSFER_WITHIN_S = 10.0
_EVENTS = {Step.ADD_LEARNER: "added", Step.ADD_VOTER: "promoted", Step.REMOVE: "removed"}


class ConsensusGroup:
    def __init__(self, root: Process, supervisor: Branch, cluster: ClusterNodes) -> None:
        home = root.site.home
        record = group_of(home)
        if record is None:
            raise PlatformUnavailable(f"{home.root} is no longer configured for replicas")
        self.supervisor = supervisor
        self._root = root
        self._cluster = cluster
        self._record = record
        try:
            self._replace_after_s = settings_of(home).replace_after_s
        except SettingsInvalid:  # The file was broken after startup. The kill switch's process reports that.
            self._replace_after_s = ConsensusSettings().replace_after_s
        self._folders = MemberFolders(root.site.root, record.folder)
        self._transport = MemberTransport(group_key(platform_key(home), record.group), root.peers)
        # The members with a folder on each node; None while the node is being listed.
        self._found: dict[str, set[int] | None] = {}
        self._places: dict[int, str] = {}  # The node of each member's process.
        self._reports: dict[int, MemberReport] = {}
        self._newest: MemberReport | None = None
        self._absences = repair.Absences()
        self._to_replace: set[int] = set()
        self._not_before: dict[str, float] = {}  # The earliest retry time for each process or node.
        self._is_lead_chosen = False  # Whether a person has chosen the leader.
        self._problem = ""
        self._was_held = False
        self._starting_until = time.monotonic() + STARTING_S
        self._has_news = asyncio.Event()

    async def keep(self) -> None:
        self.supervisor.begin()
        await self._cluster.now()
        while True:
            self._has_news.clear()
            try:
                self._find_folders()
                self._start_processes()
                await self._hear_members()
                await self._repair()
                await self._delete_removed()
                await self._lead_from_here()
            except (*UNANSWERED, UsageError):
                pass  # The group has changed meanwhile; the next round decides again.
            except Exception as error:  # noqa: BLE001 - members must be restarted despite any error
                self._note_problem(to_record(error))
            is_repairing = self._newest is not None and self._newest.members.learners
            with suppress(TimeoutError):
                await asyncio.wait_for(
                    self._has_news.wait(), REPAIR_EVERY_S if is_repairing else LOOK_EVERY_S
                )

    def child_changed(self, name: str, *, is_alive: bool) -> None:
        if name not in self.supervisor.names:
            return
        self._not_before.pop(name, None)
        if is_alive or name == REPLICATOR:
            self._has_news.set()
            return
        self._not_before[name] = time.monotonic() + ELECTION_S
        self._not_before[LEAD] = time.monotonic() + LEAD_AGAIN_S
        for other in self._running():
            self._root.task(self._tell(other, Ended(member_id(name))))

    async def _tell(self, member: int, request: Ended | Transfer) -> None:
        with suppress(*UNANSWERED):  # If this fails, Raft's timeouts have the same effect later.
            await request_to(self._transport, member, request)

    def _note_problem(self, error: ErrorRecord) -> None:
        problem = _text(error)
        if problem != self._problem:
            self._problem = problem
            self._root.feed.note("consensus.not_repaired", "consensus", {"error": error.message[:1_000]})

    # Folders and processes

    def _find_folders(self) -> None:
        living = self._cluster.living
        self._found = {node: ids for node, ids in self._found.items() if node in living}
        self._places = {id: node for id, node in self._places.items() if node in living}
        for name, node in living.items():
            if name not in self._found and (name == CONTROL or is_ordinary(node)):
                self._found[name] = None
                self._root.task(self._list_folders(name, node["NodeID"]))
        for name, ids in self._found.items():
            for id in sorted((ids or set()) - self._places.keys()):
                # Several nodes on one machine may all see this member's folder. Among them, prefer a node that has no member
                # yet.
                others = (other for other, seen in self._found.items() if seen and id in seen)
                self._places[id] = next(
                    (other for other in others if other not in self._places.values()), name
                )

    async def _list_folders(self, name: str, ray_node: str) -> None:
        try:
            members = await on_node(ray_node, self._folders.find)
        except AIPError:  # Usually the node is shutting down.
            await asyncio.sleep(START_AGAIN_S)
            self._found.pop(name, None)
        else:
            self._found[name] = {id for group, id in members if group == self._record.group}
            self._has_news.set()

    def _start_processes(self) -> None:
        wanted = {REPLICATOR: Child(ChildSpec(REPLICATOR, restart=Restart.TEMPORARY), ReplicatorProcess)}
        for id, node in self._places.items():
            wanted[member_name(id)] = Child(
                ChildSpec(member_name(id), restart=Restart.TEMPORARY),
                MemberProcess,
                (self._folders, self._record.group),
                pinned_to(self._cluster.living[node]["NodeID"]),
                partial(self._cluster.admit, node),
            )
        for name in self.supervisor.names - wanted.keys():
            self.supervisor.remove(name)
        for name, child in wanted.items():
            if self.supervisor.state(name) in (None, ChildState.FINISHED) and self._may_try(name):
                self._not_before[name] = time.monotonic() + START_AGAIN_S
                self.supervisor.remove(name)
                self.supervisor.add(child)

    def _may_try(self, name: str) -> bool:
        return time.monotonic() >= self._not_before.get(name, 0.0)

    def _running(self) -> list[int]:
        return sorted(filter(None, map(member_id, self.supervisor.living)))

    async def _delete_removed(self) -> None:
        for id in [id for id in self._places if repair.is_removed(id, self._reports)]:
            node = self._cluster.living.get(self._places.pop(id))
            for ids in filter(None, self._found.values()):
                ids.discard(id)
            self.supervisor.remove(member_name(id))
            if node is not None:
                await on_node(node["NodeID"], self._folders.delete, self._record.group, id)

    # Members

    async def _hear_members(self) -> None:
        asked_at = time.monotonic()
        self._reports = await reports_of(self._transport, self._running())
        self._newest = repair.newest_of(self._reports) or self._newest
        lost = [id for id in self._members() if id not in self._reports]
        if self._newest is not None:
            self._absences.update(self._reports, self._newest, asked_at)
        held = self.holds
        if held != self._was_held:
            missing = {"missing": [member_name(id) for id in lost]}
            self._root.feed.note(f"consensus.majority_{'held' if held else 'lost'}", "consensus", missing)
        self._was_held = held
        if held:
            self._starting_until = 0.0
        elif time.monotonic() < self._starting_until:
            return
        # The kill switch may be restarting. The next poll reports again.
        with suppress(AIPError, *UNANSWERED):
            observe = KillClient(self._root.peers).observe
            await asyncio.wait_for(observe.once("quorum", held=held), LOOK_EVERY_S)

    @property
    def holds(self) -> bool:
        leader = repair.leader_of(self._reports)
        return leader is not None and len(leader.members.voters) >= repair.VOTERS_MIN

    def _members(self) -> dict[int, str]:
        """Map each member to its node, or to its last known node if the member is lost."""
        nodes = {} if self._newest is None else self._newest.nodes
        return {id: self._places.get(id, node) for id, node in nodes.items()}

    def _lost_s(self) -> dict[int, float]:
        return self._absences.lost_s(time.monotonic())

    def _unwanted(self) -> set[int]:
        overdue = {id for id, lost_s in self._lost_s().items() if lost_s >= self._replace_after_s}
        leaving = {id for id, node in self._places.items() if node in self._cluster.leaving}
        return (overdue | leaving | self._to_replace) & self._members().keys()

    def _spare_nodes(self, going: Iterable[int]) -> list[str]:
        """Return the nodes that can take a new member: first those without a member, then those of the members in `going`.

        The node of a departing member is a candidate because it may have lost only its disk.
        """
        cluster, members = self._cluster, self._members()
        taken = {node for id, node in self._places.items() if id in members}
        free = [node for node, ids in sorted(self._found.items()) if ids is not None and node not in taken]
        if self._newest is not None and len(self._newest.members.voters) >= self._record.replicas:
            free += [self._places[id] for id in going if id in self._places]
        usable = cluster.living.keys() - cluster.leaving.keys() - cluster.refused.keys()
        return [node for node in free if node in usable and self._may_try(node)]

    async def _repair(self) -> None:
        leader, unwanted = repair.leader_of(self._reports), self._unwanted()
        spare = self._spare_nodes(unwanted)
        request = repair.next_repair(self._reports, self._record.replicas, self._lost_s(), unwanted, spare)
        if leader is None or request is None:
            return
        # Read these before the request, since they may change while it is awaited.
        living, members = self._cluster.living, self._members()
        await request_to(self._transport, leader.id, request)
        for step, id in request.change.steps if isinstance(request, Change) else ():
            node = members.get(id) or spare[0]
            self._root.feed.note(f"consensus.member_{_EVENTS[step]}", member_name(id), {"node": node})
            # Only a newly added member gets a folder: a member that has lost its folder must not return under the same id.
            if step is Step.ADD_LEARNER:
                self._not_before[node] = time.monotonic() + SHUN_S
                await on_node(living[node]["NodeID"], self._folders.create, self._record.group, id, node)
                self._places[id], self._problem = node, ""
                del self._not_before[node]
            self._has_news.set()

    async def _lead_from_here(self) -> None:
        """Move leadership to the control node, which saves writes one network trip."""
        leader = repair.leader_of(self._reports)
        if leader is None or self._is_lead_chosen or not self._may_try(LEAD):
            return
        for id in set(leader.members.voters) - self._lost_s().keys() - self._unwanted() - {leader.id}:
            if self._places.get(id) == CONTROL and repair.has_caught_up(id, leader):
                self._not_before[LEAD] = time.monotonic() + LEAD_AGAIN_S
                await self._tell(leader.id, Transfer(id))

    # Handlers for operators' commands

    async def status(self) -> ConsensusStatus:
        await self._hear_members()
        problem, sent = self._problem, None
        with suppress(AIPError, *UNANSWERED):  # The replicator may be restarting, or busy reading many files.
            sent = await asyncio.wait_for(ReplicatorClient(self._root.peers).progress.once(), LOOK_EVERY_S)
        if sent is None:
            return {**self.summary(), "problem": problem}  # type: ignore[typeddict-item]  # Without the optional keys.
        return {
            **self.summary(),
            "batches": sent.batches,
            "sent_bytes": sent.sent_bytes,
            "holds": self.holds and sent.error is None,
            "problem": problem if sent.error is None else _text(sent.error),
        }

    def summary(self) -> ConsensusSummary:
        """Return the group's state as of the last poll."""
        voters = max(repair.VOTERS_MIN, len(self._newest.members.voters) if self._newest else 0)
        return {
            "replicas": self._record.replicas,
            "holds": self.holds,
            "needed": voters // 2 + 1,
            "term": self._newest.term if self._newest else 0,
            "members": [self._row(id, node) for id, node in self._members().items()],
            "next": self._next_step(),
        }

    def _row(self, id: int, node: str) -> MemberRow:
        report, leader = self._reports.get(id), repair.leader_of(self._reports)
        is_learner = self._newest is not None and id in self._newest.members.learners
        return {
            "member": member_name(id),
            "node": node,
            "role": "lost" if report is None else "learner" if is_learner else report.role,
            "lost_s": self._lost_s().get(id) if report is None else None,
            "behind": None if leader is None else max(0, leader.committed - leader.matched.get(id, 0)),
            "disk_s": None if report is None else report.sync_s,
        }

    def _next_step(self) -> str:
        leader, lost_s, unwanted = repair.leader_of(self._reports), self._lost_s(), self._unwanted()
        if leader is None:
            return "start the nodes of the lost members; if they are gone for good: aip down; aip up --replicas 1"
        if leader.members.learners:
            return f"{member_name(leader.members.learners[0])} is catching up"
        going = [*sorted(unwanted), *lost_s]
        if not going and len(leader.members.voters) >= self._record.replicas:
            return ""
        if not (spare := self._spare_nodes(going)):
            return "add a node: none is free for a new member"
        if not going:
            return f"{spare[0]} gets a member"
        when = "now" if unwanted else f"in {self._replace_after_s - lost_s[going[0]]:.0f} s"
        return f"{spare[0]} takes the place of {member_name(going[0])} {when}"

    async def _leader_and_voter(self, member: str) -> tuple[MemberReport, int]:
        await self._hear_members()
        if (leader := repair.leader_of(self._reports)) is None:
            raise NoMajority("the group has no majority, and cannot change without one")
        if member and member_id(member) not in leader.members.voters:
            voters = ", ".join(map(member_name, leader.members.voters))
            raise NotFound(f"{member[:80]!r} is not a voting member", hint=f"the members are {voters}")
        return leader, member_id(member)

    async def replace(self, member: str) -> None:
        _, id = await self._leader_and_voter(member or "?")
        if id not in self._to_replace and not self._spare_nodes([id]):
            raise UsageError(f"no node is free to take the place of {member}", hint="add a node first")
        self._to_replace.add(id)
        self._has_news.set()

    async def transfer(self, member: str = "") -> str:
        leader, id = await self._leader_and_voter(member)
        followers = [
            voter for voter in leader.members.voters if voter in self._reports and voter != leader.id
        ]
        id = id or max(followers, key=leader.matched.__getitem__, default=leader.id)
        if id not in self._reports:
            raise UsageError(
                f"{member} does not answer", hint="choose another member from `aip consensus members`"
            )
        self._is_lead_chosen = True
        deadline = time.monotonic() + TRANSFER_WITHIN_S
        while leader.id != id:
            if time.monotonic() > deadline:
                raise PlatformUnavailable(
                    f"{member_name(id)} has not taken the lead", hint="see `aip consensus status`"
                )
            await self._tell(leader.id, Transfer(id))
            await asyncio.sleep(REPAIR_EVERY_S)
            await self._hear_members()
            leader = repair.leader_of(self._reports) or leader
        return member_name(id)

    def measures(self) -> Iterable[Measure]:
        voters = () if self._newest is None else self._newest.members.voters
        missing = self._record.replicas - sum(id in self._reports for id in voters)
        yield Measure("aip_consensus_members_missing", max(0, missing))
        yield Measure("aip_consensus_majority_lost", float(not self.holds))


def _text(error: ErrorRecord) -> str:
    return "; ".join(filter(None, (error.message, error.hint)))
