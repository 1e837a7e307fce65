"""Hosts the agents of a cell: starts and stops them, and serves their mailboxes.

Each agent handles one message at a time, unless it is reentrant, and each message ends in one answer. The central rule is that
*an activation acts only under an incarnation that its checkpoint shard granted* (docs/reference/semantics.md, A2). The shard
also reports which cell holds the agent. If that cell is alive, it is first asked to hand the agent over (`claims.py`). Only if
it is gone or does not answer is the agent taken by force, which fences the old incarnation.

An agent is moved or released only between its turns, and `run_queue.py` decides when a turn begins.
Messages that are still queued when an activation ends (after a failed start, a hand-over, or a newer incarnation elsewhere) are
answered or forwarded, never dropped.
"""

from __future__ import annotations

import asyncio
import copy
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping
from enum import IntEnum
from functools import cached_property
from math import inf
from typing import TYPE_CHECKING

import msgspec

from ...base.ids import FOR_TWIN, is_standing, is_well_known, levels_below, type_of
from ...errors import (
    PARTLY_DONE,
    AgentFailed,
    AIPError,
    ApprovalNeeded,
    BudgetExceeded,
    Cancelled,
    DeadlineExceeded,
    Fenced,
    Killed,
    NotFound,
    PlatformUnavailable,
    Sleeping,
    Upgraded,
    UserError,
)
from ..agent_error import agent_error, log_exception
from ..delivery.calls import Durations, agent_lost, deadlock
from ..delivery.frame_auth import BROKER, CLIENT
from ..delivery.mailbox import PASSED_ON, Delivery, Mailbox, is_late
from ..delivery.placement import EpochWaiter
from ..delivery.router import Overtaken
from ..envelope import Busy, Cancel, Claim, Envelope, HandOver, Kind, redirected
from ..outages import PROBED
from ..ports import AgentQuota
from ..state.canary import Tally
from ..turns.activation import Activation, State
from ..turns.turn import CURRENT, CellPort, CellTurn, note_refusal
from ..waits import WAITS
from .claims import HAND_OVER_WAIT_S, Claims
from .queue_time import QueueTime, has_timed_out
from .run_queue import RunQueue
from .spare_agents import SpareAgents
from .starts import Starts, defines, lifecycle_message

if TYPE_CHECKING:  # A client's cell has no agents, so it avoids these imports.
    from ..turns.agent_type import AgentType

# The platform's internal clients, whose calls are still accepted during a drain. The broker stops sending on its own. The
# client named `sales` relays paid calls between projects, and a running turn may be waiting for such a call.
INNER_CLIENTS = (BROKER, f"{CLIENT}-sales-")
COUNTED_PER_S = 500  # The maximum number of mailboxes counted per second, for health checks and metrics.
# The idle time before a team's child agent is stopped. It can be short, since the child gets its work right after it starts.
CHILD_IDLE_S = 1.0


class Intake(IntEnum):
    """Which messages a cell accepts. This is narrowed while the platform drains (`drain.py`)."""

    ALL = 0
    NO_CLIENTS = 1
    NONE = 2

    def refuses(self, envelope: Envelope) -> bool:
        return self is Intake.NONE or (self is Intake.NO_CLIENTS and _is_from_client(envelope))


def _is_from_client(envelope: Envelope) -> bool:
    return envelope.origin.startswith(f"{CLIENT}-") and not envelope.origin.startswith(INNER_CLIENTS)


def platform_stops(consequence: str) -> PlatformUnavailable:
    return PlatformUnavailable(f"the platform is stopping: {consequence}", hint="try again after `aip up`")


