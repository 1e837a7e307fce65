"""Reads a turn's events from the broker, and its newest text directly from the agent's cell (`delivery/live_text.py`).

A long poll is always pending at the broker, which eventually has every event. Text from the cell merely arrives sooner. That
text uses the same cursors, and is removed from the broker's response so that the reader does not get it twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import ExitStack

from aip.actors.clients.broker import ChatNews

from ..messaging import chat_views
from ..messaging.turn_log import Cursor, Event
from ..results.chat import TurnEvent
from ..runtime.delivery.live_text import Follower, LiveText

# Polls the broker for a turn's events. For its three arguments, see `after`, `told` and `ticket` of `BrokerClient.chat_events`.
Ask = Callable[[str, str, str], Awaitable[ChatNews]]


class Passage:
    """A part of an agent's streamed answer that a client reads directly from the agent's cell, bypassing the broker."""

    def __init__(self, ticket: str, follower: Follower, start: Cursor) -> None:
        self.ticket = ticket
        self.wake = follower.wake
        self._follower = follower
        self._end = start  # The cursor at the end of the text taken so far.

    def after(self, cursor: Cursor) -> str | None:
        """Return the live text that has arrived after `cursor`, the reader's position.

        Return None if the live text before `cursor` differs from the text that the reader has received.
        """
        text, known = self._follower.take(), cursor.position - self._end.position
        before = self._end.behind(Event("text", text[:known])) if known else self._end
        self._end = before.behind(Event("text", text[known:]))
        return text[known:] if before.position < cursor.position or before == cursor else None


async def turn_events(ask: Ask, live: LiveText, after: str) -> AsyncGenerator[TurnEvent, None]:
    told, passage = "", None
    with ExitStack() as following:
        while True:
            if passage is None:
                news = await ask(after, told, "")
            else:
                request, live_parts, cursor = (
                    _begun(ask(after, told, passage.ticket), passage.wake),
                    [],
                    Cursor.parse(after),
                )
                try:
                    while not request.done() and (text := passage.after(cursor)) is not None:
                        if text:
                            live_parts.append(text)
                            cursor = cursor.behind(event := Event("text", text))
                            after = str(cursor)
                            yield chat_views.event(event, cursor)
                        else:
                            passage.wake.clear()
                            await passage.wake.wait()
                finally:
                    differs = request.cancel()
                if differs:
                    following.close()
                    after, passage = str(Cursor()), None
                    yield {"type": "reset", "cursor": after}
                    continue
                news = request.result()
                if live_parts and not _strip_delivered("".join(live_parts), news["events"]):
                    continue
            told = news["told"]
            if news["events"] or news["passage"]:
                following.close()
                passage = None
            if news["passage"]:
                cell, ticket, start = news["passage"]
                passage = Passage(
                    ticket, following.enter_context(live.follow(cell, ticket)), Cursor.parse(start)
                )
            for turn_event in news["events"]:
                after, is_last = turn_event["cursor"], turn_event["type"] == "end"
                yield turn_event
                if is_last:
                    return


def _begun(request: Awaitable[ChatNews], wake: asyncio.Event) -> asyncio.Future[ChatNews]:
    def ended(asked: asyncio.Future[ChatNews]) -> None:
        wake.set()
        if not asked.cancelled():
            # Retrieve the exception, or asyncio logs it as unhandled once the reader is gone.
            asked.exception()

    future = asyncio.ensure_future(request)
    future.add_done_callback(ended)
    return future


def _strip_delivered(said: str, events: list[TurnEvent]) -> bool:
    """Strip `said`, the text that the reader already has, from the start of `events`. Return False if it is not there."""
    if not (events and events[0]["type"] == "text" and events[0]["text"].startswith(said)):
        return False
    events[0]["text"] = events[0]["text"][len(said) :]
    if not events[0]["text"]:
        del events[0]
    return True
