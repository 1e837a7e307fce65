"""Frames between cells: many messages to one destination in one delivery.

`FrameSender` has an outbox for each destination. At most one frame per destination is in flight; what gathers meanwhile leaves
together in the next. So a frame has one message when idle, and thousands under load. An item that no caller waits for, such as
a deadlock probe, joins the next frame, and leaves by itself only after `DEFERRED_S`.

    the frame was        its items
    acknowledged         are the receiver's; messages without room in their mailbox come back in the ack (`Router.accepted`)
    surely not received  are sent again, elsewhere if their receiver moved
    lost                 are never repeated: nobody knows whether they were received, and calls end in `AgentLost`
    refused              end in the refusal: the receiver's cell does not accept frames of this one

`FrameReceiver` accepts the frames of other cells in their order. Frames are numbered over the life of the sending cell; one that
is repeated, overtaken or of an older generation is refused whole (docs/reference/semantics.md, D4). The numbers are remembered
even while the sender is no member, since a cell that was taken for dead may be back. What its sender may not say is left out
(`frame_auth.py`). Replies that are ready within a millisecond go back with the ack.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from ...errors import AIPError, to_record
from ...storage.settings import Limits
from ..envelope import (
    Ack,
    Envelope,
    Frame,
    HandOver,
    Item,
    Kind,
    Part,
    Progress,
    Reply,
    Text,
    decode_ack,
    encode,
)
from ..executor import Tasks
from ..ports import Audit, CellLost, Clock, Locator, NotSent, Transport
from .frame_auth import FrameAuth, SenderNotAllowed
from .peer_identity import PeerIdentity
from .placement import EpochWaiter

UNREACHABLE_PAUSE_S = 0.05  # Between attempts at a cell that does not accept connections.
# At one that is no member: a client or a run that is alive answers within a second.
NON_MEMBER_TRIES_MAX = 20
CATCH_UP_S = 2.0  # A cell learns of a membership by a push, at the latest with its next heartbeat.
FLUSH_S = 1.0  # How long a cell that leaves waits for its last items to go out.
ACK_HOLD_S = 0.001  # How long an ack waits for the replies to its own frame: a quick agent answers within one delivery.
DEFERRED_S = 0.1
SOURCES_MAX = 20_000  # Whose last frames are remembered: twice the cells of a platform. Each run is one.
NOTHING: Mapping[int, str] = {}


class Outbox:
    """Items that wait for one destination."""

    __slots__ = ("busy", "in_flight", "is_given_up", "is_orphaned", "queue", "timer", "tries")

    def __init__(self) -> None:
        self.queue: deque[Item] = deque()
        self.busy = False
        self.in_flight: Sequence[Item] = ()  # The items of the frame whose fate is not known yet.
        self.is_orphaned = False  # Its destination has left the membership meanwhile.
        self.is_given_up = False  # Its destination is no member, and has accepted no connection.
        self.timer: asyncio.TimerHandle | None = None  # It starts the frame of deferred items.
        self.tries = 0  # In a row, without an answer.

    def next_items(self, items_max: int, bytes_max: int) -> list[Item]:
        """Take out the next frame's items: up to a count and a size, at least one."""
        items: list[Item] = []
        size_bytes = 0
        while self.queue and len(items) < items_max:
            item = self.queue[0]
            size_bytes += len(getattr(item, "payload", None) or b"") + 200
            if items and size_bytes > bytes_max:
                break
            items.append(self.queue.popleft())
        return items

    def pull(self, wanted: Callable[[Item], bool]) -> list[Item]:
        """Take out every item that is wanted, in order, and leave the rest."""
        taken = [item for item in self.queue if wanted(item)]
        if taken:
            self.queue = deque(item for item in self.queue if not wanted(item))
        return taken


