"""Routes messages to a local mailbox, to another cell or into the backlog, and routes their outcomes back to the callers.

    route ──► which cell owns the receiver? ─┬─ this one ────► Host.deliver ──► mailbox
                                             ├─ another one ─► FrameSender.send
                                             └─ none now ────► backlog, until a cell for the receiver has started

A message also goes to the *backlog* if its receiver's mailbox is full, here or in another cell. Later messages to the same
receiver queue up behind it. The router retries them in order after a growing pause. So a slow receiver delays no other receiver
(docs/reference/semantics.md, O3). The sender waits with its message, so a full backlog refuses only the messages of clients.

A message whose receiver has no cell is not retried. It waits for the next membership, and all such messages to one agent type
share one request for a cell. So the cost of waiting does not grow with the number of receivers.

The messages from one sender to one receiver stay in order (O1), because they use only one path at a time. That path is the
local mailbox, the backlog, or the outbox for one other cell. So when an agent moves while messages to it are open, this cell's
further messages make a *detour* through the old cell, until those messages have reached the new one. A tell is open until its
receiver's cell sends an empty reply, which no agent waits for.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from math import inf

import msgspec

from ...base.ids import node_of_cell
from ...base.system.ownership import owned
from ...errors import AIPError, MailboxFull, NotFound, PlatformUnavailable, Refused, Undelivered, to_record
from ...storage.settings import Limits
from ..envelope import Cancel, Claim, Credit, Envelope, HandOver, Item, Kind, Probe, Reply, Taken, Waited
from ..executor import Tasks
from ..guard.credential import person_of
from ..ports import Audit, Clock, Locator, Transport
from .backlog import BACKOFF, Stalls, may_be_refused
from .calls import OpenCalls, agent_lost, not_begun
from .frames import FrameSender

# The delay before rerouting a message while its agent has no owner because the membership is about to change.
OWNERSHIP_PAUSE_S = 0.01
# How long an exiting cell stays alive after it has forwarded a call to another cell. The new cell needs this time to notify the
# caller (`Taken`). Without that notice, the caller would treat the call as lost when the old cell exits.
TAKEN_WITHIN_S = 1.0
OFFERED_MAX = 256  # The most messages of a backlog that are sent to a full mailbox at once.
OUTBOX_LOOK_S = 0.01
MISSED_MAX = 100
WAKE_AGAIN_S = 1.0  # A request for a cell is repeated after this time, since the woken cell may have exited.


class Overtaken(Undelivered):
    """A later message of the same sender arrived first, so this one may no longer start (guarantee O1)."""

    code = "undelivered.overtaken"
    retryable = True


class Router:
    def __init__(
        self,
        cell: str,
        generation: int,
        *,
        locator: Locator,
        transport: Transport,
        audit: Audit,
        clock: Clock,
        limits: Limits,
        tasks: Tasks,
        handle: Callable[[str, Item], bool],
        wake: Callable[[str], Awaitable[None]] | None,
    ) -> None:
        """`handle` receives an item that a cell sent to this one; `wake` starts a cell for an address whose pool has none."""
        self._cell = cell
        self._locator = locator
        self._audit = audit
        self._clock = clock
        self._limits = limits
        self._handle = handle
        self._tasks = tasks
        self._wake = wake
        # The receivers that wait for a cell, and the task that requests that cell, by `Locator.need_of`.
        self._unowned: dict[str, tuple[dict[str, None], asyncio.Task[None]]] = {}
        self._passed_on_at = float("-inf")  # When this cell last forwarded calls that came from another cell.
        self._paused: deque[Envelope] = deque()
        # For each receiver that has moved: its old cell, and the ids of the messages that were sent there.
        self._detours: dict[str, tuple[str, list[str]]] = {}
        # For each open tell that has left this cell, oldest first: its receiver, the cell that has it, and its `hops`.
        self.tells: dict[str, tuple[str, str, int]] = {}
        self.calls = OpenCalls(cell, locator, clock, limits.call_depth_max, self.send)
        self.frames = FrameSender(cell, generation, transport, locator, limits, tasks, self, handle)
        self.stalls = Stalls(limits.stalled_max)
        # The senders of tells that are blocked on a full mailbox, by receiver.
        self.waiting_senders: dict[str, list[asyncio.Future[None]]] = {}
        # Set to `Host.deliver`, which returns False if the mailbox is full.
        self.deliver: Callable[[Envelope], bool]
        self.on_answer: Callable[[Envelope, AIPError | None], None] | None = None
        self._will_resend = False
        self._is_abandoned = False
        owned(self, Router._abandon)

    def _abandon(self) -> None:
        """Stop retrying the backlog, because the retry timers would keep a killed cell in memory."""
        self._is_abandoned = True

    def route(self, envelope: Envelope, later: bool = False) -> AIPError | None:
        """Move a message towards its receiver's mailbox. `later` adds a short delay, for when the owner is about to change.

        Returns the error if the message cannot be delivered. A waiting caller has then already received that error.
        """
        if later and not self.frames.is_closing:
            self._paused.append(envelope)
            asyncio.get_running_loop().call_later(OWNERSHIP_PAUSE_S, self._route_paused)
            return None
        if envelope.deadline and self._clock() >= envelope.deadline:
            return None  # The caller has already timed out.
        owner = self._locator.locate(envelope.recipient)
        if owner is None:
            return self._route_unowned(envelope)
        if envelope.recipient in self.stalls:
            return self._queue(envelope)
        if self._detours and envelope.origin == self._cell:
            owner = self._next_cell(envelope.recipient) or owner
        if owner != self._cell:
            self.forward(owner, envelope)
        elif not self.deliver(envelope):
            return self._queue(envelope)
        return None

    def _route_paused(self) -> None:
        """Route the oldest of the delayed messages."""
        if self._paused:
            self.route(self._paused.popleft())

    def _next_cell(self, recipient: str) -> str | None:
        """Return the cell to which messages for this agent go: that of a detour, or else the agent's owner."""
        owner = self._locator.locate(recipient)
        old, sent = self._detours.get(recipient, ("", []))
        while sent and self._cell_of(sent[-1]) != old:
            sent.pop()
        if sent and owner is not None and self._locator.generation(old) is not None:
            return old
        self._detours.pop(recipient, None)
        return owner

    def _cell_of(self, id: str) -> str:
        """Return the cell that has an open message of this cell, or ""."""
        if (call := self.calls.get(id)) is not None:
            return "" if call.is_returned else call.cell
        return self.tells[id][1] if id in self.tells else ""

    def _find_detours(self) -> None:
        self._detours = {}
        calls = ((call.envelope.id, (call.envelope.recipient, call.cell, call.hops)) for call in self.calls)
        for id, (recipient, old, _) in (*self.tells.items(), *calls):
            owner = self._locator.locate(recipient)
            # An agent that has an instance on each node does not move, and its calls have no order.
            if (
                owner
                and old not in ("", self._cell, owner)
                and not (node_of_cell(old) or node_of_cell(owner))
            ):
                if self._detours.get(recipient, ("",))[0] != old:
                    self._detours[recipient] = old, []
                self._detours[recipient][1].append(id)

    def forward(self, owner: str, envelope: Envelope) -> None:
        if self._detours and (detour := self._detours.get(envelope.recipient)):
            detour[1].append(envelope.id)
        if envelope.kind == Kind.TELL and envelope.origin == self._cell:
            self.tells[envelope.id] = envelope.recipient, owner, envelope.hops
            if len(self.tells) > self._limits.pairs_max:  # Replies may be lost.
                del self.tells[next(iter(self.tells))]
        self.calls.placed(envelope.id, owner)
        self.frames.send(owner, envelope)

    def tell_taken(self, cell: str, taken: Taken) -> None:
        """Note that `cell` has taken over one of this cell's tells, unless a later notice has arrived first."""
        if (tell := self.tells.get(taken.id)) is not None and taken.hops >= tell[2]:
            self.tells[taken.id] = tell[0], cell, taken.hops

    def _route_unowned(self, envelope: Envelope) -> AIPError | None:
        """Queue a message whose receiver's pool is temporarily without a cell. Fail it if the absence is permanent."""
        error = self._locator.absent(envelope.recipient)
        if error.retryable:
            return self._queue(envelope)
        self.answer(envelope, error=error)
        return error

    # Outcomes -------------------------------------------------------------------------------------------------------

    def send(self, destination: str, item: Item, is_deferred: bool = False) -> None:
        """Send an item to a cell, which may be this one. A deferred item and a probe wait briefly for the next frame."""
        if destination == self._cell:
            self._handle(destination, item)
        else:
            self.frames.send(destination, item, is_deferred or type(item) is Probe)

    def answer(self, envelope: Envelope, payload: bytes | None = None, error: AIPError | None = None) -> None:
        """Send the outcome of a message to its caller. Errors of a tell, which has no caller, go to the audit log."""
        if self.on_answer is not None:
            self.on_answer(envelope, error)
        if envelope.kind == Kind.TELL:
            if error is not None:
                detail = {"id": envelope.id, "sender": envelope.sender, "capability": envelope.capability}
                detail |= {"code": error.code, "error": error.message[:500]}
                # The audit log encrypts the error with this person's key.
                if person := person_of(envelope.credential):
                    detail["person"] = person
                self._audit.note("tell.failed", envelope.recipient, detail)
            self._close_tell(envelope)
            return
        if error is None and envelope.origin == self._cell and envelope.kind == Kind.CALL:
            self.calls.answer(envelope.id, payload)  # A shortcut for what `Cell.handle` does with a reply.
            return
        record = None if error is None else to_record(error)
        self.send(envelope.origin, Reply(envelope.id, payload, record))

    def _close_tell(self, tell: Envelope) -> None:
        if tell.origin == self._cell:
            self.tells.pop(tell.id, None)
        else:
            self.frames.send(tell.origin, Reply(tell.id), True)

    def refuse_late(self, envelope: Envelope) -> None:
        late = Overtaken(f"a later message of {envelope.sender} was received first", message_id=envelope.id)
        self.answer(envelope, error=late)

    def lost(self, cell: str, items: list[Item], *, again: bool = True) -> None:
        """Handle a frame whose delivery is unknown. Fail its messages, and resend its control items if `again` is true."""
        for item in items:
            match item:
                case Envelope():
                    self.answer_lost(item, cell)
                case HandOver():
                    for envelope in item.mail:
                        self.answer_lost(envelope, cell)
                    if again:
                        self.send(cell, HandOver(item.agent, item.incarnation, (), item.seen))
                case Reply() | Cancel() | Credit() | Claim() | Taken() | Waited() if again:
                    self.send(cell, item)
                case _:
                    # Do not resend other items. A stream detects a missing part at its end and fails. Progress reports and
                    # deadlock probes may be lost.
                    pass

    def cell_ended(self, cell: str) -> None:
        """Fail the calls that a lost cell may have received, and reroute the messages that it never received or started."""
        self.tells = {id: tell for id, tell in self.tells.items() if tell[1] != cell}
        unsent = self._take_unsent(self.calls.take_returned(cell), self.frames.take_back(cell))
        # The calls in the frame that is still in flight stay open. If that frame turns out not to have arrived, they are
        # resent.
        self.calls.fail_calls_to(cell, self.frames.orphan(cell))
        for envelope in unsent:
            self.route(envelope)

    def reroute(self, unsent: list[Envelope]) -> None:
        """Route messages again that have come back from an outbox, ahead of the later ones in the backlog (O1)."""
        for envelope in self._take_unsent([], unsent):
            self.route(envelope)

    def resend_returned(self) -> None:
        """Send the calls that an exiting cell has returned to their agents' next cells, before later messages get there (O1)."""
        self._will_resend = False
        for envelope in self._take_unsent(self.calls.take_returned(""), []):
            self.route(envelope)

    def resend_returned_soon(self) -> None:
        """Call `resend_returned` once for all the calls that one frame returns."""
        if not self._will_resend:
            self._will_resend = True
            asyncio.get_running_loop().call_soon(self.resend_returned)

    def _take_unsent(self, returned: list[Envelope], unsent: list[Envelope]) -> list[Envelope]:
        """Mark these messages as unsent, and return them in the order in which they must be routed again."""
        # Later messages to the same recipients must not overtake these (O1), so they leave the backlog too.
        unsent = [*returned, *unsent]
        for recipient in dict.fromkeys(envelope.recipient for envelope in unsent):
            unsent += self.stalls.release(recipient)
        if returned:
            unsent.sort(key=lambda envelope: envelope.sequence)
        self._mark_unsent(unsent)
        return [*map(self._current, unsent)]

    def orphaned(self, cell: str, items: list[Item]) -> None:
        """Fail the calls in a frame that a cell accepted but did not answer before it exited."""
        for item in items:
            if (
                isinstance(item, Envelope)
                and (call := self.calls.get(item.id)) is not None
                and call.cell == cell
            ):
                self.calls.fail(item.id, agent_lost(item.recipient, cell))

    def answer_lost(self, envelope: Envelope, cell: str) -> None:
        if envelope.kind == Kind.TELL:
            detail = {"id": envelope.id, "cell": cell, "sender": envelope.sender}
            self._audit.note("tell.lost", envelope.recipient, detail)
            self._close_tell(envelope)
        else:
            self.answer(envelope, error=agent_lost(envelope.recipient, cell))

    def refused(self, cell: str, items: list[Item], refusal: AIPError) -> None:
        """Handle a frame that a cell refused: record an audit event, fail its messages with the refusal, and drop other items."""
        detail = {"by": cell, "code": refusal.code, "why": refusal.message}
        self._audit.note("border.unheard", self._cell, detail)
        for item in items:
            for envelope in item.mail if isinstance(item, HandOver) else (item,):
                if isinstance(envelope, Envelope):
                    self.answer(envelope, error=refusal)

    # Backlog --------------------------------------------------------------------------------------------------------

    def _queue(self, envelope: Envelope) -> AIPError | None:
        """Add a message to its receiver's backlog. If the backlog is full, fail a client's message and return the error."""
        if not self.stalls.room and may_be_refused(envelope):
            error = self._no_room(envelope.recipient)
            self.answer(envelope, error=error)
            return error
        fresh = envelope.recipient not in self.stalls
        self.stalls.append(envelope)
        if fresh:
            self._stall(envelope.recipient, [])
        return None

    def _no_room(self, recipient: str) -> MailboxFull:
        waiting = self.stalls.size
        return MailboxFull(f"{recipient} is behind, and {waiting} messages wait in {self._cell}", waited=True)

    def stand_still(self, postpone: Callable[[Envelope], Envelope]) -> None:
        """Pass each call that waits for room in a mailbox to `postpone`, which returns it with its new deadline."""
        full = {recipient: None for recipient in self.stalls if self._locator.locate(recipient) is not None}
        # This cell's own calls are found among the open ones, since some are on their way to the mailbox or back.
        for call in self.calls if full else ():
            if call.envelope.recipient in full:
                postpone(call.envelope)
        for recipient in full:
            waiting = self.stalls.release(recipient)
            stall = self.stalls.put_back(recipient, self._postponed(waiting, [postpone]))
            stall.missed = [*stall.missed[-MISSED_MAX:], postpone]

    def _postponed(
        self, waiting: list[Envelope], each: list[Callable[[Envelope], Envelope]]
    ) -> list[Envelope]:
        """Extend the deadlines of the calls that this cell passes on for others."""
        for postpone in each:
            waiting = [sent if sent.origin == self._cell else postpone(sent) for sent in waiting]
        return waiting

    def _current(self, envelope: Envelope) -> Envelope:
        """Return a message that has waited here with the deadline that its call has now."""
        call = self.calls.get(envelope.id)
        if call is None or call.envelope.deadline <= envelope.deadline:
            return envelope
        return msgspec.structs.replace(envelope, deadline=call.envelope.deadline)

    def accepted(self, items: list[Item], full: dict[str, list[Envelope]]) -> None:
        """Update the backlog after another cell has acknowledged a frame with these `items`.

        `full` maps a receiver to the messages that its full mailbox rejected. Later messages to that receiver are included.
        """
        if any(map(self._is_passed_on, items)):
            self._passed_on_at = self._clock()
        for recipient, envelopes in full.items():
            stall = self.stalls.put_back(recipient, [])
            missed, stall.missed = stall.missed, []
            self._stall(recipient, self._postponed(envelopes, missed))
        if self.stalls.any:
            for recipient in dict.fromkeys(item.recipient for item in items if isinstance(item, Envelope)):
                if recipient in self.stalls and recipient not in full:
                    self._unstall(recipient)

    def _is_passed_on(self, item: Item) -> bool:
        if type(item) is Envelope:
            return item.origin != self._cell
        return type(item) is HandOver and any(map(self._is_passed_on, item.mail))

    def _stall(self, recipient: str, envelopes: list[Envelope]) -> None:
        """Put messages back in front of the queue, and offer them again after a pause or when their receiver has a cell."""
        stall = self.stalls.put_back(recipient, envelopes)
        if self._locator.locate(recipient) is None:
            stall.rest()
            self._await_cell(recipient)
        else:
            stall.back_off(self._clock(), self._offer_again, recipient)
        for envelope in self.stalls.overflow(recipient):
            self.answer(envelope, error=self._no_room(recipient))
        self._mark_unsent(envelopes)

    def _mark_unsent(self, envelopes: list[Envelope]) -> None:
        for envelope in envelopes:
            self.calls.placed(envelope.id, "")
            self.tells.pop(envelope.id, None)

    def _await_cell(self, recipient: str) -> None:
        need = self._locator.need_of(recipient)
        if need not in self._unowned:
            self._unowned[need] = {}, self._tasks.start(self._keep_waking(need))
        self._unowned[need][0][recipient] = None

    async def _keep_waking(self, need: str) -> None:
        """Request a cell until no receiver waits for it any more. `_review` then cancels this task."""
        waiting = self._unowned[need][0]
        while waiting:
            try:
                if self._wake is not None:
                    await self._wake(next(iter(waiting)))
            except (Refused, NotFound) as refusal:
                self.give_up(refusal, need)
            except PlatformUnavailable:
                pass  # The orchestrator is restarting, and gets the next request.
            except AIPError as error:
                self._tasks.report_failure(error)
            await asyncio.sleep(WAKE_AGAIN_S)
            # A full backlog may hold many messages whose callers have left.
            self._review(need, is_thorough=not self.stalls.room)

    def _review(self, need: str, *, is_thorough: bool = True) -> None:
        """Offer the messages that wait for a cell again. Unless `is_thorough`, stop at the first receiver that still waits."""
        waiting, waking = self._unowned[need]
        for recipient in list(waiting):
            del waiting[recipient]
            self._offer_again(recipient)
            if recipient in waiting and not is_thorough:
                return
        if not waiting:
            del self._unowned[need]
            waking.cancel()

    def moved(self) -> None:
        """Send the messages that waited for a new membership."""
        self._find_detours()
        self.resend_returned()
        for need in list(self._unowned):
            self._review(need)

    def retry_overdue(self, now: float) -> None:
        if not (len(self.calls) or self.tells):
            self._detours.clear()
        for recipient, stall in self.stalls.overdue(now):
            if not (stall.offered and self.frames.is_unanswered(*stall.offered)):
                self._offer_again(recipient)

    def _offer_again(self, recipient: str) -> None:
        if self._is_abandoned:
            return
        now, owner = self._clock(), self._next_cell(recipient)
        if owner is not None:
            self.stalls.sweep(recipient, now, lambda envelope: self._is_due(envelope, now))
        if owner == self._cell:
            if not self._fill_up(recipient):
                self._stall(recipient, [])
            return
        waiting: list[Envelope] = []
        while not waiting and (oldest := self.stalls.release(recipient, OFFERED_MAX if owner else inf)):
            waiting = [self._current(envelope) for envelope in oldest if self._is_due(envelope, now)]
        if owner is None and waiting and self._locator.absent(recipient).retryable:
            self._stall(recipient, waiting)
        elif owner is None or not waiting:
            self._unstall(recipient)
            for envelope in waiting:
                self.route(envelope)
        else:
            stall = self.stalls.put_back(recipient, [])
            stall.due = now + BACKOFF.max_s  # The frame may be lost.
            stall.offered, stall.missed = (owner, waiting[-1]), []
            for envelope in waiting:
                self.forward(owner, envelope)

    def give_up(self, error: AIPError, need: str = "") -> None:
        """Fail the messages that wait for the cell `need`, which cannot be started. Without `need`, fail those for any cell."""
        for failed in [need] if need else list(self._unowned):
            for recipient in list(self._unowned[failed][0]):
                if self._locator.locate(recipient) is None:
                    self.refuse_backlog(recipient, error)
            self._review(failed)

    def refuse_backlog(self, recipient: str, error: AIPError) -> None:
        """Fail all messages in this agent's backlog with `error`."""
        waiting = self.stalls.release(recipient)
        self._unstall(recipient)
        for envelope in waiting:
            self.answer(envelope, error=error)

    def _is_due(self, envelope: Envelope, now: float) -> bool:
        """Return whether the message should still be delivered: it has no deadline, or its caller is still waiting."""
        if not envelope.deadline:
            return True
        if envelope.origin != self._cell:
            return envelope.deadline > now
        call = self.calls.get(envelope.id)
        return call is not None and call.envelope.deadline > now

    def _unstall(self, recipient: str) -> None:
        """End a receiver's backlog once it is empty: deliver later messages directly, and wake the waiting senders."""
        if self.stalls.clear(recipient):
            for future in self.waiting_senders.pop(recipient, ()):
                if not future.done():
                    future.set_result(None)
        else:
            self._offer_again(recipient)

    def has_room(self, address: str) -> None:
        """Refill a local agent's mailbox from the backlog, after the agent has taken a message."""
        if address in self.stalls and self._locator.locate(address) == self._cell:
            asyncio.get_running_loop().call_soon(self._fill_up, address)

    def _fill_up(self, recipient: str) -> bool:
        """Deliver backlog messages in order while the mailbox has room. Return whether the backlog is then empty."""
        if self._next_cell(recipient) != self._cell:
            return False
        now = self._clock()
        while (envelope := self.stalls.first(recipient)) is not None:
            if self._is_due(envelope, now) and not self.deliver(self._current(envelope)):
                self.stalls.keep(envelope)
                return False
        self._unstall(recipient)
        return True

    async def wait_for_outbox(self, recipient: str) -> None:
        """Block the sender of a tell while more than a frame waits for its receiver's cell."""
        while self.frames.is_congested(self._locator.locate(recipient) or ""):  # noqa: ASYNC110 - only under overload
            await asyncio.sleep(OUTBOX_LOOK_S)

    async def wait_for_room(self, envelope: Envelope) -> None:
        """Block the sender of a tell that is in the backlog until its receiver has caught up.

        Raises `MailboxFull` if the receiver takes no message of the backlog for as long as a call may take.
        """
        if self.stalls.last(envelope.recipient) is not envelope:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self.waiting_senders.setdefault(envelope.recipient, [])
        waiting.append(future)
        try:
            while not future.done():
                head = self.stalls.head(envelope.recipient)
                await asyncio.wait([future], timeout=self._limits.call_timeout_s)
                if not self.stalls.holds(envelope):
                    return  # The tell has left, and the messages of others may keep the backlog from ever emptying.
                if head == self.stalls.head(envelope.recipient):
                    self.stalls.withdraw(envelope)
                    raise MailboxFull(f"no room in the mailbox of {envelope.recipient}")
        except asyncio.CancelledError:
            self.stalls.withdraw(envelope)
            raise
        finally:
            if future in waiting:
                waiting.remove(future)
            if not waiting and self.waiting_senders.get(envelope.recipient) is waiting:
                del self.waiting_senders[envelope.recipient]

    @property
    def has_undelivered(self) -> bool:
        """Whether a backlog or an outbox holds something that the end of this cell could lose."""
        return self.stalls.any or any(outbox.busy for outbox in self.frames.outboxes.values())

    async def stop(self) -> None:
        """Fail the open calls, return the backlog to its senders, and flush the outboxes."""
        self.calls.stop()
        self.frames.is_closing = True
        while self._paused:  # Route the delayed messages now, since this cell exits before their delay ends.
            self._route_paused()
        if self.stalls.any:
            # A returned call is resent at once, so the earlier messages of its sender must have arrived by then (O1).
            await self.frames.flush()
        # The second round handles messages that the flush returns because a mailbox is full.
        for _ in range(2):
            for recipient in list(self.stalls):
                for envelope in self.stalls.release(recipient):
                    self._give_back(envelope)
                self._unstall(recipient)
            await self.frames.flush()
            if not self.stalls.any:
                break
        if (left_s := self._passed_on_at + TAKEN_WITHIN_S - self._clock()) > 0:
            await asyncio.sleep(min(left_s, TAKEN_WITHIN_S))

    def _give_back(self, envelope: Envelope) -> None:
        """Return an unstarted call to its caller, which resends it to the agent's next process (D5)."""
        if envelope.kind == Kind.TELL:
            self.answer_lost(envelope, self._cell)
        else:
            self.answer(envelope, error=not_begun(envelope, self._cell))
