"""Open calls of a cell, with their callers and deadlines.

A call is *open* from the guard's yes until its one outcome: the reply, an error made here, or the end of this cell. `OpenCalls`
is the only place where outcomes are given, which is how "exactly one" holds (docs/reference/semantics.md, D1): an outcome for a
call that is not open is dropped. These end a call without its receiver:

    deadline     one timer for all calls, which stands at the earliest deadline
    lost cell    the cell that it went to has left the membership (D5)
    kill order   one that covers the caller, the receiver or their run (K3)
    deadlock     a probe along the calls that its receiver waits for came back into its own path (O4)

One chain of calls that closes on itself is found at once, by the cell that receives the closing call (`Host.cycle`). Where
several chains wait for each other, no cell sees the whole circle. Source of the probes: Chandy, Misra, Haas, "Distributed
Deadlock Detection" (ACM TOCS 1983).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import takewhile

from ...base.system.ownership import owned
from ...errors import AgentLost, AIPError, Cancelled, DeadlineExceeded, Deadlock, from_record
from .. import codec
from ..envelope import Cancel, Envelope, Item, Part, Probe, Reply
from ..guard.checks import Fence
from ..ports import Clock, Locator

RECEIPTS = "aip.receipts"  # A label of a stream, by which its reader can journal an intent before the act.
Listener = Callable[[float | None, str], None]

NEVER = float("inf")
# To look at a call takes some 50 ns. A pause of a microsecond for each of them keeps that below a tenth of the loop's time,
# however many deadlines follow each other; ten thousand open calls end 10 ms late at worst.
PAUSE_PER_CALL_S = 1e-6
PROBE_AFTER_S = 1.0  # A call that has waited for so long may wait in a circle.
LATE_HINT = "allow more time (--timeout, timeout_s): an agent that is not in memory has to start first"
BUCKETS = 64  # The last one begins at 2^62 µs: no clock counts so far.


class Durations:
    """A histogram of durations by powers of two: `counts[n]` have taken less than 2^n µs and not less than 2^(n-1) µs.

    To add one costs a fifth of a microsecond. A quantile is right within a factor of two; sum and number are exact. Where a clock
    was set back meanwhile, the duration counts by its size.
    """

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * BUCKETS
        self.sum_s = 0.0

    def add(self, duration_s: float) -> None:
        self.sum_s += duration_s
        self.counts[int(duration_s * 1e6).bit_length()] += 1


@dataclass(slots=True, eq=False, repr=False)
class Call:
    """One open call. `future` gets the reply's payload; `parts` are those of a stream that were not read yet."""

    envelope: Envelope
    future: asyncio.Future[bytes | None]
    started_at: float
    is_indexed: bool = False
    cell: str = ""  # The cell that it was sent to; "" while it waits to be sent.
    is_returned: bool = False  # That cell is ending, and has said that the call has not begun.
    has_waited: bool = False  # For a vendor.
    listener: Listener | None = None
    log: Callable[[int, str], None] | None = None  # Reads the receiver's log lines.
    parts: deque[bytes] | None = None
    arrived: int = 0
    read: int = 0
    wake: asyncio.Event | None = None

    def add_part(self, part: Part) -> None:
        """Parts come in order and once; any other is a duplicate and is dropped."""
        if self.parts is not None and part.number == self.arrived:
            self.parts.append(part.payload)
            self.arrived += 1
            if self.wake is not None:
                self.wake.set()


def receipt_check(labels: Mapping[str, str]) -> Callable[[bytes], bool]:
    """Whether the writer of a stream waits until its reader has handled a part: a map whose first key is `labels[RECEIPTS]`."""
    keys = (codec.encode(labels[RECEIPTS]),) if RECEIPTS in labels else ()
    return lambda part: part.startswith(keys, 1)


