"""Requests that share a message: those that gather while one message is out go together in the next.

    idle          a request leaves at once, behind all that is ready to run, so that requests made together leave together
    under load    messages grow by themselves with the latency of the other side: no timer, no window to tune

Each request has its own answer, or an error of its own. If a message fails, all that it carried fail, and the requests behind
them go on. Requests are answered in their order, one message at a time. The other side may answer fewer than it was sent, from
the front, when its answers grow too large; the rest goes with the next message.

A caller that is cancelled before its message has left takes its request along. The number of requests is not limited here: each
has a coroutine that waits for it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Generic, TypeVar

from ..errors import AIPError, InvalidPayload, PlatformUnavailable

MESSAGE_BYTES_MAX = 12 * 2**20  # Of requests; their records must fit one write of a journal.
REQUESTS_MAX = 1_000  # Of one message: the other side's loop is held by some milliseconds of work at most.

Request = TypeVar("Request")
Answer = TypeVar("Answer")


class Batcher(Generic[Request, Answer]):
    """Belongs to one event loop. `send` gets one message at a time, and returns the answers in its order."""

    def __init__(
        self,
        send: Callable[[list[Request]], Awaitable[Sequence[Answer | AIPError]]],
        size_bytes: Callable[[Any], int] = len,
        gather_s: Callable[[], float] = float,
    ) -> None:
        """`gather_s` returns the pause after a message, for a way on which each message is dear."""
        self._gather_s = gather_s
        self._send = send
        self._size_bytes = size_bytes
        self._waiting: deque[tuple[Request, asyncio.Future[Answer]]] = deque()
        self._sending: asyncio.Task[None] | None = None

    def submit(self, request: Request) -> asyncio.Future[Answer]:
        """The answer to this request. Raises its error, or that of the message which carried it."""
        if (size_bytes := self._size_bytes(request)) > MESSAGE_BYTES_MAX:
            raise InvalidPayload(f"request too large: {size_bytes} bytes, limit {MESSAGE_BYTES_MAX}")
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._waiting.append((request, answer))
        if self._sending is None:
            self._sending = asyncio.ensure_future(self._send_all())
        return answer

    async def _send_all(self) -> None:
        batch: list[tuple[Request, asyncio.Future[Answer]]] = []
        try:
            while self._waiting:
                if not (batch := self._next_batch()):
                    continue  # All their callers were cancelled.
                try:
                    answers = await self._send([request for request, _ in batch])
                    if not answers:
                        raise PlatformUnavailable("a message was answered with nothing")
                except Exception as error:  # noqa: BLE001 - whatever it is, it is the answer to all of them
                    answers = [error] * len(batch)  # type: ignore[list-item]
                self._waiting.extendleft(reversed(batch[len(answers) :]))
                for (_, future), answer in zip(batch, answers, strict=False):
                    if future.done():
                        continue  # Its caller was cancelled.
                    if isinstance(answer, Exception):
                        future.set_exception(answer)
                    else:
                        future.set_result(answer)
                # Callers that go on now have their next requests in the next message.
                await asyncio.sleep(self._gather_s())
        except asyncio.CancelledError:
            for _, future in (*batch, *self._waiting):  # No other task would answer them.
                future.cancel()
            raise
        finally:
            self._sending = None

    def _next_batch(self) -> list[tuple[Request, asyncio.Future[Answer]]]:
        """Take the next message from the front."""
        batch: list[tuple[Request, asyncio.Future[Answer]]] = []
        waiting, size_of, size_bytes = self._waiting, self._size_bytes, 0
        for _ in range(min(len(waiting), REQUESTS_MAX)):
            one = waiting.popleft()
            if one[1].done():
                continue
            size_bytes += size_of(one[0])
            if batch and size_bytes > MESSAGE_BYTES_MAX:
                waiting.appendleft(one)
                break
            batch.append(one)
        return batch
