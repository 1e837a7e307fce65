"""Tracks a cell's open calls, with their callers and deadlines.

A call is *open* from the moment the guard allows it until its single outcome: the reply, a local error, or this cell's
shutdown. Only `OpenCalls` delivers outcomes, and it drops any outcome for a call that is not open. That guarantees exactly one
outcome (docs/reference/semantics.md, D1). These events end a call without a reply:

    event        when it happens
    deadline     the call's deadline passes. All calls share one timer, set to the earliest deadline
    lost cell    the cell that received the call leaves the cluster (D5)
    kill order   a kill order covers the caller, the receiver or their run (K3)
    deadlock     a probe finds a cycle of calls that wait for each other (O4)

A single chain of calls can loop back on itself. The cell that receives the chain's last call detects this at once
(`Host.cycle`). When several chains wait for each other, no cell sees the whole cycle. Cells therefore send *probes*, which
travel from each waiting agent to the agents that it is calling. Source: Chandy, Misra, Haas, "Distributed Deadlock Detection"
(ACM TOCS 1983).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import takewhile

import msgspec

from ...base.system.ownership import owned
from ...errors import AgentLost, AIPError, Cancelled, DeadlineExceeded, Deadlock, from_record
from .. import codec
from ..envelope import Cancel, Envelope, Item, Part, Probe, Reply
from ..guard.checks import Fence
from ..ports import Clock, Locator

# The label that makes a stream's writer wait until the reader acknowledges certain parts, so that the reader can journal them
# first.
RECEIPTS = "aip.receipts"
Listener = Callable[[float | None, str], None]

NEVER = float("inf")
# Checking one call's deadline takes about 50 ns. Pausing 1 µs per open call between scans keeps that below a tenth of the
# loop's time, however close the deadlines are. With 10,000 open calls, a timeout fires at most 10 ms late.
PAUSE_PER_CALL_S = 1e-6
PROBE_AFTER_S = 1.0  # A call that has waited this long is probed for a deadlock.
LATE_HINT = "allow more time (--timeout, timeout_s): an agent that is not in memory has to start first"
UNSENT = "aip_unsent"  # The attribute of a cancellation that says whether its call had yet to reach a cell.
BUCKETS = 64  # The last histogram bucket begins at 2^62 µs, beyond any real duration.


class Durations:
    """A histogram of durations by powers of two: `counts[n]` have taken less than 2^n µs and not less than 2^(n-1) µs.

    Adding a duration costs 0.2 µs. Quantiles are accurate within a factor of two; the sum and count are exact. A negative
    duration, caused by a clock change, is bucketed by its absolute value.
    """

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * BUCKETS
        self.sum_s = 0.0

    def add(self, duration_s: float) -> None:
        self.sum_s += duration_s
        self.counts[int(duration_s * 1e6).bit_length()] += 1


@dataclass(slots=True, eq=False, repr=False)
class PendingCall:
    """One open call. `future` receives the reply's payload, and `parts` buffers the unread parts of a stream."""

    envelope: Envelope
    future: asyncio.Future[bytes | None]
    started_at: float
    is_indexed: bool = False
    cell: str = ""  # The cell that the call was sent to; "" while it is unsent.
    hops: int = 0  # The number of the latest notice from a cell that took the call over (`Taken`).
    is_returned: bool = False  # Whether the receiving cell is exiting and has returned the call unstarted.
    has_waited: bool = False  # Whether the call's receiver has reported a wait in a queue or for a vendor.
    listener: Listener | None = None
    log: Callable[[int, str], None] | None = None  # Receives the callee's log lines.
    parts: deque[bytes] | None = None
    arrived: int = 0
    read: int = 0
    wake: asyncio.Event | None = None

    def add_part(self, part: Part) -> None:
        """Buffer the next part of a stream. A part with any other number is a duplicate, and is dropped."""
        if self.parts is not None and part.number == self.arrived:
            self.parts.append(part.payload)
            self.arrived += 1
            if self.wake is not None:
                self.wake.set()


