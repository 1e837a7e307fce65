"""A simulated platform in which nothing fails, but users act: `scripts/simulate lifecycle`.

    event     what happens
    down      the platform is drained, with much or little time, ends, and starts again
    upgrade   the ledgers get their next version: a share of them, all, or the way back
    leave     a cell ends in good order, with its agents inside or right after their move; or all cells, before the next starts
    join      a cell starts

Beside the calls, tells, streams and the run of `world.py`, a broker delivers messages to *ledgers*. These keep their entries in
memory, save them only in `on_stop`, and sometimes ask a question first. All rows of `invariants.py` are checked as in a seed
without faults, so no call may end in `AgentLost`, and these:

    Q2 S3     no attempt of a message or of the run fails by an event
    Q3 A6′    each ledger has the entries of its sender once and in order, whichever version a message names
    S1        after a drain, no caller waits for a call that had begun
    S2        a drain stops every agent
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, cast

from aip.agent import Agent, Context, capability
from aip.errors import AgentLost, PlatformUnavailable
from aip.messaging import ENDED, Delivery, Message, Messages, State
from aip.orchestration.machine import run_events as ev
from aip.runtime import codec
from aip.runtime.delivery.frame_auth import BROKER
from aip.runtime.guard.question import encode_answers
from aip.runtime.hosting.drain import Drain, Role, Step, Work
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.state.version_routing import ALL

from .clock import NoThreads, VirtualLoop
from .disk import SimulatedDisk
from .network import CALM, Process
from .processes import CellProcess, RunProcess
from .scenario import BUSY_S, Fault, Profile
from .world import HEARTBEAT_S, LOOK_EVERY_S, REVIVE_S, UP_S, World

USERS = Profile("users", CALM, ("down", "upgrade", "upgrade", "leave", "leave", "join"), 6, strict=True)
VERSIONS = ("ledger@00000000000a", "ledger@00000000000b")
KEYS = ("ada", "bob", "eve")
MESSAGES = 24
ATTEMPT_S = 60.0


class Ledger(Agent):
    async def on_start(self, ctx: Context) -> None:
        self.entries: list[int] = ctx.restored or []

    async def on_stop(self, ctx: Context) -> None:
        await ctx.checkpoint(self.entries)

    @capability
    async def book(self, entry: int, work_s: float, asks: bool, ctx: Context) -> None:
        if asks:
            await ctx.question("Sure?", bool, name="sure")
        await asyncio.sleep(work_s)
        if entry not in self.entries:  # Delivery is at least once.
            self.entries.append(entry)

    @capability
    async def booked(self) -> list[int]:
        return self.entries


class BrokerProcess(CellProcess):
    """`Delivery` over its journal and a client cell, as in `actors/broker/process.py`."""

    def __init__(self, name: str, disk: SimulatedDisk, **options: Any) -> None:
        super().__init__(name, 1, hosts=False, **options)
        self.messages = Messages()
        journal = StateJournal(disk, self.messages, executor=NoThreads(), start_task=self.task)
        self.delivery = Delivery(
            self.messages,
            journal.append,
            self._send,
            clock=options["clock"],
            rng=options["rng"],
            start_task=self.task,
        )
        self._sequence = 0
        self.delivery.serve(*self.messages.lines())

    async def _send(self, message: Message, answers: bytes) -> bytes:
        await self.joined.wait()
        self._sequence += 1
        arguments = codec.decode(message.payload)
        envelope = self.cell.request(
            f"client/{self.name}",
            self._sequence,
            message.recipient,
            message.capability,
            arguments,
            timeout_s=ATTEMPT_S,
            idempotency_key=message.id,
            answers=answers,
        )
        return await self.cell.follow(envelope) or b"\xc0"

    async def drain(self, step: Step) -> Work:
        self.delivery.hold()
        if step >= Step.CUT:
            self.delivery.cut()
        return Work()


class LifecycleWorld(World):
    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        super().__init__(seed, loop)
        self.profile = USERS
        self.network.conditions = CALM
        self.checker.strict, self.checker.doubtful = True, False
        self.runs_wanted = ["run-r1"]
        self.types |= dict.fromkeys(VERSIONS, Ledger)
        self._disks["broker"] = SimulatedDisk(self._stream("disk broker"))
        self._brokers = 0
        self._beside: list[asyncio.Task[None]] = []
        self._broker: BrokerProcess
        self._share = 0  # Of the second version.
        self._in_order: dict[str, list[int]] = defaultdict(list)  # By key: the entries that ask nothing.
        self._asking: dict[str, list[int]] = defaultdict(list)

    async def _inject(self, faults: list[Fault]) -> None:
        self._start_broker()
        self._beside = [asyncio.ensure_future(work) for work in (self._answer(), self._retire())]
        await asyncio.gather(super()._inject(faults), self._send_messages())

    async def _epilogue(self) -> None:
        messages, check = self._broker.messages, self.checker.check
        await self.rest(
            "Q2",
            "messages do not end",
            lambda: [message.id for message, progress in messages.listed() if progress.state not in ENDED],
        )
        for message, progress in messages.listed():
            failures = progress.failures + progress.stalls
            is_done = progress.state is State.DONE and not failures
            check("Q2", is_done, f"{message.id} is {progress.state} after {failures} failures")
        client = self.clients[0]
        for key in KEYS:
            asked = client.cell.request(
                f"client/{client.name}", 1 << 20, f"{VERSIONS[0]}/{key}", "booked", {}
            )
            booked = codec.decode(await client.cell.follow(asked) or b"\xc0")
            wanted = sorted(self._in_order[key] + self._asking[key])
            check("S2", sorted(booked) == wanted, f"the ledger {key} has {booked} of {wanted}")
            plain = [entry for entry in booked if entry not in self._asking[key]]
            check("Q3", plain == self._in_order[key], f"the ledger {key} has booked {plain}")
        for task in self._beside:
            task.cancel()
        await super()._epilogue()

    # Messages ---------------------------------------------------------------------------------------------------------

    def _start_broker(self) -> None:
        self._brokers += 1
        self._broker = BrokerProcess(f"{BROKER}{self._brokers}", self._disk("broker"), **self._options())
        self.processes[self._broker.name] = self._join(self._broker)

    async def _living_broker(self) -> BrokerProcess:
        while not self._broker.alive:  # noqa: ASYNC110 - as a client does
            await asyncio.sleep(LOOK_EVERY_S)
        return self._broker

    async def _send_messages(self) -> None:
        rng = self._stream("messages")
        await asyncio.sleep(UP_S)
        for entry in range(MESSAGES):
            await asyncio.sleep(rng.random() * 2 * BUSY_S / MESSAGES)
            broker, key, asks = await self._living_broker(), rng.choice(KEYS), rng.random() < 0.2
            # A name means the newest version, and a subscription keeps the one of its time.
            version = VERSIONS[bool(self._share) and rng.random() < 0.7]
            payload = codec.encode({"entry": entry, "work_s": rng.choice([0.0, 0.3, 0.9]), "asks": asks})
            message = Message(f"m-{entry}", "client/ada", f"{version}/{key}", "book", payload, self.clock())
            (self._asking if asks else self._in_order)[key].append(entry)
            broker.delivery.write(*broker.messages.accept(message))
            broker.delivery.serve(message.line)

    async def _answer(self) -> None:
        while True:
            await asyncio.sleep(5 * LOOK_EVERY_S)
            broker = await self._living_broker()
            for message, _ in list(broker.messages.listed("asking")):
                answers = encode_answers({"sure": True})
                broker.delivery.write(broker.messages.answer(message.id, answers, self.clock()))
                broker.delivery.serve(message.line)

    # Events -----------------------------------------------------------------------------------------------------------

    def _fault_upgrade(self) -> None:
        old, new = VERSIONS
        if (shard := self.shard) is None:
            return
        if self._share == ALL or (self._share and self.rng.random() < 0.5):
            self._share = 0
            shard.keep(shard.table.upgrades.decide_return(new, before=False))
        else:
            self._share = ALL if self._share else self.rng.choice([50, ALL])
            shard.keep(shard.table.upgrades.decide_succeed(new, [old], self._share))
        self.checker.event("share", self._share)

    async def _retire(self) -> None:
        """Stop the idle agents of an outdated version, as the shard has their cells do."""
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            shard = self.shard
            for name, agents in (shard.table.upgrades.outdated() if shard else {}).items():
                holder = cast(CellProcess | None, self.living(name))
                for address, incarnation in agents.items():
                    activation = holder.cell.host.agents.get(address) if holder else None
                    if holder is None or activation is None:
                        await self.last_shard.release(address, incarnation)
                    elif activation.is_idle:
                        holder.cell.tasks.start(holder.cell.host.stop(activation))

    def _fault_join(self) -> None:
        if self._restoring is None:
            super()._fault_join()

    def _fault_leave(self) -> None:
        able = [name for name, slots in self._wanted.items() if slots]
        if not able or self._restoring is not None:
            return
        name = self.rng.choice(able)
        if len(able) == 1 or self.rng.random() < 0.3:  # The only node goes before the next one is there.
            for name in able:
                self._remove(name)
            self.loop.call_later(self.rng.random(), super()._fault_join)
        elif self.rng.random() < 0.5:
            self._remove(name)  # Its node has too little time left for a hand-over.
        else:
            self._drain_and_remove(name)

    def _fault_down(self) -> None:
        if self._restoring is None and self.root is not None:
            self._restoring = asyncio.ensure_future(self._down(self.root, self.rng.choice([0.0, 0.3, 20.0])))

    async def _down(self, root: Process, finish_s: float) -> None:
        def working() -> dict[str, Role]:
            roles = {one.name: Role.AGENTS if one.hosts else Role.SENDER for one in self.cells}
            return {name: role for name, role in roles.items() if self.processes[name] not in self.clients}

        async def ask(name: str, step: Step) -> Work:
            return await self.network.exchange(
                root, lambda: self.living(name), lambda one: cast(CellProcess, one).drain(step)
            )

        drained = await Drain(working, ask).run(finish_s)
        self.checker.event("drained", *drained.cut_off)
        left = [agent for host in self.hosts for agent in host.cell.host.agents]
        self.checker.check("S2", not left and not drained.not_stopped, f"{left} were not stopped")
        begun = [out.uid for out in self.checker.out.values() if out.served_by is not None]
        self.checker.check("S1", not begun, f"{begun} had begun, and have no answer")
        self.checker.strict = False  # A call that is sent while the processes end is lost to its caller.
        self._end_processes()
        await asyncio.sleep(REVIVE_S)
        self._restoring, term = None, self._brokers + 1
        self._start_root()
        self._want()
        self._start_broker()
        await asyncio.sleep(2 * HEARTBEAT_S)
        self.checker.strict = self._brokers == term and self._broker.alive

    def start(self, name: str, generation: int) -> Process:
        process = super().start(name, generation)
        if isinstance(process, RunProcess):
            process.on_events = self._check_attempts
        return process

    def _check_attempts(self, events: Sequence[ev.AnyEvent]) -> None:
        for event in events:
            if isinstance(event, ev.AttemptFailed | ev.AttemptSucceeded):
                code = event.error.code if isinstance(event, ev.AttemptFailed) else ""
                is_by_event = code in (AgentLost.code, PlatformUnavailable.code)
                self.checker.check("S3", not is_by_event, f"an attempt of the run has failed with {code}")
