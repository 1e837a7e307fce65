"""The course of one seed: its cases, their callers, the faults, and the person who resolves doubts at the end."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast
from unittest.mock import patch

import msgspec

from aip.actors.clients.bank import BankClient, PaidOrder
from aip.actors.clients.effects import EffectsClient, StampedEffects
from aip.actors.ipc.platform_keys import credentials_of
from aip.base.ids import project_account
from aip.errors import AIPError, EffectInDoubt, UsageError
from aip.governance.kill import PLATFORM
from aip.models.routing.model_calls import ModelCalls
from aip.protocols.mcp import connection
from aip.protocols.x402.errors import PaymentNeeded, SettlementInDoubt
from aip.protocols.x402.payment import Payment
from aip.redaction import Redaction
from aip.runtime import codec
from aip.runtime.turns.turn import CURRENT

from ..agents import WORLD, place_of
from ..clock import VirtualLoop
from ..disk import SimulatedDisk
from ..durable import ShardSteps
from ..network import Process
from ..processes import CellProcess
from ..roads import ROADS
from ..scenario import BUSY_S
from ..world import CLIENTS, REVIVE_S, UP_S, World
from .agents import BUYER, CONFIGS, OFFER, ONCE, PRICE, WAYS, types, way_of
from .outside import DECLINED, NETWORK, PAYER, Case, McpServer, Outside
from .processes import (
    DEPOSIT,
    FACILITATOR,
    ActCell,
    ActShard,
    BankProcess,
    GatewayProcess,
    SimulatedPeers,
    home,
)

MORE_CASES = 5  # Each seed has one case for each road, and this many that are drawn.
WORKS = 3  # So many pieces of work ask for such a case, each under its own idempotency key.
ATTEMPT_S = 4.0
LAST_ATTEMPTS = 6  # When all is calm: one meets a doubt, one a restarted process, one a settlement in doubt.
# After this time no request of an earlier attempt is under way any more, so a person can trust the outside ledger.
QUIET_S = 65.0
CRASH_SHARE = 0.15  # Of the acts and settlements.
# This share of the cases meets a kill order of its own, at most so long after it was about to be sent.
ORDER_SHARE, ORDER_WITHIN_S = 0.3, 0.02
AT_ACTS = ("cell", "cell", "shard", "bank", "bank", "gateway", "power")


class Spending:
    """`Budgets` of one cell. It charges the account of a case of the road `spend` in the outside ledger."""

    def __init__(self, world: ActsWorld, process: Process) -> None:
        self._world, self._process = world, process

    async def spend(self, account: str, amounts: Mapping[str, int], person: str = "") -> None:
        self.unhold(account, {}, amounts)

    def count_for(self, attempt: str, cost: dict[str, int]) -> None:
        """Do nothing, since no run counts the costs of these cases."""

    def limits(self, account: str, unit: str) -> bool:
        return False

    async def hold(self, account: str, amounts: Mapping[str, int], person: str = "") -> None:
        """Grant the amounts, since the account has no limit."""

    def unhold(
        self, account: str, held: Mapping[str, int], spent: Mapping[str, int], person: str = ""
    ) -> None:
        world, case = self._world, self._world.outside.cases[account.rpartition("/")[2]]
        if self._process.alive and spent.get("tokens"):
            case.receipts.append(f"receipt {case.name}")
            world.checker.event("charge", account)
            world.checker.outcomes["act by spend"] += 1
            world.checker.check("W30", not case.is_recorded, f"{account} is charged again")

    def count(self, *_: object) -> None:
        """Keep no report of spending."""

    async def close(self, account: str) -> None:
        """Return nothing, since the cell has no lease."""


class ActsWorld(World):
    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        super().__init__(seed, loop)
        faults = self.profile.faults
        self._at_acts = AT_ACTS if "cell" in faults else ()
        self.profile = replace(self.profile, faults=faults + (("bank", "gateway") if self._at_acts else ()))
        self.runs_wanted, self.types = [], types()
        self.outside: Outside = Outside(self.checker, self._stream("outside"), self._maybe_crash)
        self._disks |= {name: SimulatedDisk(self._stream(f"disk {name}")) for name in ("steps", "bank")}
        self.bank: BankProcess | None = None
        roads = [road for road in ROADS if (road, "") not in ONCE]
        plain = [(road, "") for road in (*roads, *self.rng.choices(roads, k=MORE_CASES))]
        # The other seeds stay as they are, since tests name some that have found faults.
        for number, (road, once) in enumerate(plain + ONCE * (seed % 5 in (1, 4))):
            case = self._case(f"{road}-{number}", road, once)
            self.outside.cases[case.name] = case
        self.scripts.agents = sorted({case.target for case in self.outside.cases.values()} - {""})

    def _case(self, name: str, road: str, once: str) -> Case:
        """Draw the caller of a case: a clerk's durable work, or, where the road allows that, a client."""
        way = WAYS[road]
        target = f"clerk/{self.rng.randrange(3)}" if way.act or way.callee else ""
        if way.callee and once != "whole" and self.rng.random() < 0.5:
            target = f"{way.callee}/0"
        names = (way.actor,) if way.actor else (target, target.partition("/")[0], way.callee)
        return Case(name, ROADS[road], target, (PLATFORM, *filter(None, names)), once)

    # Processes --------------------------------------------------------------------------------------------------------

    def peers_of(self, process: Process) -> Any:
        return SimulatedPeers(
            process, self.network, lambda name: self.bank if name == "bank" else self.living(name)
        )

    def start(self, name: str, generation: int) -> Process:
        self.checker.event("process", name, generation)
        if name == "checkpoint-0":
            shard = self.processes[name] = ActShard(
                generation, self._disk("shard"), self._disk("steps"), self.checker
            )
            shard.begin()
            return shard
        options = self._options()
        process = self.processes[name] = self._join(ActCell(name, generation, hosts=True, **options))
        cell, check = process.cell, options["kill_check"]
        for kind in cell.host.types.values():
            kind.config, kind.repeated_tools = CONFIGS.get(kind.name, {}), ()
        cell.steps, cell.extension = ShardSteps(process, self.network, lambda: self.shard), ModelCalls()
        cell.services.budgets = cast(Any, Spending(self, process))
        cell.services._credentials = credentials_of(home())
        cell.services._effects = StampedEffects(
            self.peers_of(process), home(), name, generation, check.epoch, check, self.clock,
            names=lambda agent: (), left=lambda account: (), reputation=lambda agent, cause: 1.0,
        )  # fmt: skip
        return process

    async def _supervise(self) -> None:
        """Start the bank and the effect gateway, and start them again a while after each crash."""
        while True:
            if self.bank is None or not self.bank.alive:
                name = self.uid("client-sales-")
                bank = self.bank = BankProcess(name, 1, partial(self._disk, "bank"), **self._options())
                self.processes[name] = self._join(bank)
                await bank.open(self._disk("bank"), self.outside, self.peers_of(bank))
            if self.living(EffectsClient.process) is None:
                self.processes[EffectsClient.process] = GatewayProcess(
                    self._starts, self.outside, self.network, self.living, self.checker,
                    self._options()["kill_check"], lambda: self.fence.revision, self.clock,
                )  # fmt: skip
            await asyncio.sleep(REVIVE_S)

    def _server(self, *_: object) -> tuple[McpServer, Redaction]:
        turn = CURRENT.get()
        assert turn is not None
        return McpServer(self.outside, cast(Process, place_of(turn))), Redaction([])

    async def live(self) -> None:
        WORLD.set(self)
        self._context = (
            contextvars.copy_context()
        )  # An MCP server acts in an empty context, which a crash must not inherit.
        supervising = asyncio.ensure_future(self._supervise())
        with patch.object(connection, "_transport", self._server):
            await super().live()
        supervising.cancel()

    # Callers ----------------------------------------------------------------------------------------------------------

    async def _run_client(self, client: CellProcess, count: int) -> None:
        await asyncio.gather(
            *(self._insist(case) for case in self.outside.cases.values() if self._client_of(case) is client)
        )

    def _client_of(self, case: Case) -> CellProcess:
        return self.clients[int(case.name.rpartition("-")[2]) % CLIENTS]

    async def _insist(self, case: Case) -> None:
        """Send a case again and again while faults are injected, at times also when it has its answer."""
        await asyncio.sleep(UP_S + self.rng.random() * BUSY_S * 0.7)
        if "kill" in self.profile.faults and self.rng.random() < ORDER_SHARE:
            self._order_around(case)
        await asyncio.sleep(ORDER_WITHIN_S / 4)
        case.first_sent_s = self.loop.time()
        while not self.outside.is_calm and (not case.is_answered or self.rng.random() < 0.4):
            attempts = [
                asyncio.ensure_future(self._attempt(case)) for _ in range(self.rng.choice([1, 1, 1, 2]))
            ]
            await asyncio.wait(attempts, timeout=self.rng.choice([None, None, None, 0.03, 0.3]))
            for attempt in attempts:
                attempt.cancel()
            await asyncio.wait(attempts)
            for attempt in attempts:
                if not attempt.cancelled() and (error := attempt.exception()) is not None:
                    self._broke(case.name, error)
            await asyncio.sleep(self.rng.random() * 2 * REVIVE_S)

    async def _attempt(self, case: Case, work: int | None = None) -> AIPError | None:
        """Send a case once, and check its answer. Return its error."""
        if case.once and work is None:
            work = self.rng.randrange(WORKS)
        try:
            answer = await self._send(case, work=work or 0)
        except AIPError as error:
            self.checker.event("attempt", case.name, error.code)
            self.checker.outcomes[error.code] += 1
            return error
        self.checker.event("attempt", case.name, answer)
        self.checker.outcomes[f"answer by {case.road.name}"] += 1
        if case.once:
            self.checker.outcomes[f"answer under a key on the {case.once}"] += 1
        is_own = answer in case.receipts
        is_refusal = case.road.name == "framework" and case.is_declined and DECLINED in str(answer)
        self.checker.check(
            "E2", is_own or is_refusal, f"{case.name} is answered {answer!r} after {case.receipts}"
        )
        case.is_answered = True
        return None

    async def _send(self, case: Case, usd: int = 1, work: int = 0) -> Any:
        client, way = self._client_of(case), way_of(case)
        if not case.target:
            return await self._pay_by_x402(client, case, way.arguments(case.name, usd))
        capability, arguments = way.capability, way.arguments(case.name, usd)
        if case.target.startswith("clerk/"):
            capability, arguments = "work_once" if case.once == "whole" else "work", {"case": case.name}
        self._sequences[client.name] += 1
        envelope = client.cell.request(
            f"client/{client.name}",
            self._sequences[client.name],
            case.target,
            capability,
            arguments,
            timeout_s=ATTEMPT_S,
            idempotency_key=f"{case.name}.{work}" if case.once else case.name,
            budget=f"{project_account('')}/{case.name}" if case.road.name == "spend" else "",
        )
        return codec.decode(await client.cell.dispatch(envelope) or b"\xc0")

    async def _pay_by_x402(self, client: CellProcess, case: Case, arguments: dict[str, Any]) -> Any:
        """Ask the bank as the HTTP gateway does for an anonymous client."""
        bank = self._bank_of(client)
        payment = Payment(case.name, PAYER, PRICE, 0.0, self.clock() + 3_600.0, NETWORK, case.name.encode())
        order = PaidOrder(
            offer=OFFER, buyer=PAYER, key=payment.id, arguments=arguments, timeout_s=ATTEMPT_S,
            payment=msgspec.structs.asdict(payment), facilitator=FACILITATOR,
        )  # fmt: skip
        sold = await bank.purchase(order)
        self.checker.check(
            "books", case.name in self.outside.transfers, f"{case.name} is answered, and not paid"
        )
        client.task(self._confirm(bank, sold["sale"]))
        return sold["answer"]

    async def _confirm(self, bank: BankClient, sale: str) -> None:
        try:
            await bank.sent(sale)
        except AIPError as error:
            self.checker.event("unconfirmed", sale, error.code)

    def _bank_of(self, client: CellProcess) -> BankClient:
        return BankClient(self.peers_of(client)).as_started()

    # The end ----------------------------------------------------------------------------------------------------------

    def _clear(self) -> None:
        self.outside.is_calm = True
        super()._clear()

    async def _epilogue(self) -> None:
        await asyncio.sleep(QUIET_S)
        for case in self.outside.cases.values():
            await (self._finish_all(case) if case.once else self._finish(case))
            if case.road.record == "bank" and case.is_answered and not case.target.startswith("clerk/"):
                await self._try_other_arguments(case)
        await self._check_books()

    async def _finish(self, case: Case) -> None:
        """Bring a case to its end, and resolve its doubts by the outside ledger."""
        error = None
        for _ in range(LAST_ATTEMPTS):
            if (error := await self._attempt(case)) is None:
                break
            if isinstance(error, PaymentNeeded) and error.details["reason"] == "used" and case.is_answered:
                return  # A payer who has got the answer cannot fetch it again.
            if isinstance(error, SettlementInDoubt):
                await self._decide_settlement(case)
            elif isinstance(error, EffectInDoubt):
                self._resolve(case, error)
            await asyncio.sleep(REVIVE_S)
        is_declined = error is not None and DECLINED in error.message and not case.receipts
        self.checker.check(
            "E3", error is None or is_declined, f"{case.name} ends in {error!r} after {case.receipts}"
        )

    async def _finish_all(self, case: Case) -> None:
        """Repeat each piece of work that asks under a business key, until all have the answer."""
        errors: dict[int, AIPError | None] = {}
        for _ in range(LAST_ATTEMPTS):
            for work in range(WORKS):
                errors[work] = await self._attempt(case, work)
                if isinstance(error := errors[work], EffectInDoubt):
                    self._resolve(case, error)
            if not any(errors.values()):
                return
            await asyncio.sleep(REVIVE_S)
        # Durable work keeps a refusal that it has got, and so may fail for good.
        left = [e for e in errors.values() if e and DECLINED not in e.message]
        self.checker.check("E3", not left, f"{case.name} ends in {errors} after {case.receipts}")

    def _resolve(self, case: Case, error: EffectInDoubt) -> None:
        shard, id = self.last_shard, error.details.get("doubt", "")
        self.checker.check(
            "E3", id in shard.table.doubts, f"{case.name} is in a doubt that is not listed: {error}"
        )
        if id in shard.table.doubts:
            self.checker.event("resolved", case.name, bool(case.receipts))
            self.checker.outcomes[f"doubt of {case.road.name}"] += 1
            shard.keep(shard.table.decide_resolve(id, bool(case.receipts), next(iter(case.receipts), None)))

    async def _decide_settlement(self, case: Case) -> None:
        bank = self._bank_of(self.clients[0])
        listed = [
            doubt["id"] for doubt in await bank.doubts() if doubt["id"].startswith(f"x402-{case.name}.")
        ]
        self.checker.check(
            "E3", len(listed) == 1, f"the settlement of {case.name} is in doubt, and {listed} are listed"
        )
        self.checker.outcomes["doubt of a settlement"] += 1
        for id in listed:
            with suppress(
                UsageError
            ):  # The bank is asking the facilitator at this moment, so the next attempt decides.
                await bank.decide(id, case.name in self.outside.transfers, "user:ada")

    async def _try_other_arguments(self, case: Case) -> None:
        try:
            answer = await self._send(case, usd=2)
        except UsageError, PaymentNeeded:
            answer = None
        self.checker.check("P2", answer is None, f"{case.name} is answered {answer!r} for other arguments")

    async def _check_books(self) -> None:
        bank, cases = self._bank_of(self.clients[0]), self.outside.cases.values()
        bought, paid = (
            [c.name for c in cases if c.road.name == road and c.is_answered] for road in ("purchase", "x402")
        )
        expected = {
            "outside:owner": -DEPOSIT,
            "outside:x402": -PRICE * len(paid),
            f"project:{BUYER}": DEPOSIT - PRICE * len(bought),
            "project:default": PRICE * len(bought + paid),
        }
        accounts = await bank.accounts()
        found = dict.fromkeys(expected, 0) | {row["account"]: row["usd_micro"] for row in accounts}
        check = self.checker.check
        check("books", found == expected, f"the books have {found} after the answers to {bought + paid}")
        check(
            "books",
            self.outside.transfers == set(paid),
            f"the chain has {sorted(self.outside.transfers)} for {paid}",
        )
        check("books", not any(row["held"] for row in accounts), f"money stays held: {accounts}")
        problems = (await bank.check())["problems"]
        check("books", not problems, f"the books are wrong: {problems}")

    # Faults -----------------------------------------------------------------------------------------------------------

    def _maybe_crash(self) -> None:
        if self._at_acts and not self.outside.is_calm and self.rng.random() < CRASH_SHARE:
            after_s = self.rng.choice([0.0, 0.01, 0.06]) * self.rng.random()
            self.loop.call_later(after_s, self._crash, self.rng.choice(self._at_acts), context=self._context)

    def _crash(self, kind: str) -> None:
        if not self.outside.is_calm:
            self.injected[kind] += 1
            self.checker.event("fault", kind)
            getattr(self, f"_fault_{kind}")()

    def _fault_bank(self) -> None:
        if self.bank is not None:
            self.bank.crash()

    def _fault_gateway(self) -> None:
        if (gateway := self.living(EffectsClient.process)) is not None:
            gateway.crash()

    def _fault_power(self) -> None:
        for case in self.outside.cases.values():
            case.is_recorded = False  # The record of a spend is synced later.
        super()._fault_power()

    def _fault_kill(self) -> None:
        self._order(self.rng.choice([*self.scripts.agents, *self.types, f"tenant:{BUYER}", PLATFORM]))

    def _order_around(self, case: Case) -> None:
        """Issue an order against a case just before it is sent, or while it is on its way to its act. Lift it soon after."""
        buyers = [f"tenant:{BUYER}"] * 2 if case.road.name == "purchase" else []
        target = self.rng.choice([*case.covered_by, *buyers])
        self.injected["kill"] += 1
        self.loop.call_later(self.rng.choice([0.0, self.rng.random() * ORDER_WITHIN_S]), self._order, target)
        self.loop.call_later(REVIVE_S, partial(self._order, target, lifted=True))

    def _order(self, target: str, *, lifted: bool = False) -> None:
        super()._order(target, lifted=lifted)
        if lifted:
            self.outside.ordered_at_s.pop(target, None)
        else:
            self.outside.ordered_at_s.setdefault(target, self.loop.time())
