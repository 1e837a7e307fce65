"""Sends and receives frames: batches of messages that go from one cell to another in a single delivery.

`FrameSender` has an outbox for each destination. At most one frame per destination is in flight; items that are queued
meanwhile go into the next frame. So a frame has one message when idle, and thousands under load. An item that no caller waits
for, such as a deadlock probe, joins the next frame, and is sent alone only after `DEFERRED_S`.

    frame outcome        what happens to its items
    acknowledged         The receiver owns them. Messages that find a full mailbox are returned in the ack (`Router.accepted`)
    not received         They are sent again, to another cell if their recipient has moved.
    unknown (lost)       Messages are never resent, since they may have arrived. Calls fail with `AgentLost`.
    refused              Messages fail with the refusal: the receiving cell does not accept this cell's frames.

`FrameReceiver` accepts the frames of other cells in order. Frames are numbered over the life of the sending cell. A frame that
is repeated, overtaken or from an older generation is refused entirely (docs/reference/semantics.md, D4). The numbers are kept
even while the sender is not a member, since a cell that was presumed dead may return. Items that the sender may not send are
left out (`frame_auth.py`). Replies that are ready within a millisecond are returned with the ack.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Protocol, cast

from ...errors import AIPError, to_record
from ...storage.settings import Limits
from ..envelope import (
    Ack,
    Claim,
    Envelope,
    Frame,
    HandOver,
    Item,
    Kind,
    Part,
    ProgressUpdate,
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

UNREACHABLE_PAUSE_S = 0.05  # The delay between attempts to reach a cell that refuses connections.
# The maximum number of attempts to reach a process that is not a cluster member. A live client or run answers within a second.
NON_MEMBER_TRIES_MAX = 20
CATCH_UP_S = 2.0  # How long to wait for a newer membership. It arrives by push, or with the next heartbeat.
FLUSH_S = 1.0  # How long an exiting cell waits for its last items to be sent.
# How long an ack waits for replies to its frame, so that fast calls need only one round trip.
ACK_HOLD_S = 0.001
DEFERRED_S = 0.1
# The maximum number of sources whose last frame number is kept. It is twice the cell limit, since runs are sources too.
SOURCES_MAX = 20_000
NOTHING: Mapping[int, str] = {}


class Outbox:
    """The queue of items that are waiting to be sent to one cell."""

    __slots__ = ("busy", "in_flight", "is_given_up", "is_orphaned", "queue", "timer", "tries")

    def __init__(self) -> None:
        self.queue: deque[Item] = deque()
        self.busy = False
        self.in_flight: Sequence[Item] = ()  # The items of the frame that is not acknowledged yet.
        self.is_orphaned = False  # Whether the destination left the membership while a frame was in flight.
        # Whether sending was abandoned: the destination is an unreachable non-member.
        self.is_given_up = False
        self.timer: asyncio.TimerHandle | None = None  # The timer that sends deferred items.
        self.tries = 0  # The number of consecutive unanswered attempts.

    def next_items(self, items_max: int, bytes_max: int) -> list[Item]:
        """Remove and return the next frame's items, within the count and size limits but at least one."""
        items: list[Item] = []
        size_bytes = 0
        while self.queue and len(items) < items_max:
            item = self.queue[0]
            size_bytes += len(getattr(item, "payload", None) or b"") + 200
            if type(item) is HandOver:
                size_bytes += sum(len(envelope.payload) + 200 for envelope in item.mail)
            if items and size_bytes > bytes_max:
                break
            items.append(self.queue.popleft())
        return items

    def pull(self, wanted: Callable[[Item], bool]) -> list[Item]:
        """Remove and return, in order, the items for which `wanted` is true."""
        taken = [item for item in self.queue if wanted(item)]
        if taken:
            self.queue = deque(item for item in self.queue if not wanted(item))
        return taken


