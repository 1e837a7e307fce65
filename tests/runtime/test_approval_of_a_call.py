"""W7: a capability with an approval of its own. W8: durable work that sleeps."""

import json
import time
from datetime import timedelta

import pytest

import aip
from aip.agent import manifest
from aip.errors import ApprovalDenied, ApprovalNeeded, InvalidPayload, Sleeping, UsageError, to_record
from aip.runtime.guard.approval import APPROVED, Grant, denial, label
from aip.runtime.waits import WaitRequest, approval_in
from aip.testing import platform
from aip.testing.local_platform import RUN

made: list[object] = []


class Shop(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:editor", when="usd > 50", expires="1h"))
    async def refund(self, order: str, usd: float = 99.5) -> str:
        made.append((order, usd))
        return "refunded"

    @aip.capability(approval=aip.Approval("user:ada", when="order.usd > 50"))
    async def unclear(self, order: str) -> None:
        made.append(order)

    @aip.capability(durable=True)
    async def twice(self, ctx: aip.Context) -> list[str]:
        results = []
        for key in "12":
            try:
                results.append(await ctx.call_own("refund", {"order": "A"}, idempotency_key=ctx.key(key)))
            except ApprovalDenied as denied:
                results.append(denied.message)
        return results

    @aip.capability(durable=True)
    async def remind(self, seconds: float, ctx: aip.Context) -> None:
        await ctx.step("before", lambda: made.append("before"))
        await ctx.sleep(timedelta(seconds=seconds))
        made.append("after")


@pytest.fixture
async def p():
    made.clear()
    async with platform(Shop) as running:
        yield running


def granted(*grants: tuple[WaitRequest, str]) -> dict:
    value = label(Grant(one.digest, by) for one, by in grants)
    return {"idempotency_key": "work", "labels": ((APPROVED, value),)}


async def needed(p, capability: str, fields: dict | None = None, **arguments) -> WaitRequest:
    with pytest.raises(ApprovalNeeded) as raised:
        await p.call("shop/a", capability, fields=fields or granted(), **arguments)
    return approval_in(to_record(raised.value), RUN)


@pytest.mark.parametrize("usd", [50, 12.5, "50"])
async def test_call_needs_no_approval_if_the_condition_is_false(p, usd) -> None:
    assert await p.call("shop/a", "refund", order="A", usd=usd) == "refunded"


@pytest.mark.parametrize(("given", "usd"), [({"usd": 50.01}, 50.01), ({"usd": "60"}, 60), ({}, 99.5)])
async def test_the_approver_sees_the_arguments_with_which_it_would_run(p, given: dict, usd: float) -> None:
    question = await needed(p, "refund", order="A", **given)
    assert (question.capability, question.arguments) == ("refund", {"order": "A", "usd": usd})
    assert (question.approvers, question.expires_s) == (("role:editor",), 3_600)
    assert '"order": "A"' in question.question
    assert made == []


async def test_nan_infinity_and_unevaluable_conditions_need_approval(p) -> None:
    await needed(p, "refund", order="A", usd=float("nan"))
    await needed(p, "refund", order="A", usd=float("inf"))
    assert "could not be evaluated" in (await needed(p, "unclear", order="A")).question


async def test_long_arguments_are_kept_whole_or_refused(p) -> None:
    order = "ä" * 20_000
    question = await needed(p, "refund", order=order)
    assert question.arguments["order"] == order
    assert "of which these are the first" in question.question
    with pytest.raises(InvalidPayload, match="an approver can be shown"):
        await p.call("shop/a", "refund", order=order * 10)


async def test_an_approval_covers_that_call_alone_and_counts_from_an_approver_only(p) -> None:
    question = await needed(p, "refund", order="A")
    await needed(p, "refund", granted((question, "role:editor")), order="B")
    await needed(p, "refund", granted((question, "user:mallory")), order="A")
    assert (
        await p.call("shop/a", "refund", fields=granted((question, "role:editor")), order="A") == "refunded"
    )
    assert made == [("A", 99.5)]


async def test_the_same_call_again_needs_another_approval_and_its_denial_reaches_the_work(p) -> None:
    first = await needed(p, "twice")
    second = await needed(p, "twice", granted((first, "role:editor")))
    assert first.digest != second.digest
    assert second.goes_on
    p.answers[second.digest] = denial("user:ada", "once is enough")
    results = await p.call("shop/a", "twice", fields=granted((first, "role:editor")))
    assert results == ["refunded", "user:ada denied this: once is enough"]
    assert len(made) == 1


@pytest.mark.parametrize(
    "wrong",
    [
        aip.Approval,
        lambda: aip.Approval("editor"),
        lambda: aip.Approval("role:editor", when=lambda usd: usd > 50),
        lambda: aip.Approval("role:editor", expires="soon"),
        lambda: aip.capability(approval="role:editor"),
    ],
)
def test_invalid_approval_is_refused_at_definition(wrong) -> None:
    with pytest.raises(UsageError):
        wrong()


def test_manifest_includes_the_approval() -> None:
    told = manifest(Shop)["capabilities"]["refund"]
    assert told["effect"] is True
    assert aip.Approval.from_json(told["approval"]) == Shop.capabilities["refund"].terms.approval


async def test_a_short_sleep_is_spent_in_the_turn(p) -> None:
    await p.call("shop/a", "remind", seconds=0.01)
    assert made == ["before", "after"]


async def test_a_long_sleep_ends_the_turn_and_keeps_its_time(p) -> None:
    times = set()
    for _ in range(2):
        with pytest.raises(Sleeping) as raised:
            await p.call("shop/a", "remind", seconds=86_400, fields=granted())
        times.add(raised.value.details["until_s"])
    assert len(times) == 1
    next(iter(p.cells.values())).clock = lambda: time.time() + 86_401
    await p.call("shop/a", "remind", seconds=86_400, fields=granted(), timeout_s=90_000)
    assert made == ["before", "after"]


class Employee(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def bonus(self, usd: int) -> None: ...

    @aip.capability(durable=True)
    async def pay_all(self, ctx: aip.Context) -> None:
        for name in ("ada", "bob", "ada"):
            await ctx.call(f"employee/{name}", "bonus", {"usd": 5}, idempotency_key=ctx.key("january"))


async def test_an_approval_covers_no_agent_with_another_key(tmp_path) -> None:
    agents = {name: {"use": f"{__name__}:Employee"} for name in ("boss", "employee")}
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "firm"}, "agents": agents}
    (tmp_path / "plan.yaml").write_text(json.dumps(plan))
    async with platform(plan=tmp_path / "plan.yaml", approver=lambda _: True) as p:
        await p.call("firm.boss/a", "pay_all")
        assert len(p.approvals) == 2
