"""Rules 3 and 4 in all three frameworks: recorded fields, services, kept fields, and tools that raise."""

from __future__ import annotations

import asyncio
import pickle
import random
import threading
import warnings
from dataclasses import dataclass, field

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.tools import ToolRuntime
from langgraph.func import entrypoint, task
from langgraph.runtime import get_runtime
from vendor_kit import running, vendors

import aip
from aip.adapters.pydantic_ai import agent_of
from aip.errors import AIPError, EffectInDoubt, UsageError
from aip.orchestration.stored_runs.transcript_view import view
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.runtime.turns import context_data
from aip.runtime.turns.object_forms import tree_of, value_of
from aip.testing import LostChange, ScriptedModel, configured, platform, play, tool_call

ledger: list = []


@pytest.fixture(autouse=True)
def vendor(monkeypatch):
    ledger.clear()
    with vendors(monkeypatch):
        yield


@dataclass
class Cart:
    usd: int = 100
    items: list[str] = field(default_factory=list)


@dataclass
class Deps:
    cart: Cart
    lock: aip.Service[threading.Lock] = field(default_factory=threading.Lock)


async def coupon(deps, usd):
    total = deps.cart.usd
    await asyncio.sleep(0.01)  # Tools that ran together would lose one of their changes here.
    deps.cart.usd = total - usd
    return "applied"


async def charge(deps, usd):
    ledger.append(deps.cart.usd)
    return "charged"


async def refund(deps, usd):
    ledger.append(usd)
    raise ValueError("the mail has bounced")


def tools_of(annotation, deps_of):
    def tool(function):
        async def use(runtime, usd: int = 0) -> str:
            """Do it."""
            return await function(deps_of(runtime), usd)

        use.__name__, use.__annotations__ = (
            function.__name__,
            {"runtime": annotation, "usd": int, "return": str},
        )
        return use

    return [tool(function) for function in (coupon, charge, refund)]


async def with_pydantic(deps):
    tools = tools_of(pydantic_ai.RunContext[object], lambda runtime: runtime.deps)
    return (await pydantic_ai.Agent("openai:gpt-4o", tools=tools).run("Go.", deps=deps)).output


async def with_openai(deps):
    tools = map(
        agents.function_tool, tools_of(agents.RunContextWrapper[object], lambda runtime: runtime.context)
    )
    agent = agents.Agent(name="shop", model="gpt-4o", tools=list(tools))
    return (await agents.Runner.run(agent, "Go.", context=deps)).final_output


async def with_langchain(deps):
    graph = create_agent("openai:gpt-4o", tools_of(ToolRuntime[object], lambda runtime: runtime.context))
    return (await graph.ainvoke({"messages": [("user", "Go.")]}, context=deps))["messages"][-1].text


frameworks = pytest.mark.parametrize("run", [with_pydantic, with_openai, with_langchain])


def shop(program, tmp_path, *script, **options):
    (tmp_path / "rules.yaml").write_text(
        "rules: [{capability: charge, then: approval}]\nuntrusted: {trusted: [app.*]}"
    )
    model = ScriptedModel("writer", *script, serves=["*"])
    options = {"policy": tmp_path, "approver": lambda _: True} | options
    return platform(running(program), model, **options)


@pytest.mark.parametrize(
    "run",
    [with_pydantic, *(pytest.param(run, marks=pytest.mark.nightly) for run in (with_openai, with_langchain))],
)
async def test_tools_run_in_turn_and_a_replay_restores_their_fields_in_place(run, tmp_path):
    async def program(ctx):
        await run(Deps(cart := Cart()))
        return cart.usd

    coupons = [tool_call("coupon", usd=10), tool_call("coupon", usd=20)]
    async with shop(program, tmp_path, coupons, tool_call("charge"), "Over.") as p:
        with warnings.catch_warnings(action="error", category=LostChange):
            assert await p.check_replay("app/a", "durable", world=ledger) == 70
    assert ledger == [70]
    assert len(p.approvals) == 1


