"""E12 and G7 in a sandbox: effects that raise, and capabilities that are called as methods."""

import asyncio
import dataclasses
import random

import pytest
import pytest_asyncio
from sandbox_kit import here, needs_container

import aip.testing
from aip.actors.sandboxed import Sandboxed
from aip.compute.sandbox import Demand, inspect_sandboxed
from aip.errors import UsageError

ENTRY = "tills:Till"
AGENTS = """
import threading
from dataclasses import dataclass

from pydantic import BaseModel

import aip
from aip.models.input.model_tools import error_text


class Books(BaseModel):
    usd: int = 0

    def add(self, usd: int) -> None:
        self.usd += usd


async def collect(ctx: aip.Context, key: str) -> None:
    await ctx.effect("charge", str, key=key)
    await ctx.update(Books.add, 900)


@dataclass
class Receipt:
    usd: int


@aip.transaction("dbname=shop")
def book(db) -> None: ...


def hang() -> None:
    threading.Event().wait()


class Till(aip.Agent):
    State = Books

    @aip.capability(durable=True, slow_step_s=0.1, step_timeout_s=0.2)
    async def read(self, ctx: aip.Context) -> None:
        await ctx.effect("bank", {"usd": 11})
        await ctx.step("rate", hang)

    @aip.capability(durable=True)
    async def scan(self, size_bytes: int, ctx: aip.Context) -> int:
        return len(await ctx.step("scan", bytes, size_bytes))

    @aip.capability
    async def threads(self) -> int:
        return threading.active_count()

    @aip.capability(durable=True)
    async def collect(self, key: str, ctx: aip.Context) -> None:
        await collect(ctx, key)

    @aip.capability
    async def collect_plainly(self, key: str, ctx: aip.Context) -> None:
        await collect(ctx, key)

    @aip.capability(durable=True, once_per=("agent_key", "month"))
    async def rent(self, month: int, ctx: aip.Context, usd: int = 900) -> int:
        if usd:
            await ctx.effect("bank", {"usd": usd})
            await ctx.update(Books.add, usd)
        return (await ctx.state()).usd

    @aip.capability(
        cost={"tool_calls": 1},
        timeout_s=60,
        durable=True,
        effect=True,
        approval=aip.Approval("role:operator"),
        once_per="order",
        once_as="shop.bonus",
    )
    async def bonus(self, order: str, ctx: aip.Context) -> str:
        await ctx.effect("bank", {"usd": 7})
        return order

    @aip.capability(effect=True, may_repeat=True)
    async def ring(self) -> None: ...

    @aip.capability
    async def enter(self, ctx: aip.Context) -> None:
        await ctx.effect("book", book)

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def refund(self, usd: int, ctx: aip.Context, ending: str = "fine") -> Receipt:
        if ending == "declined":
            raise aip.EffectFailed("the card is declined")
        await ctx.effect("bank", {"usd": usd})
        if ending == "mail":
            raise KeyError("no address")
        return Receipt(usd)

    @aip.capability(durable=True)
    async def cancel_order(self, ctx: aip.Context) -> None:
        await self.refund(1, ctx)

    @aip.capability
    async def discount(self, percent: int) -> int:
        return percent

    @aip.capability
    async def coupon(self) -> int:
        return await self.discount(90)

    @aip.capability(effect=True, once_per="order")
    async def ship(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("bank", {"usd": 3})
        raise aip.EffectFailed("out of stock")

    @aip.capability
    async def ship_by_key(self, order: str, ctx: aip.Context) -> None:
        async def ship() -> None:
            await ctx.effect("bank", {"usd": 3})
            raise aip.EffectFailed("out of stock")

        await ctx.effect("deliver", ship, key=ctx.once(order))

    @aip.capability
    async def book_at(self, at: str, lasts: str, ctx: aip.Context) -> None:
        text = at + "x" * 200
        await ctx.effect("bank", {"usd": 4}, key=ctx.once(text) if lasts == "once" else ctx.key(text, across_runs=True))

    @aip.capability
    async def denial(self) -> str:
        return error_text(aip.errors.ApprovalDenied("user:eve denied this", by="user:eve"))
"""
pytestmark = pytest.mark.asyncio(loop_scope="module")
paid: list[int] = []


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def p(tmp_path_factory):
    needs_container()
    folder = tmp_path_factory.mktemp("tills")
    folder.chmod(0o755)
    (folder / "tills.py").write_text(AGENTS)
    manifests = await asyncio.to_thread(
        inspect_sandboxed, folder, [ENTRY], here(), Demand(), random.Random(1)
    )
    till = aip.testing.configured(
        Sandboxed, "till", entry=ENTRY, code_root=str(folder), manifest=manifests[ENTRY]
    )
    (policy := folder / "rules.yaml").write_text(
        "rules: [{name: generous, capability: discount, when: args.percent > 50, then: deny}]"
    )
    effects = {"bank": lambda request: paid.append(request["usd"])}
    async with aip.testing.platform(
        till, effects=effects, approver=lambda _: True, untrusted="allow", policy=policy
    ) as running:
        yield running


