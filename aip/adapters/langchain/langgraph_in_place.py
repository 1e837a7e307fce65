"""Records and replays the changes that a node makes to its graph's state in place, such as `state["items"].append(x)`.

LangGraph gives a node the very objects of its channels, so later nodes see such a change although it is no write. Before a node
runs, AIP lists the parts of each list, set, map and object in its input. Afterwards it compares them by identity. So nothing is
copied or encoded unless it has changed. A change is a list that begins with the path from the input to the changed object:

    object           change                     a replay
    map, object      [path, removed, entries]   removes the keys `removed`, and sets the `entries`
    list, deque      [path, head, tail, items]  puts `items` between the first `head` and the last `tail` items
    set, bytearray   [path, 0, 0, items]        replaces all items

Parallel nodes also record each other's changes, so making a change twice has no further effect. For the same reason, a replay
makes the changes at the end of the step. If a node that ran in this attempt has changed the same object, the recorded change
must be there already. Otherwise it is unknown whose change that was, and the work stops.
"""

from __future__ import annotations

import itertools
import operator
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from langgraph.constants import START

from ...runtime.transcripts.transcript import StepsDiverged
from ...runtime.turns import context_data as data
from ...runtime.turns.object_forms import form_of
from .langgraph_run import GraphRun
from .langgraph_state import PREVIOUS

_COLLECTIONS = (list, deque, set, bytearray)


class InPlaceChanges:
    """The changes of one graph task to its input."""

    def __init__(self, graph: GraphRun, task: Any) -> None:
        self._graph, self._task = graph, task
        # A graph's input and the arguments in the functional API are the caller's objects, which other turns may share.
        self._is_of_caller = task.name == START or PREVIOUS in graph.channels or isinstance(task.input, tuple)
        self._before: list[tuple[tuple[Any, ...], Any, Any]] = []

    def begin(self) -> None:
        """List the parts of the input. A node that runs again after an interrupt is still compared with its first input."""
        if self._before or self._is_of_caller:
            return
        waiting: deque[tuple[tuple[Any, ...], Any]] = deque([((), self._task.input)])
        seen: set[int] = set()
        while waiting:
            path, value = waiting.popleft()
            if id(value) not in seen and (parts := _parts_of(value)) is not None:
                seen.add(id(value))
                self._before.append((path, value, parts))
                if not isinstance(value, set | bytearray):
                    for key, part in parts.items() if isinstance(parts, dict) else enumerate(parts):
                        if form_of(type(part)) != "scalar":
                            waiting.append(((*path, key), part))

    def end(self) -> Iterator[list[Any]]:
        """Yield the changes, the innermost first, since a change to a container may move its parts."""
        for path, value, old in reversed(self._before):
            # Each node has its own copy of the map or object that holds the state's fields.
            if (path or isinstance(old, list)) and (change := _change(value, old, _parts_of(value))):
                self._graph.changed_objects[id(value)] = value
                yield [list(path), *change]


def restore(graph: GraphRun) -> None:
    """Make the changes of a step's replayed nodes again, or stop the turn. Call this before the step's writes are applied."""
    for task, (path, *change) in graph.replayed_changes:
        with suppress(AttributeError, LookupError, TypeError, ValueError):
            owners = [task.input]
            for key in path:
                owners.append(_parts_of(owners[-1])[key])
            before = _parts_of(value := owners[-1])
            (_splice if isinstance(value, _COLLECTIONS) else _update)(value, *change)
            if graph.changed_objects.keys().isdisjoint(map(id, owners)) or _parts_of(value) == before:
                continue
        text = f"cannot replay node {task.name}: the graph's state was changed in place, and that cannot be done again"
        graph.run.turn.stop(
            StepsDiverged(text, hint="return each change from its node, and leave the input as it is")
        )


def _parts_of(value: Any) -> Any:
    """Return a list of the items, or a dict of the entries or attributes; None for any other value."""
    return list(value) if isinstance(value, _COLLECTIONS) else data.parts_of(value)


def _change(value: Any, old: Any, new: Any) -> list[Any] | None:
    is_same = len(old) == len(new) and all(map(operator.is_, old, new, strict=False))
    if is_same and (
        isinstance(old, list) or all(map(operator.is_, old.values(), new.values(), strict=False))
    ):
        return None
    if isinstance(value, set | bytearray):
        return [0, 0, new]
    if isinstance(old, list):
        head = _common_length(old, new)
        tail = _common_length(reversed(old[head:]), reversed(new[head:]))
        return [head, tail, new[head : len(new) - tail]]
    if isinstance(value, dict) and [key for key in old | new if key in new] != [*new]:
        return [[*old], new]  # The keys have a new order.
    entries = {key: part for key, part in new.items() if key not in old or part is not old[key]}
    return [[key for key in old if key not in new], entries]


def _common_length(old: Iterable[Any], new: Iterable[Any]) -> int:
    return sum(itertools.takewhile(bool, map(operator.is_, old, new, strict=False)))


def _splice(collection: Any, head: int, tail: int, items: list[Any]) -> None:
    old = list(collection)
    collection.clear()
    add = collection.update if isinstance(collection, set) else collection.extend
    add([*old[:head], *items, *old[max(head, len(old) - tail) :]])


def _update(owner: Any, removed: list[Any], entries: dict[Any, Any]) -> None:
    for key in removed:
        data.remove(owner, key)
    for key, part in entries.items():
        data.put(owner, key, part)
