"""Rent that is charged once is not booked twice, and right books are not refused. tests/acts tries each road."""

import functools
import json

import pytest
from pydantic import BaseModel
from test_doubts_for_people import PLAN as CHAT_PLAN
from test_equal_requests import until

import aip
from aip.runtime.new_message import AFTER_TASKS_MAX
from aip.runtime.turns import bookings
from aip.runtime.turns.marks_and_holds import CARRIED_MAX
from aip.testing import ScriptedModel, application, tool_call

charged: list[str] = []
failing: set[str] = set()


def charge(month: str) -> str:
    if month in failing:
        failing.remove(month)
        raise aip.EffectFailed("the card is declined")
    charged.append(month)
    return "receipt"


class Books(BaseModel):
    usd: int = 0

    def add(self, usd: int) -> None:
        self.usd += usd


class Bank(aip.Agent):
    @aip.capability(effect=True)
    def debit(self, month: str) -> str:
        return charge(month)

    @aip.capability(effect=True, once_per="month")
    def debit_once(self, month: str) -> str:
        return charge(month)

    @aip.capability
    def read(self, month: str) -> str:
        return month

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    def confirm(self) -> None:
        pass


async def hand_on(ctx: aip.Context, month: str, way: str, capability: str, *steps: str) -> None:
    """Have another agent, or another capability, take steps. A `-` in a step stands for a space."""
    arguments = {"month": month, "steps": [step.replace("-", " ") for step in steps]}
    other = f"account/{len(steps[0])}-{capability}-{steps[0][:4]}"
    if way == "own":
        await ctx.call_own(capability, arguments)
    elif way in ("stream", "service", "reading", "leaving"):
        async for _ in ctx.stream("pm." * (way == "service") + other, f"{capability}_in_parts", arguments):
            if way == "reading":
                await ctx.update(Books.add, 900)
            elif way == "leaving":
                break
    elif way == "send":
        await ctx.send(other, arguments, capability)
    else:
        await ctx.call(
            other, capability, arguments, idempotency_key=f"rent-{month}" if way == "keyed" else ""
        )


async def take(ctx: aip.Context, month: str, steps: list[str]) -> None:
    key = f"rent-{month}"
    for step in steps:
        if step == "book":
            await ctx.update(Books.add, 900)
        elif step == "confirm":
            await ctx.call("bank/main", "confirm")
        elif step == "fail":
            if step in failing:
                failing.remove(step)
                raise RuntimeError("the mail has failed")
        elif step.startswith("in "):
            await hand_on(ctx, month, *step.split()[1:])
        elif step == "own":
            await ctx.call_own("debit", {"month": month}, idempotency_key=key)
        elif step == "once":
            await ctx.effect("charge", charge, month, key=ctx.once(month))
        elif step.startswith("others "):
            await ctx.effect("charge", charge, step, key=ctx.once(step))
        elif step == "per":
            await ctx.call("bank/main", "debit_once", {"month": month})
        elif "." in step:
            await ctx.call(*step.split("."), {"month": month}, idempotency_key=key)
        else:
            try:
                await ctx.effect("charge", charge, month, key=key if step == "charge" else ctx.key(month))
            except aip.EffectFailed:
                continue


class Account(Bank):
    State = Books

    @aip.capability
    async def balance(self, ctx: aip.Context) -> int:
        return (await ctx.state()).usd

    @aip.capability(durable=True)
    async def collect(self, month: str, steps: list[str], ctx: aip.Context) -> None:
        await take(ctx, month, steps)

    @aip.capability
    async def collect_plainly(self, month: str, steps: list[str], ctx: aip.Context) -> None:
        await take(ctx, month, steps)

    @aip.capability(durable=True)
    async def collect_in_parts(self, month: str, steps: list[str], ctx: aip.Context):
        yield await take(ctx, month, steps) or "taken"

    @aip.capability
    async def collect_plainly_in_parts(self, month: str, steps: list[str], ctx: aip.Context):
        yield await take(ctx, month, steps) or "taken"


PLAN = {"apiVersion": "aip/v3", "metadata": {"name": "pm"}, "agents": {"account": Account, "bank": Bank}}


@pytest.fixture
def app():
    with application(plan=PLAN) as running:
        yield running