class OpenAck:
    """An acknowledgement that is delayed briefly, so that it can carry the replies to its frame's calls."""

    __slots__ = ("_timer", "done", "items", "waiting")

    def __init__(self, waiting: set[str]) -> None:
        self.waiting = waiting  # Ids of calls without a reply.
        self.items: list[Item] = []
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def hold(self, clock: Clock) -> None:
        """Wait until all replies are ready, or until a timeout between `ACK_HOLD_S` and twice that."""
        loop, began = self.done.get_loop(), clock()

        def expire() -> None:
            # uvloop rounds to whole milliseconds, so on a busy loop the timer can fire early. In that case, restart it.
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
        """Stop waiting for this call's reply, which then goes through the outbox instead."""
        if call_id in self.waiting:
            self.waiting.discard(call_id)
            if not self.waiting:
                self.release()

    def release(self) -> None:
        if not self.done.done():
            self.done.set_result(None)


class Outcomes(Protocol):
    """Callbacks that receive a frame's items according to the frame's outcome. `router.py` implements them."""

    def reroute(self, unsent: list[Envelope]) -> None: ...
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
        """`handle` is called with each reply that arrives inside an acknowledgement."""
        self._cell = cell
        self._generation = generation
        self._transport = transport
        self._locator = locator
        self._limits = limits
        self._tasks = tasks
        self._router = router
        self._handle = handle
        self.outboxes: dict[str, Outbox] = {}
        self.open_acks: dict[str, list[OpenAck]] = {}  # Delayed acks, by the cell that sent the frame.
        self._pumps: dict[str, asyncio.Task[None]] = {}  # The sending task of each destination.
        self.frames_sent = 0
        self.flush_s = FLUSH_S
        # The pause after sending progress or a stream part to a run, so that more items share the next frame. Only busy cells
        # outside the control node pause.
        self.gather_s = 0.0
        self.text_gather_s = 0.0  # The pause after sending streamed text, to batch it; 0 on the control node.
        self.is_closing = False  # Whether the cell is exiting, so that newly queued items may never be sent.

    def send(self, destination: str, item: Item, is_deferred: bool = False) -> None:
        """Queue an item for another cell. It is sent at once or, with `is_deferred`, within `DEFERRED_S`."""
        if isinstance(item, Reply):
            for ack in self.open_acks.get(destination, ()):
                if ack.add(item):
                    return
        elif isinstance(item, ProgressUpdate):
            for ack in self.open_acks.get(destination, ()):
                ack.leave_out(item.id)  # A reply in the ack would overtake this progress report.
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
        # Bypass the loop's task factory, which is meant for agents' tasks (`context_propagation.py`).
        self._pumps[destination] = self._tasks.keep(asyncio.Task(self._pump(destination, outbox)))

    def is_unanswered(self, destination: str, item: Item) -> bool:
        """Return whether this item waits for its frame, or for that frame's acknowledgement."""
        outbox = self.outboxes.get(destination)
        return outbox is not None and any(item is sent for sent in (*outbox.in_flight, *outbox.queue))

    def is_congested(self, destination: str) -> bool:
        """Return whether more than a frame of items waits for this cell."""
        outbox = self.outboxes.get(destination)
        return outbox is not None and len(outbox.queue) > self._limits.frame_items_max

    def probe(self, destination: str, item: Item) -> Outbox:
        """Send `item` to test whether `destination` is reachable, unless a send to it is already in progress.

        Return the destination's outbox, whose `is_given_up` becomes true if the destination is gone.
        """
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
                    and isinstance(items[-1], ProgressUpdate | Part)
                    and destination.startswith("run-")
                ):
                    await asyncio.sleep(self.gather_s)
        finally:
            outbox.busy = False
            del self._pumps[destination]
            if not outbox.queue and self._locator.generation(destination) is None:
                self.outboxes.pop(destination, None)

    async def _send_again(self, destination: str, outbox: Outbox, items: list[Item]) -> None:
        """Handle a frame that did not arrive: reroute the messages whose agents have moved, and queue the rest for a retry."""
        outbox.queue.extendleft(reversed(items))
        outbox.tries += 1
        await asyncio.sleep(UNREACHABLE_PAUSE_S)
        locate = self._locator.locate
        moved = outbox.pull(lambda item: isinstance(item, Envelope) and locate(item.recipient) != destination)
        self._router.reroute(cast("list[Envelope]", moved))
        if outbox.tries >= NON_MEMBER_TRIES_MAX and self._locator.generation(destination) is None:
            outbox.is_given_up = True
            self._router.reroute(self.take_back(destination))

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
            if isinstance(item, Reply):  # Only replies are carried in an ack.
                self._handle(destination, item)
        if full:
            for item in outbox.pull(
                lambda waiting: isinstance(waiting, Envelope) and waiting.recipient in full
            ):
                assert isinstance(item, Envelope)
                full[item.recipient].append(item)
        self._router.accepted(items, full)

    def orphan(self, destination: str) -> set[str]:
        """Mark the outbox for the lost cell `destination` as orphaned. Return the ids of the messages still in flight to it.

        These messages are sent again if their frame turns out not to have arrived. Otherwise they fail.
        """
        outbox = self.outboxes.get(destination)
        if outbox is None:
            return set()
        outbox.is_orphaned = True
        if not (outbox.busy or outbox.timer or outbox.queue):  # Otherwise its pump drops it.
            del self.outboxes[destination]
        return {item.id for item in outbox.in_flight if isinstance(item, Envelope)}

    def take_back(self, destination: str) -> list[Envelope]:
        """Empty the outbox of a cell that has left the membership. Return its messages, and discard the other items."""
        outbox, unsent = self.outboxes.get(destination), list[Envelope]()
        while outbox is not None and outbox.queue:
            item = outbox.queue.popleft()
            if isinstance(item, Envelope):
                unsent.append(item)
            elif isinstance(item, HandOver):
                unsent += item.mail
        return unsent

    async def flush(self) -> None:
        """Wait until all outboxes are empty, for at most `flush_s` seconds.

        This includes the messages of an undelivered frame that are rerouted to another outbox meanwhile.
        """
        for destination, outbox in self.outboxes.items():
            if outbox.timer is not None:
                self._start_pump(destination, outbox)
        with suppress(TimeoutError):
            async with asyncio.timeout(self.flush_s):
                while self._pumps:
                    await asyncio.wait(self._pumps.values())


