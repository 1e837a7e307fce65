"""Live updates for the watchers of a message: state changes, the agent's progress texts, and parts of a streamed answer.

Updates are kept in memory, starting when the first watcher appears.

Update numbers increase, even across restarts. A watcher starts at `position`, and passes the last number it has seen to get
later updates, in the same order as every other watcher. After a restart, the first update is the current state.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable

import msgspec

from ..errors import Undelivered
from .messages import Messages
from .states import ENDED, MessageProgress, State

# The maximum number of updates buffered per message, for a watcher that reads more slowly than the agent writes.
UPDATES_MAX = 10_000
# A feed is dropped after this long without a poll. A watcher polls again immediately unless its client is slow.
UNWATCHED_S = 60.0

Future = asyncio.Future[None]


class UpdatesLost(Undelivered):
    """A client reads the updates of a message more slowly than its agent writes them."""

    code = "undelivered.updates"
    retryable = True
    default_hint = "read the message's state, and watch it anew"


class Update(msgspec.Struct, frozen=True, array_like=True):
    """An update of a message: a new state, a progress text from the agent, or a part of its answer."""

    number: int
    progress: MessageProgress | None = None
    text: str = ""
    part: bytes = b""


class _Feed:
    """The buffered updates of one message, and the requests that are waiting for the next update."""

    __slots__ = ("dropped", "updates", "waiting", "watched_at")

    def __init__(self, number: int) -> None:
        self.updates: list[Update] = []
        self.dropped = number  # Updates numbered up to this value are no longer in the buffer.
        self.waiting: set[Future] = set()
        self.watched_at = 0.0


class Updates:
    """The updates of one project's messages."""

    def __init__(self, messages: Messages, clock: Callable[[], float]) -> None:
        self._messages = messages
        self._clock = clock
        self._feeds: dict[str, _Feed] = {}
        self._parts: dict[str, list[bytes]] = {}  # The parts so far of each answer that is being streamed.
        self._settling: dict[str, set[Future]] = defaultdict(set)
        self._first = self._number = int(clock() * 1e6)
        messages.on_change = self._changed

    def _changed(self, id: str, progress: MessageProgress) -> None:
        self._parts.pop(id, None)  # The next attempt streams its answer from the beginning.
        self._add(id, progress=progress)
        if is_settled(progress):
            _wake(self._settling.pop(id, set()))

    def tell(self, id: str, text: str) -> None:
        """Add a progress text that the agent reported."""
        self._add(id, text=text)

    def add_part(self, id: str, part: bytes) -> None:
        self._parts.setdefault(id, []).append(part)
        self._add(id, part=part)

    def parts(self, id: str) -> list[bytes]:
        """Return the parts of an answer that have been streamed so far."""
        return self._parts.get(id, [])

    def _add(
        self, id: str, progress: MessageProgress | None = None, text: str = "", part: bytes = b""
    ) -> None:
        self._number += 1
        if (feed := self._feeds.get(id)) is None:
            return
        feed.updates.append(Update(self._number, progress, text, part))
        if len(feed.updates) > UPDATES_MAX:
            feed.dropped = feed.updates[UPDATES_MAX // 10].number
            del feed.updates[: UPDATES_MAX // 10 + 1]
        _wake(feed.waiting)

    def position(self, id: str) -> int:
        """Start buffering a message's updates, and return the number from which to watch."""
        feed = self._feeds.setdefault(id, _Feed(self._number))
        feed.watched_at = self._clock()
        return self._number

    async def after(self, id: str, number: int, wait_s: float) -> list[Update]:
        """Return a message's updates after this number, waiting up to `wait_s` for one. Raises `UpdatesLost`."""
        if id not in self._feeds and number < self._first:  # The watcher began before a restart.
            self._feeds[id] = _Feed(0)
            self._add(id, progress=self._messages.get(id)[1])
        feed = self._feeds.get(id)
        if feed is None or number < feed.dropped:
            raise UpdatesLost(f"updates of message {id} came faster than they were read")
        if not feed.updates or feed.updates[-1].number <= number:
            await _wait(feed.waiting, wait_s)
        feed.watched_at = self._clock()
        return [update for update in feed.updates if update.number > number]

    async def settled(self, id: str, wait_s: float, *, for_people: bool = False) -> None:
        """Wait up to `wait_s` until a message has ended or is waiting for a person. `for_people` waits out a present wait."""
        if (progress := self._messages.get(id)[1]).state not in ENDED and (
            for_people or not is_settled(progress)
        ):
            await _wait(self._settling[id], wait_s)

    def forget_unwatched(self) -> None:
        now = self._clock()
        for id, feed in list(self._feeds.items()):
            if not feed.waiting and now - feed.watched_at > UNWATCHED_S:
                del self._feeds[id]
        self._settling = defaultdict(set, {id: waiting for id, waiting in self._settling.items() if waiting})


def is_settled(progress: MessageProgress) -> bool:
    """Return whether a message has ended or is waiting for a person."""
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
