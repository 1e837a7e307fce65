"""The bank: payments that are on disk when they are answered, and calls that are sold.

Several payers at once make transfers, each after its last one is on disk; beside them as many writers of such records wait for
the group commit alone. A sold call and the same call without a sale come from one client, in turn, and then as tasks of plans.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from aip.actors.clients.bank import BankClient, Order
from aip.actors.clients.client_cell import ClientCell
from aip.actors.ipc.peers import Peers
from aip.actors.ipc.platform_keys import credentials_of
from aip.actors.records.running import sockets_of
from aip.client.deployment.build import prepare
from aip.economy import bank
from aip.governance.kill import Fence
from aip.governance.projects import DEFAULT, ProjectStore
from aip.governance.projects.project import Offer
from aip.runtime.guard.credential import Claims
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import GroupCommit, Journal, journal_files
from aip.runtime.journal.records import RECORD_HEAD_BYTES
from aip.storage.settings import Home

from .row import Row, measured, quantile, spread
from .stage import RunFailed, Stage

BENCH = "economy"
PAYERS = (1, 16, 128)
ROUNDS = 9
PAID = 2_048  # In each round; less for a few payers.
CALLS = 100  # In each round.
TRANSFER_GOAL = 0.4  # Of the group commit's rate.
TASKS, CHAINS = 300, 5
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: buying}}
limits: {{budget: {{usd: 1}}}}
agents: {{echo: {agent}}}
tasks:
"""
STEP = "  t{number}: {{agent: echo, capability: echo, with: {{n: {number}}}, needs: [{needs}]}}\n"
OWN = '{use: "agents:Echo"}'
BOUGHT = '{use: "aip.offers:Offer", config: {offer: default/echo, price_max: 0.000001}}'
OWNER, BUYER = "outside:owner", "project:beta"
PERSON = Claims("user:bench", ("operator",))  # Sold or not, a call is made for somebody.


def rows(stage: Stage) -> list[Row]:
    with ProjectStore(stage.home).changed(lambda changes: None) as page:
        page.create("beta", time.time())
        seller = page.project(DEFAULT)
        page.put(msgspec.structs.replace(seller, offers={"echo": Offer("echo", "echo", 1)}))
    folder = stage.plan("sold", "").parent
    return [*asyncio.run(_rows(stage, stage.platform.deploy(folder, "agents:Echo"))), _tasks(stage)]


def _tasks(stage: Stage) -> Row:
    """Chains of tasks of the buyer, in turn with an agent that buys each call, and with an agent of its own."""

    def task_us(name: str, agent: str) -> float:
        steps = (STEP.format(number=n, needs=f"t{n - 1}" if n else "") for n in range(TASKS))
        plan = stage.plan(name, PLAN.format(agent=agent) + "".join(steps))
        spec = prepare(stage.home, plan.read_bytes(), str(plan), plan.parent, {}, project="beta")
        *_, view = stage.platform.watch(stage.platform.submit_spec(spec))
        if view["state"] != "succeeded":
            raise RunFailed(f"{name} {view['state']}: {view['error']}")
        assert view["finished_at_s"] is not None
        assert view["accepted_at_s"] is not None
        return float(1e6 * (view["finished_at_s"] - view["accepted_at_s"]) / TASKS)

    taken = [(task_us("own", OWN), task_us("bought", BOUGHT)) for _ in range(1 + CHAINS)]
    own, bought = zip(*taken[1:], strict=True)  # The first ones start the cells.
    reference = spread(own).median
    return measured(
        BENCH,
        "sold call as a task of a plan",
        bought,
        "us",
        reference="the same task without a sale",
        reference_value=reference,
    )


async def _rows(stage: Stage, echo: str) -> list[Row]:
    home, record = stage.home, stage.record
    fence, credentials = Fence(home.state / "kill"), credentials_of(home)
    cell = ClientCell(sockets_of(record), f"client-bench-{os.getpid()}", fence, record.in_force, credentials)
    await cell.join()
    client = BankClient(Peers(sockets_of(record)))
    try:
        await _pay(client, 1, PAID)
        record_bytes = _record_bytes(home)
        found = [await _transfers(home, client, payers, record_bytes) for payers in PAYERS]
        return [*found, await _sales(cell, echo)]
    finally:
        await cell.leave()


async def _transfers(home: Home, client: BankClient, payers: int, record_bytes: int) -> Row:
    count = max(64, PAID * payers // max(PAYERS))
    rates, floors = [], []
    for number in range(ROUNDS):  # In turn, so that a busy disk slows both.
        floor = home.root / "floor" / f"{payers}-{number}"
        floors.append(count / await _commit(floor, payers, count, bytes(record_bytes)))
        rates.append(count / await _pay(client, payers, count))
    alone = spread(floors).median
    return measured(
        BENCH,
        f"durable transfers, {payers} payers",
        rates,
        "transfers/s",
        reference="group commit alone, as many writers",
        reference_value=alone,
        goal=TRANSFER_GOAL * alone,
        more_is_better=True,
    )


async def _pay(client: BankClient, payers: int, count: int) -> float:
    async def pay() -> None:
        for _ in range(count // payers):
            await client.pay(OWNER, BUYER, 1_000, by="user:bench")

    return await _timed(pay, payers)


async def _commit(folder: Path, writers: int, count: int, record: bytes) -> float:
    journal = Journal(DiskStorage(folder, "bench"))
    with ThreadPoolExecutor(1) as executor:
        commit = GroupCommit(journal, executor)

        async def write() -> None:
            for _ in range(count // writers):
                await commit.durable(journal.append(1, record))

        took_s = await _timed(write, writers)
    journal.close()
    return took_s


async def _timed(work: Callable[[], Coroutine[Any, Any, None]], times: int) -> float:
    began = time.perf_counter()
    async with asyncio.TaskGroup() as group:
        for _ in range(times):
            group.create_task(work())
    return time.perf_counter() - began


def _record_bytes(home: Home) -> int:
    """The mean size of a payment in the bank's journal."""
    return sum(file.stat().st_size for file in journal_files(bank.folder(home))) // PAID - RECORD_HEAD_BYTES


async def _sales(cell: ClientCell, echo: str) -> Row:
    numbers = itertools.count()
    address = f"{echo.partition('/')[0]}/beta"

    async def alone() -> None:
        key = f"bench-{next(numbers)}"
        await cell.call(address, "echo", {"n": 1}, 60.0, person=PERSON, idempotency_key=key)

    bank = BankClient(cell.peers)

    async def sold() -> None:
        key = f"bench-{next(numbers)}"
        await bank.purchase(
            Order(
                offer="default/echo",
                buyer="beta",
                key=key,
                arguments={"n": 1},
                timeout_s=60.0,
                by="user:bench",
            )
        )

    for _ in range(CALLS):
        await alone()
        await sold()
    plain, paid = [], []
    for _ in range(ROUNDS):
        plain.append(await _p50_us(alone))
        paid.append(await _p50_us(sold))
    reference = spread(plain).median
    return measured(
        BENCH,
        "sold call, p50",
        paid,
        "us",
        reference="the same call without a sale",
        reference_value=reference,
    )


async def _p50_us(call: Callable[[], Awaitable[None]]) -> float:
    taken = []
    for _ in range(CALLS):
        began = time.perf_counter()
        await call()
        taken.append(time.perf_counter() - began)
    return 1e6 * quantile(taken, 0.5)
