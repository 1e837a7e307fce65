"""Starts an agent in a cell: imports its class, acquires its incarnation, restores its state, and runs `on_start` (A2, A4)."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

from ...base.ids import project_of, served_parts
from ...base.shield import shield
from ...errors import (
    Fenced,
    PlatformUnavailable,
    Upgraded,
    UserError,
    from_record,
)
from .. import codec
from ..delivery.placement import EpochWaiter
from ..envelope import Envelope, HandOver, Kind
from ..guard.authority import Authority
from ..guard.sessions import plan_rules
from ..ports import Activated
from ..transcripts.transcript import StepsDiverged
from ..turns.activation import Activation
from ..turns.turn import CURRENT, CellPort, CellTurn
from .claims import HAND_OVER_WAIT_S, Claims
from .run_queue import RunQueue

if TYPE_CHECKING:  # A client's cell has no agents, so it avoids these imports.
    from ...agent import Agent
    from ..turns.agent_type import AgentType

# How long an upgraded agent waits for its old version to finish a turn. The old version's incarnation is then revoked. The wait
# is long because model calls take minutes.
PREDECESSOR_WAIT_S = 300.0
PREDECESSOR_RETRY_S = 0.2
IMPORT_S_MAX = 600.0  # Some libraries take minutes to import from a cold network disk.


class HostPort(Protocol):
    """The part of `Host` (`host.py`) that a start uses."""

    turns: dict[str, CellTurn]
    closing: bool
    claims: Claims
    run_queue: RunQueue

    def restore_mail(self, activation: Activation, given: HandOver) -> None: ...


class Starts:
    def __init__(self, cell: CellPort, host: HostPort, epochs: EpochWaiter) -> None:
        self._cell = cell
        self._host = host
        self._epochs = epochs
        self._imports: dict[str, asyncio.Future[None]] = {}  # The class imports in progress, by agent type.
        self._importing = asyncio.Lock()

    async def incarnate(self, activation: Activation) -> None:
        """Acquire an incarnation and the previous owner's queued messages, create the instance, and call `on_start`."""
        cell, address = self._cell, activation.address
        kind = activation.kind
        if kind.cls is None:
            # Code that was replaced may no longer be importable.
            if not cell.locator.addresses.finishes_on(address) and (
                successor := await cell.successor(address)
            ):
                raise _upgraded(address, successor)
            if (loading := self._imports.get(kind.name)) is None:
                loading = self._imports[kind.name] = asyncio.ensure_future(self._import(activation))
                loading.add_done_callback(lambda _: self._imports.pop(kind.name))
            await shield(loading)  # Agents of one type share a single import.
        force, until = False, cell.clock() + PREDECESSOR_WAIT_S
        while (granted := await self._ask_incarnation(activation, force)).held_by:
            # Wait until this cell's list of live cells is recent enough, since an older list might omit the cell that holds the
            # agent.
            await self._epochs.reached(granted.epoch, HAND_OVER_WAIT_S)
            if cell.locator.epoch < granted.epoch:
                raise PlatformUnavailable(
                    f"cannot start {address} yet: {cell.name} has an outdated list of live cells"
                )
            if granted.predecessor:
                await self._wait_for_predecessor(granted.predecessor, granted.held_by, until)
                continue
            force = await self._claim(activation, granted.held_by)
            owner = cell.locator.locate(address)
            if owner is not None and owner != cell.name:
                # The agent's messages are forwarded to `owner`, in order.
                raise Fenced(f"cannot start {address} here: it has moved to {owner}")
        if granted.successor:
            raise _upgraded(address, granted.successor)
        if granted.refusal:
            raise from_record(granted.refusal)
        activation.incarnation, activation.logging = granted.incarnation, granted.logging
        activation.twin, activation.renamed_from = granted.twin, granted.renamed_from
        activation.keys = granted.keys
        cell.locator.addresses.check_key_fits(address, granted.state is not None)
        activation.instance = instance = activation.kind.make()
        activation.reentrant = type(instance).reentrant
        cause = activation.mailbox.queue[0] if activation.mailbox.queue else None
        activation.plan_rules = plan_rules(cause) if cause and activation.run else ""
        turn = CellTurn(cell, activation, lifecycle_message(activation, cell.name, cause))
        if granted.state is not None:
            turn.restored = codec.decode(granted.state)
            # Durable work stores its own bookkeeping in a checkpoint. Remove that, so that the agent gets only its state. A
            # sandboxed agent removes the bookkeeping inside its sandbox.
            if not getattr(instance, "_is_sandboxed", False):
                from ..durable.state_marks import restored

                turn.restored = restored(instance, turn.restored)
        if granted.incarnation == 1 and cause is not None and cause.capability == "aip.start":
            cell.guard.fence.record_spawn(cause.sender, address)
        refusal = cell.guard.fence.enters(turn.envelope, cell.clock())
        if refusal is not None:
            raise refusal  # A kill order covers the agent or the agent that spawned it.
        if hasattr(instance, "State") or defines(instance, "on_start"):
            await turn.load_rules()
            await self._on_start(turn, instance, granted.written_by)
        else:
            _declare_state(instance, turn.restored)

    async def _import(self, activation: Activation) -> None:
        message = lifecycle_message(activation, self._cell.name, None)
        await self.load(activation.kind, CellTurn(self._cell, activation, message))

    async def load(self, kind: AgentType, turn: CellTurn | None = None) -> None:
        """Import an agent's class in a thread, since some modules take minutes, and the other agents go on meanwhile.

        Imports run one at a time, because modules that import each other can fail if two threads start from different ends.
        """
        loop = asyncio.get_running_loop()

        def load() -> None:
            asyncio.set_event_loop(loop)  # Some modules request the event loop at import time.
            try:
                kind.load()
            finally:
                # Unset the loop, since this thread is reused for blocking code, which may run a loop of its own.
                asyncio.set_event_loop(None)

        try:
            async with asyncio.timeout(IMPORT_S_MAX), self._importing:
                await self._cell.threads.run(turn, load)
        except TimeoutError:
            raise UserError(
                f"{kind.entry} was not imported within {IMPORT_S_MAX:g} s",
                hint="load models and data in `on_start`, not while the module is imported",
            ) from None

    async def _on_start(self, turn: CellTurn, instance: Agent, written_by: str) -> None:
        """Call `on_start` in a turn of its own, so that a kill order reaches it."""
        turn.task, turn.begun = asyncio.current_task(), True
        self._host.turns[turn.envelope.id] = turn
        self._cell.ticker.wake()
        try:
            async with asyncio.timeout(self._cell.limits.call_timeout_s) as limit:
                # Set `CURRENT` inside the timeout block. Otherwise the timer would capture the turn, and keep the agent in
                # memory.
                CURRENT.set(turn)
                turn.time_limits = (limit,)
                if written_by:
                    version = written_by.partition("@")[2]
                    turn.restored = await instance.on_upgrade(turn.restored, version)
                _declare_state(instance, turn.restored)
                await instance.on_start(turn.context)
        except asyncio.CancelledError:
            if turn.stopped is None:
                raise
            raise turn.stopped from None
        finally:
            self._host.turns.pop(turn.envelope.id, None)
            turn.time_limits = ()
            await turn.uncancel()

    async def _ask_incarnation(self, activation: Activation, force: bool) -> Activated:
        cell, address = self._cell, activation.address
        cell.locator.addresses.check_may_start(address)
        if (renamed := activation.kind.renamed) and (name := served_parts(address)[1]) in renamed:
            raise _renamed(name, ", ".join(renamed[name]))
        answer = await cell.checkpoints.activate(address, cell.name, cell.locator.epoch, force)
        self._host.run_queue.end_start(activation)  # The rest of the start may wait for other agents.
        return answer

    async def _wait_for_predecessor(self, predecessor: str, holder: str, until: float) -> None:
        """Wait briefly for `predecessor`, the agent's older version, to stop. Once `until` has passed, revoke its incarnation.

        The older version runs in the cell `holder`. This cell cannot request a hand-over from `holder`, since such requests
        stay within one pool of cells (B3).
        """
        cell = self._cell
        if self._host.closing:
            # No turn has begun, so the agent's messages are forwarded to the next cell that hosts it.
            raise Fenced(
                f"cannot start: {cell.name} is stopping, and the older version {predecessor} is busy"
            )
        # A release that has old work is entitled to its whole turn, and so is the release beside it.
        is_patient = cell.clock() < until or cell.locator.addresses.has_old_work(predecessor)
        if cell.locator.generation(holder) is not None and is_patient:
            await asyncio.sleep(PREDECESSOR_RETRY_S)
            return
        answer = await cell.checkpoints.activate(predecessor, cell.name, cell.locator.epoch, True)
        # The forced activation normally grants nothing. It grants an incarnation only if the upgrade was just rolled back.
        # Release that incarnation, so that the older version can run again.
        if answer.incarnation:
            await cell.checkpoints.release(predecessor, answer.incarnation)

    async def _claim(self, activation: Activation, holder: str) -> bool:
        """Request the agent and its queued messages from its current cell. Return whether to take it from the shard by force."""
        cell = self._cell
        if holder == cell.name or cell.locator.generation(holder) is None:
            return True
        hand_over, was_busy = await self._host.claims.claim(activation, holder)
        if hand_over is None:
            cell.audit.note("agent.hand_over_timeout", activation.address, {"holder": holder})
            return True
        self._host.restore_mail(activation, hand_over)
        return not was_busy  # After a long wait, a third cell may hold the agent.


