"""Stores each node's latest status report in a small file, which can be read without any actor.

Each node's supervising process renews the node's lease with the kill switch twice a second, and reports each time. The control
node needs no lease, but reports too. A node counts as silent if its last report is older than the lease duration. A
silent node may still be running, but its effects have stopped (`lease.py`). When a node's last cell ends, the node signs off
and its file is removed.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

import msgspec

from ...base.system.private_file import write_private
from ...errors import UsageError
from ...runtime.delivery.platform_time import OFF_S_TOLD
from .lease import LIFE_S, NodeReport

FORGOTTEN_AFTER_S = 86_400.0  # A node that was silent for a day is no longer listed.
_NAME = re.compile(r"node-[0-9a-z]{1,40}\Z")  # Node names are restricted, since they become file names.


class NodeState(StrEnum):
    ANSWERS = "answers"
    SILENT = "silent"  # The node has not reported for longer than a lease lasts.
    EMPTY = "empty"  # The node runs no cell, so it has no process that sends status reports.
    LOST = "lost"  # The node is silent, and Ray no longer lists it.


@dataclass(frozen=True, slots=True)
class Node:
    name: str
    silent_s: float
    census: NodeReport

    @property
    def reachable(self) -> bool:
        return self.silent_s <= LIFE_S

    @property
    def lease(self) -> str:
        """The state of the node's lease, inferred from the time of its last report."""
        if not self.census.has_lease:
            return "not needed"
        return "holds" if self.reachable else "lapsed"


class NodeReports:
    """Stores the nodes' latest status reports beside the kill orders. `clock` returns the platform's time."""

    def __init__(self, folder: Path, clock: Callable[[], float] = time.time) -> None:
        self._folder = folder / "nodes"
        self._clock = clock
        self._stored: tuple[str, NodeReport | None] | None = None  # The report that was written last.

    def store(self, name: str, census: NodeReport | None = None) -> None:
        if not _NAME.match(name):
            raise UsageError(f"{name!r} is not a valid node name")
        path, now = self._folder / name, self._clock()
        if self._stored == (name, census):
            with suppress(
                FileNotFoundError
            ):  # An idle node's report stays the same, and needs only a new time.
                os.utime(path, (now, now))
                return
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            write_private(path, msgspec.json.encode(census or NodeReport()), replace=True, sync=False)
            self._stored = name, census
        except OSError:
            # If the disk is full, lose the report but still update the file's timestamp, which shows that the node is alive.
            # The node's lease does not depend on this file.
            path.touch(mode=0o600)
        os.utime(path, (now, now))

    def forget(self, name: str) -> None:
        """Remove the report of a node that signed off."""
        if _NAME.match(name):
            (self._folder / name).unlink(missing_ok=True)

    def clear(self) -> None:
        """Remove all reports, after the platform has stopped."""
        for node in self.nodes():
            self.forget(node.name)

    def nodes(self) -> list[Node]:
        """Return the nodes that reported within the last day, sorted by name."""
        names = os.listdir(self._folder) if self._folder.is_dir() else []
        nodes = [self._node(name) for name in sorted(names) if _NAME.match(name)]
        return [node for node in nodes if node is not None and node.silent_s <= FORGOTTEN_AFTER_S]

    def clocks_off(self) -> dict[str, float]:
        """Return how many seconds each node's wall clock is ahead, for the nodes whose clock is too far off."""
        ahead = {node.name: node.census.ahead_s for node in self.nodes() if node.reachable}
        return {name: ahead_s for name, ahead_s in ahead.items() if abs(ahead_s) > OFF_S_TOLD}

    def blocked(self) -> dict[str, str]:
        """Return the agent and line that have long blocked a cell, by the cell's name."""
        return {cell: text for node in self.nodes() for cell, text in node.census.blocked.items()}

    def _node(self, name: str) -> Node | None:
        try:
            with (self._folder / name).open("rb") as file:
                silent_s = max(0.0, self._clock() - os.fstat(file.fileno()).st_mtime)
                data = file.read()
        except FileNotFoundError:
            return None  # The node signed off after the folder was listed.
        return Node(name, silent_s, msgspec.json.decode(data, type=NodeReport) if data else NodeReport())


def node_states(heard: Iterable[Node], in_ray: Collection[str]) -> dict[str, dict[str, Any]]:
    """Map each node's name to its state and latest report. `heard` has the nodes that reported, `in_ray` those that Ray lists."""
    by_name = {node.name: node for node in heard}
    return {name: _row(by_name.get(name), name in in_ray) for name in sorted({*by_name, *in_ray})}


def _row(node: Node | None, is_in_ray: bool) -> dict[str, Any]:
    if node is None:
        return {"state": str(NodeState.EMPTY)}
    state = NodeState.ANSWERS if node.reachable else NodeState.SILENT if is_in_ray else NodeState.LOST
    report = msgspec.to_builtins(node.census)
    del report["has_lease"], report["blocked"]
    return {"state": str(state), "heard_s": round(node.silent_s, 3), "lease": node.lease, **report}
