"""Updates of messages for those who watch them: each new state, what the agent says of its progress, and the parts of a streamed
answer as they come. They are kept in memory, from the first watcher on.

Numbers of updates grow, also from one process to the next. A watcher begins at `position`, and names the last number that it has
seen to get the later ones, in the same order as every other watcher. After a restart the first one is the present state.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable

import msgspec

from ..errors import Undelivered
from .messages import Messages
from .states import ENDED, Progress, State

UPDATES_MAX = 10_000  # Of one message, for a watcher that reads more slowly than the agent writes.
UNWATCHED_S = 60.0  # A watcher asks for more at once, unless its own reader is slow.

Future = asyncio.Future[None]


class UpdatesLost(Undelivered):
    """A client reads the updates of a message more slowly than its agent writes them."""

    code = "undelivered.updates"
    retryable = True
    default_hint = "read the message's state, and watch it anew"


class Update(msgspec.Struct, frozen=True, array_like=True):
    """One of these: a new state, a text about the agent's progress, or a part of its answer."""

    number: int
    progress: Progress | None = None
    text: str = ""
    part: bytes = b""


class _Feed:
    """The updates of one message, and the requests that wait for the next one."""

    __slots__ = ("dropped", "updates", "waiting", "watched_at")

    def __init__(self, number: int) -> None:
        self.updates: list[Update] = []
        self.dropped = number  # The last number that is not there any more.
        self.waiting: set[Future] = set()
        self.watched_at = 0.0


class Updates:
    """The updates of one project's messages."""

    def __init__(self, messages: Messages, clock: Callable[[], float]) -> None:
        self._messages = messages
        self._clock = clock
        self._feeds: dict[str, _Feed] = {}
        self._parts: dict[str, list[bytes]] = {}  # Of answers that are being streamed.
        self._settling: dict[str, set[Future]] = defaultdict(set)
        self._first = self._number = int(clock() * 1e6)
        messages.on_change = self._changed

    def _changed(self, id: str, progress: Progress) -> None:
        self._parts.pop(id, None)  # Another attempt answers from the beginning.
        self._add(id, progress=progress)
        if is_settled(progress):
            _wake(self._settling.pop(id, set()))

    def tell(self, id: str, text: str) -> None:
        """Add what an agent says of its progress."""
        self._add(id, text=text)

    def add_part(self, id: str, part: bytes) -> None:
        self._parts.setdefault(id, []).append(part)
        self._add(id, part=part)

    def parts(self, id: str) -> list[bytes]:
        """The parts of an answer that have come so far."""
        return self._parts.get(id, [])

    def _add(self, id: str, progress: Progress | None = None, text: str = "", part: bytes = b"") -> None:
        self._number += 1
        if (feed := self._feeds.get(id)) is None:
            return
        feed.updates.append(Update(self._number, progress, text, part))
        if len(feed.updates) > UPDATES_MAX:
            feed.dropped = feed.updates[UPDATES_MAX // 10].number
            del feed.updates[: UPDATES_MAX // 10 + 1]
        _wake(feed.waiting)

    def position(self, id: str) -> int:
        """The number of the present state. Later updates are kept."""
        feed = self._feeds.setdefault(id, _Feed(self._number))
        feed.watched_at = self._clock()
        return self._number

    async def after(self, id: str, number: int, wait_s: float) -> list[Update]:
        """The updates of a message after this number; none if there are none for `wait_s`. Raises `UpdatesLost`."""
        if id not in self._feeds and number < self._first:  # A watcher of the process before this one.
            self._feeds[id] = _Feed(0)
            self._add(id, progress=self._messages.get(id)[1])
        feed = self._feeds.get(id)
        if feed is None or number < feed.dropped:
            raise UpdatesLost(f"updates of message {id} came faster than they were read")
        if not feed.updates or feed.updates[-1].number <= number:
            await _wait(feed.waiting, wait_s)
        feed.watched_at = self._clock()
        return [one for one in feed.updates if one.number > number]

    async def settled(self, id: str, wait_s: float) -> None:
        """Return when a message has ended or waits for a person, and after `wait_s` at the latest."""
        if not is_settled(self._messages.get(id)[1]):
            await _wait(self._settling[id], wait_s)

    def forget_unwatched(self) -> None:
        now = self._clock()
        for id, feed in list(self._feeds.items()):
            if not feed.waiting and now - feed.watched_at > UNWATCHED_S:
                del self._feeds[id]
        self._settling = defaultdict(set, {id: waiting for id, waiting in self._settling.items() if waiting})


def is_settled(progress: Progress) -> bool:
    """Whether a message has ended, or waits for a person."""
    return progress.state in ENDED or progress.state in (State.ASKING, State.HELD)


async def _wait(waiting: set[Future], wait_s: float) -> None:
    future: Future = asyncio.get_running_loop().create_future()
    waiting.add(future)
    try:
        await asyncio.wait({future}, timeout=wait_s)
    finally:
        waiting.discard(future)


def _wake(waiting: set[Future]) -> None:
    for future in waiting:
        if not future.done():
            future.set_result(None)
