"""Lets concurrent requests to a process on another node share their Ray calls.

A Ray call costs about a millisecond, and most requests cost far less. So a request has a call of its own only if no other one to
that process is open. The others are collected by a `Batcher`, and travel together:

    sender                                           receiver
    one call with many requests ───────────────────► starts them all, so that they share a sync
    ◄── the answers that are ready, as one item ──── until all are answered (a streaming generator of Ray)

A request that waits long therefore delays no other answer. The next batch leaves when the previous one is answered, or else after
a pause that grows with the number of open requests. As on a socket, each request has its own answer or error, and the order of
the answers is undefined.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextvars import Context
from typing import NamedTuple

import msgspec

from aip.errors import ErrorRecord, from_record
from aip.runtime.batcher import Batcher
from aip.runtime.ports import CellLost, NotSent

from .link import Handler, handler_of, record_of

# A larger request gets a call of its own, which costs little beside its bytes.
SHARED_BYTES_MAX = 256 * 2**10
PAUSE_S_PER_REQUEST, PAUSE_S_MAX = 0.001, 0.02

Call = tuple[str, bytes]  # A method and its payload.


class Answered(NamedTuple):
    """The outcome of the request at `place` in its batch. It is None if the handler was cancelled."""

    place: int
    outcome: bytes | ErrorRecord | None


# Decodes a group of answers, and the `Position` of their sender (`peers.py`).
decode_answers = msgspec.msgpack.Decoder(tuple[list[Answered], tuple[str, int]]).decode

OnAnswer = Callable[[int, bytes | Exception], None]
_Waiting = tuple[Call, asyncio.Future[bytes]]


class SharedCalls:
    """The open requests to one process. `send_one` and `send_many` each make one Ray call."""

    def __init__(
        self,
        name: str,
        send_one: Callable[[str, bytes], Awaitable[bytes]],
        send_many: Callable[[list[Call], OnAnswer], Awaitable[None]],
    ) -> None:
        self._name, self._send_one, self._send_many = name, send_one, send_many
        self._batcher: Batcher[_Waiting, None] = Batcher(self._send, lambda waiting: len(waiting[0][1]))
        self._calls: set[asyncio.Task[None]] = set()
        self._open = 0

    async def request(self, method: str, payload: bytes) -> bytes:
        """Send a request once, and raise as `Peers.request` does."""
        self._open += 1
        try:
            if self._open == 1 or len(payload) > SHARED_BYTES_MAX:
                return await self._send_one(method, payload)
            answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
            queued = self._batcher.submit(((method, payload), answer))
            try:
                return await answer
            finally:
                queued.cancel()  # If the caller was cancelled in time, its request is not sent.
        finally:
            self._open -= 1

    async def _send(self, batch: list[_Waiting]) -> list[None]:
        # The call has an empty context, since that of a turn would keep the turn's agent in memory.
        call = asyncio.create_task(self._call(batch), context=Context())
        self._calls.add(call)
        call.add_done_callback(self._calls.discard)
        await asyncio.wait([call], timeout=min(self._open * PAUSE_S_PER_REQUEST, PAUSE_S_MAX))
        return [None] * len(batch)

    async def _call(self, batch: list[_Waiting]) -> None:
        unanswered = {place: answer for place, (_, answer) in enumerate(batch)}

        def settle(place: int, outcome: bytes | Exception) -> None:
            if (answer := unanswered.pop(place)).done():
                return
            if isinstance(outcome, Exception):
                answer.set_exception(outcome)
            else:
                answer.set_result(outcome)

        failure: Exception = CellLost(self._name)
        try:
            if len(batch) == 1:
                settle(0, await self._send_one(*batch[0][0]))
            else:
                await self._send_many([call for call, _ in batch], settle)
        except Exception as error:  # noqa: BLE001 - it is the answer to all open requests
            # One answer proves that all requests have arrived, so none of them may count as not sent.
            if len(unanswered) == len(batch) or not isinstance(error, NotSent):
                failure = error
        finally:
            for place in list(unanswered):
                settle(place, failure)


def outcome_of(answered: Answered, name: str) -> bytes | Exception:
    """Return the answer of the process `name` to one request of a batch, or the error to raise."""
    if answered.outcome is None:
        return CellLost(name)
    return answered.outcome if isinstance(answered.outcome, bytes) else from_record(answered.outcome)


async def answer_all(handlers: Mapping[str, Handler], calls: Sequence[Call]) -> AsyncIterator[list[Answered]]:
    """Handle the requests of a batch concurrently, and yield their answers in groups, as they become ready."""
    ready: list[Answered] = []
    has_ready = asyncio.Event()

    async def handle(place: int, method: str, payload: bytes) -> None:
        outcome: bytes | ErrorRecord | None = None
        try:
            outcome = await handler_of(handlers, method)(payload)
        except Exception as error:  # noqa: BLE001 - every handler error is sent to the caller
            outcome = record_of(error)
        finally:
            ready.append(Answered(place, outcome))
            has_ready.set()

    # Bypass the loop's task factory, which is meant for agents' tasks (`context_propagation.py`).
    tasks = [asyncio.Task(handle(place, *call)) for place, call in enumerate(calls)]
    left = len(tasks)
    while left:
        await has_ready.wait()
        has_ready.clear()
        group, ready = ready, []
        left -= len(group)
        yield group
