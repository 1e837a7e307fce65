"""Messages and chat turns wait out the outage of a service (Q17), and a thread outlasts its platform (E3)."""

import socket
import threading
import time
from contextlib import nullcontext

import pytest
from click.testing import CliRunner

import aip
from aip.actors.records import left_effects
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import Denied, UsageError
from aip.messaging import retries
from aip.runtime import outages
from aip.runtime.backoff import Backoff
from aip.testing import ScriptedModel, application, tool_call

is_back, is_reached = threading.Event(), threading.Event()
paid: list[str] = []


def pay(order: str) -> str:
    if not is_back.is_set():
        raise aip.Outage("bank", "it is closed")
    paid.append(order)
    return "receipt"


def pay_slowly() -> None:
    is_reached.set()
    is_back.wait()


@aip.capability(effect=True, once_per="order")
def refund(order: str) -> str:
    """Refund an order."""
    return pay(order)


class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def settle(self, order: str, ctx: aip.Context) -> str:
        return await ctx.effect("pay", pay, order, key=ctx.once(order))

    @aip.capability(durable=True)
    async def guarded(self, order: str, handles: bool, ctx: aip.Context) -> str:
        try:
            with ctx.handling(aip.Outage) if handles else nullcontext():
                return await ctx.effect("pay", pay, order, key=ctx.once(order))
        except aip.EffectFailed:
            return "declined"
        finally:
            await ctx.effect("release", paid.append, f"released {order}")

    @aip.capability(effect=True, verify=lambda order, usd: aip.Happened("found"))
    def wire(self, order: str, usd: int) -> str:
        paid.append(order)
        raise TimeoutError

    @aip.capability(durable=True)
    async def by_key(self, ctx: aip.Context) -> str:
        await ctx.effect("hold", paid.append, f"held {ctx.agent_key}", key=ctx.once(ctx.agent_key))
        return await ctx.effect("pay", pay, ctx.agent_key)

    @aip.capability(durable=True)
    async def slow(self, ctx: aip.Context) -> None:
        await ctx.effect("slow", pay_slowly)

    @aip.capability(durable=True)
    async def look(self, ctx: aip.Context) -> str:
        return await ctx.call("tools.stock", "count")


class Helper(aip.LLMAgent):
    model = "writer"
    tools = (refund,)


def plan(**keys) -> dict:
    return {"apiVersion": "aip/v3", "metadata": {"name": "shop"}, "agents": {"clerk": Clerk}, **keys}


def until(condition):
    while not (value := condition()):
        time.sleep(0.02)
    return value


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    for name in "BACKOFF", "STALL_BACKOFF", "START_BACKOFF":
        monkeypatch.setattr(retries, name, Backoff(0.01, max_s=0.01))
    monkeypatch.setattr(outages, "CROWD_SPACING_S", 0.0)
    for state in is_back, is_reached, paid:
        state.clear()
    yield
    is_back.set()


def test_messages_and_chat_turns_wait_for_a_service_that_status_names():
    writer = ScriptedModel("writer", tool_call("refund", order="B2"), "It is refunded.")
    models = {
        "writer": {
            "base_url": "http://127.0.0.1:1/v1",
            "model": "gpt-4o",
            "prices": {"input": 1, "output": 1},
        }
    }
    with application(writer, plan=plan(agents={"clerk": Clerk, "helper": Helper}, models=models)) as app:
        platform = app.platform
        turn = platform.as_user("ada", app="shop").chat.send("Refund B2.", agent="shop.helper")["turn"]
        ids = [platform.send("shop.clerk/a", {"order": "A1"}, "settle"), turn]
        for id in ids:  # This state follows more stalls than a message has attempts.
            assert app.wait_for(id, "scheduled")["failures"] == 0
        until(lambda: platform.status()["backlog"][0].get("outages") == {"bank": 2})
        shown = lambda: CliRunner().invoke(command_line, ["status"], obj=Session(home=platform.home)).output  # noqa: E731
        until(lambda: "outage   bank holds up" in shown())
        is_back.set()
        assert ["".join(app.wait_for(id)["answer"]) for id in ids] == ["receipt", "It is refunded."]
        assert (sorted(paid), len(writer.requests)) == (["A1", "B2"], 2)
        assert not any("outages" in row for row in platform.status()["backlog"])


