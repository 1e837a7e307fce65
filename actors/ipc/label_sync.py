"""Synchronises data labels between nodes: a process fetches another node's labels before it reads that node's messages.

On one node all processes share the facts (`aip/governance/session_labels.py`). Between nodes each call and each answer carries
the sender's *position*: its node, and how many facts that node knows. A receiver that has fewer of them gets the rest from that
node's agent before it reads the message. So "after reading secrets no external write" holds for a run whose agents live on
several nodes, without a central service. It costs a comparison of two numbers, and a request only where there are new facts.
A new process begins at the positions that others of its node have reached, and so does not get all facts again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from aip.base.system.private_file import write_private
from aip.governance.session_labels import Fact, SessionLabels


class LabelSync:
    """Keeps this process's session labels up to date with other nodes.

    `ask` fetches a node's facts after a given number. `folder` is shared by this node's processes, and lasts as long as the
    platform.
    """

    def __init__(
        self,
        labels: SessionLabels,
        node: str,
        ask: Callable[[str, int], Awaitable[list[Fact]]],
        folder: Path | None = None,
    ) -> None:
        self._folder = folder
        self.labels = labels
        self._node = node
        self._ask = ask
        self._known: dict[str, int] = {}  # Node -> how many of its facts are known here.

    def position(self) -> tuple[str, int]:
        return self._node, self.labels.count()

    async def catch_up(self, position: tuple[str, int]) -> None:
        """Fetch the other node's facts up to `position`, unless they are known. Errors of the request propagate."""
        node, count = position
        if count <= self._known.get(node, 0) or node == self._node:
            return
        known = self._known[node] = max(self._known.get(node, 0), self._reached(node))
        if count > known:
            self.labels.merge(await self._ask(node, known))
            self._known[node] = max(count, self._known[node])
            if self._folder is not None:
                # If this file is not written, the next process merely fetches more facts.
                with suppress(OSError):
                    write_private(_file(self._folder, node), str(count), replace=True, sync=False)

    def _reached(self, node: str) -> int:
        """Return how many of a node's facts any process on this node has merged."""
        try:
            return int(_file(self._folder, node).read_bytes()) if self._folder is not None else 0
        except (OSError, ValueError):
            return 0


def _file(folder: Path, node: str) -> Path:
    return folder / f"labels-{node.encode().hex()}"  # Hex-encoded, since the name comes from another process.
