"""An end user's model learns only that its tool's key is taken, and the conversation goes on (E2, E15)."""

import re
import threading

import pytest
from test_exact_values import until

import aip
from aip.runtime.turns import once
from aip.testing import ScriptedModel, application, tool_call

PAID: list[str] = []
IS_PACKING, IS_PACKED = threading.Event(), threading.Event()
STAFF = aip.Approval("role:approver")


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, once_per="order")
    def refund(self, order: str, ctx: aip.Context) -> str:
        """Pay an order back."""
        if ctx.principal.id_in("shop") != "ada":
            raise aip.EffectFailed(f"the customer has no order {order}")
        PAID.append(order)
        return "the parcel is collected at 1 Elm Road"

    @aip.capability(durable=True, once_per="order", approval=STAFF)
    async def replace(self, order: str, ctx: aip.Context) -> str:
        """Send an order again."""
        await ctx.effect("ship", PAID.append, order)
        return "shipped"

    @aip.capability(effect=True, once_per="order")
    def pack(self, order: str) -> str:
        """Pack an order."""
        IS_PACKING.set()
        IS_PACKED.wait(60)
        return "packed"


def repeat_or_call(request: dict) -> object:
    """Call a tool for each of the orders in `TOOL ORDER…`, and otherwise repeat the last message."""
    last = request["messages"][-1]
    tool, *orders = last["content"].split()
    return (
        [tool_call(tool, order=order) for order in orders]
        if last["role"] == "user" and orders
        else last["content"]
    )


@pytest.fixture(scope="module")
def platform():
    plan = {
        "apiVersion": "aip/v3",
        "metadata": {"name": "shop"},
        "models": {"writer": {"base_url": "http://127.0.0.1:9/v1", "model": "never-called"}},
        "agents": {"support": Support},
    }
    with application(ScriptedModel("writer", *[repeat_or_call] * 100), plan=plan) as app:
        yield app.platform


class Chat:
    def __init__(self, platform, user: str) -> None:
        self._platform, self._chat = platform, platform.as_user(user, app="shop").chat
        self._where = {"agent": "shop.support"}

    def send(self, text: str) -> str:
        turn = self._chat.send(text, **self._where)
        self._where = {"conversation": turn["conversation"]}
        return turn["turn"]

    def answer(self, turn: str) -> str:
        until(lambda: self._platform.message(turn)["state"] == "done")
        *_, end = self._chat.events(self._where["conversation"], turn)
        return end["answer"]

    def ask(self, text: str) -> str:
        return self.answer(self.send(text))


def decide(platform, *verdict: object, **more: object) -> None:
    staff = platform.as_user("manager", app="shop", role="approver")
    (row,) = until(staff.approvals)
    staff.decide_approval(row["id"], *verdict, **more)


def test_a_receipt_goes_only_to_its_own_person(platform):
    ada, bob = Chat(platform, "ada"), Chat(platform, "bob")
    assert "has no order" in bob.ask("refund A1")
    assert "Elm Road" in ada.ask("refund A1")
    assert (
        bob.ask("refund A1") == "refused: support.refund happens once for A1: an earlier request has done it"
    )
    assert "Elm Road" in Chat(platform, "ada").ask("refund A1")
    assert PAID.count("A1") == 1


def test_asking_again_for_a_request_that_waits_does_not_block_the_conversation(platform):
    ada = Chat(platform, "ada")
    first = ada.send("replace A2")
    until(platform.approvals)
    assert "waits for an approval" in (again := ada.ask("replace A2"))
    assert not re.search(r"m-0|\d\d:\d\d|aip ", again)
    assert ada.ask("hello") == "hello"
    decide(platform)
    assert (ada.answer(first), ada.ask("replace A2"), PAID.count("A2")) == ("shipped", "shipped", 1)


def test_two_equal_calls_in_one_answer_do_not_block_it_either(platform):
    ada = Chat(platform, "ada")
    first = ada.send("replace A3 A3")
    until(platform.approvals)
    assert ada.ask("hello") == "hello"
    decide(platform)
    ada.answer(first)
    assert PAID.count("A3") == 1


def test_the_model_is_not_told_who_has_denied_a_call(platform):
    turn = (ada := Chat(platform, "ada")).send("replace A4")
    decide(platform, False, comment="it has arrived")
    assert ada.answer(turn) == "refused: a person denied this: it has arrived"


def test_asking_again_for_a_request_that_works_for_long_does_not_block_it_either(platform, monkeypatch):
    monkeypatch.setattr(once, "AT_WORK_S_MAX", 0.1)
    first = (ada := Chat(platform, "ada")).send("pack A5")
    assert IS_PACKING.wait(60)
    try:
        turn = (again := Chat(platform, "ada")).send("pack A5")
        until(lambda: (view := platform.message(turn))["state"] == "done" or "sleep" in str(view))
    finally:
        IS_PACKED.set()
    assert "is still at work" in again.answer(turn)
    assert ada.answer(first) == again.ask("pack A5") == "packed"
