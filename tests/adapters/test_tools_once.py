"""E15: a tool with `once_per` happens once for its value, however often and in whichever work a model asks."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
from crash_kit import CELL, Crash, across
from nesting_kit import KINDS, Basket, ledger
from vendor_kit import running, vendors

import aip
from aip.base.ids import TOOLS_ONCE_PER
from aip.errors import EffectInDoubt, UsageError, UserError
from aip.orchestration.stored_runs.transcript_view import view
from aip.runtime.waits import each
from aip.testing import ScriptedModel, configured, platform, tool_call

FRAMEWORKS = ["openai", "pydantic", "langchain", "sync-graph"]


@pytest.fixture(autouse=True)
def vendor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    ledger.clear()
    with vendors(monkeypatch):
        yield


def obedient(request: dict[str, Any]) -> Any:
    """Call `pay` in the rounds that the prompt lists, each with its reasons, and then repeat the results."""
    messages = request["messages"]
    rounds = json.loads(next(message["content"] for message in messages if message["role"] == "user"))
    if left := rounds[sum(bool(message.get("tool_calls")) for message in messages) :]:
        return [tool_call("pay", order="A", why=why) for why in left[0]]
    return json.dumps([message["content"] for message in messages if message["role"] == "tool"])


def shop(kind: str, rounds: list[list[str]], tool: str = "pay", **options: Any) -> Any:
    app = running(lambda _: KINDS[kind](json.dumps(rounds), Basket()))
    app.config = {TOOLS_ONCE_PER: {tool: ["order"]}}
    return platform(app, ScriptedModel("writer", *[obedient] * 50, serves=["*"]), **options)


@pytest.mark.parametrize("kind", FRAMEWORKS)
async def test_a_model_that_asks_again_gets_the_first_result(kind: str) -> None:
    async with shop(kind, [["late", "late"], ["late"], ["broken"]]) as running:
        for _ in range(2):
            *equal, other = json.loads(await running.call("app/a", "durable"))
            assert equal == ["pay A"] * 3
            assert "happens once for A" in other
        steps = [step for log in running.cells[CELL].steps.table.logs.values() for step in view(log)["steps"]]
    paying = [step for step in steps if step["capability"] == "pay" and step["state"] == "succeeded"]
    assert sorted(step.get("from_record", False) for step in paying) == [False, *[True] * 5]
    assert ledger == [("pay", "A")]


@pytest.mark.parametrize(
    "kind", [FRAMEWORKS[1], *(pytest.param(kind, marks=pytest.mark.nightly) for kind in FRAMEWORKS[::2])]
)
async def test_a_crash_before_any_write_pays_once(kind: str) -> None:
    for writes in range(1_000):
        ledger.clear()
        async with shop(kind, [["late"]], approver=lambda _: True) as running:
            crash, fields = Crash(running.cells[CELL], writes), {"idempotency_key": "work"}
            try:
                await across(
                    running, crash, lambda fields=fields: running.call("app/a", "durable", fields=fields)
                )
            except EffectInDoubt as error:
                running.resolve_effect(
                    each(error)[0].details["doubt"], bool(ledger), "pay A" if ledger else None
                )
            assert json.loads(await running.call("app/a", "durable")) == ["pay A"], writes
        assert ledger == [("pay", "A")], writes
        if not crash.before:
            break


async def test_a_call_that_the_code_carries_out_itself_is_refused() -> None:
    async with shop("by-hand", [["late"]]) as running:
        with pytest.raises(UsageError, match="`once_per` cannot hold for pay"):
            await running.call("app/a", "durable")
    assert not ledger


async def test_work_without_steps_runs_no_such_tool() -> None:
    async with shop("pydantic", [["late"]]) as running:
        with pytest.raises(UsageError, match="`once_per` cannot hold for pay"):
            await running.call("app/a", "plain")
    assert not ledger


async def test_a_misspelt_tool_is_named_in_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    async with shop("pydantic", [], "pays") as running:
        await running.call("app/a", "durable")
    assert "names the tool pays" in caplog.text


@aip.capability(effect=True, once_per="order")
def pay(order: str, why: str) -> str:
    """Pay for an order."""
    ledger.append(("pay", order))
    return f"pay {order}"


class Sales(aip.LLMAgent):
    tools = (pay,)


class Support(aip.LLMAgent):
    tools = (pay,)


async def test_agents_with_one_function_as_their_tool_share_its_key() -> None:
    model, prompt = ScriptedModel("writer", *[obedient] * 10), json.dumps([["late", "late"], ["late"]])
    agents = (configured(kind, kind.__name__.lower(), model="writer") for kind in (Sales, Support))
    async with platform(*agents, model) as running:
        for agent in ("sales/any", "support/any"):
            assert json.loads(await running.call(agent, "ask", prompt=prompt)) == ["pay A"] * 3
    assert ledger == [("pay", "A")]


async def test_a_plan_may_not_name_a_capability() -> None:
    agent = configured(Sales, "sales", model="writer")
    agent.config = {**agent.config, TOOLS_ONCE_PER: {"pay": ["order"]}}
    async with platform(agent, ScriptedModel("writer")) as running:
        with pytest.raises(UserError, match="pay is a capability of Sales"):
            await running.call("sales/any", "ask", prompt="[]")