@pytest.fixture(params=["collect", "collect_plainly"])
def collect(request, app):
    """A function that lets new work take steps for this test's month, and returns the number of refusals so far."""

    refusals = []

    def run(*steps: str, account: str = "t1", month: str = request.node.name) -> int:
        message = app.platform.send(f"pm.account/{account}", {"month": month, "steps": steps}, request.param)

        def has_ended() -> bool:
            for approval in app.platform.approvals(id=message):
                is_booking = approval["question"].startswith("This update follows")
                refusals.extend([approval["question"]] * is_booking)
                app.platform.decide_approval(approval["id"], approve=not is_booking)
            return bool(app.platform.message(message)["ended_at"])

        before = len(refusals)
        until(has_ended)
        if (error := app.platform.message(message)["error"]) and len(refusals) == before:
            assert error["message"].startswith("the update 'add' follows the effect")
            refusals.append(error["message"])
        return len(refusals)

    return run


def test_rent_that_is_charged_once_is_not_booked_twice(collect, request):
    months = [f"{request.node.name}-{number}" for number in (1, 2, 2)]
    assert [collect("charge", "book", month=month) for month in months] == [0, 0, 1]
    assert charged.count(months[1]) == 1


@pytest.mark.parametrize("act", ["charge", "own", "bank/main.debit"])
@pytest.mark.parametrize("rest", [("confirm", "book"), ("book", "confirm", "book")], ids="-".join)
def test_an_approval_neither_causes_a_refusal_nor_hides_one(collect, act, rest):
    assert [collect(act, *rest) for _ in range(2)] == [0, 1]


def test_two_agents_share_a_called_effect_but_not_their_own(collect):
    assert [collect("charge", "book", account=account) for account in "ab"] == [0, 0]
    assert [collect(f"bank/{bank}.debit", "book") for bank in "ab"] == [0, 0]
    assert collect("bank/a.debit", "book", account="b") == 1


KINDS = ("collect", "collect_plainly")
WAYS = [f"in {way} {capability}" for way in ("call", "own", "stream") for capability in KINDS]
CHARGES = [
    "charge",
    "once",
    "per",
    "bank/main.debit",
    "in keyed collect plain",
    "in keyed collect_plainly plain",
]
CHARGES += [f"{way} {act}" for way in WAYS for act in ("charge", "once", "per", "in-call-collect-once")]
CHARGES += [f"in {way} {capability} once" for way in ("service", "leaving") for capability in KINDS]
BOOKINGS = ["book", *(f"{way} book" for way in WAYS), "in call collect in-call-collect_plainly-book"]


@pytest.mark.parametrize("wait", [(), ("confirm",)], ids=["at once", "after an approval"])
def test_no_booking_follows_the_charge_of_other_work_in_any_agent(collect, request, wait):
    """Each charge meets one booking here, and another in each other case of this test."""
    turn = len(request.node.name)
    for number, act in enumerate(CHARGES):
        month, booking = f"{request.node.name}-{number}", BOOKINGS[(number + turn) % len(BOOKINGS)]
        refusals = [collect(act, *wait, booking, "book", month=month) for _ in range(2)]
        assert (refusals, charged.count(month)) == ([number, number + 1], 1), (act, booking)


@pytest.mark.parametrize("booking", BOOKINGS[1:])
def test_a_booking_in_another_agent_is_refused_by_itself(collect, booking):
    assert [collect("charge", booking) for _ in range(2)] == [0, 1]


@pytest.mark.parametrize("capability", KINDS)
def test_a_booking_is_refused_while_the_stream_of_its_charge_is_read(collect, capability):
    assert [collect(f"in reading {capability} once") for _ in range(2)] == [0, 1]


def test_one_booking_may_follow_a_charge_that_two_callees_have_asked_for(collect):
    steps = ("in call collect bank/main.debit", "in stream collect_plainly bank/main.debit", "book")
    assert [collect(*steps) for _ in range(2)] == [0, 1]


def test_a_booking_under_the_key_of_its_charge_is_made_once(collect):
    assert [collect("charge", "in keyed collect book") for _ in range(2)] == [0, 0]


def test_a_message_does_not_book_the_charge_of_other_work(app, collect):
    assert [collect("once", "in send collect book") for _ in range(2)] == [0, 0]
    until(lambda: all(message["ended_at"] for message in app.platform.messages()))
    (refused,) = (message for message in app.platform.messages() if message["state"] != "done")
    assert "may be counted twice" in app.platform.message(refused["message"])["error"]["message"]


@pytest.mark.parametrize("capability", KINDS)
@pytest.mark.parametrize(
    "own", [("plain", "book"), ("confirm", "book"), ("plain", "in call collect book")], ids="-".join
)
def test_a_person_lets_work_book_its_own_charge_after_the_effect_of_other_work(app, request, capability, own):
    asked = []
    for _ in range(2):
        id = app.platform.send(
            "pm.account/t1", {"month": request.node.name, "steps": ["once", *own]}, capability
        )

        def has_ended(id=id) -> bool:
            for approval in app.platform.approvals(id=id):
                asked.append(approval["question"].startswith("This update follows"))
                app.platform.decide_approval(approval["id"])
            return bool(app.platform.message(id)["ended_at"])

        until(has_ended)
        assert app.platform.message(id)["state"] == "done"
    assert asked.count(True) == 1
    assert sum(app.platform.call(f"pm.account/{key}", "balance") for key in ("t1", "4-collect-book")) == 1800


