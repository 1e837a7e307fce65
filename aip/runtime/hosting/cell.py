"""`Cell`: the worker process that hosts agents, and sends and receives their messages.

    Context.call ──► Cell.dispatch ──► guard ──► Router.route ─┬─ owned here ──► Host.deliver ──► mailbox ──► turn ──► answer
                                                               └─ elsewhere ───► FrameSender.send ──► Cell.receive there

A cell has three main components:

    OpenCalls     calls.py     the caller's side: who waits for which outcome, until when
    Router        router.py    messages on their way, with the backlog and the outboxes to other cells
    Host          host.py      the receiver's side: agents, their mailboxes and turns

A cell is plain asyncio. Time, randomness, threads, transport, checkpoints and audit are handed in (`ports.py`), so the same code
runs inside a Ray actor, in one process in a test, and on a virtual clock in the simulator.

Guarantees (docs/reference/semantics.md): every call ends in exactly one outcome (D1). `OpenCalls` delivers each outcome once,
and every call is monitored for its deadline, the loss of the receiving cell, and the cancellation of its caller. If a receiving
cell is lost, it is impossible to know whether it handled the message.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from concurrent.futures import Executor
from contextlib import AbstractContextManager, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakValueDictionary

import msgspec

from ...errors import (
    AIPError,
    ApprovalNeeded,
    BudgetExceeded,
    Cancelled,
    CircuitOpen,
    DeadlineExceeded,
    Deadlock,
    Denied,
    InvalidPayload,
    Upgraded,
)
from ...storage.settings import DEFAULT_LIMITS, Limits
from .. import codec
from ..batcher import Batcher
from ..delivery.calls import LATE_HINT, UNSENT, Durations, Listener, PendingCall, receipt_check
from ..delivery.frames import FrameReceiver
from ..delivery.live_text import LiveText
from ..delivery.mailbox import PASSED_ON
from ..delivery.peer_identity import PEER
from ..delivery.placement import EpochWaiter
from ..delivery.router import Router
from ..envelope import (
    Busy,
    Cancel,
    Claim,
    Credit,
    Envelope,
    Follow,
    HandOver,
    Item,
    Kind,
    Part,
    Probe,
    ProgressUpdate,
    Reply,
    Taken,
    Text,
    Waited,
    decode_frame,
    encode,
    postponed,
    redirected,
)
from ..executor import Tasks, Threads
from ..guard.checks import RULED, Guard
from ..guard.credential import Credentials
from ..ports import (
    AgentQuota,
    Audit,
    Budgets,
    Checkpoints,
    Clock,
    DataLabels,
    Effects,
    Locator,
    Resolver,
    Transport,
)
from ..state.version_routing import MOVES_MAX
from ..tick import Ticker
from ..turns.activation import Activation
from ..turns.caller_log import LogReader, send_to_callers
from ..turns.services import TurnServices
from ..turns.turn import CellTurn, Extension
from .host import Host

if TYPE_CHECKING:
    from ...agent import Context
    from ..durable.playback import Player
    from ..ports import WatchCall
    from ..terms import Approval, Function
    from ..transcripts.transcript import Steps
    from ..turns.agent_type import AgentType

SWEEP_S = 0.1  # The sweep interval: how soon a deadline or kill order stops a running turn.
IDLE_SWEEP_S = 1.0  # The interval in a cell without turns, calls or waiting messages.
TRIAL_LOOK_S = 0.02  # How often the first call that waits for a half-open circuit tries again.
PASSIVATE_EVERY_S = 5.0  # The interval between checks for idle agents.


class Cell:
    def __init__(
        self,
        name: str,
        generation: int,
        *,
        types: Mapping[str, AgentType],
        locator: Locator,
        transport: Transport,
        checkpoints: Checkpoints,
        audit: Audit,
        guard: Guard,
        clock: Clock,
        rng: random.Random,
        executor: Executor | None = None,
        resolver: Resolver | None = None,
        budgets: Budgets | None = None,
        effects: Effects | None = None,
        credentials: Credentials | None = None,
        labels: DataLabels | None = None,
        quota: AgentQuota | None = None,
        wake: Callable[[str], Awaitable[None]] | None = None,
        successors: Callable[[list[str]], Awaitable[list[str]]] | None = None,
        steps: Steps | None = None,
        holds: Callable[[str, Any], bool] | None = None,
        extension: Extension | None = None,
        backlog: Callable[[], int] = int,
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        """Create the cell. It awaits `wake(address)` when messages wait for an agent whose pool has no running cell.

        `successors` returns the addresses under which agents of replaced code run now, with "" for the others. `backlog`
        returns the number of requests that wait for the checkpoint shard.
        """
        self._successors = Batcher[str, str](successors) if successors else None
        self.name = name
        self.generation = generation
        self.locator = locator
        self.checkpoints = checkpoints
        self.steps = steps
        self.extension = extension
        # During a replay, returns the player that replaces a turn's recorder.
        self.player_of: Callable[[Envelope], Player | None] | None = None
        self.watch_call: WatchCall | None = None  # A hook that `check_replay` sets to observe calls.
        self.audit = audit
        self.guard = guard
        self.clock = clock
        self.limits = limits
        self.services = TurnServices(audit, resolver, budgets, effects, credentials, labels, holds)
        self.tasks = Tasks(name, audit)
        self.threads = Threads(limits, executor)
        self.took = Durations()  # Call durations, from admission to outcome.
        self._epochs = EpochWaiter(locator, clock)
        self.router = Router(
            name,
            generation,
            locator=locator,
            transport=transport,
            audit=audit,
            clock=clock,
            limits=limits,
            tasks=self.tasks,
            handle=self.handle,
            wake=wake,
        )
        self.calls = self.router.calls
        self.live_text = LiveText(name, self.router.send)
        self.host = Host(self, types, self._epochs, quota, backlog)
        self.router.deliver = self.host.deliver
        self._frames = FrameReceiver(
            name,
            locator,
            self.router.frames,
            audit,
            clock,
            self._epochs,
            self._serves,
            self.handle,
            self.services.person,
        )
        # The prefix and the counter of this generation's message ids.
        self._ids = f"{name}.{generation}.{rng.getrandbits(40):010x}."
        self._count = 0
        self.ticker = Ticker()  # Code that makes `is_busy` true wakes this.
        self._passivated_at = clock()
        self._fence_changes: object = None
        # For each half-open circuit, the lock at which further calls wait in order. A lock lives as long as a call waits.
        self._trials: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def start(self, *, sweeps: bool = True) -> None:
        """Start the cell; call this once, on its event loop. If `sweeps` is false, the owner must call `sweep` periodically."""
        send_to_callers()
        self.tasks.bind()
        if sweeps:
            self.tasks.start(self._watch())

    async def stop(self) -> None:
        """Let every agent finish its turn, checkpoint and stop, and send the remaining messages; then end all other tasks."""
        await self.host.stop_all()
        await self.router.stop()
        await self.tasks.stop()

    @cached_property
    def context_of(self) -> Callable[[CellTurn], Context]:
        from ..turns.handling import context_of  # Imported lazily: a client's cell runs no turns.

        return context_of

    def new_id(self) -> str:
        self._count += 1
        return f"{self._ids}{self._count:x}"

    async def successor(self, address: str) -> str:
        """Return an agent's address under the code that has replaced the code in `address`, or "" if none has."""
        if self._successors is None or not self.locator.addresses.may_be_outdated(address):
            return ""
        return await self._successors.submit(address)

    def needs_successor(self, address: str) -> bool:
        """Return whether `current` may change an address. While the older code has a cell, that cell passes messages on."""
        if self.locator.locate(address) is not None:
            return False
        return self.locator.addresses.may_be_outdated(address) and not self.locator.addresses.finishes_on(
            address
        )

    async def current(self, address: str) -> str:
        """Return the address under which an agent runs now, so that a stored address needs none of its old code (A6)."""
        return (await self.successor(address) if self.needs_successor(address) else "") or address

    async def _readdressed(self, envelope: Envelope) -> Envelope:
        recipient = await self.current(envelope.recipient)
        return msgspec.structs.replace(envelope, recipient=recipient, sequence=PASSED_ON)

    # Dispatching ----------------------------------------------------------------------------------------------------

    async def dispatch(
        self, envelope: Envelope, listener: Listener | None = None, log: LogReader | None = None
    ) -> bytes | None:
        """Pass a call through the guard, route it, and return the answer's payload or raise its typed error."""
        if self.needs_successor(envelope.recipient):
            envelope = await self._readdressed(envelope)
        now = self.clock()
        if (refusal := self._check(envelope, now)) is not None:
            envelope = await self._admit_later(envelope, refusal)
            now = self.clock()
        self.audit.admitted(envelope)
        call = self.calls.open(envelope, now)
        self.ticker.wake()
        call.listener = listener
        if log is not None:
            call.log = log.read
        error: AIPError | None = None
        try:
            self.router.route(envelope)
            return await call.future
        except AIPError as raised:
            error = raised
            raise
        except asyncio.CancelledError as cancelled:
            vars(cancelled)[UNSENT] = not call.cell
            error = Cancelled("the caller was cancelled")
            self.calls.cancel(call, "the caller was cancelled")
            raise
        finally:
            self._settle(call, error)

    async def follow(
        self, envelope: Envelope, listener: Listener | None = None, log: LogReader | None = None
    ) -> bytes | None:
        """Dispatch a call, and resend it to the new version if an upgrade has moved the agent.

        Resending is safe: the old version raises `Upgraded` before doing any work, and the idempotency key stays the same.
        """
        for _ in range(MOVES_MAX):
            began = self.clock()
            try:
                return await self.dispatch(envelope, listener, log)
            except Upgraded as moved:
                envelope = msgspec.structs.replace(
                    redirected(postponed(envelope, self.clock() - began), moved),
                    id=self.new_id(),
                    sequence=PASSED_ON,
                    idempotency_key=envelope.idempotency_key or envelope.id,
                )
        return await self.dispatch(envelope, listener, log)

    async def dispatch_own(
        self,
        caller: CellTurn,
        envelope: Envelope,
        action: Callable[[], Awaitable[Any]] | None,
        needs: Approval | None = None,
        function: Function | None = None,
    ) -> bytes:
        """Pass an agent's call to itself through the guard, and run it alongside the caller's turn."""
        from .own_call import OwnTurn

        if (refusal := self._check(envelope, self.clock())) is not None:
            envelope = await self._admit_later(envelope, refusal)
        self.audit.admitted(envelope)
        # Do not add the call to `self.calls`: no reply message ends it, and deadlock detection would mistake it for a cycle.
        call = PendingCall(envelope, asyncio.get_running_loop().create_future(), self.clock())
        error: AIPError | None = None
        try:
            return await OwnTurn(caller, envelope, action, needs, function).answered(self.host)
        except AIPError as raised:
            error = raised
            raise
        except asyncio.CancelledError:
            error = Cancelled("the caller was cancelled")
            raise
        finally:
            self._settle(call, error)

    async def dispatch_tell(self, envelope: Envelope) -> None:
        """Send a one-way message. If the receiver's mailbox is full, wait until it has room (O3)."""
        if self.needs_successor(envelope.recipient):
            envelope = await self._readdressed(envelope)
        started = self.clock()
        if (refusal := self._check(envelope, started)) is not None:
            envelope = await self._admit_later(envelope, refusal)
            started = self.clock()
        self.audit.admitted(envelope)
        error: AIPError | None = None
        try:
            if (refusal := self.router.route(envelope)) is not None:
                raise refusal
            if self.router.frames.outboxes or self.router.stalls.any:
                with self.in_queue(envelope.causation):
                    await self.router.wait_for_room(envelope)
                    await self.router.wait_for_outbox(envelope.recipient)
        except AIPError as raised:
            error = raised
            raise
        finally:
            now = self.clock()
            self.guard.settle(envelope, now, now - started, error)

    async def dispatch_stream(
        self, envelope: Envelope, listener: Listener | None = None
    ) -> AsyncGenerator[bytes]:
        """Yield the parts of a stream as they arrive. Ending the iteration early cancels the stream at its source."""
        if self.needs_successor(envelope.recipient):
            envelope = await self._readdressed(envelope)
        now = self.clock()
        if (refusal := self._check(envelope, now)) is not None:
            envelope = await self._admit_later(envelope, refusal)
            now = self.clock()
        self.audit.admitted(envelope)
        call = self.calls.open(envelope, now)
        self.ticker.wake()
        call.parts, call.wake, call.listener = deque(), asyncio.Event(), listener
        error: AIPError | None = None
        ended, needs_receipt = False, receipt_check(dict(envelope.labels))
        try:
            self.router.route(envelope)
            while True:
                while call.parts:
                    part = call.parts.popleft()
                    call.read += 1
                    if needs_receipt(part):
                        yield part
                        self.router.send(call.cell, Credit(envelope.id, call.read))
                        continue
                    if call.read % (self.limits.stream_window // 2 or 1) == 0 and call.cell:
                        self.router.send(call.cell, Credit(envelope.id, call.read))
                    yield part
                if call.future.done():
                    call.future.result()
                    ended = True
                    return
                call.wake.clear()
                await call.wake.wait()
        except AIPError as raised:
            error, ended = raised, True
            raise
        finally:
            if not ended:
                self.calls.cancel(call, "the reader left")
            if call.future.done() and not call.future.cancelled():
                call.future.exception()
            self._settle(call, error)

    def _check(self, envelope: Envelope, now: float) -> AIPError | None:
        if len(envelope.chain) > self.limits.call_depth_max:
            raise Deadlock(
                f"calls are nested too deeply: {len(envelope.chain)} levels",
                cycle=list(envelope.chain[-5:]),
                depth=True,
            )
        return self.guard.admit(envelope, now)

    async def _admit_later(self, envelope: Envelope, refusal: AIPError) -> Envelope:
        """Wait if the refusal only means that this cell's local budget ran out, or that a circuit is on trial. Else raise it.

        Returns the envelope with a new sequence number, since later messages from its sender may have overtaken it (O1).
        """
        again: AIPError | None = refusal
        if _is_on_trial(refusal):
            envelope, again = await self._await_trial(envelope, refusal)
        while again and again.code == "refused.budget_not_drawn" and self.services.budgets is not None:
            try:
                await self.services.budgets.fill(envelope.budget, again.details["needed"])
            except BudgetExceeded as exceeded:
                again = exceeded
                break
            again = self.guard.admit(envelope, self.clock())
        if again is None:
            sender = self.host.agents.get(envelope.sender)
            return msgspec.structs.replace(envelope, sequence=sender.next_sequence()) if sender else envelope
        refusal = again
        self.note_refusal(envelope, refusal)
        if isinstance(refusal, Denied | ApprovalNeeded) and (judge := self.guard.judge):
            await judge.note_refusal(envelope, refusal)
        raise refusal

    async def _await_trial(self, envelope: Envelope, refusal: AIPError) -> tuple[Envelope, AIPError | None]:
        """Hold a call until the test calls of its circuit have ended. Return it with its new deadline, and the guard's answer."""
        began, again = self.clock(), cast("AIPError | None", refusal)
        left_s = min(self.limits.call_timeout_s, max(envelope.deadline, envelope.deadline_max) - began)
        lock = self._trials.setdefault(refusal.details["circuit"], asyncio.Lock())
        with self.in_queue(envelope.causation), suppress(TimeoutError):
            async with asyncio.timeout(left_s), lock:
                while _is_on_trial(again := self.guard.admit(envelope, self.clock())):  # noqa: ASYNC110
                    await asyncio.sleep(TRIAL_LOOK_S)
        return postponed(envelope, self.clock() - began), again

    def note_refusal(self, envelope: Envelope, refusal: AIPError, **more: str) -> None:
        person = self.services.person(envelope)
        detail = {
            "sender": envelope.sender,
            "capability": envelope.capability,
            "code": refusal.code,
            "run": envelope.run,
            **({"tenant": envelope.tenant} if envelope.tenant else {}),
            **({"person": person} if person else {}),
            **{key: refusal.details[key] for key in RULED if key in refusal.details},
            **more,
        }
        self.audit.note("message.refused", envelope.recipient, detail)

    def _settle(self, call: PendingCall, error: AIPError | None) -> None:
        """Release the guard's permits for a call, and record its duration and outcome."""
        envelope, now = call.envelope, self.clock()
        self.calls.close(envelope.id)
        if call.has_waited and isinstance(error, DeadlineExceeded):
            error.details["waited"] = True
            if error.hint in (LATE_HINT, DeadlineExceeded.default_hint):
                error.hint = "it waited in a queue, or for a model or a tool server: allow more time, or leave the time limit out"
        if call.parts is None:  # Streams are not timed, since their reader sets the pace.
            self.took.add(now - call.started_at)
        self.guard.settle(envelope, now, now - call.started_at, error)
        if envelope.run:
            self.audit.settled(envelope, call.started_at, now, error.code if error is not None else "")

    def request(
        self,
        sender: str,
        sequence: int,
        recipient: str,
        capability: str,
        arguments: Any,
        *,
        kind: Kind = Kind.CALL,
        timeout_s: float | None = None,
        **fields: Any,
    ) -> Envelope:
        """Build an envelope for a sender that is not an agent: a run, a client or a gateway."""
        limit_s = self.limits.call_timeout_s if timeout_s is None else timeout_s
        if not capability:
            raise InvalidPayload("invalid request: it names no capability to call")
        return Envelope(
            id=self.new_id(),
            kind=kind,
            sender=sender,
            recipient=recipient,
            capability=capability,
            payload=codec.encode_exact(arguments, self.limits),
            sequence=sequence,
            deadline=0.0 if kind is Kind.TELL else self.clock() + limit_s,
            origin=self.name,
            **fields,
        )

    # Receiving ------------------------------------------------------------------------------------------------------

    async def receive(self, data: bytes) -> bytes:
        """Handle a frame from another cell; returns the encoded ack."""
        return encode(await self._frames.receive(decode_frame(data), PEER.get()))

    def handle(self, source: str, item: Item) -> bool:  # noqa: C901 - one case for each kind of item
        """Handle one item from another cell or from this one. Return False only for a message whose mailbox is full."""
        match item:
            case Envelope():
                return self._arrived(source, item)
            case Reply():
                if (call := self._call_at(source, item.id)) is not None:
                    self.calls.apply_reply(call, item)
                    if call.is_returned:
                        self.router.resend_returned_soon()
                else:
                    self.router.tells.pop(item.id, None)
            case Part():
                if (call := self._call_at(source, item.id)) is not None:
                    call.cell = source
                    call.add_part(item)
            case Text():
                self.live_text.arrived(item)
            case Follow():
                self.live_text.add_reader(source, item.ticket)
            case Taken():
                if (call := self._call_at(source, item.id)) is not None and item.hops >= call.hops:
                    call.cell, call.hops = source, item.hops
                self.router.tell_taken(source, item)
            case ProgressUpdate():
                call = self._call_at(source, item.id)
                if call is not None and item.level:
                    if call.log is not None:
                        call.log(item.level, item.text)
                elif call is not None and call.listener is not None:
                    call.listener(item.fraction, item.text)
            case Waited():
                if (call := self._call_at(source, item.id)) is not None:
                    call.has_waited = True
                    call.envelope = postponed(call.envelope, item.deadline - call.envelope.deadline)
                    self.postpone(call.envelope.causation, item.since, item.until, item.behind)
            case Credit():
                self.host.credit(item.id, item.number)
            case Cancel():
                self.host.cancel(item.id, item.recipient, item.reason)
            case Probe():
                if holder := self.host.claims.holder(item.recipient):
                    self.router.send(holder, item)  # The turn that the call waits for runs there.
                elif self.host.waits(item.recipient):
                    self.calls.follow(item)
            case Claim():
                self.host.claimed(item)
            case Busy():
                self.host.claims.answered(item)
            case HandOver():
                mail = tuple(map(_one_hop_on, item.mail))
                for envelope in mail:
                    self._report_taken(envelope)
                self.host.handed_over(msgspec.structs.replace(item, mail=mail))
        return True

    def _arrived(self, source: str, envelope: Envelope) -> bool:
        if is_forwarded := source != envelope.origin:
            envelope = _one_hop_on(envelope)
        if self._serves(envelope.recipient):
            if source != self.name and (refusal := self.guard.arrives(envelope, self.clock())) is not None:
                self.note_refusal(envelope, refusal, cell=source)
                self.router.answer(envelope, error=refusal)
                return True
            accepted = self.host.deliver(envelope)
            if accepted and is_forwarded:
                self._report_taken(envelope)
            return accepted
        if is_forwarded:
            self._report_taken(envelope)
        self.router.route(envelope, later=self.locator.locate(envelope.recipient) is None)
        return True

    def _report_taken(self, envelope: Envelope) -> None:
        """Tell the sender that this cell has its message now, which ends a detour (O1) and outlasts the previous cell (A4)."""
        self.router.send(envelope.origin, Taken(envelope.id, envelope.hops))

    def _serves(self, address: str) -> bool:
        return address in self.host.agents or self.locator.locate(address) == self.name

    def _call_at(self, source: str, call_id: str) -> PendingCall | None:
        """Return the open call with this id, or None if there is none or the cell `source` cannot have received it."""
        call = self.calls.get(call_id)
        if (
            call is None
            or source == self.name
            or self._frames.auth.answers(source, call.cell, call.envelope.recipient)
        ):
            return call
        why = f"{source} reports on a call to {call.envelope.recipient}, which never was there"
        self._frames.note_refusal(source, why)
        return None

    # Membership, deadlines, kill orders -----------------------------------------------------------------------------

    def moved(self, gone: list[str]) -> None:
        """Handle a change in the list of live cells. `gone` lists the cells that have left, or whose process was replaced."""
        self._epochs.changed()
        for cell in gone:
            self.router.cell_ended(cell)
            for turn in list(self.host.turns.values()):
                if turn.envelope.origin == cell and self._is_orphaned(turn.envelope):
                    turn.stop(Cancelled("the caller's process ended"))
        if gone:
            self.host.cancel_waiting(lambda envelope: envelope.origin in gone and self._is_orphaned(envelope))
        self.router.moved()
        self.host.moved(gone)

    def postpone(self, message: str, since: float, until: float, behind: tuple[str, ...] = ()) -> None:
        """Extend default deadlines by the time that a turn has waited for a queue or a model vendor (D1′).

        `message` is the id of the turn's message, and the wait lasted from `since` to `until`. The extension applies to the
        turn and to its callers.
        """
        turn = self.host.turns.get(message)
        # Overlapping waits count only once.
        if turn is None or (by_s := until - max(since, turn.waited_until)) <= 0:
            return
        turn.waited_until, turn.behind = until, behind
        before = turn.envelope.deadline
        envelope = turn.envelope = postponed(turn.envelope, by_s)
        if before:
            by_s = envelope.deadline - before
            self.router.send(envelope.origin, Waited(envelope.id, envelope.deadline, since, until, behind))
        for limit in turn.time_limits:
            if not limit.expired():
                limit.reschedule((limit.when() or 0.0) + by_s)
        if turn.reported is not turn.envelope:  # The agent has called itself, so extend the calling turn too.
            self.postpone(turn.envelope.causation, since, until, behind)

    def in_queue(self, message: str) -> AbstractContextManager[None]:
        """Stop the default deadline of the turn that handles `message` during the enclosed wait."""
        return self.host.queue_time.holding(message)

    def _is_orphaned(self, envelope: Envelope) -> bool:
        """Return whether the message's calling process is gone, judged by the cell and generation in the message id."""
        living = self.locator.generation(envelope.origin)
        return envelope.kind != Kind.TELL and not envelope.id.startswith(f"{envelope.origin}.{living}.")

    def fence_out(self, activation: Activation, error: AIPError) -> None:
        """End an activation because a newer incarnation of its agent exists."""
        self.audit.note("agent.fenced", activation.address, {"incarnation": activation.incarnation})
        self.host.drop(activation, error)

    def is_busy(self) -> bool:
        """Return whether the cell has work that a deadline or a change of the kill orders can affect."""
        return bool(self.host.is_busy or len(self.calls) or self.router.stalls.any)

    async def _watch(self) -> None:
        while True:
            await self.ticker.next(self.is_busy, SWEEP_S, IDLE_SWEEP_S)
            self.sweep()

    def sweep(self) -> None:
        """Enforce deadlines and kill orders. This must run every `SWEEP_S` while the cell is busy."""
        now = self.clock()
        # `guard.fence` holds the kill orders. Work is checked against them when it starts, so it needs another check only after
        # they change. If `guard.fence` does not count its changes, every sweep checks the running work.
        changes = getattr(self.guard.fence, "changes", object)()
        has_new_orders, self._fence_changes = changes != self._fence_changes, changes
        self.host.enforce(now, has_new_orders)
        if has_new_orders:
            self.calls.enforce(self.guard.fence, now)
        self.calls.probe(now)
        self.router.retry_overdue(now)
        if abs(now - self._passivated_at) >= PASSIVATE_EVERY_S:  # The clock may have been set back.
            self._passivated_at = now
            self.host.passivate_idle(now)


def _one_hop_on(envelope: Envelope) -> Envelope:
    return msgspec.structs.replace(envelope, hops=envelope.hops + 1)


def _is_on_trial(refusal: AIPError | None) -> bool:
    return isinstance(refusal, CircuitOpen) and refusal.details.get("state") == "half_open"
