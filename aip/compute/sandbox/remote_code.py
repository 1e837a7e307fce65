"""Connects durable code in a sandbox to the recorder of its steps.

The recorder runs in the parent process, but must control the code's asyncio tasks, which run in the child.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any

from ...errors import AIPError
from ...runtime.durable.branches import QUIET_TICKS
from ...runtime.durable.turn_keys import Action, Send
from ...runtime.transcripts.transcript import Origin

ORIGIN: ContextVar[Origin | None] = ContextVar(
    "aip_origin", default=None
)  # The place in the agent's code that made the host call being served.


class RemoteCode:
    """Stands in for the code of a durable turn, which runs in a sandboxed child process.

    The parent records the turn's steps, and controls the child through this implementation of the `Code` protocol.

    The child could lie about its asyncio tasks. That would disturb only its own replay, because the guard still checks each
    step.
    """

    is_remote = has_begun = True

    def __init__(self, ask_child: Callable[[bool], Awaitable[None]], unwind: Callable[[float], None]) -> None:
        # Maps a step's serial number to the position of its outcome in the recorded history, until the child gets that outcome.
        self.places: dict[int, float] = {}
        self._ask_child, self._unwind = ask_child, unwind
        self._answer: asyncio.Future[Sequence[int]] | None = None
        # Send the child one `Settle` request at a time, since a `Settled` reply does not say which request it answers.
        self._settling = asyncio.Lock()
        self._is_closed = False

    def origin(self, key: str | None = None, action: Any = None) -> Origin:
        return ORIGIN.get() or Origin()

    async def ask(self, origin: Origin, send: Send, action: Action | None = None, kind: str = "") -> Any:
        """Perform a durable step by calling `send(origin, action)`, and return its result.

        The result stays encoded, since only the sandboxed process has the classes to decode it.
        """
        return await send(origin, action)

    def gives(self, origin: Origin, place: float) -> None:
        self.places[origin.serial] = place

    def cancel(self, place: float) -> None:
        self._unwind(place)

    async def settle(self, inspects: bool = False) -> set[int]:
        async with self._settling:
            return await self._settle(inspects)

    async def _settle(self, inspects: bool) -> set[int]:
        working: Sequence[int] = ()
        await _let_host_calls_run()
        if not self._is_closed:
            self._answer = asyncio.get_running_loop().create_future()
            with contextlib.suppress(AIPError):  # If the child has died, its turn reports that failure.
                await self._ask_child(inspects)
                working = await self._answer
            await _let_host_calls_run()
        return set(working)

    def settled(self, working: Sequence[int]) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_result(working)

    def close(self) -> None:
        self._is_closed = True
        self.settled(())


async def _let_host_calls_run() -> None:
    for _ in range(QUIET_TICKS):
        await asyncio.sleep(0)
