"""The folders of Raft members, `replica-GROUP/m-ID` in a node's persistent folder. Ray tasks list, create and delete them."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from aip.consensus import member_store
from aip.consensus.requests import member_id, member_name
from aip.errors import Unavailable
from aip.runtime.journal.disk import DiskStorage

from ..ipc.paths import lasting_folder

PREFIX = "replica-"
TASK_WITHIN_S = 30.0  # The timeout for a Ray task, which has to start a process.

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class MemberFolders:
    """Manages member folders. Each method acts on the node that runs it (`on_node`)."""

    control_home: str
    folder: str  # The value of the setting `consensus.folder`.

    def path(self, group: str, id: int) -> Path:
        return lasting_folder(self.control_home, self.folder) / f"{PREFIX}{group}" / member_name(id)

    def find(self) -> list[tuple[str, int]]:
        """Return the group and id of every member on this node."""
        paths = sorted(lasting_folder(self.control_home, self.folder).glob(f"{PREFIX}*/m-*"))
        return [(path.parent.name.removeprefix(PREFIX), id) for path in paths if (id := member_id(path.name))]

    def create(self, group: str, id: int, node: str) -> None:
        path = self.path(group, id)
        storage = DiskStorage(path / "journal", "a new member")
        os.chmod(path.parent, 0o700)
        member_store.create(storage, id, node)

    def delete(self, group: str, id: int) -> None:
        with suppress(FileNotFoundError):
            shutil.rmtree(self.path(group, id))


def pinned_to(ray_node: str) -> dict[str, Any]:
    return {"scheduling_strategy": NodeAffinitySchedulingStrategy(ray_node, soft=False)}


async def on_node(ray_node: str, work: Callable[..., T], *arguments: Any) -> T:
    """Call a function on a node. Raises `Unavailable`."""
    try:
        async with asyncio.timeout(TASK_WITHIN_S):
            result: T = await _task().options(**pinned_to(ray_node)).remote(work, *arguments)
    except (TimeoutError, ray.exceptions.RayError) as error:
        why = str(getattr(error, "cause", error)) or "it does not answer"
        raise Unavailable(
            f"the folder for replicas cannot be used on a node: {why}",
            hint="set `consensus.folder` in aip.yaml to a folder that this user may write on every node",
        ) from None
    return result


@cache
def _task() -> Any:
    # `max_calls=1` leaves no idle worker behind.
    return ray.remote(num_cpus=0, max_retries=0, max_calls=1)(_call)


def _call(work: Callable[..., T], *arguments: Any) -> T:
    return work(*arguments)
