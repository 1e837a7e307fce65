"""Resources that agents have said to have changed (`ctx.resource_updated`), for the MCP clients that subscribe to them.

The registry keeps the newest of them in memory, each under a number that grows, also over its restarts. A server with subscribers
asks once a second what is new. It tells them that a resource changed, and not to what, so an update that is lost with the
registry costs no data.
"""

from __future__ import annotations

import time
from collections import OrderedDict

from ..clients.registry import Updates

KEPT_MAX = 10_000  # Changed within a second or two; some 2 MB.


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
        """Changes after this update. A negative number gives none, since there is no earlier look to compare with."""
        found: list[tuple[str, str]] = []
        if number >= 0:
            for key in reversed(self._numbers):
                if self._numbers[key] <= number:
                    break
                found.append(key)
        return Updates(revision, self._last, found[::-1])