class OpenAck:
    """An ack that is held back for the replies to the frame it acknowledges."""

    __slots__ = ("_timer", "done", "items", "waiting")

    def __init__(self, waiting: set[str]) -> None:
        self.waiting = waiting  # Ids of calls without a reply.
        self.items: list[Item] = []
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def hold(self, clock: Clock) -> None:
        """Wait for the replies, for `ACK_HOLD_S` and less than twice as long."""
        loop, began = self.done.get_loop(), clock()

        def expire() -> None:
            # uvloop counts whole milliseconds: a busy loop finds a timer due as soon as the next one has begun.
            if 0 < clock() - began < 0.9 * ACK_HOLD_S:
                self._timer = loop.call_later(ACK_HOLD_S, self.release)
            else:
                self.release()

        self._timer = loop.call_later(ACK_HOLD_S, expire)
        try:
            await self.done
        finally:
            self._timer.cancel()

    def add(self, reply: Reply) -> bool:
        if reply.id not in self.waiting:
            return False
        self.waiting.discard(reply.id)
        self.items.append(reply)
        if not self.waiting:
            self.release()
        return True

    def leave_out(self, call_id: str) -> None:
        """Have the reply of this call go through the outbox."""
        if call_id in self.waiting:
            self.waiting.discard(call_id)
            if not self.waiting:
                self.release()

    def release(self) -> None:
        if not self.done.done():
            self.done.set_result(None)


class Outcomes(Protocol):
    """Takes the items of a frame back, by what has become of it (`router.py`)."""

    def route(self, envelope: Envelope) -> AIPError | None: ...
    def accepted(self, items: list[Item], full: dict[str, list[Envelope]]) -> None: ...
    def lost(self, cell: str, items: list[Item], *, again: bool = True) -> None: ...
    def orphaned(self, cell: str, items: list[Item]) -> None: ...
    def refused(self, cell: str, items: list[Item], refusal: AIPError) -> None: ...


