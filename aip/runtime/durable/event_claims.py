"""Releases the outside events that durable work has claimed and its code has not received (semantics W25).

A wait claims its event at the broker before the code gets it. If the code cancels the wait in between, as it does with the
loser of a race, the claim is *abandoned*. Its event then returns to its place in the queue, for the next wait
of this or other work.

    a claim is abandoned when                                 and released
    the code cancels its wait, and that is on record          at once, and before the next claim or the attempt's end
    the work succeeds or is cancelled while its wait is open  before the caller learns of the work's end
    an attempt begins with such a record, or a retry has      before the attempt's first claim, or at its end
    dropped the record of the wait

The last row repeats a release that a crash has cut off. A release is idempotent, since it names waits and not events.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Any, NamedTuple

from ...errors import AIPError
from .. import codec
from ..transcripts.transcript import Step, Transcript

CLAIM_FAMILY = "step aip.event"
RELEASED_MAX = 1_000  # The waits in one request to the broker, which has about 250 bytes for each.


class EventWait(NamedTuple):
    """A wait within its work: the name of its event, and the key of its step."""

    name: str
    key: str


Release = Callable[[Sequence[EventWait]], Awaitable[None]]


class EventClaims:
    """The claims of one attempt."""

    def __init__(self, release: Release) -> None:
        self._release = release
        self._abandoned: dict[EventWait, None] = {}
        self._requests: dict[EventWait, asyncio.Future[bytes]] = {}  # The claims that are on their way.
        self._written: asyncio.Future[None] | None = None  # The record of the latest cancellation.
        self._releasing = asyncio.Lock()

    def recover(self, transcript: Transcript) -> None:
        """Abandon the claims whose events earlier attempts have not used up, and keep a replay from delivering these events."""
        received = set()  # A retry gives the key of a dropped wait to a new one.
        for step in transcript.steps.values():
            if (wait := _wait_of(step)) is None:
                continue
            has_result = step.ended is not None and step.ended.error is None
            if step.cancelled_s is not None or (has_result and (step.is_dropped or not step.place)):
                self._abandoned[wait], step.is_replayed = None, False
            elif has_result:
                received.add(wait)
        self._abandoned = {wait: None for wait in self._abandoned if wait not in received}

    async def claim(
        self, name: str, make: Callable[[str, str], Awaitable[bytes]], target: str, key: str
    ) -> bytes:
        """Make the claim of a wait, after the releases: it has to get the oldest event."""
        wait = EventWait(name, key)
        async with self._releasing:
            self._abandoned.pop(wait, None)
            await self._release_abandoned()
        # A cancellation does not stop the request, so a release can wait for it instead of overtaking it.
        request = self._requests[wait] = asyncio.ensure_future(make(target, key))
        request.add_done_callback(lambda _: self._forget_request(wait, request))
        return await asyncio.shield(request)

    def _forget_request(self, wait: EventWait, request: asyncio.Future[Any]) -> None:
        self._requests.pop(wait, None)
        if not request.cancelled():
            request.exception()  # Otherwise asyncio would log the `Sleeping` of a cancelled wait.

    def abandon(self, wait: EventWait, written: asyncio.Future[None] | None) -> None:
        """Give a claim up. Its release waits until the record of the cancellation is `written`, since a replay has to agree."""
        self._abandoned[wait], self._written = None, written or self._written

    async def release(self) -> None:
        """Return when the broker has released all abandoned claims. Raises `AIPError` if it cannot be reached."""
        async with self._releasing:
            await self._release_abandoned()

    async def release_early(self) -> None:
        """Release in the background. After an error, the next claim or the end of the attempt tries again, and raises."""
        with contextlib.suppress(AIPError):
            await self.release()

    async def _release_abandoned(self) -> None:
        while waits := list(islice(self._abandoned, RELEASED_MAX)):
            if self._written is not None:
                await asyncio.shield(self._written)
            if requests := [self._requests[wait] for wait in waits if wait in self._requests]:
                await asyncio.wait(requests)
            await self._release(waits)
            for wait in waits:
                del self._abandoned[wait]


def _wait_of(step: Step) -> EventWait | None:
    request = codec.decode(step.begun.request) if step.begun.family == CLAIM_FAMILY else None
    return (
        EventWait(request["name"], step.begun.key)
        if isinstance(request, dict) and "name" in request
        else None
    )
