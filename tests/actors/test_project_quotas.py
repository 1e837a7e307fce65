"""Projects beside each other at the root: calls pay from the money that runs leave, agents and cells need room in the quota."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

from aip.actors.clients.ledger import LedgerClient
from aip.actors.clients.quota import AgentQuota
from aip.actors.ipc.request import handlers_of
from aip.actors.records.pool import Pool, PoolSpec
from aip.actors.records.run_spec import RunSpec, folder
from aip.actors.records.stored_ledger import stored_ledger
from aip.actors.root.project_quotas import ProjectQuotas
from aip.governance.projects import Demand, ProjectStore, Quota, QuotaExceeded
from aip.orchestration.stored_runs import VIEW_FILE
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER, PeerIdentity
from aip.storage.settings import Home

CELL, ACCOUNT = "cell-acme.1-0", "project:acme/calls"
USD = 1_000_000


class Root:
    """The root as the cells of a project reach it."""

    def __init__(self, home: Home, quota: Quota, *, term: int = 1) -> None:
        self.pool = Pool(PoolSpec("acme.1", {"writer@acme.1": "agents:Writer"}, "", density=2), 0.0)
        self.pool.want((), (), 0.0)
        self.pool.joined(CELL, "node-0", 1)
        self.home = home
        with ProjectStore(home).changed(lambda changes: None) as page:
            project = page.projects.get("acme") or page.create("acme", 0.0)
            page.put(msgspec.structs.replace(project, quota=quota))
        self.tenancy = ProjectQuotas(home, term, {"acme.1": self.pool})

    async def request_with_retry(self, name: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        assert name == "orchestrator"
        return await handlers_of(self.tenancy, self.tenancy.ledger)[method](payload)

    def ledger_client(self) -> LedgerClient:
        peers: Any = self
        return LedgerClient(peers, f"{CELL}#1")

    async def submit(self, run: str, usd: int, pool: str = "acme.1") -> None:
        demand = Demand(agents=1, slots=2, usd_micro=usd, rooms={pool: (1, 2)})
        spec = RunSpec(run, b"", "plan.yaml", b"", {}, [], "user:eve", 0.0, project="acme", demand=demand)
        await self.tenancy.accept(spec, is_bound=True)

    async def tell(self, agents: dict[str, int]) -> None:
        """The cell says whom it has, by their runs."""
        told = msgspec.msgpack.encode({"cell": CELL, "inside": agents, "runs": []})
        await handlers_of(self.tenancy)["lodge"](told)

    async def use(self) -> dict[str, int]:
        told: dict[str, int] = msgspec.msgpack.decode(
            await handlers_of(self.tenancy)["project_use"](msgspec.msgpack.encode({"tenant": "acme"}))
        )
        return told


def spent_by_calls(home: Home, project: str, now: float) -> int:
    return sum(stored_ledger(home).of_calls(f"project:{project}", now))


def write_view(home: Home, run: str) -> None:
    """Write the view of an ended run."""
    view = {"state": "succeeded", "finished_at_s": time.time(), "spend": {"spent": {}}}
    (folder(home, run) / VIEW_FILE).write_text(json.dumps(view))


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)  # A daily quota would begin anew at midnight.
    home = Home(tmp_path)
    home.make()
    return home


async def test_calls_and_runs_share_one_daily_quota(home: Home) -> None:
    """B8."""
    root = Root(home, Quota(usd_a_day=10 * USD))
    await root.submit("r-1", 6 * USD)
    paying = root.ledger_client()
    await paying.spend(ACCOUNT, {"usd_micro": 3 * USD})
    with pytest.raises(QuotaExceeded, match=r"of its \$10.00 a day") as refusal:
        await paying.spend(ACCOUNT, {"usd_micro": 2 * USD})
    assert "aip project quota acme usd=" in refusal.value.hint
    await paying.close(ACCOUNT)
    assert (await root.use())["usd_a_day"] == 9 * USD
    with pytest.raises(QuotaExceeded):
        await root.submit("r-2", 2 * USD)
    await root.submit("r-3", 1 * USD)
    with pytest.raises(QuotaExceeded):
        await paying.spend(ACCOUNT, {"usd_micro": 1})
    assert spent_by_calls(home, "acme", time.time()) == 3 * USD
    assert spent_by_calls(home, "acme", time.time() + 86_400) == 0


async def test_a_call_in_flight_counts_in_full_after_a_restart_and_a_free_one_not_at_all(home: Home) -> None:
    root = Root(home, Quota(usd_a_day=10 * USD))
    paying = root.ledger_client()
    await paying.hold(ACCOUNT, {"usd_micro": 7 * USD})
    with pytest.raises(QuotaExceeded):
        await paying.hold(ACCOUNT, {"usd_micro": 4 * USD})
    paying.unhold(ACCOUNT, {"usd_micro": 7 * USD}, {})
    await paying.close(ACCOUNT)
    assert spent_by_calls(home, "acme", time.time()) == 0
    await paying.hold(ACCOUNT, {"usd_micro": 4 * USD})
    await root.tenancy.close()
    after = Root(home, Quota(usd_a_day=10 * USD), term=2)
    assert (await after.use())["usd_a_day"] == 4 * USD


async def test_a_dead_cells_lease_counts_as_spent_and_survives_an_orchestrator_restart(home: Home) -> None:
    root = Root(home, Quota(usd_a_day=10 * USD))
    paying = root.ledger_client()
    await paying.spend(ACCOUNT, {"usd_micro": 2 * USD})
    await paying.close(ACCOUNT)
    await paying.hold(ACCOUNT, {"usd_micro": 4 * USD})
    root.pool.left(CELL, lambda run: False)
    assert (await root.use())["usd_a_day"] >= 6 * USD
    await root.tenancy.close()
    after = Root(home, Quota(usd_a_day=10 * USD), term=2)
    assert (await after.use())["usd_a_day"] >= 6 * USD


async def test_only_its_own_cells_spend_the_money_of_a_project(home: Home) -> None:
    root = Root(home, Quota(usd_a_day=USD))
    for peer in (PeerIdentity("cell-north.1-0", 1), PeerIdentity(CELL, 2)):
        token = PEER.set(peer)
        with pytest.raises(SenderNotAllowed):
            await root.ledger_client().spend(ACCOUNT, {"usd_micro": 1})
        PEER.reset(token)


async def test_agents_activated_by_calls_count_toward_the_quota(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.actors.clients.quota.AGENTS_LEFT_WITHIN_S", 0.0)
    root = Root(home, Quota(agents=3))
    await root.submit("r-1", 0)
    here: dict[str, None] = {}
    peers: Any = root
    quota = AgentQuota(peers, CELL, lambda: here)

    async def enter(address: str, run: str = "") -> None:
        here[address] = None
        try:
            await quota.admit(address, run)
        except QuotaExceeded:
            del here[address]
            raise

    await enter("a")
    await enter("b")
    with pytest.raises(QuotaExceeded, match="3 of 3 agents"):
        await enter("c")
    await enter("planned", "r-1")
    with pytest.raises(QuotaExceeded):
        await enter("spawned", "r-1")
    del here["a"]
    await enter("spawned", "r-1")
    assert (await root.use())["agents"] == 3
    with pytest.raises(QuotaExceeded):
        await root.submit("r-2", 0)


async def test_a_message_starts_no_cell_beyond_the_projects_slot_quota(home: Home) -> None:
    root = Root(home, Quota(slots=3))
    other = Pool(PoolSpec("acme.2", {"reader@acme.2": "agents:Reader"}, "", density=2), 0.0)
    await root.tenancy.check_cell(root.pool, "writer@acme.1/any")  # There is one.
    await root.tell({"": 1})
    with pytest.raises(QuotaExceeded, match="2 of 3 slots"):
        await root.tenancy.check_cell(other, "reader@acme.2/any")


async def test_idle_cells_are_evicted_for_edited_code_and_do_not_count_as_used(home: Home) -> None:
    root = Root(home, Quota(slots=2))
    await root.submit("r-1", 0)
    root.pool.hold("r-1", 1)
    await root.tell({"r-1": 1})
    with pytest.raises(QuotaExceeded, match="2 of 2 slots"):
        await root.submit("r-2", 0, pool="acme.2")
    root.pool.release("r-1", 0.0, lambda run: False)
    write_view(home, "r-1")
    await root.tenancy.ended("r-1")

    edited = asyncio.ensure_future(root.submit("r-2", 0, pool="acme.2"))
    await asyncio.sleep(0)
    await root.tell({})  # The agent of the run that is over has left by now.
    await edited
    assert (await root.use())["slots"] == 2
    root.tenancy.make_room()
    root.pool.resize(0.0, 4)
    assert root.pool.is_closing
    for cell in root.pool.members:
        root.pool.reported(cell, 0, is_accepting=False)
    assert root.pool.resize(0.0, 4)
    assert root.pool.wanted == set()


@pytest.mark.parametrize("lag", ["the run's end", "the cell's load"])
async def test_an_edited_plan_waits_for_an_ended_run_to_release_its_slots(
    home: Home, lag: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.actors.root.project_quotas.ENDS_WITHIN_S", 0.0)
    root = Root(home, Quota(slots=2))
    await root.submit("r-1", 0)
    write_view(home, "r-1")
    if lag == "the cell's load":
        await root.tenancy.ended("r-1")
        root.pool.load[CELL] = 1
    edited = asyncio.ensure_future(root.submit("r-2", 0, pool="acme.2"))
    await asyncio.sleep(0.01)
    await root.tenancy.ended("r-1")
    await root.tell({})
    await edited


async def test_a_part_of_a_calls_budget_is_within_the_quota(home: Home) -> None:
    paying = Root(home, Quota(usd_a_day=10)).ledger_client()
    await paying.split(ACCOUNT, f"{ACCOUNT}/draft", {"usd_micro": 12})
    with pytest.raises(QuotaExceeded):
        await paying.spend(f"{ACCOUNT}/draft", {"usd_micro": 11})
    await paying.spend(f"{ACCOUNT}/draft", {"usd_micro": 10})


async def test_an_idle_cell_stays_warm_while_its_slots_are_not_needed(home: Home) -> None:
    root = Root(home, Quota(slots=2))
    assert (await root.use())["slots"] == 0
    root.tenancy.make_room()
    assert not root.pool.resize(0.0, 4)
