"""G7, O2: a call as a method cannot bypass the terms of a capability, and the effects of one agent run one at a time."""

import asyncio
import functools
import json
import shutil
from dataclasses import dataclass

import pytest

import aip
from aip.errors import UsageError
from aip.governance.policy import rollout
from aip.testing import ScriptedModel, configured, platform, tool_call

LARGE = aip.Approval("role:operator", when="usd > 50")
paid: list[int] = []


@pytest.fixture(autouse=True)
def _empty_ledger():
    paid.clear()


@dataclass
class Receipt:
    usd: int


class Shop(aip.Agent):
    @aip.capability(effect=True, approval=LARGE)
    async def refund(self, usd: int):
        paid.append(usd)
        return Receipt(usd)

    @aip.capability(effect=True, approval=LARGE)
    def refund_now(self, usd: int) -> None:
        paid.append(usd)

    @aip.capability(approval=LARGE)
    async def statements(self, usd: int):
        yield usd

    @aip.capability
    async def cancel_order(self, usd: int, how: str, ctx: aip.Context) -> None:
        if how == "method":
            await self.refund(usd=usd)
        elif how == "class":
            await Shop.refund(self, usd)
        elif how == "effect":
            await ctx.effect("refund it", self.refund, usd)
        elif how == "task":
            await asyncio.create_task(self.refund(usd))
        elif how == "blocking":
            self.refund_now(usd)
        elif how == "thread":
            await asyncio.to_thread(self.refund_now, usd)
        elif how == "another loop":
            await asyncio.to_thread(lambda: asyncio.run(self.refund(usd)))
        elif how == "stream":
            paid.extend([part async for part in self.statements(usd)])
        else:
            await Shop().refund(usd)


@pytest.mark.parametrize(
    "how",
    ["method", "class", "effect", "task", "blocking", "thread", "another loop", "stream", "another instance"],
)
@pytest.mark.parametrize("usd", [5, 900])
async def test_a_method_call_is_refused_with_a_hint(how, usd):
    async with platform(Shop, approver=lambda _: True) as p:
        with pytest.raises(UsageError, match="is called as a method") as refused:
            await p.call("shop/a", "cancel_order", usd=usd, how=how)
    assert "ctx.call_own" in refused.value.hint
    assert paid == []


async def test_outside_of_a_turn_a_capability_is_a_plain_method():
    assert await Shop().refund(900) == Receipt(900)


async def test_an_override_keeps_the_approval_and_its_call_of_super_asks_no_second_time():
    class Branch(Shop):
        async def refund(self, usd: int):
            return await super().refund(usd + 1)

    async with platform(Branch, approver=lambda _: True) as p:
        await p.call("branch/a", "refund", usd=800)
    assert (paid, len(p.approvals)) == ([801], 1)


async def test_a_capability_that_calls_itself_is_refused():
    class Splitter(aip.Agent):
        @aip.capability(effect=True, approval=LARGE)
        async def refund(self, usd: int) -> None:
            if usd < 50:
                await self.refund(usd * 100)
            paid.append(usd)

    async with platform(Splitter, approver=lambda _: False) as p:
        with pytest.raises(UsageError, match="is called as a method"):
            await p.call("splitter/a", "refund", usd=9)
    assert paid == []


async def test_a_decorator_above_the_capability_decorator_runs_once():
    entered = []

    def logged(method):
        @functools.wraps(method)
        async def wrapper(*args, **kwargs):
            entered.append(method.__name__)
            return await method(*args, **kwargs)

        return wrapper

    class Logged(Shop):
        @logged
        @aip.capability(effect=True, approval=LARGE)
        async def refund(self, usd: int):
            paid.append(usd)

    async with platform(Logged, approver=lambda _: True) as p:
        await p.call("logged/a", "refund", usd=900)
    assert (paid, entered) == ([900], ["refund"])


async def test_a_function_among_the_tools_is_refused_when_another_tool_calls_it():
    @aip.capability(effect=True, approval=LARGE)
    async def refund(usd: int) -> None:
        paid.append(usd)

    async def cancel_order(usd: int) -> None:
        await refund(usd)

    class Support(aip.LLMAgent):
        model, tools = "writer", (refund, cancel_order)

    calls = (
        tool_call("cancel_order", usd=900),
        tool_call("cancel_order", usd=800),
        tool_call("refund", usd=800),
    )
    async with platform(
        Support,
        ScriptedModel("writer", *calls, "Done."),
        approver=lambda asked: asked.arguments["usd"] == 800,
    ) as p:
        await p.call("support/a", "ask", prompt="Cancel.")
    assert paid == [800]


async def test_a_function_that_is_an_agent_runs_after_one_approval():
    @aip.capability(effect=True, approval=LARGE)
    async def refund(usd: int) -> None:
        paid.append(usd)

    async with platform(refund, approver=lambda _: True) as p:
        await p.call("refund/a", "refund", usd=900)
    assert (paid, len(p.approvals)) == ([900], 1)


def careful_shop(is_reentrant: bool, *others: str):
    begun: list[int] = []

    class Support(aip.LLMAgent):
        model, reentrant, tools = "writer", is_reentrant, others

        @aip.capability(effect=True)
        async def refund(self, usd: int) -> str:
            if paid:
                return "refunded already"
            begun.append(usd)
            await asyncio.sleep(0.05)
            while is_reentrant and len(begun) < 2:  # On a busy machine the second refund begins late.
                await asyncio.sleep(0.001)
            paid.append(usd)
            return "refunded"

        @aip.capability
        async def cancel_order(self, usd: int, ctx: aip.Context) -> str:
            return await ctx.call_own("refund", {"usd": usd})

        @aip.capability(effect=True)
        async def refund_both(self, ctx: aip.Context) -> None:
            await asyncio.gather(*(ctx.call_own("refund", {"usd": usd}) for usd in (1, 2)))

    return configured(Support, "support")


