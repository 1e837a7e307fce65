"""Warns of changes to data that a replay under `aip/v2` would lose.

`check_replay` finds them with the change detection that `aip/v1` uses for recording.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import Any

from ..runtime.durable.api_versions import CodeOf
from ..runtime.durable.declarations import SERVICE, declared
from ..runtime.durable.turn_keys import FunctionProgress
from ..runtime.inference.context_changes import TrackedCall, shown_place
from ..runtime.inference.context_snapshots import differences, paths_in, snapshots
from ..runtime.inference.global_variables import WatchedVariables
from ..runtime.inference.shared_values import GlobalsOf, closure_of
from .world import LostChange


class LostChanges:
    """Detects the data that a framework's tools, nodes and callbacks change in one run of a replay check.

    Changes to `world`, the objects that stand for external systems, count as persistent and are not reported.
    """

    def __init__(self, world: Sequence[Any]) -> None:
        self._world = world
        self._found: dict[str, None] = {}

    def watch(self, what: str, roots: Sequence[Any], contexts: Sequence[Any]) -> Callable[[], None]:
        """Take a snapshot of the data in `roots` before a call. Return a function to run after the call.

        That function records each change outside `contexts` and the test's `world` as lost. `what` names the call in warnings.
        """
        reached = [
            value for root in roots for value in (closure_of(root.holder) if type(root) is CodeOf else [root])
        ]
        services = {
            name: getattr(owner, name, None) for owner in contexts for name in declared(type(owner), SERVICE)
        }
        kept = [*self._world, *contexts]
        watched = [*kept, services, *(value for value in reached if type(value) is not GlobalsOf)]
        before = snapshots(watched, {})
        code = [value.code for value in reached if type(value) is GlobalsOf]
        variables = WatchedVariables(code, TrackedCall("", None, watched, before, FunctionProgress()))

        def end() -> None:
            safe = paths_in(before[: len(kept)])
            changed = differences(before, snapshots(watched, {}))
            places = [shown_place(path, key) for path, owner, key, _ in changed if id(owner) not in safe]
            places += [f"the global variable {name}" for name in variables.changed()]
            self._found |= dict.fromkeys(f"{what} changes {place}" for place in places)

        return end

    def warn(self) -> None:
        for change in self._found:
            warnings.warn(
                f"{change}, and a replay in another process would not have that change. Keep it in a field of the "
                "context or in a database; if it stands for a database in this test, name it in `world=`",
                LostChange,
                stacklevel=4,
            )
