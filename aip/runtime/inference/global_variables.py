"""Detects changes that a tool, node or callback makes to global variables. A replay in another process lacks these changes.

All work in a process shares its global variables. Recording their values would store other people's data, and restoring them
would overwrite other people's changes. So a call's record holds only the variable names and an id of the process.

A replay in the same process continues normally. A replay in another process logs a warning and continues. A plan can restrict
that with the setting `repeat_framework_tools`: the work then stops for any call that the setting does not list.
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
from ..turns.reachability import reach_of
from ..turns.repeated_tools import KEY, unlisted
from .context_changes import TrackedCall
from .context_snapshots import mark_of

WATCHED_MAX = 4_096  # The maximum number of values compared within one variable, outermost first.
NAMED_MAX = 16  # The maximum number of variables named in one record.
_LOADED = os.urandom(8).hex()


def this_process() -> str:
    return f"{_LOADED}-{os.getpid()}"  # A fork inherits the random `_LOADED`, so the pid is needed too.


class WatchedVariables:
    """Snapshots the globals that `code` uses when `call` begins. Skips objects whose changes are recorded with the context."""

    def __init__(self, code: Iterable[Any], call: TrackedCall) -> None:
        named = {key: space for holder in code for key, space in reach_of(holder).variables.items()}
        self._recorded = call.watched_ids() if named else set()
        self._before = [(space, name, self._marks(space, name)) for (_, name), space in named.items()]

    def changed(self) -> list[str]:
        return sorted({name for space, name, marks in self._before if self._marks(space, name) != marks})

    def _marks(self, space: dict[str, Any], name: str) -> list[Any]:
        """Summarise the global variable `name` in `space` as plain values, which change whenever its data changes.

        None and library objects are skipped. So replacing None with a lazily created client does not count as a change.
        """
        marks, seen, waiting = list[Any](), set[int](), deque([space.get(name)])
        while waiting and len(marks) < WATCHED_MAX:
            if (form := form_of(type(value := waiting.popleft()))) == "scalar":
                marks += () if value is None else (value,)
            elif (
                form not in ("opaque", "library")
                and id(value) not in seen
                and id(value) not in self._recorded
            ):
                seen.add(id(value))
                marks.append(_own_mark(value, form))
                waiting += _items(value, form, max(0, WATCHED_MAX - len(marks) - len(waiting)))
        return marks


def record_of(changed: dict[str, str]) -> dict[str, Any]:
    """Build the record of changed globals. `changed` maps each variable to the name of the call that changed it."""
    return {"process": this_process(), "changed": dict(islice(changed.items(), NAMED_MAX))} if changed else {}


def check_replayed(ctx: Context, record: dict[str, Any]) -> None:
    """Warn of changes to globals that a replay skips. Raise `StepsDiverged` unless the plan allows losing them."""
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
    """Return up to `most` parts of a value. Containers are copied in one operation, since other threads may change them."""
    if form == "map":
        return [part for pair in list(islice(value.items(), most // 2)) for part in pair]
    if form in ("list", "set"):
        return list(islice(value, most))
    held = attributes_of(value).items() if form in ("object", "data") else ()
    return [part for name, part in held if form == "object" or not name.startswith("_")]
