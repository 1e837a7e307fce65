"""Reads the events of a turn: from the broker, and its newest text from the agent's cell (`delivery/live_text.py`).

A request always waits at the broker, which has every event in the end. Text from the cell only comes sooner, under the same
cursors, and is left out of the broker's answer.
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

Ask = Callable[[str, str, str], Awaitable[ChatNews]]  # Takes `after`, `told` and `ticket` of `chat_events`.


class Passage:
    """The passage that a reader follows."""

    def __init__(self, ticket: str, follower: Follower, start: Cursor) -> None:
        self.ticket = ticket
        self.wake = follower.wake
        self._follower = follower
        self._end = start  # Of the text that was taken.

    def after(self, cursor: Cursor) -> str | None:
        """The text that has come behind a cursor; None if the reader has something else before it."""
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
                asked, said, cursor = (
                    _begun(ask(after, told, passage.ticket), passage.wake),
                    [],
                    Cursor.parse(after),
                )
                try:
                    while not asked.done() and (text := passage.after(cursor)) is not None:
                        if text:
                            said.append(text)
                            cursor = cursor.behind(event := Event("text", text))
                            after = str(cursor)
                            yield chat_views.event(event, cursor)
                        else:
                            passage.wake.clear()
                            await passage.wake.wait()
                finally:
                    differs = asked.cancel()
                if differs:
                    following.close()
                    after, passage = str(Cursor()), None
                    yield {"type": "reset", "cursor": after}
                    continue
                news = asked.result()
                if said and not _leave_out("".join(said), news["events"]):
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
            for found in news["events"]:
                after, is_last = found["cursor"], found["type"] == "end"
                yield found
                if is_last:
                    return


def _begun(request: Awaitable[ChatNews], wake: asyncio.Event) -> asyncio.Future[ChatNews]:
    def ended(asked: asyncio.Future[ChatNews]) -> None:
        wake.set()
        if not asked.cancelled():
            asked.exception()  # Else asyncio logs it if the reader has left.

    asked = asyncio.ensure_future(request)
    asked.add_done_callback(ended)
    return asked


def _leave_out(said: str, events: list[TurnEvent]) -> bool:
    """Take the text that a reader has got since its request out of the answer. False if that does not begin with it."""
    if not (events and events[0]["type"] == "text" and events[0]["text"].startswith(said)):
        return False
    events[0]["text"] = events[0]["text"][len(said) :]
    if not events[0]["text"]:
        del events[0]
    return True