def _renamed(name: str, former: str) -> StepsDiverged:
    return StepsDiverged(
        f"the agent {name} is held: its release has removed {former}, whose stored states it would start without",
        hint=f"if it is that agent, call it {former} in the plan again, and send its work there; "
        "if it is another, deploy one release that has both",
    )


def _upgraded(address: str, successor: str) -> Upgraded:
    return Upgraded(f"{address} was upgraded, and now runs as {successor}", address=successor)


def _declare_state(instance: Agent, restored: object) -> None:
    if hasattr(instance, "State"):
        from ..durable.state_marks import declare

        declare(instance, restored)


def lifecycle_message(activation: Activation, cell: str, cause: Envelope | None) -> Envelope:
    """Build the synthetic message that gives `on_start` and `on_stop` their context."""
    agent = activation.address
    first = Authority.of(cause) if cause else Authority(project_of(agent))
    return first.for_start(agent, activation.run, activation.plan_rules).envelope(
        f"{agent}#{activation.incarnation}", Kind.TELL, agent, agent, "aip.lifecycle", b"\xc0", origin=cell
    )


def defines(instance: Agent, hook: str) -> bool:
    """Return whether the agent's class overrides this method of `Agent`."""
    from ...agent import Agent  # Imported lazily: a client's cell has no agents.

    return getattr(type(instance), hook) is not getattr(Agent, hook)