OF_TASKS = {"account": {"use": "rent_agents:Account"}, "bank": {"use": "rent_agents:Bank"}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rent")
    classes = "".join(f"class {name}(base.{name}): pass\n" for name in ("Account", "Bank"))
    (folder / "rent_agents.py").write_text(f"import {__name__} as base\n{classes}")
    (folder / "service.yaml").write_text(json.dumps(PLAN | {"kind": "Plan", "agents": OF_TASKS}))
    return folder


@pytest.fixture
def run_tasks(folder):
    with application(plan=folder / "service.yaml") as app:
        yield functools.partial(run_of_tasks, app, folder)


def run_of_tasks(app, folder, **tasks) -> int:
    """Run these tasks one after the other, deny each booking that is held, and return how many were."""
    names, held = list(tasks), []
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "rent"}}
    plan["agents"] = OF_TASKS
    plan["tasks"] = {
        name: task | {"needs": names[at - 1 : at] if at else []}
        for at, (name, task) in enumerate(tasks.items())
    }
    (folder / "rent.yaml").write_text(json.dumps(plan))
    run = app.platform.submit(folder / "rent.yaml", {})

    def has_ended() -> bool:
        for approval in app.platform.approvals():
            held.append(approval["question"])
            app.platform.decide_approval(approval["id"], approve=False)
        return bool(app.platform.run(run)["finished_at_s"])

    until(has_ended)
    assert all(question.startswith("This update follows") for question in held)
    assert (app.platform.run(run)["state"] == "succeeded") == (not held)
    return len(held)


def steps_task(month: str, *steps: str) -> dict:
    return {"agent": "account", "capability": "collect", "with": {"month": month, "steps": list(steps)}}


def charging_tasks(month: str) -> dict[str, dict]:
    of_bank = {"agent": "bank", "with": {"month": month}}
    return {
        "once_per": of_bank | {"capability": "debit_once"},
        "item": of_bank | {"capability": "debit_once", "for_each": [month], "with": {"month": "${{ item }}"}},
        "across_runs": of_bank | {"capability": "debit", "idempotency_key": f"across-runs:{month}"},
        "once": steps_task(month, "once"),
        "callee": steps_task(month, "per"),
    }


@pytest.mark.matrix
@pytest.mark.parametrize("booking", ["book", "in own collect_plainly book"])
@pytest.mark.parametrize("road", charging_tasks(""))
def test_a_later_task_books_a_charge_in_one_run_only(run_tasks, road, booking):
    month = f"{road}-{len(booking)}"
    charge, book = charging_tasks(month)[road], steps_task(month, booking)
    assert run_tasks(charge=charge) == 0  # This run has paid, and has booked nothing.
    # A callee's record does not say whether its first caller has booked it.
    assert [run_tasks(charge=charge, book=book) for _ in range(2)] == [road == "callee", 1]
    assert charged.count(month) == 1


def child_task(folder, name: str, task: dict) -> dict:
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, "agents": OF_TASKS}
    (folder / f"{name}.yaml").write_text(json.dumps(plan | {"tasks": {"inner": task}}))
    return {"plan": f"./{name}.yaml"}


@pytest.mark.parametrize("between", [1, AFTER_TASKS_MAX + 1])
@pytest.mark.parametrize("in_child", ["neither", "charge", "book", "both"])
def test_a_booking_is_held_however_far_it_is_from_its_charge(run_tasks, folder, between, in_child):
    month = f"far-{between}-{in_child}"
    charge, book = charging_tasks(month)["once_per"], steps_task(month, "book")
    tasks = {"charge": child_task(folder, "charging", charge) if in_child in ("charge", "both") else charge}
    tasks |= {f"wait{number}": steps_task(month) for number in range(between)}
    tasks["book"] = child_task(folder, "booking", book) if in_child in ("book", "both") else book
    assert [run_tasks(**tasks) for _ in range(2)] == [0, 1]
    assert charged.count(month) == 1


def test_a_booking_is_held_after_more_tasks_than_a_run_lists(run_tasks, monkeypatch):
    monkeypatch.setattr(bookings, "TASK_MARKS_MAX", 1)

    def run(*months: str) -> int:
        charges = {month: charging_tasks(f"listed-{month}")["once_per"] for month in months}
        return run_tasks(**charges, book=steps_task("", "book"))

    assert [run("a", "b", "c"), run("d", "e", "c")] == [0, 1]


