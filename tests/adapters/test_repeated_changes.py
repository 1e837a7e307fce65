"""Tools that run together, wait, and run again: their changes to the context count once, or the work stops (semantics W23)."""

from __future__ import annotations

import asyncio
from typing import Any

import pydantic_ai
import pytest
from vendor_kit import running

import aip
from aip.runtime.durable import sequencer
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.durable.turn_keys import FunctionProgress
from aip.runtime.inference import context_changes
from aip.runtime.inference.context_changes import ContextChanges
from aip.testing import ScriptedModel, platform, tool_call

TAKEN: list[int] = []


class Till:
    """The context of one attempt. Its tools agree on an order by the events."""

    def __init__(self, ctx: aip.Context, is_first: bool) -> None:
        self.ctx, self.is_first, self.total = ctx, is_first, 0
        self.one, self.other = asyncio.Event(), asyncio.Event()

    async def run(self, *functions: Any) -> None:
        """Run an agent whose model calls these functions in one answer."""

        def offered(function: Any) -> Any:
            async def call() -> str:
                await function(self)
                return "done"

            return pydantic_ai.Tool(call, name=function.__name__)

        agent = pydantic_ai.Agent("openai:gpt-4o", tools=[*map(offered, functions)])
        await agent.run(" ".join(one.__name__ for one in functions))


def model(request: dict[str, Any]) -> Any:
    prompt, *later = (one for one in request["messages"] if one["role"] != "system")
    return "Done." if later else [tool_call(name) for name in prompt["content"].split()]


async def total_after(*functions: Any) -> int:
    attempts = []

    async def program(ctx: aip.Context) -> int:
        attempts.append(till := Till(ctx, not attempts))
        await till.run(*functions)
        return till.total

    async with platform(running(program), ScriptedModel("writer", *[model] * 100), skip_time=True) as p:
        total = await p.call("app/a", "durable", timeout_s=3_000)
    assert len(attempts) > 1
    return total


async def add_ten(till: Till) -> None:
    till.total += 10


async def add_ten_later(till: Till) -> None:
    await asyncio.sleep(0.1)  # Until its neighbours wait.
    till.total += 10


async def test_a_read_only_tool_may_end_while_a_concurrent_tool_changes_the_context() -> None:
    async def reads(till: Till) -> None:
        await till.ctx.sleep("1h")
        await till.one.wait()
        till.other.set()

    async def adds(till: Till) -> None:
        await till.ctx.sleep("1h")
        till.total += 1
        till.one.set()
        await till.other.wait()
        await asyncio.sleep(0.1)

    assert await total_after(reads, adds, add_ten_later) == 11


@pytest.mark.parametrize("busy_s", [0, 1])
async def test_a_tool_resumes_only_when_its_concurrent_tool_is_back_at_its_wait(
    busy_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sequencer, "PATIENCE_S", 0.25)

    async def slow(till: Till) -> None:
        await asyncio.sleep(0 if till.is_first else busy_s)
        await till.ctx.sleep("1h")
        till.total += 100

    async def quick(till: Till) -> None:
        await till.ctx.sleep("1h")
        till.total += 1

    assert await total_after(slow, quick, add_ten_later) == 111


async def test_a_tool_with_tasks_of_its_own_is_not_blamed_while_it_waits() -> None:
    async def waits(till: Till) -> None:
        await asyncio.gather(till.ctx.sleep("2h"), till.ctx.sleep("3h"))

    async def adds(till: Till) -> None:
        await till.ctx.sleep("1h")
        till.total += 1

    assert await total_after(waits, adds, add_ten_later) == 11


async def test_a_change_before_a_wait_stops_the_work_if_a_concurrent_tool_recorded_it() -> None:
    async def early(till: Till) -> None:
        till.total += 1
        await till.ctx.sleep("1h")

    with pytest.raises(StepsDiverged, match=r"tool early has changed total, .* twice") as stopped:
        await total_after(early, add_ten_later)
    assert "make that change after the call's waits" in stopped.value.hint


@pytest.mark.parametrize(
    ("was_earlier", "is_earlier", "harm"),
    [(True, True, ""), (False, False, ""), (True, False, "made this change twice"), (False, True, "lost")],
)
async def test_a_repeated_change_must_keep_its_order_with_the_record_of_an_inner_agent(
    was_earlier: bool, is_earlier: bool, harm: str
) -> None:
    async def changes(till: Till) -> None:
        async def first_step() -> None:
            if not was_earlier:
                await till.other.wait()

        await till.ctx.step("first", first_step)
        if not (till.is_first or is_earlier):
            await till.other.wait()
        till.total += 1
        till.one.set()
        await till.ctx.sleep("1h")

    async def delegates(till: Till) -> None:
        if was_earlier if till.is_first else is_earlier:
            await till.one.wait()
        await till.run(add_ten)
        till.other.set()
        await till.ctx.sleep("1h")

    if not harm:
        assert await total_after(changes, delegates) == 11
        return
    with pytest.raises(StepsDiverged, match=f"may have {harm}"):
        await total_after(changes, delegates)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_record_without_positions_still_names_its_concurrent_calls(is_repeated: bool) -> None:
    first, totals = ContextChanges(), {"usd": 0}
    _, pays = (first.begin(name, [totals], None) for name in ("waits", "pays"))
    totals["usd"] += 30
    record: Any = first.end(pays)
    second, totals = ContextChanges(), {"usd": 0}
    second.restore({**record, "beside": ["waits"]}, [totals], "tool pays")
    waits = second.begin("waits", [totals], None, progress := FunctionProgress())
    totals["usd"] += is_repeated
    for waiting in (1, 0):  # A new step.
        progress.moves()
        progress.waiting = waiting
    totals["usd"] += 5
    if is_repeated:
        with pytest.raises(StepsDiverged, match="twice"):
            second.end(waits)
    else:
        assert second.end(waits)


async def test_the_replay_of_one_inner_agent_takes_no_snapshot_for_each_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    snapshots = context_changes.snapshots
    monkeypatch.setattr(
        context_changes, "snapshots", lambda *given: TAKEN.extend(map(id, given[0])) or snapshots(*given)
    )

    async def taken_in_replay(runs: int) -> int:
        async def delegates(till: Till) -> None:
            for _ in range(runs):
                await till.run(add_ten)
            if till.is_first:
                TAKEN.clear()
            await till.ctx.sleep("1h")

        assert await total_after(delegates) == 10 * runs
        return len(TAKEN)

    assert await taken_in_replay(2) == await taken_in_replay(20)
