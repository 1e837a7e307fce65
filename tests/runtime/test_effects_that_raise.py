"""E12: an effect that raises stays in its sums and has used its approval, unless it has certainly changed nothing."""

import pytest

import aip
from aip.errors import AgentFailed, ApprovalDenied, Denied
from aip.testing import ScriptedModel, configured, platform, tool_call

DAILY = "rules: [{name: daily, capability: refund, total: {of: args.usd, by: project, per: day}, when: total > 500, then: deny}]"
OPERATOR = aip.Approval("role:operator")
ORDER = {"idempotency_key": "order-17"}
paid: list[int] = []


@pytest.fixture(autouse=True)
def _empty_ledger():
    paid.clear()


@pytest.fixture(scope="module")
def daily(tmp_path_factory):
    (path := tmp_path_factory.mktemp("rules") / "rules.yaml").write_text(DAILY)
    return path


def pay(usd: int, ending: str) -> str:
    if ending == "declined":
        raise aip.EffectFailed("the card is declined")
    paid.append(usd)
    if ending == "mail":
        raise KeyError("no address")
    return "receipt"


def shop(form: str, approval: aip.Approval | None, endings: list[str]):
    """A shop whose refund ends in each of these ways in turn."""
    left = iter(endings)

    class Whole(aip.Agent):
        @aip.capability(effect=True, approval=approval)
        async def refund(self, usd: int) -> str:
            return pay(usd, next(left))

    class Blocking(aip.Agent):
        @aip.capability(effect=True, approval=approval)
        def refund(self, usd: int) -> str:
            return pay(usd, next(left))

    def pay_next(usd: int) -> str:
        return pay(usd, next(left))

    class Within(aip.Agent):
        @aip.capability(durable=form == "durable", approval=approval)
        async def refund(self, usd: int, ctx: aip.Context) -> str:
            return await ctx.effect("pay", pay_next, usd)

    return configured({"whole": Whole, "blocking": Blocking}.get(form, Within), "shop")


async def outcomes(p, count: int) -> list[str]:
    """Repeat one call under its key, as the broker does after a failure."""
    ended = []
    for _ in range(count):
        try:
            ended.append(await p.call("shop/a", "refund", usd=200, fields=dict(ORDER)))
        except aip.AIPError as error:
            ended.append(error.code)
    return ended


@pytest.mark.parametrize("form", ["whole", "blocking", "durable", "plain"])
async def test_a_try_that_raises_counts_in_the_sum_and_is_not_repeated(form, daily):
    async with platform(shop(form, None, ["mail"]), policy=daily) as p:
        assert await outcomes(p, 2) == ["agent.failed", "effect.in_doubt"]
        with pytest.raises(Denied):
            await p.call("shop/a", "refund", usd=400)
    assert paid == [200]


@pytest.mark.parametrize("form", ["whole", "blocking", "durable"])
async def test_a_try_that_has_changed_nothing_counts_in_no_sum(form, daily):
    async with platform(shop(form, None, ["declined"] * 3 + ["fine"]), policy=daily) as p:
        assert (await outcomes(p, 4))[-1] == "receipt"
    assert paid == [200]


@pytest.mark.parametrize("form", ["whole", "blocking", "durable", "plain"])
async def test_a_further_try_needs_its_own_approval_and_the_approver_reads_why(form):
    def approver(asked):
        return "An earlier try raised an exception" not in asked.question

    async with platform(shop(form, OPERATOR, ["mail", "fine"]), approver=approver) as p:
        assert await outcomes(p, 2) == ["agent.failed", "refused.denied.approval"]
    assert paid == [200]