@pytest.mark.parametrize("booking", ["book", "in call collect book"])
def test_a_booking_is_held_after_more_effects_than_are_carried(collect, request, booking):
    def batch(name: str) -> list[str]:
        return [f"others {request.node.name}-{name}-{number}" for number in range(2 * CARRIED_MAX + 2)]

    assert [collect("once", *batch(name), booking) for name in "ab"] == [0, 1]


def test_a_task_books_a_new_charge_after_an_earlier_task_was_answered_from_its_record(run_tasks):
    welcome = charging_tasks("welcome")["once_per"]
    for is_repeat in False, True:
        assert run_tasks(welcome=welcome, sell=steps_task("sold", "plain", "book")) == 0
        # A task without a charge of its own may book either of the two, so a person decides.
        apart = {"charge": steps_task("sold", "plain"), "book": steps_task("sold", "book")}
        assert run_tasks(welcome=welcome, **apart) == is_repeat


def test_a_call_that_only_reads_is_not_refused(collect):
    assert [collect("bank/main.read", "book") for _ in range(2)] == [0, 0]


def test_a_retry_is_not_refused(collect):
    failing.add("fail")
    assert (collect("charge", "book", "fail", "book"), failing) == (0, set())


def test_work_whose_effect_has_failed_does_not_count(collect, request):
    failing.add(request.node.name)
    assert [collect("charge", "book") for _ in range(3)] == [0, 0, 1]


@pytest.mark.parametrize("steps", [("plain", "book"), ("charge",), ("book", "charge")], ids="-".join)
def test_work_without_an_update_after_a_shared_key_makes_no_further_request(collect, steps, monkeypatch):
    def take(turn, key, own, take=bookings.take, **options):
        assert not key.startswith("aip.followed:")
        return take(turn, key, own, **options)

    monkeypatch.setattr(bookings, "take", take)
    assert [collect(*steps) for _ in range(2)] == [0, 0]


REPLICATED = """
from pydantic import BaseModel

import aip


class Books(BaseModel):
    usd: int = 0

    def add(self) -> None:
        self.usd += 900


class Account(aip.Agent):
    State = Books

    @aip.capability(durable=True)
    async def collect(self, number: int, ctx: aip.Context) -> str:
        await ctx.effect("charge", str, key="rent")
        await ctx.update(Books.add)
        return ctx.agent
"""


def test_replicas_do_not_book_each_others_effect(tmp_path):
    (tmp_path / "replicated_account.py").write_text(REPLICATED)
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "pm"}}
    plan["agents"] = {"account": {"use": "replicated_account:Account", "replicas": 3}}
    (tmp_path / "service.yaml").write_text(json.dumps(plan))
    task = {
        "agent": "account",
        "capability": "collect",
        "for_each": [1, 2, 3],
        "with": {"number": "${{ item }}"},
    }
    plan |= {
        "metadata": {"name": "batch"},
        "tasks": {"all": task},
        "outputs": {"by": "${{ tasks.all.output }}"},
    }
    (tmp_path / "batch.yaml").write_text(json.dumps(plan))
    with application(plan=tmp_path / "service.yaml") as app:
        run = app.platform.submit(tmp_path / "batch.yaml", {})
        until(lambda: app.platform.run(run)["finished_at_s"])
        with pytest.raises(aip.errors.UsageError, match="may be counted twice"):
            app.platform.result(run)


class Clerk(aip.LLMAgent):
    model = "writer"
    State = Books

    @aip.capability(effect=True, once_per="month")
    def refund(self, month: str) -> str:
        """Pay a month back."""
        return "refunded"

    @aip.capability(durable=True)
    async def sell(self, ctx: aip.Context) -> str:
        """Charge and book a new order."""
        await ctx.effect("charge", charge, "a new order")
        await ctx.update(Books.add, 900)
        return "booked"


def test_a_tool_books_its_own_charge_after_another_tool_was_answered_from_its_record():
    refund = tool_call("refund", month="May")
    model = ScriptedModel("writer", refund, "Done.", refund, tool_call("sell"), "Done.")
    with application(model, plan={**CHAT_PLAN, "agents": {"clerk": Clerk}, "untrusted": "allow"}) as app:
        for prompt in "Refund May", "Refund May, and sell me another":
            app.platform.call("help.clerk/ada", "ask", {"prompt": prompt})
        assert model.requests[-1]["messages"][-1]["content"] == "booked"