def receipt_check(labels: Mapping[str, str]) -> Callable[[bytes], bool]:
    """Return a function that tells whether an encoded stream part needs an acknowledgement.

    A part does if it is a map whose first key equals `labels[RECEIPTS]`.
    """
    keys = (codec.encode(labels[RECEIPTS]),) if RECEIPTS in labels else ()
    return lambda part: part.startswith(keys, 1)


class OpenCalls:
    """Tracks the calls that one cell is waiting on. `send(cell, item)` sends an item to another cell."""

    def __init__(
        self, cell: str, locator: Locator, clock: Clock, depth_max: int, send: Callable[[str, Item], None]
    ) -> None:
        self._cell = cell
        self._locator = locator
        self._clock = clock
        self._depth_max = depth_max
        self._send = send
        self._calls: dict[str, PendingCall] = {}
        # A heap of (time of the next probe, call id, sender).
        self._probes: list[tuple[float, str, str]] = []
        self._by_sender: dict[str, dict[str, None]] = {}  # Call ids by sender, including some ended calls.
        self._timer: asyncio.TimerHandle | None = None
        self.next_deadline = NEVER  # The time at which the timer fires.
        owned(self, OpenCalls._stop_timer)

    def __len__(self) -> int:
        return len(self._calls)

    def __iter__(self) -> Iterator[PendingCall]:
        return iter(list(self._calls.values()))

    def get(self, call_id: str) -> PendingCall | None:
        return self._calls.get(call_id)

    def open(self, envelope: Envelope, now: float) -> PendingCall:
        call = self._calls[envelope.id] = PendingCall(
            envelope, asyncio.get_running_loop().create_future(), now
        )
        if envelope.deadline < self.next_deadline:
            self._set_timer(envelope.deadline)
        return call

    def close(self, call_id: str) -> None:
        """Forget a call that has its outcome, or whose caller has stopped waiting."""
        self._calls.pop(call_id, None)

    def placed(self, call_id: str, cell: str) -> None:
        """Record the cell that a call was sent to. An empty `cell` means that the call is queued here to be sent again."""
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
            call.future.set_exception(self._explained(error, call.envelope.recipient))
            if call.wake is not None:
                call.wake.set()

    def _explained(self, error: AIPError, recipient: str) -> AIPError:
        """Add its known cause to the error of a call that got no answer, unless a cell on its way has done so."""
        if type(error) not in (AgentLost, DeadlineExceeded):
            return error
        cause, hint = self._locator.addresses.obstacle(recipient) or ("", "")
        if cause in error.message:
            return error
        return type(error)(f"{error.message}; {cause}", hint=hint, **error.details)

    def apply_reply(self, call: PendingCall, reply: Reply) -> None:
        if reply.error is not None:
            error = from_record(reply.error)
            ending = error.details.get("cell") if error.details.get("returned") == reply.id else None
            if isinstance(error, AgentLost) and isinstance(ending, str) and self._locator.generation(ending):
                call.cell, call.is_returned = ending, True
            else:
                self.fail(reply.id, error)
        elif call.parts is not None and call.arrived < codec.decode(reply.payload or b"\x00"):
            # Parts and the final reply travel in order on one path, so a part that is missing here will never arrive.
            lost = AgentLost(f"parts of the stream from {call.envelope.recipient} were lost")
            self.fail(reply.id, lost)
        else:
            self.answer(reply.id, reply.payload)

    def cancel(self, call: PendingCall, reason: str) -> None:
        """Notify the receiver's cell that the caller is no longer waiting for this call."""
        if call.cell:
            self._send(call.cell, Cancel(call.envelope.id, call.envelope.recipient, reason))

    def take_returned(self, gone: str) -> list[Envelope]:
        """Return the calls that an exiting cell has handed back unstarted, if it is `gone` or their agent has another cell.

        The calls stay open, to be sent again.
        """
        returned = [
            call
            for call in self._calls.values()
            if call.is_returned
            and (call.cell == gone or self._locator.locate(call.envelope.recipient) not in (None, call.cell))
        ]
        for call in returned:
            call.is_returned = False
        return [msgspec.structs.replace(call.envelope, hops=call.hops) for call in returned]

    def fail_calls_to(self, cell: str, but: Container[str] = ()) -> None:
        """Fail the calls that were sent to a lost cell. Calls that have not been sent yet go to the agent's new cell."""
        for call in self:
            if call.cell == cell and call.envelope.id not in but:
                self.fail(call.envelope.id, agent_lost(call.envelope.recipient, cell))

    def enforce(self, fence: Fence, now: float) -> None:
        """Fail the calls that a kill order covers, without waiting for their receivers (K3)."""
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
        """Move the shared timer to `deadline`. Calls that finish in time never touch it, so each costs only a comparison."""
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

    def _fail_expired(self, call: PendingCall) -> None:
        envelope, waited_s = call.envelope, self._clock() - call.started_at
        self.cancel(call, "its deadline passed")
        late = f"{envelope.recipient} did not answer {envelope.capability} within {waited_s:.3g} s"
        self.fail(envelope.id, DeadlineExceeded(late, hint=LATE_HINT))

    # Deadlocks ------------------------------------------------------------------------------------------------------

    def probe(self, now: float) -> None:
        """Send a deadlock probe for each call by an agent that has been waiting for a long time.

        The first probe of a cycle's newest call detects the deadlock. Probes repeat at growing intervals in case one is lost.
        """
        self._index_new()
        while self._probes and self._probes[0][0] <= now:
            _, id, sender = heappop(self._probes)
            if (waiting := self._calls.get(id)) is None:
                sent = self._by_sender.get(sender, {})
                sent.pop(id, None)
                if not sent:
                    self._by_sender.pop(sender, None)
                continue
            recipient = waiting.envelope.recipient
            heappush(self._probes, (now + max(PROBE_AFTER_S, now - waiting.started_at), id, sender))
            self._send_probe(waiting, Probe(id, self._cell, (sender, recipient), recipient))

    def follow(self, probe: Probe) -> None:
        """Forward a deadlock probe to each agent that `probe.recipient` is calling.

        If such an agent is already in `probe.path`, fail the call to it as a deadlock.
        """
        for call in self._made_by(probe.recipient):
            target = call.envelope.recipient
            if target in probe.path:
                self.cancel(call, "deadlock")
                self.fail(call.envelope.id, deadlock([*probe.path[probe.path.index(target) :], target]))
            elif len(probe.path) <= self._depth_max:
                self._send_probe(call, Probe(probe.call_id, probe.origin, (*probe.path, target), target))

    def _index_new(self) -> None:
        """Index the newly opened calls by sender. This is done lazily, because most calls end before they need a probe."""
        new = [*takewhile(lambda call: not call.is_indexed, reversed(self._calls.values()))]
        for call in reversed(new):
            call.is_indexed, envelope = True, call.envelope
            # A service forwards calls as its run, which no agent calls, and whose probes a cell would refuse.
            if envelope.chain and not envelope.sender.startswith("run/"):
                self._by_sender.setdefault(envelope.sender, {})[envelope.id] = None
                heappush(self._probes, (call.started_at + PROBE_AFTER_S, envelope.id, envelope.sender))

    def _made_by(self, sender: str) -> list[PendingCall]:
        self._index_new()
        return [self._calls[id] for id in self._by_sender.get(sender, ()) if id in self._calls]

    def _send_probe(self, call: PendingCall, probe: Probe) -> None:
        """Send a deadlock probe to the cell that `call` was sent to or, if it is still unsent, to its recipient's cell."""
        cell = call.cell or self._locator.locate(call.envelope.recipient)
        if cell is not None:
            self._send(cell, probe)


def agent_lost(recipient: str, cell: str) -> AgentLost:
    return AgentLost(f"the process of {recipient} ({cell}) ended before it answered", cell=cell)


def not_begun(envelope: Envelope, cell: str) -> AgentLost:
    """Build the error with which an exiting cell returns an unstarted call.

    The error carries the call's id, because an agent may re-raise it as the outcome of a different call.
    """
    message = f"the process of {envelope.recipient} ({cell}) ended before the call began"
    return AgentLost(message, cell=cell, returned=envelope.id)


def deadlock(cycle: list[str]) -> Deadlock:
    return Deadlock(f"calls wait in a circle: {' → '.join(cycle)}", cycle=cycle)