class FrameSender:
    def __init__(
        self,
        cell: str,
        generation: int,
        transport: Transport,
        locator: Locator,
        limits: Limits,
        tasks: Tasks,
        router: Outcomes,
        handle: Callable[[str, Item], bool],
    ) -> None:
        """`handle` receives the items of an ack."""
        self._cell = cell
        self._generation = generation
        self._transport = transport
        self._locator = locator
        self._limits = limits
        self._tasks = tasks
        self._router = router
        self._handle = handle
        self.outboxes: dict[str, Outbox] = {}
        self.open_acks: dict[str, list[OpenAck]] = {}  # By the cell whose frame they acknowledge.
        self._pumps: dict[str, asyncio.Task[None]] = {}  # By destination.
        self.frames_sent = 0
        self.flush_s = FLUSH_S
        self.gather_s = 0.0  # After a frame that ends in progress or a part for a run; set by a busy cell on another node.
        self.text_gather_s = (
            0.0  # After a frame that ends in a passage's text; set by every cell on another node.
        )
        self.is_closing = False  # Frames that are queued from now on may not be sent.

    def send(self, destination: str, item: Item, is_deferred: bool = False) -> None:
        """Queue one item for another cell. It leaves at once, or with `is_deferred` within `DEFERRED_S`."""
        if isinstance(item, Reply):
            for ack in self.open_acks.get(destination, ()):
                if ack.add(item):
                    return
        elif isinstance(item, Progress):
            for ack in self.open_acks.get(destination, ()):
                ack.leave_out(item.id)  # It would overtake this item.
        outbox = self.outboxes.get(destination)
        if outbox is None:
            outbox = self.outboxes[destination] = Outbox()
        outbox.queue.append(item)
        if outbox.busy:
            return
        if not is_deferred or self.is_closing:
            self._start_pump(destination, outbox)
        elif outbox.timer is None:
            outbox.timer = asyncio.get_running_loop().call_later(
                DEFERRED_S, self._start_pump, destination, outbox
            )

    def _start_pump(self, destination: str, outbox: Outbox) -> None:
        if outbox.timer is not None:
            outbox.timer.cancel()
        outbox.busy, outbox.timer = True, None
        self._pumps[destination] = self._tasks.start(self._pump(destination, outbox))

    def probe(self, destination: str, item: Item) -> Outbox:
        """Send an item unless others are under way. The outbox will tell whether the destination is gone."""
        if destination not in self._pumps:
            self.send(destination, item)
        return self.outboxes[destination]

    async def _pump(self, destination: str, outbox: Outbox) -> None:
        """Send frame after frame until the outbox is empty."""
        limits = self._limits
        try:
            while outbox.queue:
                items = outbox.next_items(limits.frame_items_max, limits.frame_bytes_max)
                self.frames_sent += 1
                frame = encode(
                    Frame(self._cell, self._generation, self.frames_sent, items, self._locator.epoch)
                )
                outbox.in_flight, outbox.is_orphaned = items, False
                try:
                    ack = decode_ack(await self._transport.transmit(destination, frame))
                except NotSent:
                    outbox.in_flight = ()
                    await self._send_again(destination, outbox, items)
                    continue
                except CellLost:
                    self._router.lost(destination, items)
                except AIPError as refusal:
                    self._router.refused(destination, items, refusal)
                else:
                    self._acknowledged(destination, outbox, items, ack)
                    if outbox.is_orphaned:
                        self._router.orphaned(destination, items)
                outbox.tries, outbox.in_flight = 0, ()
                if self.text_gather_s and isinstance(items[-1], Text):
                    await asyncio.sleep(self.text_gather_s)
                elif (
                    self.gather_s
                    and isinstance(items[-1], Progress | Part)
                    and destination.startswith("run-")
                ):
                    await asyncio.sleep(self.gather_s)
        finally:
            outbox.busy = False
            del self._pumps[destination]
            if not outbox.queue and self._locator.generation(destination) is None:
                self.outboxes.pop(destination, None)

    async def _send_again(self, destination: str, outbox: Outbox, items: list[Item]) -> None:
        """Handle a frame that did not arrive. Route what moved to its new place; keep the rest for when the cell is reachable."""
        outbox.queue.extendleft(reversed(items))
        outbox.tries += 1
        await asyncio.sleep(UNREACHABLE_PAUSE_S)
        locate = self._locator.locate
        for item in outbox.pull(lambda it: isinstance(it, Envelope) and locate(it.recipient) != destination):
            assert isinstance(item, Envelope)
            self._router.route(item)
        if outbox.tries >= NON_MEMBER_TRIES_MAX and self._locator.generation(destination) is None:
            outbox.is_given_up = True
            for envelope in self.take_back(destination):
                self._router.route(envelope)

    def _acknowledged(self, destination: str, outbox: Outbox, items: list[Item], ack: Ack) -> None:
        if not ack.accepted:
            # The receiver knows a newer generation of this cell, or has received this frame already.
            self._router.lost(destination, items, again=False)
            return
        full: dict[str, list[Envelope]] = {}
        for index in ack.full:
            item = items[index]
            if isinstance(item, Envelope):
                full.setdefault(item.recipient, []).append(item)
        for item in ack.items:
            if isinstance(item, Reply):  # Nothing else is ready within the time that an ack is held.
                self._handle(destination, item)
        if full:
            for item in outbox.pull(
                lambda waiting: isinstance(waiting, Envelope) and waiting.recipient in full
            ):
                assert isinstance(item, Envelope)
                full[item.recipient].append(item)
        self._router.accepted(items, full)

    def orphan(self, destination: str) -> set[str]:
        """The ids of the messages in flight to a cell that has ended. The fate of their frame decides on them."""
        outbox = self.outboxes.get(destination)
        if outbox is None:
            return set()
        outbox.is_orphaned = True
        return {item.id for item in outbox.in_flight if isinstance(item, Envelope)}

    def take_back(self, destination: str) -> list[Envelope]:
        """Empty the outbox of a cell that is no longer a member. Returns its messages; the other items have no reader."""
        outbox, unsent = self.outboxes.get(destination), list[Envelope]()
        while outbox is not None and outbox.queue:
            item = outbox.queue.popleft()
            if isinstance(item, Envelope):
                unsent.append(item)
            elif isinstance(item, HandOver):
                unsent += item.mail
        return unsent

    async def flush(self) -> None:
        """Return when all outboxes are empty, or after `flush_s`. A frame that does not arrive may fill another outbox."""
        for destination, outbox in self.outboxes.items():
            if outbox.timer is not None:
                self._start_pump(destination, outbox)
        with suppress(TimeoutError):
            async with asyncio.timeout(self.flush_s):
                while self._pumps:
                    await asyncio.wait(self._pumps.values())


