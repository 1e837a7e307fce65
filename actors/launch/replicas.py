"""Replicas at the start and the end of a platform: how many there are, which nodes they need, and waiting for their majority.

The number is that of `aip up --replicas`, else that of aip.yaml, else the one that the home had last time.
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
    """The work between the start of Ray and that of the platform. A restore with 0 replicas keeps the group's size."""

    replicas: int
    folder: str = ""
    mode: str = ""


def formation_of(home: Home, options: LaunchOptions) -> Formation:
    """Raises `UsageError`. Changes nothing."""
    settings, known = settings_of(home), group_of(home)
    replicas = options.replicas or (settings.replicas if "replicas" in settings.model_fields_set else 0)
    folder = folder_of(home)
    if replicas not in (0, *SIZES):
        raise UsageError(f"a platform cannot have {replicas} replicas", hint="choose 1, 3 or 5")
    if folder and lasting_folders(str(home.root), folder).resolve().is_relative_to(home.root.resolve()):
        raise UsageError("`consensus.folder` is inside the data directory", hint="choose a folder beside it")
    if options.restore or (replicas or (known.replicas if known else 1)) > 1:
        require_linux("replicas", "start without them: aip up --replicas 1")
    if options.restore:
        if replicas == 1:
            raise UsageError("a restore needs replicas, and 1 is asked for", hint="add --replicas 3")
        return Formation(replicas, folder, RESTORE)
    replicas = replicas or (known.replicas if known else 1)
    if options.take_over:
        return Formation(replicas, folder, TAKE_OVER)
    if known is not None and known.unfinished == RESTORE:
        if not options.restore_if_lost:
            raise UsageError(
                "a restore of this data directory was interrupted", hint="repeat `aip up --restore`"
            )
        return Formation(replicas, folder, RESTORE)
    if replicas == 1 or (known is not None and not known.unfinished):
        return Formation(replicas, folder)
    is_lost = options.restore_if_lost and known is None and not stores.ORCHESTRATOR.at(home).exists()
    return Formation(replicas, folder, RESTORE_IF_LOST if is_lost else FOUND)


def refuse_change(home: Home, options: LaunchOptions) -> None:
    """Raise `UsageError` for options that the running platform of this home does not fulfil."""
    known = group_of(home)
    if options.restore or options.replicas not in (0, known.replicas if known else 1):
        raise UsageError(
            "a platform is running, and a restore or a change of replicas needs a new start",
            hint="end it first: aip down",
        )


def refuse_unfinished(home: Home) -> None:
    """Raise `UsageError` if the start that was to found the group or to restore the home was killed."""
    if (known := group_of(home)) is not None and known.unfinished:
        raise UsageError("the last start was interrupted", hint="run `aip down`, and repeat it")


def with_nodes(home: Home, options: LaunchOptions, formation: Formation) -> LaunchOptions:
    """The options of an embedded platform, with a node for each member. Raises `UsageError` if they name too few."""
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
    """Bring the home's record to what is wanted; found its group, or restore the home."""
    known = group_of(home)
    if formation.mode:
        on_progress("looking for replicas on the nodes")
        arguments = [formation.mode, formation.replicas, formation.folder]
        step.run(home, platform, "aip.actors.launch.formation", arguments, on_progress)
    elif known is not None and formation.replicas == 1:
        stores.GROUP.at(home).unlink()
        where = lasting_folders(str(home.root), formation.folder)
        on_progress(f"this data directory has no replicas any more: remove {where}/*/replica-* on every node")
    elif known is not None:
        write_group(
            home, msgspec.structs.replace(known, replicas=formation.replicas, folder=formation.folder)
        )
