"""Batches requests. While one message is in flight, new requests are collected and then sent together in the next message.

When no message is in flight, a request waits only until the other ready tasks have run. Requests made together thus share a
message. Under load, batches grow with the receiver's latency, so there is no timer or window to tune.

Each request gets its own answer or error. If a message fails, all its requests fail, and later requests are still sent.
Requests are answered in order, one message at a time. If the answers grow too large, the receiver may answer only the first
requests of a batch; the rest are sent again in the next message.

If a caller is cancelled before its batch is sent, its request is dropped. The queue of requests has no limit of its own, since
each request already has a waiting coroutine.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Generic, TypeVar

from ..errors import AIPError, InvalidPayload, PlatformUnavailable

MESSAGE_BYTES_MAX = 12 * 2**20  # The size limit of a batch, whose records must fit in one journal write.
# The maximum number of requests in a batch, so that it blocks the receiver's loop for milliseconds at most.
REQUESTS_MAX = 1_000

Request = TypeVar("Request")
Answer = TypeVar("Answer")


class Batcher(Generic[Request, Answer]):
    """Batches requests to one receiver, on one event loop. `send` gets one batch at a time, and returns its answers in order."""

    def __init__(
        self,
        send: Callable[[list[Request]], Awaitable[Sequence[Answer | AIPError]]],
        size_bytes: Callable[[Any], int] = len,
        gather_s: Callable[[], float] = float,
        request_bytes_max: int | None = None,
    ) -> None:
        """`gather_s` returns how long to wait after each batch, for connections on which each message is expensive.

        With `request_bytes_max`, a request may be larger than a batch, and is then sent alone.
        """
        self._request_bytes_max = request_bytes_max or MESSAGE_BYTES_MAX
        self._gather_s = gather_s
        self._send = send
        self._size_bytes = size_bytes
        self._waiting: deque[tuple[Request, asyncio.Future[Answer]]] = deque()
        self._sending: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._waiting)

    def submit(self, request: Request) -> asyncio.Future[Answer]:
        """Queue a request and return a future for its answer. The future fails if the request or its whole batch fails."""
        if (size_bytes := self._size_bytes(request)) > self._request_bytes_max:
            raise InvalidPayload(f"request too large: {size_bytes} bytes, limit {self._request_bytes_max}")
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
                    continue  # Every waiting caller was cancelled.
                try:
                    answers = await self._send([request for request, _ in batch])
                    if not answers:
                        raise PlatformUnavailable("the receiver returned no answers for a batch of requests")
                except Exception as error:  # noqa: BLE001 - whatever it is, it is the answer to all of them
                    answers = [error] * len(batch)  # type: ignore[list-item]
                self._waiting.extendleft(reversed(batch[len(answers) :]))
                for (_, future), answer in zip(batch, answers, strict=False):
                    if future.done():
                        continue  # The request's caller was cancelled.
                    if isinstance(answer, Exception):
                        future.set_exception(answer)
                    else:
                        future.set_result(answer)
                # Yield, so that the callers just answered can add their next requests to the next batch.
                await asyncio.sleep(self._gather_s())
        except asyncio.CancelledError:
            for _, future in (*batch, *self._waiting):  # No other task would resolve these futures.
                future.cancel()
            raise
        finally:
            self._sending = None

    def _next_batch(self) -> list[tuple[Request, asyncio.Future[Answer]]]:
        """Remove and return the next batch from the front of the queue."""
        batch: list[tuple[Request, asyncio.Future[Answer]]] = []
        waiting, size_of, size_bytes = self._waiting, self._size_bytes, 0
        for _ in range(min(len(waiting), REQUESTS_MAX)):
            entry = waiting.popleft()
            if entry[1].done():
                continue
            size_bytes += size_of(entry[0])
            if batch and size_bytes > MESSAGE_BYTES_MAX:
                waiting.appendleft(entry)
                break
            batch.append(entry)
        return batch