async def test_a_method_call_cannot_bypass_a_rule(p):
    with pytest.raises(aip.errors.UsageError, match="bypasses the rule generous"):
        await p.call("till/a", "coupon")


async def test_a_hung_step_ends_its_attempt_and_leaves_no_thread_behind(p):
    paid.clear()
    threads = await p.call("till/hung", "threads")
    for _ in range(2):
        with pytest.raises(
            aip.AIPError, match=r"the step rate of till\.read \(tills\.py:\d+\) has not returned"
        ):
            await p.call("till/hung", "read", fields={"idempotency_key": "read"})
    assert (paid, await p.call("till/hung", "threads")) == ([11], threads)


async def test_the_result_of_a_step_is_bound_by_the_size_of_a_message(p):
    with pytest.raises(aip.errors.InvalidPayload, match="exceeds the limit of 8388608"):
        await p.call("till/a", "scan", size_bytes=12 * 2**20)


async def test_a_method_call_is_refused(p):
    paid.clear()
    with pytest.raises(aip.errors.UsageError, match="refund is called as a method"):
        await p.call("till/a", "cancel_order")
    assert paid == []


@pytest.mark.parametrize(
    ("arguments", "code", "approvals"),
    [
        ({"usd": 5, "ending": "declined"}, "effect.failed", 1),
        ({"usd": "five"}, "payload.invalid", 1),
    ],
)
async def test_a_try_that_has_not_acted_keeps_its_approval(p, arguments, code, approvals):
    p.approvals.clear()
    for _ in range(2):
        with pytest.raises(aip.AIPError) as raised:
            await p.call("till/a", "refund", fields={"idempotency_key": code}, **arguments)
        assert raised.value.code == code
    assert len({asked.digest for asked in p.approvals}) == approvals


@pytest.mark.parametrize("capability", ["collect", "collect_plainly"])
async def test_the_second_work_that_books_one_effect_is_refused(p, capability):
    await p.call("till/books", capability, key=capability)
    with pytest.raises(aip.errors.UsageError, match="may be counted twice"):
        await p.call("till/books", capability, key=capability)


@pytest.mark.parametrize("lasts", ["once", "across runs"])
async def test_a_hashed_key_is_refused_if_its_time_in_utc_has_acted(p, lasts):
    paid.clear()
    await p.call("till/a", "book_at", at="2027-04-01T00:30:00+00:00", lasts=lasts)
    with pytest.raises(aip.errors.AlreadyDone, match="the same time in UTC"):
        await p.call("till/a", "book_at", at="2027-03-31T20:30:00-04:00", lasts=lasts)
    assert paid == [4]


async def test_a_transaction_is_refused(p):
    with pytest.raises(UsageError, match="does not work in a sandbox"):
        await p.call("till/a", "enter")


async def test_the_sandbox_keeps_every_term_of_a_capability(p):
    own = {"__name__": "tills"}
    exec(compile(AGENTS, "tills.py", "exec", dont_inherit=True), own)
    # `may_repeat` and `once_per` exclude each other.
    terms = {name: own["Till"].capabilities[name].terms for name in ("bonus", "ring", "read")}
    fields = {field.name for field in dataclasses.fields(terms["bonus"]) if field.compare}
    assert {key for each in terms.values() for key in each.as_json()} == fields
    described = (await p.call("till/a", "aip.describe"))["capabilities"]
    assert all(each.as_json().items() <= described[name].items() for name, each in terms.items())


async def test_work_happens_once_for_its_business_key(p):
    paid.clear()
    p.approvals.clear()
    assert await p.call("till/t1", "rent", month=1, usd=0) == 0
    for month in (1, "1", "01"):
        assert await p.call("till/t1", "rent", month=month) == 900
        assert await p.call("till/t1", "bonus", order="A") == "A"
    assert (paid, len(p.approvals)) == ([900, 7], 1)


async def test_the_model_of_an_end_user_is_not_told_who_has_denied_a_call(p):
    assert await p.as_user("ada", app="shop").call("till/a", "denial") == "refused: a person denied this"
    assert await p.call("till/a", "denial") == "refused: user:eve denied this"


@pytest.mark.parametrize("capability", ["ship", "ship_by_key"])
async def test_an_effect_that_has_acted_and_fails_keeps_its_business_key(p, capability):
    paid.clear()
    for error in aip.EffectFailed, aip.errors.AlreadyDone:
        with pytest.raises(error):
            await p.call("till/a", capability, order="A1")
    assert paid == [3]
