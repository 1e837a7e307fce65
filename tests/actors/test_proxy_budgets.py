"""The ledger of guarded programs and gateway keys, with its clients, and their transcripts."""

import asyncio
import time
from pathlib import Path

import pytest

from aip.actors.clients.proxy_ledger import Account, Forget, Hold, ProxyLedger, Settle, SharedBudget
from aip.actors.ipc.peers import Peers
from aip.actors.ipc.request import handlers_of
from aip.actors.records.stored_ledger import stored_ledger
from aip.actors.root.ledger import LedgerKeeper
from aip.actors.root.project_quotas import ProjectQuotas
from aip.actors.serving import proxy_transcript
from aip.errors import BudgetExceeded
from aip.orchestration.platform_ledger import PlatformLedger
from aip.orchestration.stored_runs.transcript_view import view
from aip.runtime.transcripts.step_log import MemorySteps
from aip.runtime.transcripts.transcript import Work
from aip.storage.settings import Home

TEN = Account("ten", {"tokens": 10})


class Root(Peers):
    def __init__(self, home):
        super().__init__(Path())
        self.home, self.requests, self.quotas = home, 0, ProjectQuotas(home, 1, {})
        self.start()

    def start(self):
        self.budgets = LedgerKeeper(self.home, 1, self.quotas, "alive".__eq__)

    async def request(self, name, method, payload=b""):
        self.requests += 1
        return await handlers_of(self.budgets)[method](payload)

    def used(self):
        return stored_ledger(self.home).used("ten").get("tokens", 0)


@pytest.fixture
async def root(tmp_path):
    made = Root(Home(tmp_path))
    made.ledger = ProxyLedger(lambda: made, "alive")
    made.budget = SharedBudget(made.ledger, TEN, "raise it")
    yield made
    await made.ledger.flush()
    await made.budgets.close()
    await made.quotas.close()


async def test_a_hold_is_settled_once_across_a_restart(root):
    for change, used in (
        (Hold("alive+1", TEN, {"tokens": 8}), 8),
        (Settle("alive+1", {"tokens": 3}), 3),
        (Forget("ten"), 0),
    ):
        for _ in range(2):
            assert await root.ledger.submit(change) is None
            assert root.used() == used
            copy = PlatformLedger()
            copy.restore(stored_ledger(root.home).snapshot())
            assert copy.used("ten").get("tokens", 0) == used
            await root.budgets.close()
            root.start()


async def test_calls_wait_for_budget_reserved_by_other_calls(root):
    async def call():
        hold = await root.budget.hold({"tokens": 6})
        await asyncio.sleep(0)
        root.budget.settle(hold, {"tokens": 1})

    ends = await asyncio.gather(*(call() for _ in range(20)), return_exceptions=True)
    assert ends.count(None) == root.used() == 5
    assert root.ledger.left == {"ten": {"tokens": 5}}
    assert all(end is None or isinstance(end, BudgetExceeded) for end in ends)


async def test_the_hold_of_a_dead_process_counts_in_full_and_is_not_waited_for(root):
    await root.ledger.submit(Hold("dead+1", TEN, {"tokens": 8}))
    with pytest.raises(BudgetExceeded, match="2 of 10"):
        await root.budget.hold({"tokens": 3})
    await root.ledger.submit(Hold("dead+2", Account("old", kept_until_s=1), {"tokens": 1}))
    for _ in range(2):
        root.budgets.sweep(time.time())
    found = stored_ledger(root.home)
    assert (root.used(), found.holds, list(found.accounts)) == (8, {}, ["ten"])


@pytest.mark.parametrize("calls", [10, 100])
async def test_calls_at_the_same_time_share_one_request(root, calls):
    await asyncio.gather(*(root.budget.hold({"model_calls": 1}) for _ in range(calls)))
    assert root.requests == 1


async def test_a_transcript_stores_each_message_once_and_rolls_over_when_full(monkeypatch):
    monkeypatch.setattr(proxy_transcript, "STEPS_MAX", 3)
    steps = MemorySteps()
    transcript = proxy_transcript.ProxyTranscript(
        lambda: steps, Work(id="", agent="guard.x/1", capability="run")
    )
    for count in range(1, 5):
        (await transcript.part()).model(
            0.0, "models.openai/1", "chat", {"messages": [*range(count)]}, {}, None
        )
    await transcript.end()
    first, second = map(view, steps.table.logs.values())
    assert [step["request"]["messages"] for step in first["steps"] + second["steps"]] == [
        [0],
        [1],
        [2],
        [0, 1, 2, 3],
    ]
    assert (first["result"], second["arguments"]) == (
        {"continued_in": second["id"]},
        {"continues": first["id"]},
    )


async def test_a_tool_call_waits_for_its_record_and_a_model_call_does_not(monkeypatch):
    """X4."""
    steps, written = MemorySteps(), asyncio.Event()
    work = Work(id="", agent="guard.x/1", capability="run")
    part = await proxy_transcript.ProxyTranscript(lambda: steps, work).part()
    append = steps.append

    async def slowly(*entry):
        await written.wait()
        await append(*entry)

    monkeypatch.setattr(steps, "append", lambda *entry: asyncio.ensure_future(slowly(*entry)))
    part.model(0.0, "models.openai/1", "chat", {"messages": []}, {}, None)
    tool = asyncio.ensure_future(part.begin_call("tools.clock/1", "now", b"\x80"))
    await asyncio.wait([tool], timeout=0.01)
    assert not tool.done()
    written.set()
    await tool
    (shown,) = map(view, steps.table.logs.values())
    assert [(one["kind"], one["state"]) for one in shown["steps"]] == [
        ("model", "succeeded"),
        ("call", "open"),
    ]
