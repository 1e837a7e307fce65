"""Tracks resources that agents report as changed (`ctx.resource_updated`), for the MCP clients that subscribe to them.

The registry keeps the newest updates in memory, each with a sequence number that keeps increasing across restarts. A server
with subscribers polls once a second. It tells them only that a resource changed, not its content, so no data is lost if a
registry crash drops an update.
"""

from __future__ import annotations

import time
from collections import OrderedDict

from ..clients.registry import Updates

KEPT_MAX = 10_000  # The maximum number of updates kept (about 2 MB). They need to last only a second or two.


class ResourceUpdates:
    def __init__(self) -> None:
        self._last = time.time_ns()
        self._numbers: OrderedDict[tuple[str, str], int] = OrderedDict()

    def add(self, project: str, uri: str) -> None:
        self._last += 1
        self._numbers[project, uri] = self._last
        self._numbers.move_to_end((project, uri))
        if len(self._numbers) > KEPT_MAX:
            self._numbers.popitem(last=False)

    def after(self, number: int, revision: int) -> Updates:
        """Return the updates after sequence number `number`, or none if it is negative (a first poll).

        `revision`, the version of the deployed types, is passed through to the result.
        """
        changed: list[tuple[str, str]] = []
        if number >= 0:
            for key in reversed(self._numbers):
                if self._numbers[key] <= number:
                    break
                changed.append(key)
        return Updates(revision, self._last, changed[::-1])
