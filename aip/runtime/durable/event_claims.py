"""Returns an outside event to the broker if durable work has claimed the event but never received it (semantics W25).

Code that waits for an event first claims the event at the broker, and then receives it. The code may cancel the wait in
between, for example because another task won a race. The claim is then *abandoned*, and must be *released*. A release returns
the event to its place in the queue, where any work can claim it.

    why the claim is abandoned                                when its event is released
    the code cancelled the wait                               once the cancellation is journaled; at the latest before the next
                                                              claim or the attempt's end
    the work succeeded or was cancelled during the wait       before the caller learns that the work has ended
    an earlier attempt cancelled the wait, or a retry         before this attempt's first claim, or at the attempt's end
    discarded the wait's record
    an earlier attempt was cut off during the claim, and the  before the caller learns that the work has ended
    work ends without returning to that wait

The third row covers a release that a crash may have interrupted. Repeating a release is safe, since the request identifies the
abandoned wait rather than the event. A wait's start is journaled before its claim is sent, so each claim is known after a crash.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Any, NamedTuple

from ...base.shield import shield
from ...errors import AIPError
from .. import codec
from ..transcripts.transcript import Step, Transcript

CLAIM_FAMILY = "step aip.event"
# The maximum number of waits in one release request to the broker. Each takes about 250 bytes.
RELEASED_MAX = 1_000


class EventWait(NamedTuple):
    """Identifies a wait within a piece of work by its event's name and its step's key."""

    name: str
    key: str


Release = Callable[[Sequence[EventWait]], Awaitable[None]]


class EventClaims:
    """Tracks one attempt's claims on outside events, and releases the abandoned claims."""

    def __init__(self, release: Release) -> None:
        self._release = release
        self._abandoned: dict[EventWait, None] = {}
        # The waits of earlier attempts that have no recorded event. The broker may have granted their claims.
        self._unanswered: dict[EventWait, None] = {}
        self._requests: dict[EventWait, asyncio.Future[bytes]] = {}  # The claim requests in flight.
        # The pending write that records the latest cancellation.
        self._written: asyncio.Future[None] | None = None
        self._releasing = asyncio.Lock()

    def recover(self, transcript: Transcript) -> None:
        """Find the events that earlier attempts claimed but did not consume, and mark their claims as abandoned.

        The replay then does not deliver these events.
        """
        # The waits that received their event. A discarded wait may have the same key as one of these, but their claims must not
        # be abandoned.
        received = set()
        for step in transcript.steps.values():
            if (wait := _wait_of(step)) is None:
                continue
            has_result = step.ended is not None and step.ended.error is None
            if step.cancelled_s is not None or (has_result and (step.is_dropped or not step.place)):
                self._abandoned[wait], step.is_replayed = None, False
            elif has_result:
                received.add(wait)
            else:
                self._unanswered[wait] = None
        self._abandoned = {wait: None for wait in self._abandoned if wait not in received}
        self._unanswered = {wait: None for wait in self._unanswered if wait not in received}

    async def claim(
        self, name: str, make: Callable[[str, str], Awaitable[bytes]], target: str, key: str
    ) -> bytes:
        """Claim an event for a wait. Abandoned claims are released first, so that the wait gets the oldest event."""
        wait = EventWait(name, key)
        async with self._releasing:
            self._abandoned.pop(wait, None)
            await self._release_abandoned()
        self._unanswered.pop(wait, None)
        # The claim request keeps running even if the wait is cancelled. A later release then waits for this request, and so
        # cannot reach the broker before the claim.
        request = self._requests[wait] = asyncio.ensure_future(make(target, key))
        request.add_done_callback(lambda _: self._forget_request(wait, request))
        return await shield(request)

    def _forget_request(self, wait: EventWait, request: asyncio.Future[Any]) -> None:
        self._requests.pop(wait, None)
        if not request.cancelled():
            request.exception()  # Retrieve the exception, or asyncio would log it if the wait was cancelled.

    def abandon(self, wait: EventWait, written: asyncio.Future[None] | None) -> None:
        """Mark the event claim of `wait` as abandoned, so that the event is released.

        The release waits for `written`, the journal write of the wait's cancellation, so that a replay also sees the wait as
        cancelled.
        """
        self._abandoned[wait], self._written = None, written or self._written

    def abandon_unanswered(self) -> None:
        """Mark the unanswered waits that this attempt has not returned to as abandoned, because the work ends."""
        self._abandoned |= self._unanswered

    async def release(self) -> None:
        """Release all abandoned claims at the broker. Raise `AIPError` if the broker cannot be reached."""
        async with self._releasing:
            await self._release_abandoned()

    async def release_early(self) -> None:
        """Release the abandoned claims in the background, and ignore errors.

        A failed release is tried again before the next claim or at the attempt's end. An error is raised then.
        """
        with contextlib.suppress(AIPError):
            await self.release()

    async def _release_abandoned(self) -> None:
        while waits := list(islice(self._abandoned, RELEASED_MAX)):
            if self._written is not None:
                await shield(self._written)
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
