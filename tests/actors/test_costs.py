"""Costs of fixed scenarios as counts of work, not times. A change that exceeds a bound has made an operation more expensive.

A policy is told rates in steps, so that the first thousand messages of a kind are decided about a dozen times, not once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from messages_kit import sending
from processes_kit import POOL, Processes, processes

from aip.runtime.delivery.frame_auth import SenderNotAllowed

AGENTS = 10_000
TASKS = 1_000
CALLS = 100
MESSAGES = 500
DECISIONS_MAX = 40  # Of all processes, whatever the number of messages.
FSYNCS_MAX = 10  # That somebody waits for, whatever the number of tasks.


@pytest.fixture
async def one_cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Processes]:
    async with processes(tmp_path, 1, monkeypatch) as made:
        yield made


@pytest.fixture
async def two_cells(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Processes]:
    async with processes(tmp_path, 2, monkeypatch) as made:
        yield made


async def test_cost_of_asking_ten_thousand_agents_is_bounded(one_cell: Processes) -> None:
    await one_cell.run(f"  ask: {{agent: asker, capability: ask, with: {{count: {AGENTS}}}}}")
    costs = one_cell.costs
    assert costs["decisions"] <= DECISIONS_MAX
    assert costs["fsyncs"] <= FSYNCS_MAX
    assert costs["activate"] <= AGENTS / 100, "agents that wake at once are journaled together"
    assert one_cell.journaled_bytes("state/checkpoint-0") <= 100 * AGENTS
    assert costs["ray"] == 0
    assert (costs["find"], costs["lower_bounds"]) == (0, 0), "no agent is looked up by its reputation"


def chain() -> str:
    return "".join(
        f"  t{n}: {{agent: echo, capability: echo, with: {{n: {n}}}, needs: [{f't{n - 1}' if n else ''}]}}\n"
        for n in range(TASKS)
    )


def fan() -> str:
    middle = [f"t{n}" for n in range(1, TASKS - 1)]
    tasks = [f"  {name}: {{agent: echo, capability: echo, needs: [t0]}}\n" for name in middle]
    return (
        "  t0: {agent: echo, capability: echo}\n"
        + "".join(tasks)
        + f"  last: {{agent: echo, capability: echo, needs: [{', '.join(middle)}]}}\n"
    )


@pytest.mark.parametrize(
    ("plan", "messages"), [(chain(), TASKS + 20), (fan(), TASKS / 5)], ids=["chain", "fan"]
)
async def test_cost_of_a_thousand_empty_tasks_is_bounded(
    one_cell: Processes, plan: str, messages: int
) -> None:
    run = await one_cell.run(plan)
    costs = one_cell.costs
    assert costs["decisions"] <= DECISIONS_MAX
    assert costs["fsyncs"] <= FSYNCS_MAX
    assert costs["deliver"] <= messages, (
        "an answer comes back with the acknowledgement, and what is ready goes together"
    )
    assert one_cell.journaled_bytes(f"runs/{run}/journal") <= 450 * TASKS
    assert costs["ray"] == 0


async def test_view_updates_are_throttled_but_the_final_view_is_immediate(
    one_cell: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.actors.runs.queries.VIEW_PAUSE_TIMES", 1e9)
    await one_cell.run(chain(), watch=True)
    assert 2 <= one_cell.costs["view"] <= 3, "the first, perhaps one while it closes, and the last"


async def test_cost_of_calls_between_two_cells_is_bounded(two_cells: Processes) -> None:
    await two_cells.run(f"  ask: {{agent: asker, capability: ask_elsewhere, with: {{count: {CALLS}}}}}")
    costs = two_cells.costs
    assert costs["decisions"] <= DECISIONS_MAX
    assert costs["deliver"] <= CALLS + 10
    assert costs["ray"] == 0


async def test_cost_of_calls_through_the_gateway_is_bounded(
    one_cell: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    costs = one_cell.costs
    async with one_cell.gateway(monkeypatch) as http:
        costs.clear()
        for n in range(CALLS):
            answer = await http.post(f"/v1/agents/echo@{POOL}/live.1/echo", json={"n": n})
            assert (answer.status_code, answer.json()) == (200, n)
        assert costs["decisions"] <= DECISIONS_MAX
        assert costs["deliver"] <= CALLS + 10
        assert costs["fsyncs"] <= FSYNCS_MAX
        assert costs["ray"] == 0


async def test_concurrent_messages_share_requests_and_fsyncs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with sending(tmp_path, monkeypatch) as sender:
        costs = sender.made.costs

        async def in_order() -> list[int]:
            """The messages of the queue, which is empty then."""
            found = []
            while taken := await sender.ask("take", queue="queue/orders", count=100):
                found += [one["content"]["order"] for one in taken]
            return found

        await sender.send("queue/first", "starts what the first message needs")
        costs.clear()
        await asyncio.gather(*(sender.send("queue/orders", {"order": n}) for n in range(MESSAGES)))
        assert (costs["send"], costs["fsyncs"]) == (1, 1), (
            "senders of one process share a request and an fsync"
        )
        assert costs["decisions"] <= DECISIONS_MAX
        assert await in_order() == list(range(MESSAGES))

        letters = [["", {"order": n}] for n in range(MESSAGES)]
        arguments = f"{{to: queue/orders, together: true, letters: {letters}}}"
        await sender.made.run(f"  post: {{agent: asker, capability: post, with: {arguments}}}")
        assert costs["send"] == 1, "so do the agents of a cell"
        assert costs["fsyncs"] <= 2 * FSYNCS_MAX, "those of the run, too"
        assert await in_order() == list(range(MESSAGES))


async def test_batched_messages_are_guarded_individually_and_share_common_fields(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with sending(tmp_path, monkeypatch) as sender:
        broker = sender.brokers[-1]
        monkeypatch.setattr(
            broker.store.guard, "_check_sender", senders := Mock(wraps=broker.store.guard._check_sender)
        )
        monkeypatch.setattr(broker.store.guard, "_check", guarded := Mock(wraps=broker.store.guard._check))
        orders = [
            sender.cell.new_message("queue/orders", "tea", by="user:ada", budget=budget)
            for budget in (*[""] * MESSAGES, "project:acme/calls", "")
        ]
        *ids, refused, last = await sender.cell.broker.submit_all(orders)
        assert isinstance(refused, SenderNotAllowed)
        assert isinstance(last, str)
        assert (senders.call_count, guarded.call_count) == (3, MESSAGES + 1)
        kept = [broker.store.project("").messages.get(str(one)) for one in ids]
        assert len({(id(one.sender), id(one.recipient), id(progress)) for one, progress in kept}) == 1