@pytest.mark.nightly
@frameworks
async def test_tools_keep_the_order_of_the_model_while_the_first_waits_for_its_approval(run, tmp_path):
    calls = [tool_call("charge"), tool_call("coupon", usd=30)]
    async with shop(lambda ctx: run(Deps(Cart())), tmp_path, calls, "Over.") as p:
        assert await p.check_replay("app/a", "durable", world=ledger) == "Over."
    assert ledger == [100]


async def test_the_tasks_within_a_node_do_not_wait_for_that_node(tmp_path):
    @task
    async def discount(usd):
        return await coupon(get_runtime().context, usd)

    @entrypoint()
    async def flow(amounts):
        return await asyncio.gather(*map(discount, amounts))

    async def program(ctx):
        await flow.ainvoke([10, 20], context=(deps := Deps(Cart())))
        await ctx.sleep("1d")
        return deps.cart.usd

    async with shop(program, tmp_path, skip_time=True) as p:
        assert await p.call("app/a", "durable", timeout_s=120) == 70


@dataclass
class Catalogue:
    products: object


@pytest.mark.matrix
@frameworks
@pytest.mark.parametrize(
    ("products", "said"),
    [(threading.Lock, "Catalogue.products"), (lambda: [f"product {n}" for n in range(40_000)], "256 KiB")],
    ids=["client", "large"],
)
async def test_a_field_that_cannot_be_recorded_is_refused_before_the_model_is_asked(
    run, products, said, tmp_path
):
    async with shop(lambda ctx: run(Catalogue(products())), tmp_path) as p:
        with pytest.raises(UsageError, match=said) as refusal:
            await p.call("app/a", "durable")
    assert "aip.Service" in refusal.value.hint


async def test_a_field_that_two_turns_share_stops_the_second_and_is_not_in_its_transcript(tmp_path):
    hidden = asyncio.Future()  # The search for lasting objects does not look into it.
    hidden.set_result(Cart(items=["Bob's diagnosis"]))
    async with shop(
        lambda ctx: with_pydantic(Deps(hidden.result())), tmp_path, *[tool_call("coupon", usd=1), "Over."] * 2
    ) as p:
        await p.call("app/bob", "durable")
        with pytest.raises(StepsDiverged, match=r"Deps\.cart is shared with other turns"):
            await p.call("app/ada", "durable")
        (hers,) = (log for log in p.steps.table.logs.values() if log.work.agent == "app/ada")
    assert b"diagnosis" not in pickle.dumps(hers)


@frameworks
async def test_a_tool_that_has_raised_is_not_repeated(run, tmp_path):
    async def program(ctx):
        for _ in range(2):
            try:
                await run(Deps(Cart()))
            except ValueError:
                await ctx.sleep("1h")

    def model(request):
        return "Sorry." if request["messages"][-1]["role"] == "tool" else tool_call("refund", usd=70)

    async with shop(program, tmp_path, *[model] * 4, skip_time=True) as p:
        await p.call("app/a", "durable")
    assert ledger == [70]


@pytest.mark.parametrize(("listed", "paid"), [(None, [70]), (["refund"], [70, 70])])
async def test_a_retry_leaves_a_tool_that_raised_in_doubt_unless_it_is_repeatable(listed, paid, tmp_path):
    script, fields = [tool_call("refund", usd=70)] * 2, {"idempotency_key": "work"}
    async with shop(lambda ctx: with_pydantic(None), tmp_path, *script, repeat_framework_tools=listed) as p:
        with pytest.raises(AIPError, match="bounced") as first:
            await p.call("app/a", "durable", fields=fields)
        with pytest.raises(AIPError) as second:
            await p.call("app/a", "durable", fields=fields)
    assert ledger == paid
    assert first.value.retryable is bool(listed)
    assert isinstance(second.value, EffectInDoubt) is not bool(listed)


async def test_check_replay_warns_of_a_change_outside_the_context_and_the_world(tmp_path):
    script = tool_call("charge"), "Over."
    async with shop(lambda ctx: with_pydantic(Deps(Cart())), tmp_path, *script) as p:
        with pytest.warns(LostChange, match="tool charge changes the global variable ledger"):
            await p.check_replay("app/a", "durable")


