"""Tracks how many changes by unfinished durable work an agent's checkpoint includes. A replay applies only the rest.

Durable work records its changes to the agent as numbered notes (`inference/state_notes.py`). A *mark* is the number of the
latest note that was applied to the agent. The mark is saved in the same write as the agent's state. It is dropped once the
work's own records contain the same information.

The work may itself make a checkpoint, which is then recorded as a step. The mark in that checkpoint matters only if a crash
prevents the step's record. The agent's next checkpoint normally removes the mark. But an agent may be unloaded before then, and
the mark would stay forever. So such a mark is dropped after `STARTS_MAX` starts of the agent.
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

# An agent tracks which state changes each unfinished piece of work has applied, for at most this many pieces. Beyond this
# limit, the oldest piece is forgotten, and later resumes from its own last checkpoint.
MARKS_MAX = 10_000
STARTS_MAX = 64
ID_CHARS = 16

_MARKS, _STATE, _UPDATES, _EXACT = b"aip.marks", b"state", b"aip.updates", b"aip.exact"


class Stored(NamedTuple):
    """An agent's `State` as its checkpoint holds it (`aip/agent/stored_state.py`)."""

    plain: bytes
    exact: bytes = b""  # The typed values of the places that validating `plain` gets wrong.
    # The plain data that `exact` belongs to, if `on_upgrade` has replaced that data by `plain`.
    before_upgrade: bytes = b""


class Mark(NamedTuple):
    number: int = 0
    place: float = 0  # The journal position of the last outcome that the code received before this change.
    steps: int = 0
    starts_left: int = 0  # How many more restarts of the agent this entry survives; 0 means no limit.


@dataclass(slots=True, eq=False)
class Memory:
    """Tracks which changes by durable work one agent instance has applied and saved, for as long as it is in memory."""

    id: bytes = field(default_factory=lambda: os.urandom(8))
    marks: dict[str, Mark] = field(default_factory=dict)  # The latest applied state change, by work id.
    saves: int = 0  # Counts the states that were encoded for a checkpoint.
    saved: int = 0  # The sequence number (see `saves`) of the last checkpoint that was sent to the store.
    declared: Stored | None = None  # The checkpoint, if the agent's class has a `State`.
    # The encoded results of state updates that are already in the checkpoint, but are not yet recorded as steps
    # (`aip/agent/state.py`).
    updates: dict[str, Any] = field(default_factory=dict)
    # Makes updates of the agent's `State` run one at a time. Created lazily.
    updating: asyncio.Lock | None = None

    def mark(self, work: str, mark: Mark) -> None:
        self.forget(work)
        self.marks[work[-ID_CHARS:]] = mark
        if len(self.marks) > MARKS_MAX:
            del self.marks[next(iter(self.marks))]

    def mark_of(self, work: str) -> Mark:
        return self.marks.get(work[-ID_CHARS:], Mark())

    def forget(self, work: str) -> None:
        self.marks.pop(work[-ID_CHARS:], None)


# Keyed by `id(agent)`. An attribute would be saved with `vars(self)`, and a WeakKeyDictionary fails for unhashable agents.
_MEMORIES: dict[int, Memory] = {}


def memory_of(agent: object) -> Memory:
    if id(agent) not in _MEMORIES:
        _MEMORIES[id(agent)] = Memory()
        weakref.finalize(agent, _MEMORIES.pop, id(agent), None)
    return _MEMORIES[id(agent)]


def marked(agent: object, state: Any, work: str = "", exact: bytes = b"") -> Any:
    """Return the value to save as a checkpoint: `state`, plus how many changes of each unfinished piece of work it includes.

    `work` is the id of the durable work that makes this checkpoint as a step, if any. `exact` is that of `Stored`.
    """
    if (memory := _MEMORIES.get(id(agent))) is None:
        return state
    memory.saves += 1
    memory.saved = memory.saved if work else memory.saves
    mark = memory.mark_of(work)
    own_mark = {work[-ID_CHARS:]: mark._replace(starts_left=STARTS_MAX)} if mark.number else {}
    if memory.declared is not None:
        memory.declared = Stored(codec.encode(state), exact)
    more = {key: part for key, part in ((_UPDATES, memory.updates), (_EXACT, exact)) if part}
    return {_STATE: state, _MARKS: memory.marks | own_mark, **more} if memory.marks or more else state


def declare(agent: object, state: Any) -> None:
    """Remember `state` as the starting agent's checkpoint, if its class declares a `State`. Call this after `on_upgrade`."""
    if getattr(agent, "State", None) is not None:
        # Ignore encoding errors: under `aip/v1`, a class may have an attribute named `State` that declares no state schema.
        with contextlib.suppress(InvalidPayload):
            memory, plain = memory_of(agent), codec.encode(state)
            old = memory.declared or Stored(plain)
            memory.declared = Stored(plain, old.exact, old.plain if old.exact and old.plain != plain else b"")


def split(saved: Any) -> tuple[Any, dict[str, Any]]:
    """Split a decoded checkpoint into the agent's state and, by work id, the latest change that this state includes."""
    return (saved[_STATE], saved[_MARKS]) if type(saved) is dict and _MARKS in saved else (saved, {})


def restored(agent: object, saved: Any) -> Any:
    """Return the state in the decoded checkpoint `saved`, and remember for `agent` which changes that state already includes."""
    state, marks = split(saved)
    if state is not saved and _UPDATES in saved:
        memory_of(agent).updates = saved[_UPDATES]
    if state is not saved and _EXACT in saved and hasattr(agent, "State"):
        memory_of(agent).declared = Stored(codec.encode(state), saved[_EXACT])
    for work, fields in marks.items():
        if (mark := Mark(*fields)).starts_left != 1:
            memory_of(agent).mark(work, mark._replace(starts_left=max(mark.starts_left - 1, 0)))
    return state