@pytest.mark.parametrize(
    "calls",
    [
        [tool_call("refund", usd=1), tool_call("refund", usd=2)],
        [tool_call("cancel_order", usd=1), tool_call("cancel_order", usd=2)],
        [tool_call("refund_both"), tool_call("refund", usd=3)],
    ],
)
@pytest.mark.parametrize("is_reentrant", [False, True])
async def test_the_effects_of_an_agent_run_one_at_a_time_unless_it_is_reentrant(calls, is_reentrant):
    async with platform(careful_shop(is_reentrant), ScriptedModel("writer", calls, "Done.")) as p:
        await p.call("support/a", "ask", prompt="Refund me.")
    assert (len(paid) > 1) == is_reentrant


class Cart(aip.Agent):
    @aip.capability
    async def discount(self, ctx: aip.Context, percent: int = 99, again: int = 0) -> int:
        return await self.discount(ctx, again) if again else percent

    @aip.capability
    def discount_now(self, percent: int) -> int:
        return percent

    @aip.capability(cost={"credits": 1})
    async def quote(self) -> int:
        return 0

    @aip.capability
    async def coupon(self, percent: int, how: str, ctx: aip.Context) -> int:
        match how:
            case "method":
                return await self.discount(ctx, percent)
            case "thread":
                return await asyncio.to_thread(self.discount_now, percent=percent)
            case "another instance":
                return await Cart().discount(ctx, percent)
            case "default":
                return await self.discount(ctx)
            case "cost":
                return await self.quote()
        return await ctx.call_own("discount", {"percent": 1, "again": percent})


def carts(folder, **rule):
    rules = [{"capability": ["cart.discount", "cart.discount_now"], "then": "deny", **rule}]
    (policy := folder / "rules.yaml").write_text(json.dumps({"rules": rules}))
    return platform(Cart, policy=policy, approver=lambda _: True)


@pytest.mark.parametrize("how", ["method", "thread", "another instance", "recursion"])
@pytest.mark.parametrize("then", ["deny", "approval"])
async def test_a_method_call_is_refused_only_where_a_rule_would_stop_it(tmp_path, then, how):
    async with carts(tmp_path, name="generous", when="args.percent > 50", then=then) as p:
        assert await p.call("cart/a", "coupon", percent=10, how=how) == 10
        with pytest.raises(UsageError, match="called as a method, which bypasses the rule generous"):
            await p.call("cart/a", "coupon", percent=90, how=how)


@pytest.mark.parametrize(
    ("rule", "how"),
    [
        ({"when": "args.percent > 50"}, "default"),
        ({"total": {"by": "project"}, "when": "total > 9"}, "method"),
        ({"capability": "cart.quote", "when": "size(earlier.discount) > 0"}, "method"),
    ],
)
async def test_a_method_call_cannot_pass_a_default_a_sum_or_the_memory_of_a_rule(tmp_path, rule, how):
    async with carts(tmp_path, **rule) as p:
        with pytest.raises(UsageError, match="called as a method, which bypasses the rule"):
            await p.call("cart/a", "coupon", percent=10, how=how)


DISCOUNTS = {"kinds": ["call"], "types": ["*"], "capabilities": ["discount", "discount_now"]}
ASKS = {"approvers": ["role:operator"], "question": "May it?", "expires": "1h", "scope": "once"}
OWN_REGO = """
denials contains {"rule": "own.discount", "text": "no discounts"} if startswith(input.capability, "discount")
"""


@pytest.fixture(scope="module", params=["approval", "label", "rego"])
def policy(request, tmp_path_factory):
    """The shipped policy, with a limit on discounts that is no rule."""
    folder = shutil.copytree(rollout.shipped(), tmp_path_factory.mktemp("policy") / "own")
    data = json.loads((folder / "data.json").read_text())
    config, rates = data["aip"]["config"], folder / "aip" / "rates.rego"
    if request.param == "approval":
        config["approvals"].append(DISCOUNTS | ASKS)
    elif request.param == "label":
        config["catalogue"].append(
            config["catalogue"][0] | {"types": ["*"], "capabilities": DISCOUNTS["capabilities"]}
        )
    else:
        rates.write_text(rates.read_text() + OWN_REGO)
    (folder / "data.json").write_text(json.dumps(data))
    return folder


@pytest.mark.parametrize("how", ["method", "thread", "another instance"])
async def test_a_method_call_is_refused_only_where_the_policy_limits_it(policy, how):
    async with platform(Cart, policy=policy) as p:
        assert await p.call("cart/a", "coupon", percent=0, how="cost") == 0
        with pytest.raises(UsageError, match="called as a method, which bypasses the policy"):
            await p.call("cart/a", "coupon", percent=10, how=how)


async def test_the_label_of_all_answers_of_an_agent_refuses_no_method_call():
    async with platform(configured(Cart, "secrets")) as p:
        assert await p.call("secrets/a", "coupon", percent=10, how="method") == 10


async def test_a_rule_that_only_logs_refuses_no_method_call(tmp_path):
    async with carts(tmp_path, when="args.percent > 50", mode="log") as p:
        assert await p.call("cart/a", "coupon", percent=90, how="method") == 90


async def test_a_capability_with_a_cost_is_called_as_a_method_only_without_a_budget():
    async with platform(Cart) as p:
        assert await p.call("cart/a", "coupon", percent=0, how="cost") == 0
    async with platform(Cart, budget={"credits": 5}) as p:
        with pytest.raises(UsageError, match="bypasses its `cost`"):
            await p.call("cart/a", "coupon", percent=0, how="cost")
