"""Reads a turn's events from the broker, and its newest text directly from the agent's cell (`delivery/live_text.py`).

The broker eventually has every event, so a long poll to the broker is always pending. The cell only supplies the same text
sooner. Both sources use the same cursors (positions in the turn's events). Text that came from the cell is removed from the
broker's response, so the reader does not get it twice.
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

# A function that polls the broker for a turn's events. Its arguments are a cursor, a token from the previous reply, and the id
# of the text being streamed. `BrokerClient.chat_events` describes them, in that order.
Ask = Callable[[str, str, str], Awaitable[ChatNews]]


class Passage:
    """A part of an agent's streamed answer that a client reads directly from the agent's cell, bypassing the broker."""

    def __init__(self, ticket: str, follower: Follower, start: Cursor) -> None:
        self.ticket = ticket
        self.wake = follower.wake
        self._follower = follower
        self._end = start  # The cursor at the end of the text taken so far.

    def after(self, cursor: Cursor) -> str | None:
        """Return the text that the cell has streamed beyond `cursor`, the reader's position in the answer.

        The reader already has the text up to `cursor`. Return None if the cell streamed a different text up to that position.
        """
        text, known = self._follower.take(), cursor.position - self._end.position
        before = self._end.behind(Event("text", text[:known])) if known else self._end
        self._end = before.behind(Event("text", text[known:]))
        return text[known:] if before.position < cursor.position or before == cursor else None


async def turn_events(ask: Ask, live: LiveText, after: str) -> AsyncGenerator[TurnEvent]:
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
    """Remove the prefix `said` from the first text event, because the reader has already received that text.

    Return False if `events` does not begin with that text.
    """
    if not (events and events[0]["type"] == "text" and events[0]["text"].startswith(said)):
        return False
    events[0]["text"] = events[0]["text"][len(said) :]
    if not events[0]["text"]:
        del events[0]
    return True