@pytest.mark.parametrize("is_durable", [True, False])
async def test_a_retry_loop_asks_once_if_its_tries_have_changed_nothing(is_durable):
    left = iter(["declined", "declined", "fine"])

    def pay_next(usd):
        return pay(usd, next(left))

    class Shop(aip.Agent):
        @aip.capability(durable=is_durable, approval=OPERATOR)
        async def refund(self, usd: int, ctx: aip.Context) -> str:
            while True:
                try:
                    return await ctx.effect("pay", pay_next, usd)
                except aip.EffectFailed:
                    pass

    async with platform(Shop, approver=lambda _: True) as p:
        assert await p.call("shop/a", "refund", usd=200) == "receipt"
    assert (len(p.approvals), len(paid)) == (1, 1)


async def test_an_idempotent_effect_is_retried_under_its_first_approval():
    left = iter(["mail", "fine"])

    def pay_next(usd):
        return pay(usd, next(left))

    class Shop(aip.Agent):
        @aip.capability(durable=True, approval=OPERATOR)
        async def refund(self, usd: int, ctx: aip.Context) -> str:
            while True:
                try:
                    return await ctx.effect("pay", pay_next, usd, idempotent=True)
                except KeyError:
                    pass

    async with platform(Shop, approver=lambda _: True) as p:
        assert await p.call("shop/a", "refund", usd=200) == "receipt"
    assert len(p.approvals) == 1


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True)
    async def refund(self, usd: int) -> str:
        """Pay money back."""
        return pay(usd, "mail")


async def test_model_that_varies_arguments_stays_within_the_sum_and_creates_no_doubt(daily):
    model = ScriptedModel("writer", *(tool_call("refund", usd=usd) for usd in (400, 399, 398)), "Sorry.")
    async with platform(Support, model, policy=daily) as p:
        assert await p.call("support/a", "ask", prompt="Refund me.") == "Sorry."
        assert not p.checkpoints.table.doubts
        assert [entry[2]["may_have_acted"] for entry in p.audit.entries if entry[0] == "effect.failed"] == [
            True
        ]
    assert paid == [400]


@pytest.mark.parametrize("inner", ["function", "connector"])
async def test_inner_effects_failure_does_not_clear_the_outer_effect(inner, daily):
    def mail(*_):
        raise aip.EffectFailed("the mailbox is full")

    class Shop(aip.Agent):
        @aip.capability(effect=True)
        async def refund(self, usd: int, ctx: aip.Context) -> None:
            paid.append(usd)
            await ctx.effect("mail", mail if inner == "function" else {"to": "ada"})

    async with platform(Shop, policy=daily, effects={"mail": mail}) as p:
        with pytest.raises(aip.EffectFailed):
            await p.call("shop/a", "refund", usd=400)
        with pytest.raises(Denied):
            await p.call("shop/a", "refund", usd=400)
    assert paid == [400]


async def test_the_tool_of_a_framework_that_raises_has_used_its_approval():
    from pydantic_ai import Agent, Tool

    from aip.adapters.pydantic_ai import agent_of

    def refund(usd: int) -> str:
        return pay(usd, "mail")

    desk = configured(agent_of(Agent(tools=[Tool(refund, requires_approval=True)])), "desk")
    model = ScriptedModel("writer", tool_call("refund", usd=400), "Sorry.", "Sorry.")
    async with platform(desk, model, approver=lambda asked: "earlier try" not in asked.question) as p:
        with pytest.raises(AgentFailed):
            await p.call("desk/a", "ask", prompt="Refund me.", fields=dict(ORDER))
        assert await p.call("desk/a", "ask", prompt="Refund me.", fields=dict(ORDER)) == "Sorry."
    assert paid == [400]


async def test_a_corrected_call_is_asked_for_again_with_its_corrected_arguments():
    def approver(asked):
        return False if "earlier try" in asked.question else {"usd": 50}

    async with platform(shop("whole", OPERATOR, ["mail"]), approver=approver) as p:
        work = aip.testing.local_platform.Work(
            p, aip.testing.local_platform.CREDENTIALS, "shop/a", "refund", {"usd": 200}, None, {}, False
        )
        with pytest.raises(AgentFailed):
            await work.finish()
        with pytest.raises(ApprovalDenied):
            await work.finish()
    assert (paid, p.approvals[-1].arguments) == ([50], {"usd": 50})