def test_durable_code_reacts_to_an_outage_only_if_it_asks_to():
    with application(plan=plan()) as app:
        waits, turns = (
            app.platform.send(f"shop.clerk/{order}", {"order": order, "handles": order == "B2"}, "guarded")
            for order in ("A1", "B2")
        )
        assert app.platform.wait(turns) == "declined"
        assert (app.wait_for(waits, "scheduled")["failures"], paid) == (0, ["released B2"])
        is_back.set()
        assert (app.platform.wait(waits), paid) == ("receipt", ["released B2", "A1", "released A1"])


def test_work_that_was_cancelled_while_it_waited_keeps_its_agents_key_in_a_retry():
    with application(plan=plan()) as app:
        platform = app.platform
        app.wait_for(id := platform.send("shop.clerk/A1", {}, "by_key"), "scheduled")
        platform.cancel_message(id)
        until(lambda: platform.message(id).get("clean_up", {}).get("state") == "done")
        is_back.set()
        assert platform.wait(platform.retry_message(id)["message"]) == "receipt"
    assert paid == ["held A1", "A1"]


def test_a_payment_that_a_look_up_finds_stays_in_its_sum():
    total = {"of": "args.usd", "by": "project"}
    cap = {"name": "cap", "capability": "wire", "total": total, "when": "total > 15", "then": "deny"}
    with application(plan=plan(rules=[cap])) as app:
        first, second = ({"order": order, "usd": 10} for order in ("A1", "B2"))
        assert app.platform.wait(app.platform.send("shop.clerk/a", first, "wire")) == "found"
        with pytest.raises(Denied):
            app.platform.wait(app.platform.send("shop.clerk/a", second, "wire"))
    assert paid == ["A1"]


def test_a_tool_server_that_refuses_the_connection_has_an_outage():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        tools = {"stock": {"url": f"http://127.0.0.1:{closed.getsockname()[1]}/mcp", "allow": ["count"]}}
        with application(plan=plan(tools=tools)) as app:
            id = app.platform.send("shop.clerk/a", {}, "look")
            until(lambda: app.platform.message(id)["error"])
            assert app.platform.message(id)["failures"] == 0
            until(lambda: app.platform.status()["backlog"][0].get("outages") == {"stock": 1})


def test_a_thread_that_outlasts_its_platform_keeps_its_doubt_from_being_freed(tmp_path, monkeypatch):
    monkeypatch.setattr("aip.actors.launch.embedded.DRAIN_S", 0.0)
    with aip.embed(plan(), home=tmp_path) as platform:
        id = platform.send("shop.clerk/a", {}, "slow")
        is_reached.wait()
    with aip.embed(plan(), home=tmp_path) as platform:
        doubt = until(lambda: platform.approvals(kinds=["doubt"]))[0]["id"]
        (lock,) = tmp_path.rglob("effect-*.lock")  # A holder in another process sees only this.
        assert left_effects.is_locked(lock)
        with pytest.raises(UsageError, match="still running"):
            platform.resolve_effect(doubt, False)
        is_back.set()
        until(lambda: not lock.exists())
        platform.resolve_effect(doubt, False)
        platform.wait(id)


@pytest.mark.parametrize("arguments", [{"service": ""}, {"service": "bank", "retry_after_s": "soon"}])
def test_an_outage_needs_a_name_and_a_number_of_seconds(arguments):
    with pytest.raises(UsageError, match="expected"):
        aip.Outage(**arguments)