async def test_check_replay_accepts_a_tool_that_would_be_held_in_doubt(tmp_path):
    async def research() -> str:
        return (await pydantic_ai.Agent("openai:gpt-4o").run("Look it up.")).output

    async def program(ctx):
        return (await pydantic_ai.Agent("openai:gpt-4o", tools=[research]).run("Go.")).output

    async with shop(program, tmp_path, tool_call("research"), "Found.", "Over.") as p:
        assert await p.check_replay("app/a", "durable") == "Over."


async def test_a_saved_transcript_is_played_under_its_own_version(tmp_path):
    async def program(ctx):
        await with_pydantic(Deps(cart := Cart()))
        return cart.usd

    async with shop(program, tmp_path, tool_call("coupon", usd=30), "Over.") as p:
        await p.call("app/a", "durable")
        (log,) = p.steps.table.logs.values()
    assert await play(running(program), view(log, whole=True)) == 70


@dataclass
class Chat:
    cart: aip.Kept[Cart] = field(default_factory=Cart)
    visits: int = 0


async def add(ctx: pydantic_ai.RunContext[Chat]) -> str:
    ctx.deps.cart.usd -= 10
    ctx.deps.visits += 1
    ledger.append((ctx.deps.cart.usd, ctx.deps.visits))
    return "added"


async def test_only_kept_fields_persist():
    agent = pydantic_ai.Agent(deps_type=Chat, tools=[add])
    address, table = f"shop/{conversation_key('user:test', 'one')}", None
    for _ in range(3):
        kind = configured(agent_of(agent, context=lambda ctx: Chat()), "shop")
        async with platform(kind, ScriptedModel("writer", tool_call("add"), "Done.")) as p:
            p.checkpoints.table = table = table or p.checkpoints.table
            fields = {"idempotency_key": f"turn {len(ledger)}"}
            await p.call(address, "ask_stream", prompt="Add.", history=[], fields=fields)
    assert ledger == [(90, 1), (80, 1), (70, 1)]


async def test_a_kept_field_is_refused_where_nothing_would_keep_it(tmp_path):
    async with shop(lambda ctx: with_pydantic(Chat()), tmp_path) as p:
        with pytest.raises(UsageError, match="has no chat to keep them for"):
            await p.call("app/a", "durable")


def generated(rng, depth=0):
    kind = rng.choice(["int", "text", "set"] + ["list", "map", "cart", "tuple"] * (depth < 3))
    inner = (
        [generated(rng, depth + 1) for _ in range(rng.randrange(3))]
        if kind in ("list", "map", "tuple")
        else []
    )
    plain = {
        "int": rng.randrange(9),
        "text": rng.choice("abc"),
        "set": {rng.randrange(3)},
        "cart": Cart(rng.randrange(9)),
    }
    return plain.get(
        kind, {"list": inner, "map": dict(zip("abc", inner, strict=False)), "tuple": tuple(inner)}.get(kind)
    )


def change(rng, value):
    parts = (
        list(value.values())
        if isinstance(value, dict)
        else list(value)
        if isinstance(value, list | tuple)
        else []
    )
    if parts and rng.random() < 0.6:
        change(rng, rng.choice(parts))
    elif isinstance(value, dict):
        value.pop(key := rng.choice("abcd"), None)
        value |= {key: generated(rng, 2)} if rng.random() < 0.7 else {}
    elif isinstance(value, list):
        value[rng.randrange(3) :] = [generated(rng, 2)]
    elif isinstance(value, set):
        value ^= {rng.randrange(3)}
    elif isinstance(value, Cart):
        value.items.append("lamp")


def test_a_restored_field_equals_the_changed_one_whatever_the_new_context_had():
    for seed in range(1_000):
        rng = random.Random(seed)
        first = {"field": generated(rng)}
        again = {
            "field": generated(random.Random(seed + seed % 2))
        }  # Each other one is built with other data.
        before = context_data.picture(first, "", first)
        for _ in range(rng.randrange(1, 4)):
            change(rng, first)
        in_place = context_data.in_place(before, context_data.picture(first, "", first))
        assert context_data.merged(again, value_of(tree_of([first]))[0], in_place) is again
        assert again == first, seed