class FrameReceiver:
    """Hands each item to `handle`, which returns False for a message without room. `serves`: whether an agent lives here."""

    def __init__(
        self,
        cell: str,
        locator: Locator,
        sender: FrameSender,
        audit: Audit,
        clock: Clock,
        epochs: EpochWaiter,
        serves: Callable[[str], bool],
        handle: Callable[[str, Item], bool],
        person: Callable[[Envelope], str] = lambda envelope: "",
    ) -> None:
        """`person`: the one that a message's credential proves, for the audit log."""
        self._person = person
        self._cell = cell
        self._locator = locator
        self._sender = sender
        self._audit = audit
        self._clock = clock
        self._epochs = epochs
        self._serves = serves
        self._handle = handle
        self.auth = FrameAuth(locator)
        # Source cell -> generation and number of its last frame. The longest silent one comes first.
        self._last: OrderedDict[str, tuple[int, int]] = OrderedDict()

    async def receive(self, frame: Frame, peer: PeerIdentity | None) -> Ack:
        """Handle every item in order. `peer` is the process that sent the frame, where it has proven its identity."""
        if peer is not None and (why := self.auth.frame(peer, frame)):
            self.note_refusal(peer, why)
            return Ack(accepted=False)
        if (frame.generation, frame.number) <= self._last.get(frame.source, (-1, 0)):
            return Ack(accepted=False)
        self._last[frame.source] = (frame.generation, frame.number)
        self._last.move_to_end(frame.source)
        if len(self._last) > SOURCES_MAX:
            self._last.popitem(last=False)
        if frame.epoch > self._locator.epoch and not all(
            self._serves(item.recipient) for item in frame.items if isinstance(item, Envelope)
        ):
            # The sender knows a newer membership. By the old one these messages would go back there, and come again.
            await self._epochs.reached(frame.epoch, CATCH_UP_S)
        forbidden = NOTHING if peer is None else self.auth.forbidden_items(frame)
        if forbidden and peer is not None:
            forbidden = await self._refuse_items(frame, peer)
        items = frame.items if not forbidden else [i for n, i in enumerate(frame.items) if n not in forbidden]
        calls = {item.id for item in items if isinstance(item, Envelope) and item.kind == 0}
        open_ack = None
        if calls:
            open_ack = OpenAck(calls)
            self._sender.open_acks.setdefault(frame.source, []).append(open_ack)
        is_closing = self._sender.is_closing
        full = [
            index
            for index, item in enumerate(frame.items)
            if not (forbidden and index in forbidden)
            # A cell that leaves could not pass a message on. It stays with its sender, like one that finds no room.
            and ((is_closing and isinstance(item, Envelope)) or not self._handle(frame.source, item))
        ]
        return Ack(full=full) if open_ack is None else await self._complete(open_ack, frame, full)

    async def _complete(self, ack: OpenAck, frame: Frame, full: list[int]) -> Ack:
        """Wait a moment for the replies to this frame's calls."""
        for index in full:
            item = frame.items[index]
            if isinstance(item, Envelope):
                ack.waiting.discard(item.id)
        if ack.waiting:
            await ack.hold(self._clock)
        acks = self._sender.open_acks[frame.source]
        acks.remove(ack)
        if not acks:
            del self._sender.open_acks[frame.source]
        return Ack(full=full, items=ack.items)

    async def _refuse_items(self, frame: Frame, peer: PeerIdentity) -> Mapping[int, str]:
        """Refuse the items that the next membership does not allow either: the frame's source may be new in it."""
        await self._epochs.reached(max(frame.epoch, self._locator.epoch + 1), CATCH_UP_S)
        forbidden = self.auth.forbidden_items(frame)
        for index, why in forbidden.items():
            item = frame.items[index]
            self.note_refusal(peer, why, self._person(item) if isinstance(item, Envelope) else "")
            if isinstance(item, Envelope) and item.kind != Kind.TELL:
                self._sender.send(frame.source, Reply(item.id, error=to_record(SenderNotAllowed(why))))
        return forbidden

    def note_refusal(self, peer: PeerIdentity | str, why: str, person: str = "") -> None:
        detail = {"code": SenderNotAllowed.code, "why": why, "at": self._cell}
        if person:
            detail["person"] = person
        self._audit.note("border.refused", str(peer), detail)
