"""Notices the changes of a tool, a node or a callback to global variables, which a replay in another process lacks.

All work in a process shares its global variables. A record of their values would hold other people's data, and a replay would
overwrite other people's changes. So the record of a call has only the names, and a mark of the process.

    a replay of that call              with `repeat_framework_tools` in the plan    without
    in the same process                goes on                                      goes on
    in another, and the call is listed goes on, with a warning in the log           the same
    in another, and it is not listed   stops                                        goes on, with that warning
"""

from __future__ import annotations

import math
import os
from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Any

from ...agent import Context, turn_of
from ..transcripts.transcript import REHEARSAL, StepsDiverged
from ..turns.object_forms import attributes_of, form_of
from ..turns.reach import reach_of
from ..turns.repeated_tools import KEY, unlisted
from .context_changes import Call
from .context_snapshots import mark_of

WATCHED_MAX = 4_096  # Values within one variable, the outermost first.
NAMED_MAX = 16  # Variables in one record.
_LOADED = os.urandom(8).hex()


def this_process() -> str:
    return f"{_LOADED}-{os.getpid()}"  # A forked process has the same `_LOADED`.


class WatchedVariables:
    """The global variables that some code names, as they are when `call` begins. Its own record has the rest."""

    def __init__(self, code: Iterable[Any], call: Call) -> None:
        named = {key: space for one in code for key, space in reach_of(one).variables.items()}
        self._recorded = call.watched_ids() if named else set()
        self._before = [(space, name, self._marks(space, name)) for (_, name), space in named.items()]

    def changed(self) -> list[str]:
        return sorted({name for space, name, marks in self._before if self._marks(space, name) != marks})

    def _marks(self, space: dict[str, Any], name: str) -> list[Any]:
        """Plain values that change with the data in a variable. A client that is made on its first use changes none."""
        found, seen, waiting = list[Any](), set[int](), deque([space.get(name)])
        while waiting and len(found) < WATCHED_MAX:
            if (form := form_of(type(one := waiting.popleft()))) == "scalar":
                found += () if one is None else (one,)
            elif form not in ("opaque", "library") and id(one) not in seen and id(one) not in self._recorded:
                seen.add(id(one))
                found.append(_own_mark(one, form))
                waiting += _items(one, form, max(0, WATCHED_MAX - len(found) - len(waiting)))
        return found


def record_of(changed: dict[str, str]) -> dict[str, Any]:
    """`changed` has the name of the call that has changed each variable."""
    return {"process": this_process(), "changed": dict(islice(changed.items(), NAMED_MAX))} if changed else {}


def check_replayed(ctx: Context, record: dict[str, Any]) -> None:
    """Report the changes that a replay skips. Raises `StepsDiverged` unless the plan allows their loss."""
    if record["process"] == this_process() or REHEARSAL in ctx.labels:
        return
    hosted: Any = turn_of(ctx)
    for variable, name in record["changed"].items():
        text = f"{name} has changed the global variable {variable} in a process that has ended"
        if unlisted([name], hosted.repeated_tools):
            raise StepsDiverged(
                f"the context cannot be restored: {text}",
                hint=f"keep such data in the context or in a database; if it is only a cache, add {name} to `{KEY}` "
                "in the plan, and retry the work",
            )
        ctx.log.warning("%s; the work goes on without that change", text)


def _own_mark(value: Any, form: str) -> Any:
    if form == "array":
        size = math.prod(shape) if isinstance(shape := getattr(value, "shape", None), tuple) else 0
        return shape if size > WATCHED_MAX else mark_of(value)
    return len(value) if form in ("map", "list", "set") else form


def _items(value: Any, form: str, most: int) -> list[Any]:
    """Each copy is made in one go, since other threads may change the container."""
    if form == "map":
        return [one for pair in list(islice(value.items(), most // 2)) for one in pair]
    if form in ("list", "set"):
        return list(islice(value, most))
    held = attributes_of(value).items() if form in ("object", "data") else ()
    return [one for name, one in held if form == "object" or not name.startswith("_")]
