"""An agent's declared `State`, which `ctx.update` changes and `ctx.state` reads (docs/guides/durable.md).

It is stored as the agent's checkpoint (`stored_state.py`).

An update applies a function to a copy of the state, and saves the copy. It is recorded as a step of durable work, or in
the log of other work, normally in one commit with the state (`runtime/turns/updates.py`). Durable work and sandboxed code need
two writes, and the process may crash between them. So their checkpoint also holds the function's result under the update's key,
and a retry returns that result without applying the function again.

There is deliberately no setter. Other messages may change the state while a turn waits, and a turn that read the state, waited
and then set it would overwrite their changes.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

import msgspec

from ..base.shield import shield
from ..errors import AIPError, InvalidPayload, UsageError
from ..runtime import codec
from ..runtime.durable.arguments import with_arguments
from ..runtime.durable.explicit_steps import refuse_hidden_values
from ..runtime.durable.introspection import callers_line
from ..runtime.durable.state_marks import Memory, Stored, marked, memory_of
from ..runtime.transcripts import typed_values
from ..runtime.transcripts.transcript import StepsDiverged
from .stored_state import Draft, carried_over, loaded

if TYPE_CHECKING:
    from .turn import Turn

NAME_CHARS_MAX = 100
# The largest result of an update that work without `durable=True` records. It lies in the checkpoint for a moment.
RESULT_BYTES_MAX = 2**16
_NOT_LOGGED = {"aip.not_logged": True}


async def read(turn: Turn) -> Any:
    """Return a copy of the state, without any unsaved update."""
    memory, lock = _memory(turn)
    async with _holding(turn, lock):
        return loaded(turn.instance, turn.agent, _stored(memory))


async def update(
    turn: Turn, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Any:
    name = str(getattr(function, "__name__", "update"))[:NAME_CHARS_MAX]
    what = f"update({name})"
    if not callable(function) or inspect.iscoroutinefunction(function):
        raise UsageError(
            f"{what} takes a synchronous function that changes the state",
            hint="write `update(Books.take, usd)`, and do any awaiting in a `ctx.step` before it",
        )
    refuse_hidden_values(turn.keys, what, function)
    memory, lock = _memory(turn)
    described = with_arguments(what, functools.partial(function, None), args, kwargs)
    key = turn.keys.numbered(f"aip.update.{name}.{described.digest.hex()[:16]}")
    branches = turn.keys.branches if turn.is_durable else None
    work = branches.work if branches else turn.work
    mark, results = work and f"{work}:{key}", []

    def change() -> tuple[Stored, Any]:
        """Return the changed state, and the function's result in its recorded form."""
        draft = Draft(turn.instance, turn.agent, _stored(memory))
        state = draft.state
        result = function(state, *args, **kwargs)
        if result is not state and isinstance(result, type(state)):
            raise UsageError(
                f"{what}: the function has returned a new state, which is not allowed",
                hint="change the state in place instead",
            )
        changed = draft.stored()
        results.append(result)
        packed = typed_values.pack(result) if branches else _logged(result)
        return changed, packed

    async def apply() -> Any:
        async with _holding(turn, lock):
            if mark in memory.updates:
                await _save(turn, memory, _stored(memory))
                return typed_values.unpack(memory.updates[mark]) if branches else memory.updates[mark]
            changed, packed = change()
            await _save(turn, memory, changed, {mark: packed} if mark else {})
            return results[-1] if branches else packed

    in_one_commit = None if turn.is_durable else getattr(turn, "update_in_one_commit", None)
    if branches:
        action = type(described)(apply)
        action.digest, action.shown, action.__module__ = described.digest, described.shown, __name__
        result = await turn.update(name, key, action)
    elif in_one_commit and mark not in memory.updates:
        result = await in_one_commit(name, key, functools.partial(_commit, turn, change))
    else:
        result = await turn.update(name, key, apply)
    # The step is recorded by now, so the checkpoint no longer needs the function's result. Drop the result, but save the
    # checkpoint only at the end of the turn. Saving here would race with the turn's other asyncio tasks.
    if mark in memory.updates:
        del memory.updates[mark]
        turn.keys.at_end = functools.partial(_save_again, turn)
    if branches or results:
        return result if branches else results[0]
    if result == _NOT_LOGGED:
        raise turn.keys.broken(
            StepsDiverged(
                f"{what} was made by an earlier attempt, which could not record its result",
                hint=f"return plain data of at most {RESULT_BYTES_MAX >> 10} KiB, or give the capability `durable=True`",
            )
        )
    return typed_values.unpack(result)