class FrameReceiver:
    """Receives frames and passes each item to `handle`, which returns False if a message's mailbox is full.

    `serves` returns whether an agent is hosted in this cell.
    """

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
        """`person` returns the person whom a message's credential identifies, for the audit log."""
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
        # The generation and number of each source's last frame, least recently active source first.
        self._last: OrderedDict[str, tuple[int, int]] = OrderedDict()

    async def receive(self, frame: Frame, peer: PeerIdentity | None) -> Ack:
        """Handle a frame's items in order, and return its ack. `peer` is the authenticated sender, if there is one."""
        if peer is not None and (why := self.auth.frame(peer, frame)):
            self.note_refusal(peer, why)
            return Ack(accepted=False)
        if (frame.generation, frame.number) <= self._last.get(frame.source, (-1, 0)):
            return Ack(accepted=False)
        self._last[frame.source] = (frame.generation, frame.number)
        self._last.move_to_end(frame.source)
        if len(self._last) > SOURCES_MAX:
            self._last.popitem(last=False)
        if frame.epoch > self._locator.epoch and any(
            isinstance(item, Claim) or (isinstance(item, Envelope) and not self._serves(item.recipient))
            for item in frame.items
        ):
            # Wait for the sender's newer list of cells, or messages and agents would bounce between the two cells.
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
            # An exiting cell could not forward a message, so it rejects it as if the mailbox were full. The sender keeps it.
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
        """Refuse the items that the frame's source may not send, and return the reasons by item index.

        First wait for the next update of the list of cells, since the source may have just joined.
        """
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
