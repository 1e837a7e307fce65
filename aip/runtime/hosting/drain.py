"""Drains a platform gracefully before it stops (docs/reference/semantics.md, S1 to S3).

The orchestrator takes all processes through these steps, and polls them until each step is done everywhere:

    step      runs and the broker                    cells
    FINISH    start nothing, but record outcomes     refuse calls from clients; agents finish their work and may call each other
    CUT       abandon the running attempts           cancel the remaining turns, and answer waiting messages with an error
    STOP                                             run `on_stop`, which may call other agents; built-in agents stop last
    FLUSH     sync their journals                    send their last answers

An abandoned attempt is sent again at the next start and does not count as a try, as after a crash. Runs and the broker take the
CUT step before the cells, so that they never see the errors of the cancelled turns.

A message may be in transit from a cell that has not been polled yet to one that has. So a step is done only when two
consecutive rounds find no work and the same counts of ended turns (F. Mattern, "Algorithms for distributed termination
detection", 1987).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from enum import IntEnum

import msgspec

from ...agent import Agent
from ...errors import AIPError
from ..delivery.frame_auth import CLIENT
from ..ports import CellLost, NotSent
from ..turns.activation import Activation, State
from .cell import Cell
from .host import Intake, platform_stops

ANSWER_S = 2.0  # The minimum time that a process gets to answer a step.
# The maximum wait for one answer. After it, all processes are polled again, since their answers are stale.
ANSWER_S_MAX = 5.0
CUT_S = 3.0  # The time allowed for turns that catch their cancellation.
STOP_S = 10.0  # The time allowed for one `on_stop`. They all run concurrently.
NAMED_MAX = 20  # The maximum number of busy agents that one answer lists.
POLL_S = 0.02
# The maximum number of times that one agent is stopped, since `on_stop` handlers can restart each other's agents.
STOPS_MAX = 3
# The maximum number of times that STOP and FLUSH are taken. They are repeated for a cell that has started meanwhile.
LAST_STEPS_MAX = 2


class Step(IntEnum):
    FINISH = 1
    CUT = 2
    STOP = 3
    FLUSH = 4


class Role(IntEnum):
    SENDER = 1  # A process that sends work to agents: a run or the broker.
    AGENTS = 2  # A cell that runs users' agents.
    OWN_AGENTS = 3  # A cell that runs AIP's built-in agents: models, tools or memories.


class Work(msgspec.Struct, frozen=True, array_like=True):
    """A process's report on its remaining work in a drain step."""

    is_busy: bool = False
    agents: tuple[str, ...] = ()  # A sample of the agents that are still busy.
    turns_ended: int = 0


class Drained(msgspec.Struct, frozen=True):
    """The result of a drain. Both fields are empty after a clean drain.

    `cut_off` names the agents that did not finish their work in time. `not_stopped` names the agents that did not stop in time.
    Both fields also name unresponsive processes.
    """

    cut_off: tuple[str, ...] = ()
    not_stopped: tuple[str, ...] = ()


