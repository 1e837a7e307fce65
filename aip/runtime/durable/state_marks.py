"""Holds an agent's declared `State` in memory, and packs what `ctx.update` needs beside it into the agent's checkpoint."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ...errors import InvalidPayload
from .. import codec

# A checkpoint with more than the state is a map with these keys. The value of `_MARKS` is not read.
_MARKS, _STATE, _UPDATES, _EXACT = b"aip.marks", b"state", b"aip.updates", b"aip.exact"


class Stored(NamedTuple):
    """An agent's `State` as its checkpoint holds it (`aip/agent/stored_state.py`)."""

    plain: bytes
    exact: bytes = b""  # The typed values of the places that validating `plain` gets wrong.
    # The plain data that `exact` belongs to, if `on_upgrade` has replaced that data by `plain`.
    before_upgrade: bytes = b""


@dataclass(slots=True, eq=False)
class Memory:
    """The declared state of one agent instance, for as long as that is in memory."""

    declared: Stored | None = None  # The checkpoint, if the agent's class has a `State`.
    # The encoded results of state updates that are already in the checkpoint, but are not yet recorded as steps
    # (`aip/agent/state.py`).
    updates: dict[str, Any] = field(default_factory=dict)
    # Makes updates of the agent's `State` run one at a time. Created lazily.
    updating: asyncio.Lock | None = None


# Keyed by `id(agent)`. An attribute would be saved with `vars(self)`, and a WeakKeyDictionary fails for unhashable agents.
_MEMORIES: dict[int, Memory] = {}


def memory_of(agent: object) -> Memory:
    if id(agent) not in _MEMORIES:
        _MEMORIES[id(agent)] = Memory()
        weakref.finalize(agent, _MEMORIES.pop, id(agent), None)
    return _MEMORIES[id(agent)]


def marked(agent: object, state: Any, exact: bytes = b"") -> Any:
    """Return the value to save as a checkpoint: `state`, with the results of unrecorded updates. `exact` is that of `Stored`."""
    if (memory := _MEMORIES.get(id(agent))) is None:
        return state
    if memory.declared is not None:
        memory.declared = Stored(codec.encode_exact(state), exact)
    more = {key: part for key, part in ((_UPDATES, memory.updates), (_EXACT, exact)) if part}
    return {_STATE: state, _MARKS: {}, **more} if more else state


def declare(agent: object, state: Any) -> None:
    """Remember `state` as the starting agent's checkpoint, if its class declares a `State`. Call this after `on_upgrade`."""
    if getattr(agent, "State", None) is not None:
        # A state that cannot be encoded stays undeclared, and `ctx.update` then says so.
        with contextlib.suppress(InvalidPayload):
            memory, plain = memory_of(agent), codec.encode_exact(state)
            old = memory.declared or Stored(plain)
            memory.declared = Stored(plain, old.exact, old.plain if old.exact and old.plain != plain else b"")


def state_in(saved: Any) -> Any:
    """Return the agent's own state in a decoded checkpoint."""
    return saved[_STATE] if type(saved) is dict and _MARKS in saved else saved


def restored(agent: object, saved: Any) -> Any:
    """Return the state in the decoded checkpoint `saved`, and remember the rest of it for `agent`."""
    state = state_in(saved)
    if state is not saved and _UPDATES in saved:
        memory_of(agent).updates = saved[_UPDATES]
    if state is not saved and _EXACT in saved and hasattr(agent, "State"):
        memory_of(agent).declared = Stored(codec.encode_exact(state), saved[_EXACT])
    return state
