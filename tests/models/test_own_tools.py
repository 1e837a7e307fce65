"""G1: the own capabilities of an `LLMAgent` pass the guard when its model calls them. Its class may have its settings."""

import asyncio

import pytest
from model_kit import model
from scripted_server import Say, scripted

import aip
from aip.errors import BudgetExceeded, Killed
from aip.models import CallLimitReached, LLMAgent
from aip.testing import Level, configured, platform
from aip.testing.local_platform import RUN

done: list[str] = []
waiting: list[asyncio.Event] = []


class Clerk(LLMAgent):
    model = "writer"

    @aip.capability(cost={"tool_calls": 1})
    async def wire(self, order: str) -> str:
        done.append(f"wire {order}")
        return "sent"

    @aip.capability
    async def refund(self, order: str, ctx: aip.Context) -> str:
        await ctx.progress(None, f"refunding {order}")
        await ctx.effect("refund", done.append, f"refund {order}")
        return ctx.idempotency_key

    @aip.capability(timeout_s=0.05)
    async def dawdle(self) -> None:
        await asyncio.Event().wait()

    @aip.capability
    async def linger(self) -> None:
        waiting[0].set()
        try:
            await asyncio.Event().wait()
        finally:
            done.append("stopped")


class Boss(aip.Agent):
    @aip.capability
    async def narrowly(self, ctx: aip.Context) -> str:
        return await ctx.only("clerk.ask", "models.*").call("clerk/a", "ask", {"prompt": "Go."})


@pytest.fixture(autouse=True)
def fresh() -> None:
    done.clear()
    waiting[:] = [asyncio.Event()]


def calls(name: str, *orders: str) -> list[Say]:
    return [*(Say(calls=((name, {"order": order} if order else {}),)) for order in orders or [""]), Say("ok")]


def read(server) -> list[str]:
    return [one["content"] for one in server.requests[-1]["messages"] if one["role"] == "tool"]


async def test_a_kill_order_on_the_capability_holds() -> None:
    with scripted(*calls("wire", "A")) as server:
        async with platform(Clerk, model(server)) as p:
            p.kill("capability:wire")
            with pytest.raises(Killed):
                await p.call("clerk/a", "ask", prompt="Go.")
            ((_, refusal),) = p.audit.of("message.refused")
    assert (done, refusal["capability"]) == ([], "wire")


async def test_a_kill_order_stops_a_tool_at_work() -> None:
    with scripted(*calls("linger")) as server:
        async with platform(Clerk, model(server)) as p:
            asked = asyncio.ensure_future(p.call("clerk/a", "ask", prompt="Go."))
            await waiting[0].wait()
            p.kill("capability:linger")
            with pytest.raises(Killed):
                await asked
    assert done == ["stopped"]


async def test_cancelled_caller_stops_the_tool_before_the_next_message() -> None:
    with scripted(*calls("linger")) as server:
        async with platform(Clerk, model(server)) as p:
            asked = asyncio.ensure_future(p.call("clerk/a", "ask", prompt="Go."))
            await waiting[0].wait()
            asked.cancel()
            await p.call("clerk/a", "wire", order="A")
    assert done == ["stopped", "wire A"]


async def test_a_pause_holds_the_call_back_until_it_is_lifted() -> None:
    with scripted(*calls("wire", "A")) as server:
        async with platform(Clerk, model(server)) as p:
            p.kill("capability:wire", Level.PAUSE)
            asked = asyncio.ensure_future(p.call("clerk/a", "ask", prompt="Go."))
            while p.audit.admissions < 3:  # The ask, the model, the tool.
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.15)
            assert done == []
            p.lift("capability:wire")
            assert await asked == "ok"
    assert done == ["wire A"]


async def test_each_call_is_charged() -> None:
    with scripted(*calls("wire", "A", "B")) as server:
        async with platform(Clerk, model(server), budget={"tool_calls": 1}) as p:
            with pytest.raises(BudgetExceeded):
                await p.call("clerk/a", "ask", prompt="Go.")
            assert p.spent["tool_calls"] == 1
    assert done == ["wire A"]


async def test_tool_timeout_is_enforced_and_reported_to_the_model() -> None:
    with scripted(*calls("dawdle")) as server:
        async with platform(Clerk, model(server)) as p:
            assert await p.call("clerk/a", "ask", prompt="Go.") == "ok"
    assert "was still at dawdle after its 0.05 s" in read(server)[0]


async def test_narrowed_credential_cannot_call_the_tool() -> None:
    with scripted(*calls("wire", "A")) as server:
        async with platform(Boss, Clerk, model(server)) as p:
            await p.call("boss/a", "narrowly")
    assert read(server)[0].startswith("refused: ")
    assert done == []


async def test_each_call_has_a_key_of_its_own_and_is_in_the_trace() -> None:
    said: list[str] = []
    with scripted(*calls("refund", "A", "B")) as server:
        async with platform(Clerk, model(server)) as p:
            await p.watch("clerk/a", "ask", lambda _, text: said.append(text), prompt="Go.")
            *caused, (ask, _, _) = p.audit.calls
    assert done == ["refund A", "refund B"]
    assert len(set(read(server))) == 2
    assert [cause for _, cause, _ in caused] == [ask] * 5
    assert "refunding B" in said
    assert [detail["run"] for _, detail in p.audit.of("effect.done")] == [RUN] * 2


class Thrifty(LLMAgent):
    model = "writer"
    temperature = 0.5
    memory = {"turns_max": 4}  # noqa: RUF012


class Stingy(Thrifty):
    budget = {"tokens": 1}  # noqa: RUF012


async def test_class_attributes_are_settings_and_the_plan_overrides_them() -> None:
    with scripted(Say("ok")) as server:
        async with platform(Thrifty, Stingy, configured(Thrifty, "warm", temperature=1), model(server)) as p:
            await p.call("thrifty/a", "ask", prompt="I am Ada")
            await p.call("thrifty/a", "ask", prompt="Who am I?")
            await p.call("warm/a", "ask", prompt="Hello")
            with pytest.raises(CallLimitReached):
                await p.call("stingy/a", "ask", prompt="Hello")
    assert [request["temperature"] for request in server.requests] == [0.5, 0.5, 1]
    assert server.requests[1]["messages"][0]["content"] == "I am Ada"


@pytest.mark.parametrize(
    ("attribute", "named"),
    [
        ({"budget": {"dollars": 1}}, "budget.dollars"),
        ({"temperature": 7}, "temperature"),
        ({"memory": 4}, "memory"),
        ({"team": "billing", "budget": 500}, "team"),
        ({"team": ["ada", "grace"]}, "team"),
    ],
)
async def test_a_foreign_attribute_gets_a_warning(attribute: dict, named: str, caplog) -> None:
    from aip.testing import ScriptedModel, platform

    kind = type("Own", (LLMAgent,), {"model": "writer", **attribute})
    async with platform(kind, ScriptedModel("writer", "Hello")) as p:
        assert await p.call("own/a", "ask", prompt="Hi") == "Hello"
    assert f"Own.{named} is not used as a setting" in caplog.text