class Drain:
    """Runs a drain from the orchestrator. `processes` returns the live processes, and `ask` sends a step to one of them."""

    def __init__(
        self, processes: Callable[[], Mapping[str, Role]], ask: Callable[[str, Step], Awaitable[Work]]
    ) -> None:
        self._processes = processes
        self._ask = ask
        self._silent: set[str] = set()  # Processes that have not answered the last request in time.
        self._given_up: set[str] = set()
        self._asked: set[str] = set()  # The processes of the last round.

    async def run(self, finish_s: float) -> Drained:
        """Drain the platform, giving running work `finish_s` to finish. The remaining steps take about 20 s at most."""
        finish = dict.fromkeys(Role, Step.FINISH)
        cut_off = await self._until_done(finish, finish_s)
        silent = set(self._silent)
        await self._round({Role.SENDER: Step.CUT}, ANSWER_S)
        await self._until_done(dict.fromkeys(Role, Step.CUT), CUT_S)
        # Skip processes that are frozen or on a lost node, or every further step would wait for them in vain.
        self._given_up = silent & self._silent
        await self._round(finish, ANSWER_S)  # Go back to FINISH, so that `on_stop` can call other agents.
        await self._until_done({**finish, Role.AGENTS: Step.STOP}, STOP_S)
        for _ in range(LAST_STEPS_MAX):
            not_stopped = await self._until_done(dict.fromkeys(Role, Step.STOP), ANSWER_S)
            stopped = self._asked | self._given_up
            await self._round(dict.fromkeys(Role, Step.FLUSH), ANSWER_S)
            if self._processes().keys() <= stopped:
                break
        return Drained(cut_off, (*not_stopped, *sorted(self._given_up)))

    async def _until_done(self, steps: Mapping[Role, Step], within_s: float) -> tuple[str, ...]:
        """Repeat a step until it is done or the time is up. Return the agents and processes that are still busy."""
        clock = asyncio.get_running_loop().time
        until, before = clock() + within_s, None
        while True:
            reports = await self._round(steps, min(max(until - clock(), ANSWER_S), ANSWER_S_MAX))
            is_busy = any(work.is_busy for work in reports.values())
            if clock() >= until or (reports == before and not is_busy):
                return tuple(sorted(agent for work in reports.values() for agent in work.agents))
            before = reports
            if is_busy:
                await asyncio.sleep(POLL_S)

    async def _round(self, steps: Mapping[Role, Step], within_s: float) -> dict[str, Work]:
        async def ask(name: str, step: Step) -> Work:
            self._silent.discard(name)
            try:
                return await asyncio.wait_for(self._ask(name, step), within_s)
            except TimeoutError:
                self._silent.add(name)
                return Work(True, (name,))
            except NotSent, CellLost, AIPError:
                return Work()  # The process has exited, so it has no work left.

        living = self._processes().items()
        requests = {
            name: steps[role] for name, role in living if role in steps and name not in self._given_up
        }
        self._asked = set(requests)
        return dict(
            zip(
                requests,
                await asyncio.gather(*map(ask, requests, requests.values(), strict=False)),
                strict=True,
            )
        )


class CellDrain:
    """Performs the steps of a drain in one cell."""

    def __init__(self, cell: Cell) -> None:
        self._cell = cell
        self._stops: Counter[str] = Counter()  # How often each agent was stopped.
        self._stopping: dict[str, asyncio.Task[None]] = {}

    async def take(self, step: Step) -> Work:
        cell, host = self._cell, self._cell.host
        host.intake = Intake.NONE if step in (Step.CUT, Step.FLUSH) else Intake.NO_CLIENTS
        if step is Step.CUT:
            self._cut()
        elif step is Step.STOP:
            self._stop()
        elif step is Step.FLUSH:
            await cell.router.frames.flush()
        busy = [
            address
            for address, agent in host.agents.items()
            if agent.is_at_work or agent.state is State.STOPPING
        ]
        busy += self._stopping.keys() - set(busy)
        outboxes = cell.router.frames.outboxes
        is_sending = any(box.busy for name, box in outboxes.items() if not name.startswith(f"{CLIENT}-"))
        is_busy = bool(busy or host.turns or is_sending)
        return Work(is_busy, tuple(busy[:NAMED_MAX]), sum(host.took.counts))

    def _cut(self) -> None:
        host, router = self._cell.host, self._cell.router
        for turn in list(host.turns.values()):
            turn.stop(platform_stops(f"{turn.agent} was cut off at {turn.envelope.capability}"))
        for activation in list(host.agents.values()):
            while activation.mailbox.queue:
                error = platform_stops(f"{activation.address} did not begin the message")
                router.answer(activation.mailbox.queue.popleft(), error=error)
        for recipient in list(router.stalls):
            router.refuse_backlog(recipient, platform_stops(f"{recipient} did not begin the message"))

    def _stop(self) -> None:
        """Stop the agents that define `on_stop`. The others can simply end with their process."""
        for address, activation in list(self._cell.host.agents.items()):
            if (
                activation.state is State.ACTIVE
                and type(activation.instance).on_stop is not Agent.on_stop  # type: ignore[union-attr]
                and address not in self._stopping
                and self._stops[address] < STOPS_MAX
            ):
                self._stops[address] += 1
                self._stopping[address] = self._cell.tasks.start(self._stop_one(activation))

    async def _stop_one(self, activation: Activation) -> None:
        try:
            await self._cell.host.stop(activation)
        finally:
            del self._stopping[activation.address]