class OpenCalls:
    """The open calls of one cell. `send` takes a destination cell and an item for it."""

    def __init__(
        self, cell: str, locator: Locator, clock: Clock, depth_max: int, send: Callable[[str, Item], None]
    ) -> None:
        self._cell = cell
        self._locator = locator
        self._clock = clock
        self._depth_max = depth_max
        self._send = send
        self._calls: dict[str, Call] = {}
        self._probes: list[tuple[float, str, str]] = []  # A heap: when, the call, and its sender.
        self._by_sender: dict[str, dict[str, None]] = {}  # Calls by sender, also some that have ended.
        self._timer: asyncio.TimerHandle | None = None
        self.next_deadline = NEVER  # When the timer goes off.
        owned(self, OpenCalls._stop_timer)

    def __len__(self) -> int:
        return len(self._calls)

    def __iter__(self) -> Iterator[Call]:
        return iter(list(self._calls.values()))

    def get(self, call_id: str) -> Call | None:
        return self._calls.get(call_id)

    def open(self, envelope: Envelope, now: float) -> Call:
        call = self._calls[envelope.id] = Call(envelope, asyncio.get_running_loop().create_future(), now)
        if envelope.deadline < self.next_deadline:
            self._set_timer(envelope.deadline)
        return call

    def close(self, call_id: str) -> None:
        """Forget a call whose caller has left or has its outcome."""
        self._calls.pop(call_id, None)

    def placed(self, call_id: str, cell: str) -> None:
        """Remember the cell that a call was sent to; "" where it came back and waits here."""
        call = self._calls.get(call_id)
        if call is not None:
            call.cell = cell

    # Outcomes -------------------------------------------------------------------------------------------------------

    def answer(self, call_id: str, payload: bytes | None) -> None:
        call = self._calls.pop(call_id, None)
        if call is not None and not call.future.done():
            call.future.set_result(payload)
            if call.wake is not None:
                call.wake.set()

    def fail(self, call_id: str, error: AIPError) -> None:
        call = self._calls.pop(call_id, None)
        if call is not None and not call.future.done():
            call.future.set_exception(error)
            if call.wake is not None:
                call.wake.set()

    def apply_reply(self, call: Call, reply: Reply) -> None:
        if reply.error is not None:
            error = from_record(reply.error)
            ending = error.details.get("cell") if error.details.get("returned") == reply.id else None
            if isinstance(error, AgentLost) and isinstance(ending, str) and self._locator.generation(ending):
                call.cell, call.is_returned = ending, True
            else:
                self.fail(reply.id, error)
        elif call.parts is not None and call.arrived < codec.decode(reply.payload or b"\x00"):
            # Parts and the end take one way in order: a part that is missing now will never come.
            lost = AgentLost(f"parts of the stream from {call.envelope.recipient} were lost")
            self.fail(reply.id, lost)
        else:
            self.answer(reply.id, reply.payload)

    def cancel(self, call: Call, reason: str) -> None:
        """Tell the receiver's cell that nobody waits for this call any more."""
        if call.cell:
            self._send(call.cell, Cancel(call.envelope.id, call.envelope.recipient, reason))

    def take_returned(self, cell: str) -> list[Envelope]:
        """The calls that a cell has given back before it ended. They stay open, to be sent again."""
        returned = [call for call in self._calls.values() if call.is_returned and call.cell == cell]
        for call in returned:
            call.is_returned = False
        return [call.envelope for call in returned]

    def fail_calls_to(self, cell: str, but: Container[str] = ()) -> None:
        """End the calls that were sent to a cell that is gone. Those that still wait here go to the new owner."""
        for call in self:
            if call.cell == cell and call.envelope.id not in but:
                self.fail(call.envelope.id, agent_lost(call.envelope.recipient, cell))

    def enforce(self, fence: Fence, now: float) -> None:
        """End the calls that a kill order covers, whatever their receivers do (K3)."""
        for call in self:
            refusal = fence.peek(call.envelope, now)
            if refusal is not None:
                self.cancel(call, "killed")
                self.fail(call.envelope.id, refusal)

    # Deadlines ------------------------------------------------------------------------------------------------------

    def stop(self) -> None:
        for call in self:
            self.fail(call.envelope.id, Cancelled("this cell is stopping"))
        self._stop_timer()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.next_deadline = NEVER

    def _set_timer(self, deadline: float) -> None:
        """A call that ends in time leaves the timer where it is, so that it costs a comparison and no timer of its own."""
        if self._timer is not None:
            self._timer.cancel()
        self.next_deadline = deadline
        pause_s = max(0.0, deadline - self._clock())
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._expire)

    def _expire(self) -> None:
        now, earliest, due = self._clock(), NEVER, []
        for call in self:
            deadline = call.envelope.deadline
            if deadline <= now:
                due.append(call)
            elif deadline < earliest:
                earliest = deadline
        self.next_deadline = NEVER
        if earliest < NEVER:
            self._set_timer(max(earliest, now + PAUSE_PER_CALL_S * (1 + len(self))))
        for call in due:
            self._fail_expired(call)

    def _fail_expired(self, call: Call) -> None:
        envelope, waited_s = call.envelope, self._clock() - call.started_at
        self.cancel(call, "its deadline passed")
        late = f"{envelope.recipient} did not answer {envelope.capability} within {waited_s:.3g} s"
        self.fail(envelope.id, DeadlineExceeded(late, hint=LATE_HINT))

    # Deadlocks ------------------------------------------------------------------------------------------------------

    def probe(self, now: float) -> None:
        """Send a probe for each call that has waited long and was made in a turn.

        A circle is found by the first probe of its youngest call. Later ones, in case that is lost, come ever more rarely.
        """
        self._index_new()
        while self._probes and self._probes[0][0] <= now:
            _, id, sender = heappop(self._probes)
            if (waiting := self._calls.get(id)) is None:
                made = self._by_sender.get(sender, {})
                made.pop(id, None)
                if not made:
                    self._by_sender.pop(sender, None)
                continue
            recipient = waiting.envelope.recipient
            heappush(self._probes, (now + max(PROBE_AFTER_S, now - waiting.started_at), id, sender))
            self._send_probe(waiting, Probe(id, self._cell, (sender, recipient), recipient))

    def follow(self, probe: Probe) -> None:
        """Pass a probe on along the calls that `probe.recipient` waits for. A call back into the path closes the circle."""
        for call in self._made_by(probe.recipient):
            target = call.envelope.recipient
            if target in probe.path:
                self.cancel(call, "deadlock")
                self.fail(call.envelope.id, deadlock([*probe.path[probe.path.index(target) :], target]))
            elif len(probe.path) <= self._depth_max:
                self._send_probe(call, Probe(probe.call_id, probe.origin, (*probe.path, target), target))

    def _index_new(self) -> None:
        """Note the calls that have opened since the last time. Most end before that."""
        new = [*takewhile(lambda call: not call.is_indexed, reversed(self._calls.values()))]
        for call in reversed(new):
            call.is_indexed, envelope = True, call.envelope
            if envelope.chain:
                self._by_sender.setdefault(envelope.sender, {})[envelope.id] = None
                heappush(self._probes, (call.started_at + PROBE_AFTER_S, envelope.id, envelope.sender))

    def _made_by(self, sender: str) -> list[Call]:
        self._index_new()
        return [self._calls[one] for one in self._by_sender.get(sender, ()) if one in self._calls]

    def _send_probe(self, call: Call, probe: Probe) -> None:
        """Send a message about a call to the cell that has it, or will get it once there is room."""
        cell = call.cell or self._locator.locate(call.envelope.recipient)
        if cell is not None:
            self._send(cell, probe)


def agent_lost(recipient: str, cell: str) -> AgentLost:
    return AgentLost(f"the process of {recipient} ({cell}) ended before it answered", cell=cell)


def not_begun(envelope: Envelope, cell: str) -> AgentLost:
    """The error by which an ending cell gives a call back. It names the call, since agents pass the errors of others on."""
    message = f"the process of {envelope.recipient} ({cell}) ended before the call began"
    return AgentLost(message, cell=cell, returned=envelope.id)


def deadlock(cycle: list[str]) -> Deadlock:
    return Deadlock(f"calls wait in a circle: {' → '.join(cycle)}", cycle=cycle)
