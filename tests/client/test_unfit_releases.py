"""Clean-ups, compensations and messages that a release has stopped go on under a release that fits (W13, R6, R14)."""

import ast

import pytest
from embedded_workers import PLAN, release, start, until, write  # noqa: F401 - `start` is a fixture

# ruff: noqa: F811 - the tests' parameter `start` is the imported fixture

DESK = """
import asyncio
import aip
from edition import NAME
from pydantic import create_model

def book(*words):
    with open("../ledger", "a") as ledger:
        print(*words, file=ledger)

def count(state):
    setattr(state, NAME, getattr(state, NAME) + 1)

async def refund(self, id: str) -> None:
    book("refund", id)

refund.__name__ = f"refund_{NAME}"

class Base(aip.Agent):
    State = create_model("State", **{NAME: (int, 0)})

    @aip.capability(durable=True)
    async def order(self, id: str, ctx: aip.Context) -> None:
        await ctx.effect(NAME, book, "hold", id)
        try:
            await ctx.wait_for_event("go")
            await ctx.effect("pay", book, "pay", id)
        except asyncio.CancelledError:
            await ctx.effect("free", book, "free", id)
            raise

    @aip.capability(durable=True)
    async def relay(self, id: str, ctx: aip.Context) -> None:
        await ctx.call("help.desk/inner", "order", {"id": id})

    @aip.capability(durable=True)
    async def pay(self, id: str, ctx: aip.Context) -> None:
        await ctx.update(count)
        await ctx.effect("pay", book, "pay", id)

Desk = type("Desk", (Base,), {refund.__name__: aip.capability(effect=True)(refund), "__module__": __name__})
"""
SAGA = """
tasks:
  pay: {agent: desk, capability: pay, with: {id: A}, compensate: {capability: refund_old, with: {id: A}}}
  order: {agent: desk, capability: order, with: {id: B}, needs: [pay]}
"""


class Shop:
    """An application whose editions differ in the names of an effect, a capability and a field of the state."""

    def __init__(self, folder, start):
        self.folder, self._start, self._worker = write(release(folder, "old"), {"desk.py": DESK}), start, None

    def deploy(self, edition):
        if self._worker:
            self._worker.stop()
        self._worker = self._start(write(self.folder, {"edition.py": f"NAME = {edition!r}"}))

    def __getattr__(self, method):
        def call(*args, **options):
            answer = self._worker.ask(f"[platform.{method}(*{args!r}, **{options!r})]")
            return ast.literal_eval(answer)[0] if answer.startswith("[") else answer

        return call

    @property
    def ledger(self):
        return (self.folder.parent / "ledger").read_text().splitlines()

    def sent(self, capability, id, state):
        message = self.send("help.desk/a", {"id": id}, capability)
        until(lambda: self.message(message)["state"] == state)
        return message

    def cancelled(self, run=""):
        self.cancel(run := run or self.runs()[0]["run"])
        until(lambda: self.run(run)["state"] == "cancelled")


@pytest.fixture
def shop(tmp_path, start):
    return Shop(tmp_path / "app", start)


@pytest.mark.parametrize("capability", ["order", "relay"])
def test_a_diverged_clean_up_runs_in_a_later_run_of_its_service(shop, capability):
    shop.deploy("old")
    message = shop.sent(capability, "A", "scheduled")
    shop.deploy("new")
    shop.cancelled()
    assert shop.message(message)["clean_up"]["code"] == "steps.diverged"

    shop.deploy("old")
    until(lambda: shop.message(message)["clean_up"]["state"] != "failed")
    shop.send_event("go")
    until(lambda: shop.message(message)["clean_up"]["state"] in ("done", "failed", "refused"))
    assert shop.ledger == ["hold A", "free A"], shop.failed_messages()
    assert not shop.stranded_work()
    again = shop.retry_message(message)["message"]
    shop.send_event("go")
    until(lambda: shop.message(again)["ended_at"])
    assert shop.ledger == ["hold A", "free A"], "the order is not paid once its hold is freed"
    assert "--fresh" in shop.message(again)["error"]["hint"]


def test_a_message_that_meets_an_unfit_state_goes_on_under_a_release_that_fits(shop):
    shop.deploy("old")
    shop.sent("pay", "A", "done")
    shop.cancelled()
    shop.deploy("new")  # This is the first release of the service's second run.
    assert shop.message(shop.sent("pay", "B", "failed"))["error"]["code"] == "steps.diverged"

    shop.deploy("old")
    until(lambda: shop.ledger == ["pay A", "pay B"])
    assert not shop.failed_messages()


def test_a_cancelled_run_is_undone_by_retries_under_a_release_that_fits(shop):
    write(shop.folder, {"plan.yaml": PLAN + SAGA})
    shop.deploy("old")
    run = shop.submit("plan.yaml", {})
    until(lambda: shop.run(run).get("wakes_at_s"))
    write(shop.folder, {"plan.yaml": PLAN + SAGA.replace("old", "new")})
    shop.deploy("new")
    until(lambda: "desk.refund_old is gone" in shop._worker.log)
    shop.cancelled(run)
    assert until(shop.stranded_work)[0]["not_undone"] == ["order", "pay"]

    write(shop.folder, {"plan.yaml": PLAN + SAGA})
    shop.deploy("old")
    refusal = shop.retry(run, "pay")
    assert "has not succeeded" in refusal
    assert refusal.endswith(f"`aip retry {run}/pay.compensate`)")
    for task in "order.clean-up", "pay.compensate":
        shop.retry(run, task)
        until(lambda: shop.run(run)["state"] == "cancelled")
    assert shop.ledger == ["pay A", "hold B", "free B", "refund A"]
    until(lambda: not shop.stranded_work())
