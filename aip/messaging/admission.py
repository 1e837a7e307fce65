"""Decides when a message for an agent may start: within its service's limits, fairly among keys, and never all at once.

The first message of each delivery queue waits here, in the state `accepted`, and costs no task. It belongs to two groups: the
*lane* of its agent type, and its *key* within that lane. It gets a `Ticket` when both groups have room. The keys of a lane take
turns, so a burst for one key delays another key by one turn. More urgent messages go first (`priorities.py`).

    a group has no room while                                          until
    `concurrency` attempts run                                         one of them ends
    `starts` attempts have started within the period, or are about to  the oldest of these starts is a period old
    `STARTING_MAX` attempts of the lane are on their way to an agent   one starts, ends, or has waited for `STARTING_S`
    `RUNNING_MAX` attempts run in a lane without a `concurrency`       one ends, or none has ended for `STUCK_S`

An attempt *starts* when the broker learns that the agent's code runs, from the agent's report or from its answer. That is never
before the real start, so attempts that waited for a process or in a mailbox cannot exceed a limit by starting together. The
third row is flow control: a backlog is fed to the agents as fast as they take it up, however long its work then lasts. No
ticket times out while its whole service waits for a process, for slots or for the end of a kill order.

A cell on another node needs several Ray calls for an attempt, and only attempts that arrive together share these. So the third
row does not apply while fewer than `STARTING_PER_CELL` attempts for each such cell of the lane have yet to start.

The fourth row bounds the memory of a backlog, but must not block messages that wait for each other. So a full lane in which no
attempt ends gets `RUNNING_STEP` further places, as often as necessary. It keeps them until it runs less than `RUNNING_MAX` again.

The messages of a paused service make few attempts or none. They are listed as delayed by the pause all the same (`failures.py`).

People go first. After a chat turn or a decision, other messages get no ticket for `WAY_S` (`make_way`). A backlog that merely
queued behind such work would still delay each of its many hops, since all of them share a few event loops.

Only the times of starts are journaled (`start_times.py`). The attempts that a crash of the broker has interrupted are still
`working`. They get their tickets back before any other message, and without a check.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ..base.ids import TOPIC, type_of
from ..errors import AIPError
from ..runtime import codec
from ..runtime.addresses import AddressBook, Service
from ..runtime.outages import outside_cause
from ..runtime.service_limits import BY_AGENT, BY_SENDER, Limit, MessageLimits
from ..runtime.token_bucket import TokenBucket
from .addresses import is_url, unversioned
from .failures import group_of
from .messages import Messages
from .priorities import URGENT, USUAL, Turns
from .retries import person_waits
from .start_times import start_record
from .states import Line, Message, State, age_from

RUNNING_MAX = (
    10_000  # The most attempts that run for an agent type whose plan gives no `concurrency`, while some end.
)
# At this pace, all messages that a project can hold start within the hour that the first attempt may take.
RUNNING_STEP, STUCK_S = 1_000, 10.0
STARTING_MAX = 64
# Further cells add no attempts, since these already keep the broker and the shard busy.
STARTING_PER_CELL, REMOTE_CELLS_MAX = 128, 8
# An attempt that has not started after this time waits for a process or in a mailbox, and so causes no load.
STARTING_S = 1.0
# A person's request has to pass the attempts that are on their way. So for `ATTENDED_S` after one, there are fewer of them.
ATTENDED_STARTING_MAX, ATTENDED_S = 8, 60.0
WAY_S = 0.1  # A person's request stops the backlog this long, which is enough for the platform's part of the answer.
WAYS_PER_S, WAYS_AHEAD = 5.0, 10  # These rates leave the backlog at least half of the time.
LOOK_S = 2.0  # While messages wait, a changed plan and the end of a pause are noticed within this time.
SORTED_AT_ONCE = 500  # After this many new messages, the loop yields to other tasks.

_UNLIMITED = MessageLimits()


@dataclass(slots=True)
class _Group:
    name: str
    running: int = 0
    reserved: int = 0  # The number of running attempts that have not yet started.

    @property
    def digest(self) -> bytes:
        return hashlib.blake2b(self.name.encode(errors="replace"), digest_size=16).digest()


@dataclass(slots=True)
class _Key(_Group):
    # A key of one agent has one queue, so that its messages keep their order. Any other key has one for each rank.
    queues: tuple[_Queue, ...] = ()

    def queue(self, rank: int) -> _Queue:
        if (found := next((queue for queue in self.queues if queue.rank == rank), None)) is None:
            self.queues += (found := _Queue(self.name, rank),)
        return found


@dataclass(slots=True, eq=False)
class _Queue:
    key: str
    rank: int
    # Most queues have one message, and an empty deque takes 600 bytes. So only further messages get one.
    first: Message | None = None
    rest: deque[Message] | None = None

    def add(self, message: Message, is_urgent: bool) -> None:
        if self.first is None:
            self.first = message
            return
        self.rest = self.rest or deque()
        if is_urgent:
            self.rest.appendleft(self.first)
            self.first = message
        else:
            self.rest.append(message)

    def drop_first(self) -> None:
        self.first = self.rest.popleft() if self.rest else None


@dataclass(slots=True)
class _Lane(_Group):
    limits: MessageLimits = _UNLIMITED
    service: Service | None = None
    recipient: str = ""  # The recipient of the newest message. It stands for the lane's agent type.
    has_own: bool = False  # Whether the service's own agents have sent any of the lane's messages.
    waiting: int = 0
    keys: dict[str, _Key] = field(default_factory=dict)  # The keys with waiting or running messages.
    turns: Turns[_Queue] = field(default_factory=Turns)  # The queues whose keys may have room.
    due: list[tuple[float, str]] = field(default_factory=list)  # A heap of the keys that wait for a time.
    starting: dict[str, float] = field(default_factory=dict)  # When each ticket was given, by message id.
    given_at: float = 0.0  # When the latest ticket was given.
    widened_to: int = 0  # The number of attempts that may run, if `RUNNING_MAX` has given way.


class Ticket(NamedTuple):
    """The permission for one attempt at the message `id`."""

    id: str
    lane: _Lane
    key: _Key
    limits: MessageLimits

    @property
    def limits_starts(self) -> bool:
        return bool(self.limits.whole.starts or self.limits.each.starts)


class Admission:
    def __init__(
        self,
        messages: Messages,
        append: Callable[..., None],
        addresses: Callable[[], Awaitable[AddressBook]],
        *,
        clock: Callable[[], float],
        start_task: Callable[[Coroutine[Any, Any, None]], object] = asyncio.ensure_future,
    ) -> None:
        """`append` writes records to the journal. `addresses` returns the current resolver, which knows the services."""
        self._messages, self._append, self._addresses = messages, append, addresses
        self._clock, self._start_task = clock, start_task
        # Called with each new ticket. The receiver makes the attempt, and then calls `leave`.
        self.on_ticket: Callable[[Line, Ticket], None] = lambda line, ticket: None
        # Returns whether a service's agent type can start no attempt now, so that further attempts would only wait there.
        self.is_blocked: Callable[[Service, str], bool] = lambda service, kind: False
        # Returns how many cells outside the control node host the agents of a recipient's type.
        self.remote_cells: Callable[[str], int] = lambda recipient: 0
        self.is_held = False  # If true, no further ticket is given.
        self.waiting: dict[Line, Message] = {}  # Lanes may also hold outdated messages, which are not here.
        self._unsorted: list[Message] = []
        self._ranks: dict[
            Line, int
        ] = {}  # The ranks with which messages were sorted, unless they are `USUAL`.
        self._lanes: dict[str, _Lane] = {}
        self._services: tuple[Service, ...] = ()
        self._reserved: dict[str, Ticket] = {}  # The tickets of attempts that have not yet started.
        heads = filter(None, map(messages.head, messages.lines()))
        self._interrupted = {message.id for message, progress in heads if progress.state is State.WORKING}
        self._has_news: asyncio.Event | None = None  # None unless `_admit_all` runs.
        self._ways = TokenBucket(WAYS_PER_S, WAYS_AHEAD, clock())
        self._way_at = -math.inf  # When the backlog last made way for a person.

    def make_way(self) -> None:
        """Hold the backlog back for a moment, since a person waits for the answer to a request."""
        if not self._ways.try_acquire(now := self._clock()):
            self._way_at = now

    def queues(self, message: Message) -> bool:
        """Make the first message of a delivery queue wait for a ticket. Return False if this message needs none.

        A person waits for the turn of a chat. A topic, a URL and the connector of a queued effect are no agents.
        """
        is_turn = message.id in self._messages.chats or (message.cancels and message.cancels.is_turn)
        if is_turn or message.keep_s or is_url(message.recipient) or type_of(message.recipient) == TOPIC:
            self.waiting.pop(message.line, None)
            return False
        line, rank = message.line, self._messages.priorities.rank(message.recipient)
        if (
            (known := self.waiting.get(line)) is None
            or known.id != message.id
            or rank < self._ranks.get(line, USUAL)
        ):
            # If its rank has risen, the message is sorted once more. Its earlier entry is outdated once it has a ticket.
            self.waiting[line] = message
            self._ranks.pop(line, None)
            if rank != USUAL:
                self._ranks[line] = rank
            self._unsorted.append(message)
            self._wake()
        return True

    def awaiting_start(self, id: str) -> Ticket | None:
        """Return the message's ticket if its attempt has not yet started."""
        return self._reserved.get(id)

    def started(self, id: str, *, counts: bool = True) -> None:
        """Note that the attempt at the message `id` has started. If `counts` is false, it never will."""
        if (ticket := self._reserved.pop(id, None)) is None:
            return
        _, lane, key, limits = ticket
        lane.starting.pop(id, None)
        for group, limit in (lane, limits.whole), (key, limits.each):
            group.reserved -= 1
            if counts and limit.starts:
                record = start_record(group.digest, limit.period_s, self._clock())
                self._messages.starts.apply(record[1])
                # If the journal refuses this record, it also refuses the attempt's end, and a restart counts the attempt.
                with suppress(AIPError, OSError):
                    self._append(record)
        self._offer(lane, key)

    def leave(self, ticket: Ticket) -> None:
        """Take a ticket back. If its attempt was made, `started` has been called."""
        self.started(ticket.id, counts=False)
        ticket.lane.running -= 1
        ticket.key.running -= 1
        if ticket.lane.running < RUNNING_MAX:
            ticket.lane.widened_to = 0
        self._offer(ticket.lane, ticket.key)

    def _offer(self, lane: _Lane, key: _Key) -> None:
        """Give a key its next turn, since it may have room again. Forget it if it has no messages."""
        key.queues = tuple(queue for queue in key.queues if queue.first)
        for queue in key.queues:
            assert queue.first
            lane.turns.add(queue, self._messages.priorities.rank(queue.first.recipient))
        if not (key.queues or key.running):
            lane.keys.pop(key.name, None)
        if lane.waiting:
            self._wake()
        elif not lane.running:
            self._lanes.pop(lane.name, None)

    def _wake(self) -> None:
        if self._has_news is None:
            self._has_news = asyncio.Event()
            self._start_task(self._admit_all(self._has_news))
        self._has_news.set()

    async def _admit_all(self, has_news: asyncio.Event) -> None:
        try:
            while self.waiting and not self.is_held:
                has_news.clear()
                try:
                    book = await self._addresses()
                except AIPError:  # No message starts until the orchestrator has told the limits.
                    wait_s = LOOK_S
                else:
                    await self._sort_new(book)
                    now = self._clock()
                    times = [self._admit(lane, now) for lane in list(self._lanes.values()) if lane.waiting]
                    wait_s = min(min(times, default=math.inf) - now, LOOK_S)
                if self.waiting:
                    timer = asyncio.get_running_loop().call_later(wait_s, has_news.set)
                    await has_news.wait()
                    timer.cancel()
        finally:
            # After an error, `Delivery.serve_all` queues the messages again.
            self._has_news, self.waiting, self._unsorted, self._ranks = None, {}, [], {}
            self._empty_lanes()

    def _empty_lanes(self) -> None:
        for lane in list(self._lanes.values()):
            lane.waiting, lane.turns, lane.due = 0, Turns(), []
            lane.keys = {name: key for name, key in lane.keys.items() if key.running}
            for key in lane.keys.values():
                key.queues = ()
            if not lane.running:
                del self._lanes[lane.name]

    async def _sort_new(self, book: AddressBook) -> None:
        """Put new messages into their lanes. If a service has changed, all waiting messages are sorted again."""
        if book.services != self._services:
            self._services, self._unsorted = book.services, list(self.waiting.values())
            self._empty_lanes()
        new, self._unsorted = self._unsorted, []
        for count, message in enumerate(new, 1):
            if self._is_current(message):
                self._sort(message, book)
            if count % SORTED_AT_ONCE == 0:
                await asyncio.sleep(0)

    def _sort(self, message: Message, book: AddressBook) -> None:
        agent = unversioned(book.public(book.forwarded(message.recipient, message.run) or message.recipient))
        service, name = book.served(agent, message.recipient)
        kind = type_of(unversioned(service.public_address(name, "any")) if service else agent)
        # A clean-up is not limited, since the end of its service may wait for it.
        lane_name = f"{kind} clean-ups" if message.cancels else kind
        if (lane := self._lanes.get(lane_name)) is None:
            lane = self._lanes[lane_name] = _Lane(lane_name)
        lane.limits = service.limits.get(name, _UNLIMITED) if service and not message.cancels else _UNLIMITED
        lane.service, lane.recipient = service, message.recipient
        lane.has_own |= bool(service and message.run == service.run and not message.cancels)
        self._list_if_paused(message, bool(service and service.is_paused))
        key_name = f"{lane_name} {key_of(message, agent, lane.limits.key)}"
        if (key := lane.keys.get(key_name)) is None:
            key = lane.keys[key_name] = _Key(key_name)
        if message.id in self._interrupted:
            self._interrupted.remove(message.id)
            self._give_ticket(message, lane, key)
            return
        is_urgent = self._is_urgent(message)
        rank = URGENT if is_urgent else self._messages.priorities.rank(message.recipient)
        queue = key.queue(USUAL if lane.limits.key == BY_AGENT else rank)
        queue.add(message, is_urgent)
        lane.turns.add(queue, rank, is_first=is_urgent)
        lane.waiting += 1

    def _list_if_paused(self, message: Message, is_paused: bool) -> None:
        """List a message as delayed while its service is paused. It stays listed if its last attempt has stalled."""
        progress = self._messages.get(message.id)[1]
        if is_paused and message.id not in self._messages.delayed:
            self._messages.delayed.put(message.id, group_of(message, "pause"), age_from(message, progress))
        elif not is_paused and not (progress.stalls and progress.error and outside_cause(progress.error)):
            self._messages.delayed.discard(message.id)

    def _is_urgent(self, message: Message) -> bool:
        """Return whether a person waits for this work, or has just approved or answered it."""
        progress = self._messages.get(message.id)[1]
        return bool(progress.approved or progress.answers or progress.decided) or person_waits(message)

    def _is_current(self, message: Message) -> bool:
        """Return whether a message still waits for a ticket. It may have been cancelled, or have expired."""
        if self.waiting.get(message.line) is not message:
            return False
        if (head := self._messages.head(message.line)) is not None and head[0].id == message.id:
            return True
        self._stop_waiting(message)
        return False

    def _stop_waiting(self, message: Message) -> None:
        del self.waiting[message.line]
        self._ranks.pop(message.line, None)

    def _admit(self, lane: _Lane, now: float) -> float:
        """Give tickets while the lane has room. Return the time at which it may have room again without any news."""
        while lane.due and lane.due[0][0] <= now:
            if key := lane.keys.get(heapq.heappop(lane.due)[1]):
                self._offer(lane, key)
        remote_max = STARTING_PER_CELL * min(self.remote_cells(lane.recipient), REMOTE_CELLS_MAX)
        if remote_max and lane.service and self.is_blocked(lane.service, lane.name):
            remote_max = 0
        while lane.turns:
            if (free_at := self._lane_free_at(lane, now, remote_max)) > now:
                return free_at
            queue, rank = lane.turns.pop()
            if (key := lane.keys.get(queue.key)) is None or queue.first is None:
                continue
            if self._is_current(message := queue.first):
                if (free_at := self._free_at(key, lane.limits.each)) > now:
                    if free_at < math.inf:
                        heapq.heappush(lane.due, (free_at, key.name))
                    continue
                if self._way_at <= now < self._way_at + WAY_S and not self._is_urgent(message):
                    lane.turns.add(queue, rank, is_first=True)
                    return self._way_at + WAY_S
                self._give_ticket(message, lane, key)
                lane.turns.served(rank)
            queue.drop_first()
            lane.waiting -= 1
            self._offer(lane, key)
        return lane.due[0][0] if lane.due else math.inf

    def _lane_free_at(self, lane: _Lane, now: float, remote_max: int) -> float:
        # A paused service refuses every attempt. A few messages try all the same, so that their senders see the error.
        # The messages and timers of its own agents do not pass the service, so they must wait here.
        is_paused = lane.service and lane.service.is_paused
        if is_paused and (lane.has_own or lane.limits != _UNLIMITED or lane.waiting > STARTING_MAX):
            return math.inf
        is_attended = now < self._way_at + ATTENDED_S
        starting_max = ATTENDED_STARTING_MAX if is_attended else STARTING_MAX
        while len(lane.starting) >= starting_max and (is_attended or lane.reserved >= remote_max):
            id, given_at = next(iter(lane.starting.items()))
            if abs(now - given_at) < STARTING_S:  # The ticket may be newer than `now`, or the clock set back.
                return given_at + STARTING_S
            if lane.service and self.is_blocked(lane.service, lane.name):
                return math.inf
            del lane.starting[id]
        if not lane.limits.whole.concurrency and lane.running >= (lane.widened_to or RUNNING_MAX):
            if abs(now - lane.given_at) < STUCK_S:  # An attempt that ends leaves its place to a new ticket.
                return lane.given_at + STUCK_S
            lane.widened_to = lane.running + RUNNING_STEP
        return self._free_at(lane, lane.limits.whole)

    def _free_at(self, group: _Group, limit: Limit) -> float:
        if group.running >= (limit.concurrency or math.inf):
            return math.inf
        return self._messages.starts.next_start(group.digest, limit, group.reserved) if limit.starts else 0.0

    def _give_ticket(self, message: Message, lane: _Lane, key: _Key) -> None:
        self._stop_waiting(message)
        for group in lane, key:
            group.running += 1
            group.reserved += 1
        lane.starting[message.id] = lane.given_at = self._clock()
        ticket = self._reserved[message.id] = Ticket(message.id, lane, key, lane.limits)
        self.on_ticket(message.line, ticket)


def key_of(message: Message, agent: str, source: str) -> str:
    """Return the key of a message for `agent`. All messages that lack the argument in `source` share the key ""."""
    if source in (BY_AGENT, BY_SENDER):
        return agent.partition("/")[2] if source == BY_AGENT else unversioned(message.sender)
    value = codec.decode(codec.identity(message.payload))
    for part in source.split(".")[1:]:
        if isinstance(value, list) and part.isdecimal() and int(part) < len(value):
            value = value[int(part)]
        else:
            value = value.get(part) if isinstance(value, dict) else None
    is_whole = isinstance(value, float) and value.is_integer()
    return "" if value is None else str(int(value) if is_whole else value)