def _logged(result: Any) -> Any:
    """Return the recorded form of an update's result, for work that may return any object because it is not durable."""
    with suppress(InvalidPayload):
        if len(codec.encode(packed := typed_values.pack(result))) <= RESULT_BYTES_MAX:
            return packed
    return _NOT_LOGGED


async def _commit(
    turn: Turn, change: Callable[[], tuple[Stored, Any]], begin: Callable[[Any, Any], asyncio.Task[None]]
) -> Any:
    """Change the state, and keep it locked until the outcome of its commit is known, also if the caller is cancelled."""
    memory, lock = _memory(turn)
    await _acquire(turn, lock)
    before = memory.declared

    def unlock(commit: asyncio.Task[None] | None) -> None:
        if commit is None or commit.cancelled() or commit.exception():
            memory.declared = before
        lock.release()

    try:
        state, packed = change()
        commit = begin(marked(turn.instance, msgspec.Raw(state.plain), exact=state.exact), packed)
    except BaseException:
        unlock(None)
        raise
    commit.add_done_callback(unlock)
    await shield(commit)
    return packed


async def _save(turn: Turn, memory: Memory, state: Stored, results: Mapping[str, Any] = {}) -> None:
    """Save the state as a checkpoint.

    If saving fails, the previous state is restored in memory. If saving is cancelled, the new state stays, because the
    checkpoint may already be in the journal.
    """
    before = memory.declared
    memory.updates.update(results)
    try:
        await turn.checkpoint(marked(turn.instance, msgspec.Raw(state.plain), exact=state.exact))
    except Exception:
        memory.declared = before
        for mark in results:
            del memory.updates[mark]
        raise


async def _save_again(turn: Turn) -> None:
    """Save the checkpoint again, without the `ctx.update` results that are no longer needed.

    The checkpoint holds an update's result only until that update has been recorded.
    """
    memory, lock = _memory(turn)
    async with _holding(turn, lock):
        with suppress(AIPError):  # This is only cleanup, which the next `ctx.update` also does.
            await _save(turn, memory, _stored(memory))


async def _acquire(turn: Turn, lock: asyncio.Lock) -> None:
    """Wait for the agent's other updates. In a cell's own process, that time does not use up a default deadline."""
    with getattr(turn, "in_queue", nullcontext)():
        await lock.acquire()


@asynccontextmanager
async def _holding(turn: Turn, lock: asyncio.Lock) -> AsyncIterator[None]:
    await _acquire(turn, lock)
    try:
        yield
    finally:
        lock.release()


def _memory(turn: Turn) -> tuple[Memory, asyncio.Lock]:
    memory, kind = memory_of(turn.instance), type(turn.instance)
    if memory.declared is None:
        raise UsageError(
            f"{kind.__name__} declares no State",
            hint="set the class attribute `State` to a dataclass or a pydantic model whose fields have defaults",
        )
    memory.declared = carried_over(memory.declared, turn.agent)
    memory.updating = memory.updating or asyncio.Lock()
    return memory, memory.updating


def _stored(memory: Memory) -> Stored:
    assert memory.declared is not None
    return memory.declared


def is_state(instance: object, agent: str, other: Stored) -> bool:
    """Return whether the agent's `State` equals `other`."""
    return bool(loaded(instance, agent, other) == loaded(instance, agent, _stored(memory_of(instance))))


def check_checkpoint(turn: Turn) -> None:
    """Raise `UsageError` if `ctx.checkpoint` would overwrite the agent's declared `State`."""
    kind = type(turn.instance)
    if hasattr(kind, "State"):
        error = UsageError(
            f"{callers_line()}: {kind.__name__} declares a State, which a checkpoint would replace",
            hint="change it with `ctx.update`; an agent whose conversation AIP keeps in its checkpoint can have no State",
        )
        raise turn.keys.broken(error)
