"""Stores a `ctx.update` of work that records no steps, in one commit.

The commit has the new state, the update's entries in the logs of the work and of its callers (`acts.py`), and the work's kind
(`repeats.py`). A crash keeps all of it or nothing, so the checkpoint needs no copy of the result.

The state in memory must agree with the log. So a commit is not cancelled with its turn, and is repeated until its outcome is
known. The agent's next update waits for that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import msgspec

from ...errors import PlatformUnavailable, Undelivered
from .. import codec
from ..journal.log import JournalFailed
from ..ports import Act, Logged
from .activation import State
from .acts import Acts, logs_of_callers, plain_acts_of
from .bookings import before_update, note_update
from .claimed_acts import counted
from .client_call import before_act
from .repeats import key_for_caller
from .turn import CellTurn

AGAIN_S = 1.0  # The pause before a commit with an unknown outcome is repeated.

# Begins the commit of a checkpoint and of the update's result.
Commit = Callable[[Any, Any], asyncio.Task[None]]


async def update(
    turn: CellTurn,
    id: str,
    name: str,
    change: Callable[[Commit], Awaitable[Any]],
    save: Callable[[Any, Logged | None], Awaitable[None]],
) -> Any:
    """Await `change` and return its result, or return the result that an earlier attempt has logged for the update `id`."""
    acts = plain_acts_of(turn)
    asked = acts.ask(id, f"update {name}") if acts else None
    await before_act(turn)
    token, made = turn.cell.new_id(), list[Act]()
    if acts and asked:
        await acts.admit(asked)
        if id in acts.earlier.results:
            note_update(turn)
            await acts.write()
            return codec.decode(acts.earlier.results[id])
        if id not in acts.earlier.made:
            made.append(msgspec.structs.replace(asked, token=token))
            acts.updates(made[0])

    async def commit(state: Any, logged: Logged, result: bytes, is_logged: bool) -> None:
        while True:
            try:
                await save(state, logged if logged.entries else None)
                break
            except PlatformUnavailable, JournalFailed:
                if turn.activation.state is State.GONE:
                    raise
            await asyncio.sleep(AGAIN_S)
        if acts and is_logged:
            acts.earlier.results[id], acts.counter = result, logged.counter
        elif acts:
            await acts.keep(id, result, *made)

    def begin(state: Any, packed: Any) -> asyncio.Task[None]:
        entries = [(log, [msgspec.structs.replace(call, token=token)]) for log, call in logs_of_callers(turn)]
        result, counter, is_logged = codec.encode(packed), "", bool(acts and acts.writes_ahead)
        if acts and is_logged:
            entries.append(acts.take_unwritten([*made, Act("result", id, result)]))
            counter = key_for_caller(turn.whole)
        return _start(turn, acts, commit(state, Logged(entries, counter), result, is_logged))

    try:
        await before_update(turn, name)
        async with counted(turn, lambda error: not isinstance(error, Undelivered)):
            result = await change(begin)
    except Exception as error:
        if acts and made:
            acts.ended(id, error)
        raise
    if acts:
        acts.ended(id, None)
    return result


def _start(turn: CellTurn, acts: Acts | None, commit: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    # This bypasses the loop's task factory, which is meant for the tasks of agents (`context_propagation.py`).
    task = asyncio.Task(commit)
    turn.cell.tasks.running[task] = None
    task.add_done_callback(turn.cell.tasks.running.pop)
    if acts:
        acts.committing = task
    return task
