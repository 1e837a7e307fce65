"""Synchronises data labels between nodes: a process fetches another node's labels before it reads that node's messages.

A *fact* records that a session has seen data with a label. All processes of a node share one list of facts
(`aip/governance/session_labels.py`). Between nodes, each call and each answer carries the sender's *position*: its node, and
the length of that node's list. A receiver that has fetched fewer facts gets the rest from the sender's node agent before it
reads the message.

So a rule such as "no external write after reading secrets" holds across nodes, without a central service. The cost is a
comparison of two numbers, and a request only if there are new facts. A new process starts from the positions that other
processes on its node have reached.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from aip.base.system.private_file import write_private
from aip.governance.session_labels import Fact, SessionLabels


class LabelSync:
    """Fetches other nodes' label records, each of which says that a conversation or other session has seen labelled data.

    `ask(node, n)` fetches that node's records, except the first `n`. `folder` stores how many records were fetched from each
    node. This node's processes share that folder, which lasts as long as the platform.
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
        self._known: dict[str, int] = {}  # Node name -> how many of its data labels were fetched.

    def position(self) -> tuple[str, int]:
        return self._node, self.labels.count()

    async def catch_up(self, position: tuple[str, int]) -> None:
        """Fetch another node's new data labels. `position` is (node name, length of its list of labels). Errors propagate."""
        node, count = position
        if count <= self._known.get(node, 0) or node == self._node:
            return
        known = self._known[node] = max(self._known.get(node, 0), self._reached(node))
        if count > known:
            self.labels.merge(await self._ask(node, known))
            self._known[node] = max(count, self._known[node])
            if self._folder is not None:
                # If the count cannot be saved, the next process merely fetches some label records again.
                with suppress(OSError):
                    write_private(_file(self._folder, node), str(count), replace=True, sync=False)

    def _reached(self, node: str) -> int:
        """Return how many of the label records of `node` the processes on this machine have already fetched."""
        try:
            return int(_file(self._folder, node).read_bytes()) if self._folder is not None else 0
        except OSError, ValueError:
            return 0


def _file(folder: Path, node: str) -> Path:
    return folder / f"labels-{node.encode().hex()}"  # Hex-encoded, since the name comes from another process.
