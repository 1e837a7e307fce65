"""Says which changes of unfinished durable work a checkpoint includes, so that a replay after a restart makes only the rest.

A *mark* is the number of a work's latest note (`inference/state_notes.py`) that has changed the agent. It is saved in one write
with the state, and only until the work's own records say as much.

The mark in a work's own checkpoint is needed only if a crash comes before that checkpoint's record. It would stay for ever if the
agent left its process before its next one, so it is dropped after `STARTS_MAX` starts.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import weakref
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ...errors import InvalidPayload
from .. import codec

MARKS_MAX = 10_000  # Of one agent. Beyond it, the oldest work counts as far as its own last checkpoint.
STARTS_MAX = 64
ID_CHARS = 16

_MARKS, _STATE, _UPDATES = b"aip.marks", b"state", b"aip.updates"


class Mark(NamedTuple):
    number: int = 0
    place: float = 0  # With `steps`, the position of that note.
    steps: int = 0
    starts_left: int = 0  # 0: without a limit.


@dataclass(slots=True, eq=False)
class Memory:
    """One life of an agent's attributes, from its start until it leaves its process."""

    id: bytes = field(default_factory=lambda: os.urandom(8))
    marks: dict[str, Mark] = field(default_factory=dict)  # By work.
    saves: int = 0  # Counts the states that were encoded for a checkpoint.
    saved: int = 0  # The latest of them that was sent.
    declared: bytes | None = None  # The encoded checkpoint, if the agent's class has a `State`.
    # The packed results of the updates that `declared` includes, until their steps are on record (`aip/agent/state.py`).
    updates: dict[str, Any] = field(default_factory=dict)
    updating: asyncio.Lock | None = None  # It is set once the agent uses its `State`.

    def mark(self, work: str, mark: Mark) -> None:
        self.forget(work)
        self.marks[work[-ID_CHARS:]] = mark
        if len(self.marks) > MARKS_MAX:
            del self.marks[next(iter(self.marks))]

    def mark_of(self, work: str) -> Mark:
        return self.marks.get(work[-ID_CHARS:], Mark())

    def forget(self, work: str) -> None:
        self.marks.pop(work[-ID_CHARS:], None)


# Not an attribute: agents save `vars(self)`. Not a WeakKeyDictionary: they may be unhashable.
_MEMORIES: dict[int, Memory] = {}


def memory_of(agent: object) -> Memory:
    if id(agent) not in _MEMORIES:
        _MEMORIES[id(agent)] = Memory()
        weakref.finalize(agent, _MEMORIES.pop, id(agent), None)
    return _MEMORIES[id(agent)]


def marked(agent: object, state: Any, work: str = "") -> Any:
    """The value to save for this state: at once, or as a step of this work."""
    if (memory := _MEMORIES.get(id(agent))) is None:
        return state
    memory.saves += 1
    memory.saved = memory.saved if work else memory.saves
    mark = memory.mark_of(work)
    own = {work[-ID_CHARS:]: mark._replace(starts_left=STARTS_MAX)} if mark.number else {}
    if memory.declared is not None:
        memory.declared = codec.encode(state)
    if memory.updates:
        return {_STATE: state, _MARKS: memory.marks | own, _UPDATES: memory.updates}
    return {_STATE: state, _MARKS: memory.marks | own} if memory.marks else state


def declare(agent: object, state: Any) -> None:
    """Keep the checkpoint with which an agent starts, after `on_upgrade`, if its class has a `State`."""
    if getattr(agent, "State", None) is not None:
        with contextlib.suppress(InvalidPayload):  # Under `aip/v1` the name may mean something else.
            memory_of(agent).declared = codec.encode(state)


def split(saved: Any) -> tuple[Any, dict[str, Any]]:
    """The state and the marks in a decoded checkpoint."""
    return (saved[_STATE], saved[_MARKS]) if type(saved) is dict and _MARKS in saved else (saved, {})


def restored(agent: object, saved: Any) -> Any:
    """The state in a decoded checkpoint, with which this agent starts."""
    state, marks = split(saved)
    if state is not saved and _UPDATES in saved:
        memory_of(agent).updates = saved[_UPDATES]
    for work, fields in marks.items():
        if (mark := Mark(*fields)).starts_left != 1:
            memory_of(agent).mark(work, mark._replace(starts_left=max(mark.starts_left - 1, 0)))
    return state