class Host:
    def __init__(
        self,
        cell: CellPort,
        types: Mapping[str, AgentType],
        epochs: EpochWaiter,
        quota: AgentQuota | None,
        backlog: Callable[[], int],
    ) -> None:
        self._cell = cell
        self._router = cell.router
        self.starts = Starts(cell, self, epochs)
        self._quota = quota
        self.types = dict(types)
        self.agents: dict[str, Activation] = {}
        self._spare = SpareAgents(self.agents)
        self.turns: dict[str, CellTurn] = {}  # The running turns, by message id.
        self.took = Durations()  # Turn durations.
        # Agent type -> its canary's start time and turn statistics.
        self.on_trial: dict[str, tuple[float, Tally]] = {}
        self.ended = 0  # The number of agents that have started and later stopped in this cell, for metrics.
        # Maps each agent that has moved here but not started to the last sequence number from each of its senders. This detects
        # messages that arrive out of order (O1).
        self._heard: dict[str, dict[str, int]] = {}
        self._mail: dict[str, int] = {}  # The cached result of `waiting_mail`.
        self._mail_until = 0.0  # The time at which the cache `_mail` expires.
        self._behind: set[str] = set()  # Agents that received messages while they were busy.
        self.next_deadline = inf  # No running turn has an earlier deadline than this.
        self.closing = False  # Whether the cell has stopped activating agents.
        self.intake = Intake.ALL
        self._paying: Counter[str] = Counter()  # The number of running turns that charge each account.
        # Agents whose messages a kill order held back at the last check.
        self._held: set[str] = set()
        self._failed_starts: dict[str, deque[float]] = {}  # The times of recent failed starts, by address.
        self.claims = Claims(cell)
        self.run_queue = RunQueue(self._begin, cell.limits.starts_max, backlog)
        self.queue_time = QueueTime(cell, self.agents)
        # The agents that stop once they are idle, each after a time.
        self._leaving: dict[Activation, float] = {}

    # Mail -----------------------------------------------------------------------------------------------------------

    def deliver(self, envelope: Envelope) -> bool:
        """Put a message in its agent's mailbox, or answer it with an error. Return False if the sender must retry later."""
        recipient = envelope.recipient
        if self.intake and self.intake.refuses(envelope):
            self._router.answer(envelope, error=platform_stops(f"{recipient} did not begin the message"))
            return True
        if recipient in envelope.chain and (cycle := self._cycle(envelope)):
            self._router.answer(envelope, error=deadlock(cycle))
            return True
        activation = self.agents.get(recipient)
        if self._passes_to_its_release(envelope, activation is not None and activation.is_finishing):
            return True
        if activation is None:
            if self.closing:
                return False  # The sender retries once the agent is assigned to another cell.
            if owner := (book := self._cell.locator.addresses).forwarded(recipient, envelope.run):
                moved = Upgraded(f"{recipient} is the agent {owner} of a service", address=owner)
                if is_standing(owner):  # The sender is outside the service.
                    moved.details[FOR_TWIN] = book.owners(recipient)[0][0].run
                self._pass_on(envelope, moved)
                return True
            kind = self.types.get(type_of(recipient))
            if kind is None:
                error = NotFound(f"no agent type {type_of(recipient)!r} in this cell")
                self._router.answer(envelope, error=error)
                return True
            activation = self._add(recipient, kind, envelope)
        delivery = activation.mailbox.put(envelope)
        if delivery is Delivery.QUEUED:
            self._router.calls.placed(envelope.id, self._cell.name)
            if activation.server is None and self.run_queue.admits(activation):
                self._serve(activation)
            else:
                self._behind.add(recipient)
                self.queue_time.queued(envelope)
                self.claims.has_mail(recipient)
        elif delivery is Delivery.LATE:
            self._refuse_late(envelope)
        return delivery is not Delivery.FULL

    def _passes_to_its_release(self, envelope: Envelope, is_finishing: bool) -> bool:
        """Pass a message on if another release of its agent is to handle it, and return whether that is so."""
        book = self._cell.locator.addresses
        if not (is_finishing or book.has_old_work(envelope.recipient)):
            return False
        # A tell is never repeated, and so is always new.
        message = "" if envelope.kind == Kind.TELL else dict(envelope.labels).get("message", "")
        if address := book.release_for(envelope.recipient, envelope.run, message, is_finishing):
            self._pass_on(envelope, Upgraded(f"this message belongs to {address}", address=address))
        return bool(address)

    def _refuse_late(self, envelope: Envelope) -> None:
        self._router.refuse_late(envelope)
        if envelope.kind == Kind.TELL:
            self._cell.tasks.start(self._list_overtaken(envelope))

    async def _list_overtaken(self, tell: Envelope) -> None:
        from ..turns.client_call import report_dropped

        # The shard takes the record only from the cell that holds the agent.
        if (activation := self.agents.get(tell.recipient)) and activation.state in (
            State.NEW,
            State.STARTING,
        ):
            activation.started = activation.started or asyncio.get_running_loop().create_future()
            await asyncio.wait([activation.started])
        await report_dropped(self._cell, tell, Overtaken.code)

    def _cycle(self, envelope: Envelope) -> list[str]:
        """Return the agents in the call cycle that `envelope` would close; [] if a reentrant recipient cannot deadlock (O4)."""
        kind = self.types.get(type_of(envelope.recipient))
        if kind is None or (kind.cls is not None and kind.cls.reentrant):
            return []
        start = envelope.chain.index(envelope.recipient)
        return [*envelope.chain[start:], envelope.recipient]

    def _add(self, address: str, kind: AgentType, cause: Envelope) -> Activation:
        for spare in self._spare.displaced_by(cause):
            self._cell.tasks.start(self.stop(spare))
        mailbox = Mailbox(self._cell.limits.mailbox_max, self._cell.limits.pairs_max)
        self.queue_time.watch(address)
        mailbox.seen.update(self._heard.pop(address, ()))
        activation = self.agents[address] = Activation(address, kind, mailbox, self._cell.clock())
        activation.run = cause.run
        if not is_standing(address) or cause.capability == "aip.start":
            activation.works_for = cause.run
        return activation

    def _begin(self, activation: Activation) -> None:
        """Serve an agent that has waited in the run queue."""
        if activation.reentrant and activation.state is State.ACTIVE:
            self._start_turns(activation)
        else:
            self._serve(activation)

    def _serve_soon(self, activation: Activation) -> None:
        if activation.server is None and activation.mailbox.queue and self.run_queue.admits(activation):
            self._serve(activation)

    def _serve(self, activation: Activation) -> None:
        """Start the task that serves this agent's mailbox. For an idle reentrant agent, start its turns directly instead."""
        # Start turns directly only if the agent is idle. For a busy agent, messages must collect in the bounded mailbox.
        # Otherwise a sender could start unlimited turns by never yielding to the event loop (O3).
        if activation.reentrant and activation.state is State.ACTIVE and not activation.turns:
            self._start_turns(activation)
            return
        # Nearly every message creates such a task, so bypass `Tasks.start` and the loop's task factory, which is meant for the
        # tasks of agent code (`context_propagation.py`).
        task = asyncio.Task(self._serve_mail(activation), loop=asyncio.get_running_loop())
        activation.server = task
        self._cell.tasks.running[task] = None

    def _start_turns(self, activation: Activation) -> None:
        """Start a turn of a reentrant agent for each message that no kill order holds back, at the cell's pace."""
        activation.last_used = self._cell.clock()
        while (turn := self._next_turn(activation)) is not None:
            turn.task = self._cell.tasks.start(self._run(turn))
            if activation.mailbox.queue and not self.run_queue.admits(activation):
                self.queue_time.watch(activation.address)
                return
        if activation.mailbox.queue:
            self._hold(activation)

    def _hold(self, activation: Activation) -> None:
        """Have the next sweep try the agent's mailbox again."""
        self._held.add(activation.address)
        self._cell.ticker.wake()

    @property
    def is_busy(self) -> bool:
        """Whether the next sweep may have something to do."""
        return bool(self.turns or self._held or self._leaving or self.run_queue)

    async def _serve_mail(self, activation: Activation) -> None:
        """Start the agent if necessary, then handle its messages until the mailbox is empty or the agent has stopped."""
        cell = self._cell
        server = activation.server
        assert server is not None
        try:
            if activation.state is State.NEW and not (
                self._may_start(activation) and await self._start(activation)
            ):
                return
            if activation.reentrant:
                self._start_turns(activation)
                return
            while (turn := self._next_turn(activation)) is not None:
                turn.task = server
                await self._run(turn)
                if activation.mailbox.queue and not self.run_queue.admits(activation):
                    break
            activation.last_used = cell.clock()
        except Exception as error:  # noqa: BLE001 - nothing awaits this task, so it reports its failure itself
            cell.tasks.report_failure(error)
        finally:
            del cell.tasks.running[server]
            activation.server = None
            if activation.holds_start:
                self.run_queue.end_start(activation)
            if activation.mailbox.queue:
                self.queue_time.watch(activation.address)
                if activation.state in (State.NEW, State.ACTIVE) and not activation.is_queued:
                    self._hold(activation)

    def _next_turn(self, activation: Activation) -> CellTurn | None:
        """Take the next message out of the mailbox of an active agent, and register its turn."""
        cell, queue = self._cell, activation.mailbox.queue
        if not queue or activation.state is not State.ACTIVE:
            return None
        if cell.guard.fence.holds():
            held = self._first_free(activation)
            if held is None:
                return None
            envelope = held
            queue.remove(envelope)
            cell.guard.fence.begin(envelope, cell.clock())
        else:
            envelope = queue.popleft()
        if self._router.stalls.any:
            self._router.has_room(activation.address)
        turn = self.turns[envelope.id] = CellTurn(cell, activation, envelope)
        activation.turns[turn] = None
        activation.serve(envelope.credential)
        cell.ticker.wake()
        if 0 < envelope.deadline < self.next_deadline:
            self.next_deadline = envelope.deadline
        if envelope.budget:
            self._paying[envelope.budget] += 1
        return turn

    def _first_free(self, activation: Activation) -> Envelope | None:
        """Return the first message that no kill order holds back.

        To preserve the order, later messages from the sender of a held message are skipped too (O1).
        """
        fence, queue = self._cell.guard.fence, activation.mailbox.queue
        if not queue or not fence.holds():
            return queue[0] if queue else None
        now, held = self._cell.clock(), set()
        for envelope in queue:
            if envelope.sender not in held and not fence.waits(envelope, now):
                return envelope
            held.add(envelope.sender)
        return None

    def _may_start(self, activation: Activation) -> bool:
        """Return whether any waiting message may start this agent. Fail the messages that a kill order refuses."""
        while (envelope := self._first_free(activation)) is not None:
            refusal = self._cell.guard.fence.enters(envelope, self._cell.clock())
            if refusal is None:
                return True
            activation.mailbox.queue.remove(envelope)
            note_refusal(self._cell.audit, envelope, refusal)
            self._router.answer(envelope, error=refusal)
        if not activation.mailbox.queue:
            self._remove(activation)
        return False

    # Turns ----------------------------------------------------------------------------------------------------------

    @cached_property
    def _perform(self) -> Callable[[CellTurn], Awaitable[bytes]]:
        from ..turns.handling import perform  # Imported lazily: a client's cell runs no turns.

        return perform

    async def _run(self, turn: CellTurn) -> None:
        """Run a turn until it is answered, and settle its spending."""
        cell, activation, envelope = self._cell, turn.activation, turn.envelope
        CURRENT.set(turn)
        payload: bytes | None = None
        error: AIPError | None = None
        failure: Exception | None = None
        turn.begun = True
        try:
            payload = await self._perform(turn)
        except BaseException as raised:
            if cell.tasks.ends(raised, turn.task):
                self._forget(turn)
                raise
            error = turn.error_for(raised)
            log_exception(envelope.capability, raised, error)
            if activation.instance is not None and turn.stopped is None:
                failure = _failure(raised, error)
            if _is_from_client(envelope) and not isinstance(error, WAITS) and turn.has_come_to_act:
                error = copy.copy(error)  # One error may stop several turns.
                error.details[PARTLY_DONE] = True
        activation.timeouts = activation.timeouts + 1 if error and has_timed_out(turn) else 0
        # From here on, the turn cannot be stopped and its answer is sent.
        self.turns.pop(envelope.id, None)
        if self.on_trial:
            self._tally(activation, cell.clock() - turn.started, error)
        await turn.uncancel()
        if turn.client_call:
            from ..turns.client_call import report_end  # Imported lazily: a client's cell runs no turns.

            await report_end(turn, error)
        elif envelope.kind == Kind.TELL and isinstance(error, ApprovalNeeded):
            from ..turns.client_call import report_dropped

            # A tell keeps no log of its acts, so it can be continued only if its capability has not begun.
            await report_dropped(cell, envelope, error.code, not turn.has_entered)
        for account in turn.parts:
            if not self._paying[account]:
                await cell.services.settle_account(account)
        if envelope.budget and (envelope.origin != cell.name or self._paying[envelope.budget] == 1):
            # Settle here only if no caller in this cell shares the budget account. Such a caller settles it when its own turn
            # ends.
            await cell.services.settle_account(envelope.budget)
        if (counting := cell.services.counting.get(envelope.id)) is not None:
            await asyncio.wait([counting])  # The answer may end the run, which then counts no more costs.
        self._router.answer(envelope, payload=payload, error=error)
        if failure is not None:
            await self._on_failure(turn, failure)
        self._forget(turn)

    def count(self, kind: str, since_s: float) -> Tally | None:
        """Return the turn statistics for the canary of `kind` that began at `since_s`, or None if the type is not hosted here."""
        if self.closing or kind not in self.types:
            return None
        canary = self.on_trial.get(kind)
        if canary is None or canary[0] != since_s:
            canary = self.on_trial[kind] = since_s, Tally()
        return canary[1]

    def _tally(self, activation: Activation, duration_s: float, error: AIPError | None) -> None:
        if (trial := self.on_trial.get(activation.kind.name)) is not None:
            trial[1].add(duration_s, error)

    def _forget(self, turn: CellTurn) -> None:
        self.took.add(self._cell.clock() - turn.started)
        self.turns.pop(turn.envelope.id, None)
        account = turn.envelope.budget
        if turn.activation.turns.pop(turn, 0) is None and account:
            self._paying[account] -= 1
            if not self._paying[account]:
                del self._paying[account]

    async def _on_failure(self, turn: CellTurn, raised: Exception) -> None:
        instance = turn.activation.instance
        assert instance is not None
        try:
            async with asyncio.timeout(self._cell.limits.call_timeout_s):
                await instance.on_failure(turn.context, raised)
        except BaseException as second:
            if self._cell.tasks.ends(second, turn.task):
                raise
            why = agent_error(second, turn.activation.kind.code_root).message
            self._cell.audit.note("agent.on_failure_failed", turn.agent, {"error": why[:2000]})
        await turn.uncancel()

    def credit(self, call_id: str, number: int) -> None:
        """Let a stream continue, since its reader has consumed the parts up to `number`."""
        turn = self.turns.get(call_id)
        if turn is not None:
            turn.credit(number)

    def cancel(self, call_id: str, recipient: str, reason: str) -> None:
        """Cancel a call whose caller stopped waiting: remove its message from the mailbox, or stop its turn (O5)."""
        turn = self.turns.get(call_id)
        if turn is not None:
            turn.stop(Cancelled(reason or "the caller no longer waits"))
        elif (activation := self.agents.get(recipient)) is not None:
            activation.mailbox.discard(call_id)
        elif (owner := self._cell.locator.locate(recipient)) is not None and owner != self._cell.name:
            # The agent has moved, and its queued messages with it, so forward the cancellation to its new cell.
            self._router.send(owner, Cancel(call_id, recipient, reason))

    def cancel_waiting(self, is_orphaned: Callable[[Envelope], bool]) -> None:
        """Remove the calls from all mailboxes whose caller's process has ended."""
        for activation in self.agents.values():
            for envelope in [*filter(is_orphaned, activation.mailbox.queue)]:
                activation.mailbox.queue.remove(envelope)
                self._router.answer(envelope, error=Cancelled("the caller's process ended"))

    def enforce(self, now: float, has_new_orders: bool = True) -> None:
        """Stop the running turns that are past their deadline or covered by a kill order, and retry held-back messages."""
        fence = self._cell.guard.fence
        turns: list[CellTurn] = []
        if has_new_orders or now >= self.next_deadline:
            turns, self.next_deadline = list(self.turns.values()), inf
        for turn in turns:
            deadline = turn.envelope.deadline
            if deadline and now >= deadline:
                late = f"{turn.agent} was still at {turn.envelope.capability} at the deadline"
                turn.stop(DeadlineExceeded(late))
            elif has_new_orders and (refusal := fence.peek(turn.envelope, now)) is not None:
                turn.stop(refusal)
            elif 0 < deadline < self.next_deadline:
                self.next_deadline = deadline
        if self._behind:
            self.waiting_mail()  # As a side effect, this drops agents with empty mailboxes from `_behind`.
        for address in list(self._held):
            self._held.discard(address)
            if (activation := self.agents.get(address)) is not None:
                self._serve_soon(activation)
        for activation, after in list(self._leaving.items()):
            if now >= after and not activation.is_at_work:
                del self._leaving[activation]
                self._cell.tasks.start(self._stop_if_idle(activation))
        self.queue_time.sweep(now)

    def waiting_mail(self) -> dict[str, int]:
        """Return the mailbox size of each busy agent. The more agents there are, the longer the result is cached."""
        if (now := self._cell.clock()) >= self._mail_until:
            busy = filter(None, map(self.agents.get, self._behind))
            self._mail = {agent.address: len(agent.mailbox) for agent in busy if agent.mailbox.queue}
            self._behind, self._mail_until = set(self._mail), now + len(self._mail) // COUNTED_PER_S
        return self._mail

    def overrun(self, now: float) -> list[str]:
        """Return the agents that keep running despite a kill order, in a turn that does not yield or in a thread."""
        fence = self._cell.guard.fence
        working = [*self.turns.values(), *self._cell.threads]
        return sorted({turn.agent for turn in working if fence.peek(turn.envelope, now) is not None})

    def waits(self, address: str) -> bool:
        """Whether this agent can handle nothing else until its running turns or its `on_start` end."""
        if (activation := self.agents.get(address)) is None:
            return False
        return activation.state is not State.ACTIVE or (bool(activation.turns) and not activation.reentrant)

    # Start ----------------------------------------------------------------------------------------------------------

    async def _start(self, activation: Activation) -> bool:
        activation.state = State.STARTING
        try:
            self._check_intensity(activation.address)
            if self._quota is not None:
                await self._quota.admit(activation.address, activation.run)
            await self.starts.incarnate(activation)
        except Fenced:
            self._remove(activation)
            self._send_mail_on(activation, later=True)
            return False
        except BaseException as raised:
            if self._cell.tasks.ends(raised, activation.server):
                raise
            self._start_failed(activation, agent_error(raised, activation.kind.code_root))
            return False
        activation.state = State.ACTIVE
        if self._cell.locator.addresses.finishes_on(activation.address):
            activation.is_finishing, queue = True, activation.mailbox.queue
            # Some messages may have arrived before this cell knew of the update.
            for envelope in [mail for mail in list(queue) if self._passes_to_its_release(mail, True)]:
                queue.remove(envelope)
        _release(activation.started)
        self._cell.audit.note("agent.started", activation.address, {"incarnation": activation.incarnation})
        return True

    def _check_intensity(self, address: str) -> None:
        failed = self._failed_starts.get(address)
        if failed is None:
            return
        limits, now = self._cell.limits, self._cell.clock()
        while failed and failed[0] < now - limits.agent_restart_window_s:
            failed.popleft()
        if len(failed) >= limits.agent_restarts_max:
            raise AgentFailed(
                f"{address} failed to start {len(failed)} times in {limits.agent_restart_window_s:g} s and is given up",
                hint="fix its on_start; the start is tried again when the restart window has passed",
                type="restart_intensity",
            )

    def _start_failed(self, activation: Activation, error: AIPError) -> None:
        # An unavailable shard, a kill order, an upgrade or an exhausted budget does not count as the agent's failure.
        blameless = isinstance(error, PlatformUnavailable | Killed | Upgraded | BudgetExceeded)
        if error.details.get("type") != "restart_intensity" and not blameless:
            limits = self._cell.limits
            failed = self._failed_starts.setdefault(
                activation.address, deque(maxlen=limits.agent_restarts_max)
            )
            failed.append(self._cell.clock())
            if len(self._failed_starts) > limits.pairs_max:
                del self._failed_starts[next(iter(self._failed_starts))]
            self._cell.audit.note("agent.start_failed", activation.address, {"error": error.message[:500]})
        self._remove(activation)
        if activation.incarnation:
            self._cell.tasks.start(self._release_incarnation(activation))
        for envelope in activation.mailbox.queue:
            self._tally(activation, 0.0, error)
            if isinstance(error, Upgraded):
                self._pass_on(envelope, error)
            else:
                self._router.answer(envelope, error=error)
        activation.mailbox.queue.clear()
        if activation.claimed_by:
            self._send_mail_on(activation)

    def _pass_on(self, envelope: Envelope, moved: Upgraded) -> None:
        """Send a message on to the address in `moved`. A caller gets that error and resends; a one-way message is forwarded."""
        if envelope.kind == Kind.TELL:
            self._router.route(msgspec.structs.replace(redirected(envelope, moved), sequence=PASSED_ON))
        else:
            self._router.answer(envelope, error=moved)

    async def _release_incarnation(self, activation: Activation) -> None:
        try:
            await self._cell.checkpoints.release(activation.address, activation.incarnation)
        except AIPError as error:
            self._cell.audit.note("agent.stop_failed", activation.address, {"error": error.message[:500]})

    # Hand-over ------------------------------------------------------------------------------------------------------

    def claimed(self, claim: Claim) -> None:
        """Handle another cell's claim on an agent: hand it over between its turns, and answer `Busy` until then (A4)."""
        activation = self.agents.get(claim.agent)
        if activation is None:
            self._router.send(claim.claimant, HandOver(claim.agent, 0, (), {}))
            return
        if self._cell.locator.locate(claim.agent) == self._cell.name:
            # One of the two cells has an older membership. The next one ends the claim, or moves the agent.
            self._router.send(claim.claimant, Busy(claim.agent, 0))
            return
        if activation.reentrant and activation.state is State.ACTIVE and activation.is_at_work:
            self._leaving[activation] = self._cell.clock() + HAND_OVER_WAIT_S
            room = max(0, self._cell.limits.mailbox_max - len(activation.mailbox))
            self._router.send(claim.claimant, Busy(claim.agent, room))
            return
        is_repeated, activation.claimed_by = bool(activation.claimed_by), claim.claimant
        if activation.state is State.NEW:
            self._remove(activation)
            self._send_mail_on(activation)
            return
        if not is_repeated:
            self._cell.tasks.start(self.stop(activation, is_move=True))
        if is_repeated or activation.is_at_work:
            self._router.send(claim.claimant, Busy(claim.agent, 0))

    def handed_over(self, given: HandOver) -> None:
        """Receive an agent's queued messages from the cell that hosted it before.

        The messages go into the agent's mailbox if this cell requested them, or if one of the two cells has not started the
        agent. Otherwise they are routed again.
        """
        if self.claims.answered(given):
            return
        activation = self.agents.get(given.agent)
        if activation is not None and 0 < activation.incarnation < given.incarnation:
            # The agent ran elsewhere while this cell was not listed as live, so the instance in this cell is outdated (A2).
            newer = f"{given.agent} went on as incarnation {given.incarnation} in another cell"
            self._cell.fence_out(activation, Fenced(newer))
            activation = self.agents.get(given.agent)
        if heard := self._heard.get(given.agent):
            for envelope in given.mail:
                if is_late(envelope, heard):
                    self._refuse_late(envelope)
            given = msgspec.structs.replace(
                given, mail=tuple(mail for mail in given.mail if not is_late(mail, heard))
            )
        kind = self.types.get(type_of(given.agent))
        ours = given.mail and self._cell.locator.locate(given.agent) == self._cell.name and not self.closing
        if activation is None and ours and kind is not None:
            activation = self._add(given.agent, kind, given.mail[0])
        if activation is not None and activation.incarnation > given.incarnation == 0:
            # The other cell was still waiting for the agent, so its mail is newer than the mail here.
            for envelope in given.mail:
                if activation.mailbox.put(envelope, is_forced=True) is Delivery.LATE:
                    self._refuse_late(envelope)
            self.queue_time.watch(given.agent)
            self._serve_soon(activation)
            return
        if activation is None or activation.incarnation:
            if activation is None and given.seen and not given.mail:
                heard = self._heard.setdefault(given.agent, {})
                heard |= {sender: max(last, heard.get(sender, last)) for sender, last in given.seen.items()}
                if len(self._heard) > self._cell.limits.pairs_max:
                    del self._heard[next(iter(self._heard))]
            self._router.reroute(list(given.mail))
            return
        self.restore_mail(activation, given)
        self._serve_soon(activation)

    def restore_mail(self, activation: Activation, given: HandOver) -> None:
        self._behind.add(activation.address)
        self.queue_time.watch(activation.address)
        for envelope in activation.mailbox.restore(given.mail, given.seen):
            self._refuse_late(envelope)

    # End ------------------------------------------------------------------------------------------------------------

    def release_run(self, run: str) -> None:
        """Stop the agents that a run has started. Well-known agents stay: they are slow to start, and other runs need them."""
        for activation in list(self.agents.values()):
            if activation.run == run and not is_well_known(activation.address):
                self.stop_when_idle(activation)

    def retire(self, activation: Activation) -> None:
        """Stop an agent for another version of it, if it is idle. One that new messages may keep busy stops after its turn."""
        book, address = self._cell.locator.addresses, activation.address
        gives_way = book.has_old_work(address) and not book.finishes_on(address) and activation.turns
        if activation.is_idle or (gives_way and activation.state is State.ACTIVE):
            self._cell.tasks.start(self.stop(activation))

    def stop_when_idle(self, activation: Activation) -> None:
        """Stop an agent once it has no turn and no mail."""
        if activation.is_at_work:
            self._leaving.setdefault(activation, 0.0)
            self._cell.ticker.wake()
        else:
            self._cell.tasks.start(self._stop_if_idle(activation))

    async def _stop_if_idle(self, activation: Activation) -> None:
        if activation.is_at_work:  # A message has arrived before this task began.
            self.stop_when_idle(activation)
        else:
            await self.stop(activation)

    async def stop(self, activation: Activation, *, is_move: bool = False) -> None:
        """Stop an agent: let its running turns finish, run `on_stop`, and forward its queued messages to its next cell.

        For a move, a reentrant agent goes on until it is idle (`claims.py`).
        """
        while activation.state is State.NEW and activation.server and not activation.server.done():  # noqa: ASYNC110
            # The task's first step either begins the start, or finds that a kill order holds the agent back.
            await asyncio.sleep(0)
        if activation.state is State.NEW and activation.server is None:
            self._remove(activation)  # The agent never started: it was queued, or a kill order held it back.
            self._send_mail_on(activation)
            return
        if activation.state in (State.NEW, State.STARTING):
            activation.started = activation.started or asyncio.get_running_loop().create_future()
            await asyncio.wait([activation.started])
        if activation.state is State.STOPPING:
            activation.gone = activation.gone or asyncio.get_running_loop().create_future()
            await asyncio.wait([activation.gone])
        if activation.state is not State.ACTIVE:
            return
        if is_move and activation.reentrant and activation.is_at_work and not self.closing:
            activation.claimed_by = ""
            self.stop_when_idle(activation)
            return
        cell = self._cell
        activation.state = State.STOPPING
        running = {turn.task for turn in activation.turns if turn.task is not None}
        while running:
            _, running = await asyncio.wait(running, timeout=HAND_OVER_WAIT_S)
            if self.closing:  # The process ends anyway (`stop_all`).
                break
        if is_move and activation.state is State.STOPPING and self._has_moved_back(activation):
            activation.state = State.ACTIVE
            self._serve_soon(activation)
            return
        instance = activation.instance
        assert instance is not None
        turn = CellTurn(cell, activation, lifecycle_message(activation, cell.name, None))
        turn.task = asyncio.current_task()
        CURRENT.set(turn)
        try:
            if defines(instance, "on_stop"):
                async with asyncio.timeout(HAND_OVER_WAIT_S):
                    await turn.load_rules()
                    await instance.on_stop(turn.context)
            if not (running or self._next_owner(activation)):
                # Release the agent only if no other cell is taking it over. Without the release, the next cell must first
                # request the agent from this cell. That request fetches the queued messages (A4).
                await cell.checkpoints.release(activation.address, activation.incarnation)
        except BaseException as raised:
            if cell.tasks.ends(raised, turn.task):
                raise
            why = agent_error(raised, activation.kind.code_root).message
            cell.audit.note("agent.stop_failed", activation.address, {"error": why[:2000]})
        if activation.state is State.GONE:
            return  # The agent was fenced in the meantime.
        self._remove(activation)
        self._send_mail_on(activation)

    def _has_moved_back(self, activation: Activation) -> bool:
        locator = self._cell.locator
        is_owned = locator.locate(activation.address) == self._cell.name
        return is_owned and not (self.closing or locator.addresses.forwarded(activation.address, ""))

    async def stop_all(self) -> None:
        self.closing = self.claims.is_closing = True
        await asyncio.gather(*map(self.stop, list(self.agents.values())))
        # The callers of the remaining turns may try again in another cell.
        for turn in list(self.turns.values()):
            turn.stop(agent_lost(turn.agent, self._cell.name))

    def drop(self, activation: Activation, error: AIPError) -> None:
        """End an outdated incarnation at once, and forward its queued messages to the newer one."""
        if activation.state is State.GONE:
            return
        self._remove(activation)
        for turn in list(activation.turns):
            if turn.envelope.id in self.turns:
                turn.stop(error)
        self._send_mail_on(activation, later=True)

    def _remove(self, activation: Activation) -> None:
        self.ended += activation.state in (State.ACTIVE, State.STOPPING)
        activation.state = State.GONE
        _release(activation.started)
        _release(activation.gone)
        self._leaving.pop(activation, None)
        if self.agents.get(activation.address) is activation:
            del self.agents[activation.address]
        self._router.has_room(activation.address)

    def _next_owner(self, activation: Activation) -> str:
        """Return the cell that will own this agent next, or "" if that is this cell or there is none."""
        owner = self._cell.locator.locate(activation.address)
        return activation.claimed_by or (owner if owner is not None and owner != self._cell.name else "")

    def _send_mail_on(self, activation: Activation, later: bool = False) -> None:
        """Forward an ended activation's queued messages, and each sender's last sequence number, to the agent's next cell."""
        mailbox, owner = activation.mailbox, self._next_owner(activation)
        mail = tuple(mailbox.queue)
        mailbox.queue.clear()
        if owner:
            hand_over = HandOver(activation.address, activation.incarnation, mail, dict(mailbox.seen))
            self._router.send(owner, hand_over)
        elif later:
            for envelope in mail:
                self._router.route(envelope, later)
        else:
            self._router.reroute(list(mail))

    def moved(self, gone: list[str]) -> None:
        """Handle a new list of live cells: stop twins and agents assigned elsewhere, and stop waiting for cells in `gone`."""
        cell = self._cell
        for activation in list(self.agents.values()):
            owner = cell.locator.locate(activation.address)
            is_twin = cell.locator.addresses.forwarded(activation.address, "")
            has_moved = owner is not None and owner != cell.name
            if owner == cell.name:
                activation.claimed_by = ""
            if has_moved and activation.state is State.NEW and activation.server is None:
                # Its mail leaves at once, ahead of this cell's later messages to it.
                self._remove(activation)
                self._send_mail_on(activation)
            elif is_twin or (has_moved and not self._leaving.get(activation)):
                cell.tasks.start(self.stop(activation, is_move=not is_twin))
        self.claims.end(gone)

    def passivate_idle(self, now: float) -> None:
        """Stop the agents that have been idle for a while. The next message activates them again.

        A team's child agent has only one piece of work, so it is stopped soon after that ends, whatever the outcome.
        """
        before = now - self._cell.limits.idle_passivate_s
        for activation in list(self.agents.values()):
            if activation.is_idle and (
                activation.last_used <= before
                or (
                    activation.last_used <= now - CHILD_IDLE_S
                    and levels_below(activation.address) is not None
                )
            ):
                self._cell.tasks.start(self.stop(activation))


def _failure(raised: BaseException, error: AIPError) -> Exception | None:
    """Return the error to pass to `on_failure`, or None if the caller was at fault, or the turn was cancelled or suspended."""
    if (
        isinstance(raised, UserError | asyncio.CancelledError | ApprovalNeeded | Sleeping)
        or PROBED in error.details
    ):
        return None
    return raised if isinstance(raised, Exception) else error


def _release(future: asyncio.Future[None] | None) -> None:
    if future is not None and not future.done():
        future.set_result(None)
