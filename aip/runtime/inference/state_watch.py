"""Stops a replay if it applies an attribute change a second time. This covers attributes that cannot be copied (semantics W21).

Some values cannot be recorded: an array, a library's container, a class-level list, or a list with a lock in it. A replay then
works on the agent's real value, and must leave that value unchanged. Only these changes are allowed:

    allowed change                                                      example
    a new lock, event or client replaces that of the earlier attempt    self.waiters[key] = asyncio.Event()
    the work sets a key again that was removed in the meantime          self.cache[key] = price
    the work redoes a change that its `finally` block had undone        self.busy[0] += 1

Any other difference (`state_diffs.py`) means that a change was applied twice. The second change is undone, and the work stops.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Container, Mapping
from dataclasses import dataclass
from types import MemberDescriptorType
from typing import Any

from ..durable.introspection import CODES_MAX
from ..durable.state_marks import memory_of
from ..transcripts.record_fit import is_authors_class
from ..transcripts.transcript import StepsDiverged
from ..transcripts.typed_values import attributes_of, set_attribute
from .state_cache import StateCache
from .state_diffs import PICKLE_BYTES_MAX, Picture, Trace, differences, is_container, picture_of, restored
from .state_notes import Position, Read
from .state_values import ABSENT, IMMUTABLE, Snapshot, of_class
from .values import SECRET

# The code may change an attribute's value through a local variable. So small values are compared after every step, up to this
# comparison cost (`Picture.weight`). A larger value is compared only when the code accesses the attribute.
LIGHT_WEIGHT_MAX = 1_024
_CURE = (
    "make the change in the function of a `ctx.step`; or keep the value as lists, dicts, numbers and dataclasses, in an "
    "attribute that `on_start` sets and whose name is not that of a secret"
)


@functools.lru_cache(CODES_MAX)
def is_outside(kind: type, name: str) -> bool:
    """Return whether this name is state outside the instance dict: a slot, a cached property, or a class-level container."""
    value = of_class(kind, name)
    if name.startswith("__") or name == "config" or isinstance(value, (type, tuple, *IMMUTABLE)):
        return False
    if hasattr(type(value), "__get__"):
        return isinstance(value, MemberDescriptorType | functools.cached_property)
    return is_container(type(value)) or is_authors_class(type(value))


@dataclass(slots=True, eq=False)
class _Replay:
    """Tracks the replay of one attribute that cannot be copied.

    The agent's real value already includes this work's changes up to the code position `until`.
    """

    until: Position
    earlier: Trace
    start: Picture | None = None
    latest: Picture | None = None


class Watch:
    """Tracks one attempt's changes to attributes that cannot be copied.

    `places` holds the journal indexes of the step outcomes that will be replayed.
    """

    def __init__(self, agent: object, work: str, places: Container[float]) -> None:
        self.refusal: StepsDiverged | None = None
        # The attributes that cannot be copied, but are small enough to compare after every step.
        self.light: set[str] = set()
        self._agent, self._places = agent, places
        self._kind: type = type(agent)
        self._attributes: dict[str, Any] = vars(agent)
        self._memory = memory_of(agent)
        self._cache, self._class_cache = (
            StateCache(self._memory, work),
            StateCache(memory_of(self._kind), work),
        )
        self._replays: dict[str, _Replay] = {}
        self._pictures: dict[str, Picture] = {}  # The values at the start of the open code segment.

    def expect(self, name: str, changes: Mapping[Position, Read], is_kept: bool) -> None:
        """Watch the attribute `name`, to detect whether the replay changes it a second time.

        `changes` are the changes of earlier attempts. A change is ignored if a restart has lost it. `is_kept` means that
        `on_start` may restore the attribute from a checkpoint.
        """
        trace = self._cache_of(name).trace(name)
        positions = [
            at
            for at, read in changes.items()
            if read.memory == self._memory.id
            or (trace if self._is_of_class(name) else is_kept and not read.is_lost)
        ]
        if positions:
            self._replays[name] = _Replay(max(positions), trace.copy() if trace else Trace())

    def value_of(self, name: str) -> Any:
        """Return the agent's real value of the attribute `name`, from the instance or its class."""
        if name in self._attributes:
            return self._attributes[name]
        value = of_class(self._kind, name)
        is_unset = isinstance(value, functools.cached_property | MemberDescriptorType)
        return attributes_of(self._agent).get(name, ABSENT) if is_unset else value

    def begin(self, name: str, snapshot: Snapshot) -> None:
        """Start watching an attribute that a code segment begins to use."""
        self._pictures.pop(name, None)
        if not snapshot.is_data or name in self._replays:
            # If the replay repeats a change, the value must be restored. So keep the whole value during a replay, not just a
            # checksum.
            kept_bytes_max = math.inf if name in self._replays else PICKLE_BYTES_MAX
            self._pictures[name] = picture = picture_of(self.value_of(name), kept_bytes_max)
            is_light = not picture.is_opaque and picture.weight <= LIGHT_WEIGHT_MAX
            (self.light.add if is_light else self.light.discard)(name)

    def end(self, name: str, before: Snapshot, at: Position | None, is_followed: bool, undoes: bool) -> bool:
        """Stop watching the attribute `name` at the end of a code segment, which is the code between two steps.

        Return whether the segment changed an object that cannot be copied for a replay. If `undoes` is set, such a change is
        reverted. `at` is the segment's position, or None if the attempt was stopped.

        A value is normally not compared if it was plain data when the segment began. `is_followed` forces that comparison.
        """
        old = self._pictures.pop(name, None)
        if old is None and not is_followed:
            return False
        old, new = old or picture_of(before.value()), picture_of(self.value_of(name))
        changes = list(differences(old, new))
        is_shared = any(
            self._is_outside(name) or not before.foreign.isdisjoint(map(id, change.owners))
            for change in changes
        )
        has_same_objects = old.opaque.keys() == new.opaque.keys()
        replay = self._replays.get(name)
        replay = replay if replay and at is not None and at <= replay.until else None
        if undoes and is_shared and has_same_objects:
            self._restore(name, old, new)
        elif changes or not has_same_objects:
            trace = self._cache_of(name).growing_trace(name)
            trace.add_objects(old, new)
            # Do not log changes made during a replay. The next replay would mistake them for changes by the first attempt.
            trace.add([] if replay else changes, at)
        if replay:
            if replay.latest is not None and replay.latest.digest != old.digest:
                # Another turn has changed the value since the last step. Check the replay's changes so far, then start afresh.
                self._judge(name, replay)
            replay.start, replay.latest = replay.start or old, new
        return is_shared

    def judge(self, at: Position | None) -> None:
        """Set `refusal` if the replay up to position `at` has repeated a change. None means the end of the replay."""
        for name, replay in self._replays.items():
            if at is None or at >= replay.until:
                self._judge(name, replay)

    def forget(self) -> None:
        self._cache.forget()
        self._class_cache.forget()

    def _judge(self, name: str, replay: _Replay) -> None:
        old, new, replay.start, replay.latest = replay.start, replay.latest, None, None
        if old is None or new is None or (SECRET.search(name) and _is_new_text(old.value, new.value)):
            return
        if not replay.earlier.repeats(old, new, lambda at: not at[0] or at[0] in self._places):
            return
        # Restore only if the value has not changed since, or other turns' changes would be lost.
        if picture_of(self.value_of(name)).digest == new.digest:
            self._restore(name, old, new)
        why = "has the name of a secret" if SECRET.search(name) else "holds something that cannot be recorded"
        self.refusal = self.refusal or StepsDiverged(
            f"a replay of this work would change self.{name} a second time, because that attribute "
            + ("belongs to the class" if self._is_of_class(name) else why),
            hint=_CURE,
        )

    def _restore(self, name: str, old: Picture, new: Picture) -> None:
        if (value := restored(old, new)) is new.value:
            return
        if self._is_of_class(name):
            setattr(next(base for base in self._kind.__mro__ if name in vars(base)), name, value)
        elif value is ABSENT:
            self._attributes.pop(name, None)
        else:
            set_attribute(self._agent, name, value)

    def _is_of_class(self, name: str) -> bool:
        value = of_class(self._kind, name)
        return is_outside(self._kind, name) and self.value_of(name) is value

    def _is_outside(self, name: str) -> bool:
        is_descriptor = hasattr(type(of_class(self._kind, name)), "__get__")
        return is_descriptor or self._is_of_class(name)

    def _cache_of(self, name: str) -> StateCache:
        return self._class_cache if self._is_of_class(name) else self._cache


def _is_new_text(old: Any, new: Any) -> bool:
    """Return whether a string has replaced another, as a fresh token does, rather than extended it."""
    return isinstance(old, str) and isinstance(new, str) and not new.startswith(old)
