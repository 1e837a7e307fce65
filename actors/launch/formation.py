"""Creates a replica group, or restores a data directory from an existing group.

Run as `python -m aip.actors.launch.formation HOME MODE REPLICAS FOLDER`.

It runs after Ray has started and before the platform does (`step.py`).

A new group begins with one member on the control node, and the orchestrator adds the others (`consensus/group.py`). For a
restore, this process starts the members that it finds on the nodes. It gives them a newly generated key. The members then elect
a leader, so a restore needs a majority of them.

The take-over mode is for a Ray head that starts unattended (`aip/operations/pod`). In this mode, the restore begins as soon as
a majority of the replicas has joined. A new group is created only if REPLICAS nodes have joined, and none of them has data.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Mapping
from typing import Any

import msgspec
import ray

from aip.consensus import repair
from aip.consensus.client import GroupClient, reports_of
from aip.consensus.member_store import FOUNDER
from aip.consensus.members import Members
from aip.consensus.requests import MemberReport, member_name
from aip.consensus.settings import (
    FOUND,
    RESTORE,
    RESTORE_IF_LOST,
    TAKE_OVER,
    GroupRecord,
    group_of,
    write_group,
)
from aip.errors import NoMajority, NotFound, PlatformUnavailable, UsageError
from aip.storage.at_rest import sealing_of

from ..base.ray_host import spawn
from ..consensus.folders import PREFIX, MemberFolders, on_node, pinned_to
from ..consensus.member import MemberProcess, MemberTransport, group_key, running_members
from ..consensus.restore import NEVER_COMPLETE, restore_home
from ..ipc.paths import CONTROL, NodePaths, lasting_folders
from ..nodes.admission import seal_for_node
from . import external_ray, step
from .keys import needs_nodes
from .step import NODES_WITHIN_S, ordinary_nodes, say

MEMBER_WITHIN_S = 60.0
# How long to wait for nodes to join. After that, another head that can reach more nodes may try to take over.
TAKE_OVER_WITHIN_S = 60.0
LOOK_EVERY_S = 0.25


async def form(site: NodePaths, mode: str, replicas: int, folder: str) -> None:
    if mode == TAKE_OVER:
        await _take_over(site, replicas, folder)
        return
    folders, current = MemberFolders(site.root, folder), group_of(site.home)
    where = lasting_folders(site.root, folder)
    nodes = await _nodes(site, 1 if mode == RESTORE else replicas)
    groups: dict[str, dict[int, str]] = {}  # The Ray node id of each member, by group and member id.
    listed = await asyncio.gather(*(on_node(node, folders.find) for node in nodes), return_exceptions=True)
    for node, members in zip(nodes, listed, strict=True):
        if isinstance(members, BaseException):
            # This node could not be searched, and may hold replicas. Creating a new group would then be unsafe, so fail. A
            # plain restore never creates a group, so it can skip the node.
            if mode != RESTORE:
                raise members
            continue
        for group, id in members:
            groups.setdefault(group, {})[id] = node
    if current is not None and current.group in groups:
        groups = {current.group: groups[current.group]}
    if mode == FOUND or (mode == RESTORE_IF_LOST and not groups):
        if groups and (current is None or current.group not in groups):
            raise UsageError(
                f"cannot start: the nodes have replicas of another home, or of an earlier state of this one, in {where}",
                hint=f"continue from them with `aip up --restore`, or remove {where}/*/{PREFIX}* on every node",
            )
        record = GroupRecord(os.urandom(8).hex() if current is None else current.group, replicas, folder)
        write_group(site.home, msgspec.structs.replace(record, unfinished=FOUND))
        await on_node(site.control, folders.create, record.group, FOUNDER, CONTROL)
        write_group(site.home, record)
    elif not groups:
        raise NotFound(
            f"no node has a replica in {where}",
            hint="join the nodes that hold the replicas to this Ray; if the lost data directory had another path or a "
            "`consensus.folder`, name that folder in aip.yaml",
        )
    elif len(groups) > 1:
        raise UsageError(
            f"{where} has replicas of several data directories: {', '.join(PREFIX + group for group in groups)}",
            hint="move all but one away",
        )
    else:
        ((group, places),) = groups.items()
        await _restore(site, folders, GroupRecord(group, replicas, folder), places, mode)


async def _take_over(site: NodePaths, replicas: int, folder: str) -> None:
    folders, deadline = MemberFolders(site.root, folder), time.monotonic() + TAKE_OVER_WITHIN_S
    by_node: dict[str, list[tuple[str, int]]] = {}  # Node -> (group id, member id) of each replica on it.
    while time.monotonic() < deadline:
        nodes = ordinary_nodes(site)
        if not (joined := [node for node in nodes if node not in by_node]):
            await asyncio.sleep(LOOK_EVERY_S)
            continue
        listed = await asyncio.gather(*(on_node(node, folders.find) for node in joined))
        by_node = {node: by_node[node] for node in nodes if node in by_node} | dict(
            zip(joined, listed, strict=True)
        )
        groups = {group for members in by_node.values() for group, _ in members}
        places = {id: node for node, members in by_node.items() for _, id in members}
        is_complete = len(nodes) >= replicas
        if len(groups) == 1 and (is_complete or len(places) > replicas // 2):
            (group,) = groups
            try:
                await _restore(site, folders, GroupRecord(group, replicas, folder), places, TAKE_OVER)
                return
            except NoMajority:  # Too few of the replicas found can vote, so wait for more nodes.
                if is_complete:
                    raise
            except NotFound as error:
                if error.message != NEVER_COMPLETE or not is_complete:
                    raise
                # An earlier start was interrupted while it created this replica group. The group never acknowledged a write, so
                # deleting it loses nothing.
                for id, node in places.items():
                    await on_node(node, folders.delete, group, id)
                groups = set()
        if is_complete:
            await form(site, RESTORE_IF_LOST if groups else FOUND, replicas, folder)
            return
        say(f"waiting for nodes: {len(nodes)} of {replicas} have joined, with {len(places)} replicas")
    raise NoMajority(
        f"too few nodes have joined within {TAKE_OVER_WITHIN_S:g} s: {len(by_node)} of {replicas}",
        hint="a first start needs all nodes, and a later start needs a majority of the replicas",
    )


async def _nodes(site: NodePaths, count: int) -> list[str]:
    """Wait until at least `count` nodes are available to hold replicas, and return their Ray ids."""
    deadline, reported = time.monotonic() + NODES_WITHIN_S, 0
    while True:
        nodes = ordinary_nodes(site)
        if len(nodes) >= count:
            return nodes
        if time.monotonic() > deadline:
            raise PlatformUnavailable(
                f"too few nodes: {count} replicas need as many nodes, and this Ray has {len(nodes)}",
                hint="add nodes",
            )
        if len(nodes) != reported:
            say(f"waiting for nodes: {(reported := len(nodes))} of {count}")
        await asyncio.sleep(0.5)


async def _restore(
    site: NodePaths, folders: MemberFolders, record: GroupRecord, places: Mapping[int, str], mode: str
) -> None:
    external_ray.end_all_actors()  # Kill the lost platform's actors, which Ray may have kept in Redis.
    key = os.urandom(32)

    async def start(id: int, node: str) -> None:
        options: dict[str, Any] = {"lifetime": None, **pinned_to(node)}  # The member exits with this process.
        member = spawn(MemberProcess, site, member_name(id), 0, folders, record.group, **options)
        handles.append(member)
        try:
            async with asyncio.timeout(MEMBER_WITHIN_S):
                await member.admit.remote(seal_for_node(await member.introduce.remote(), key))
                await member.open.remote()
        except (TimeoutError, ray.exceptions.RayError) as error:
            say(f"{member_name(id)} does not start: {getattr(error, 'cause', error)}")

    async def get_key() -> None:
        if sealing_of(site.home) is not None and needs_nodes(site.home):
            from .unsealing import unseal

            await unseal(site, folders.folder)

    handles: list[Any] = []
    try:
        await asyncio.gather(*(start(id, node) for id, node in places.items()))
        transport = MemberTransport(group_key(key, record.group))
        reports = await reports_of(transport, places)
        voters = require_majority(reports)
        say(f"restoring from {', '.join(member_name(id) for id in voters if id in reports)}")
        record = msgspec.structs.replace(record, replicas=record.replicas or len(voters) | 1)
        group = GroupClient(transport, running_members)
        await restore_home(site.home, record, group, say, get_key, needs_keys=mode == RESTORE_IF_LOST)
    finally:
        external_ray.end_all_actors()


def require_majority(reports: Mapping[int, MemberReport]) -> list[int]:
    """Return the voters' ids. Raises `NoMajority`, naming the missing members, if too few have reported."""
    newest = repair.newest_of(reports)
    if newest is not None and repair.is_majority(Members.of(newest.members), reports):
        return sorted(newest.members.voters)
    nodes = {} if newest is None else newest.nodes
    missing = [f"{member_name(id)} (made on {node})" for id, node in nodes.items() if id not in reports]
    raise NoMajority(
        f"a restore needs a majority of the members, and these are missing: {', '.join(missing) or 'all voters'}",
        hint="let their nodes join this Ray, or copy their folders to its nodes; a minority may lack acknowledged writes",
    )


if __name__ == "__main__":
    step.main(lambda site, mode, replicas, folder: form(site, mode, int(replicas), folder))
