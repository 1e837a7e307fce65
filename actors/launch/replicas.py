"""Decides how many replicas a starting platform has and which nodes they need, and forms their group.

The number comes from `aip up --replicas`, or else from aip.yaml, or else from the data directory's last start.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import msgspec

from aip.base.system import require_linux
from aip.consensus.settings import (
    FOUND,
    RESTORE,
    RESTORE_IF_LOST,
    SIZES,
    TAKE_OVER,
    folder_of,
    group_of,
    settings_of,
    write_group,
)
from aip.errors import UsageError
from aip.storage import stores
from aip.storage.settings import Home

from ..ipc.paths import last_node_with, lasting_folders
from ..records.platform import PlatformRecord
from . import step
from .ray_head import LaunchOptions, Progress


@dataclass(frozen=True, slots=True)
class Formation:
    """Describes how to set up the replicas before the platform starts.

    For a restore, `replicas` may be 0, which keeps the existing number of replicas.
    """

    replicas: int
    folder: str = ""
    mode: str = ""


def formation_of(home: Home, options: LaunchOptions) -> Formation:
    """Decide how to set up the replicas, without changing anything. Raises `UsageError` for invalid options."""
    settings, group = settings_of(home), group_of(home)
    replicas = options.replicas or (settings.replicas if "replicas" in settings.model_fields_set else 0)
    folder = folder_of(home)
    if replicas not in (0, *SIZES):
        raise UsageError(f"a platform cannot have {replicas} replicas", hint="choose 1, 3 or 5")
    if folder and lasting_folders(str(home.root), folder).resolve().is_relative_to(home.root.resolve()):
        raise UsageError("`consensus.folder` is inside the data directory", hint="choose a folder beside it")
    if options.restore or (replicas or (group.replicas if group else 1)) > 1:
        require_linux("replicas", "start without them: aip up --replicas 1")
    if options.restore:
        if replicas == 1:
            raise UsageError("a restore needs replicas, but only 1 was requested", hint="add --replicas 3")
        return Formation(replicas, folder, RESTORE)
    replicas = replicas or (group.replicas if group else 1)
    if options.take_over:
        return Formation(replicas, folder, TAKE_OVER)
    if group is not None and group.unfinished == RESTORE:
        if not options.restore_if_lost:
            raise UsageError(
                "a restore of this data directory was interrupted", hint="repeat `aip up --restore`"
            )
        return Formation(replicas, folder, RESTORE)
    if replicas == 1 or (group is not None and not group.unfinished):
        return Formation(replicas, folder)
    is_lost = options.restore_if_lost and group is None and not stores.ORCHESTRATOR.at(home).exists()
    return Formation(replicas, folder, RESTORE_IF_LOST if is_lost else FOUND)


def refuse_change(home: Home, options: LaunchOptions) -> None:
    """Raise `UsageError` if the options request a restore or another replica count while the platform is running."""
    group = group_of(home)
    if options.restore or options.replicas not in (0, group.replicas if group else 1):
        raise UsageError(
            "a platform is running, and a restore or a change of replicas needs a new start",
            hint="end it first: aip down",
        )


def refuse_unfinished(home: Home) -> None:
    """Raise `UsageError` if the last start was killed while it was creating the replicas or restoring from them."""
    if (group := group_of(home)) is not None and group.unfinished:
        raise UsageError("the last start was interrupted", hint="run `aip down`, and repeat the start")


def with_nodes(home: Home, options: LaunchOptions, formation: Formation) -> LaunchOptions:
    """Return `options` with enough local nodes for the replicas. Raises `UsageError` if `options` specifies too few."""
    if options.has_other_machines or formation.replicas == 1:
        return options
    if not options.nodes and not options.nodes_max:
        return replace(
            options,
            nodes=max(2, formation.replicas - 1, last_node_with(home, formation.folder, "replica-*/m-*")),
        )
    if options.nodes < formation.replicas - 1:
        raise UsageError(
            f"{formation.replicas} replicas need {formation.replicas - 1} nodes beside the control node",
            hint="raise --nodes, or leave it out",
        )
    return options


def form(home: Home, platform: PlatformRecord, formation: Formation, on_progress: Progress) -> None:
    """Set up the replicas as `formation` says: create them, restore the data directory from them, or update their record."""
    group = group_of(home)
    if formation.mode:
        on_progress("looking for replicas on the nodes")
        arguments = [formation.mode, formation.replicas, formation.folder]
        step.run(home, platform, "aip.actors.launch.formation", arguments, on_progress)
    elif group is not None and formation.replicas == 1:
        stores.GROUP.at(home).unlink()
        where = lasting_folders(str(home.root), formation.folder)
        on_progress(f"this data directory has no replicas any more: remove {where}/*/replica-* on every node")
    elif group is not None:
        write_group(
            home, msgspec.structs.replace(group, replicas=formation.replicas, folder=formation.folder)
        )
