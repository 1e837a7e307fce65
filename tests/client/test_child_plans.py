"""A child run is part of its parent's work: retries resume it, and cancellations clean it up (R3, R3′, R4, R5, R6, R8)."""

import asyncio

import pytest
from children_kit import ORDER, THRICE, call, opened, runs, until
from click.testing import CliRunner

from aip.actors.runs.child_runs import ChildRuns
from aip.actors.runs.family import Family
from aip.actors.runs.run import LINGER_S, ActiveRun
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import AIPError
from aip.orchestration.machine.run_messages import Tick


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with opened(tmp_path_factory.mktemp("children")) as shop:
        yield shop


@pytest.fixture(scope="module")
def fulfil(shop):
    return shop.plan({"charge": call("charge"), "ship": call("ship", "charge")})


def failed(shop, plan, order):
    run = shop.submit(plan, order)
    assert shop.ended(run)["state"] == "failed"
    return run


def test_a_retry_resumes_a_child_that_has_made_effects(shop, fulfil):
    order = shop.order(fails=2)
    run = shop.submit(shop.plan({"sub": runs(fulfil, retry=THRICE)}), order)
    assert shop.ended(run)["state"] == "succeeded"
    assert (shop.ledger(order), len(shop.children(run))) == (["charge", "post"], 1)


def test_a_retry_resumes_a_child_without_effects(shop):
    child, order = shop.plan({"look": call("look"), "label": call("label", "look")}), shop.order(fails=1)
    run = shop.submit(shop.plan({"sub": runs(child, retry=THRICE)}), order)
    assert shop.ended(run)["state"] == "succeeded"
    assert (shop.ledger(order), len(shop.children(run))) == (["look"], 1)


def test_a_retry_resumes_all_failed_tasks_and_items_of_a_grandchild(shop):
    orders = [shop.order(fails=1), shop.order(), shop.order(fails=1)]
    items = call("ship", for_each=orders[1:], max_parallel=1, **{"with": {"order": "${{ item }}"}})
    middle = shop.plan(
        {"charge": call("charge"), "sub": runs(shop.plan({"one": call("ship"), "items": items}), "charge")}
    )
    run = shop.submit(shop.plan({"sub": runs(middle, retry=THRICE)}), orders[0])
    assert shop.ended(run)["state"] == "succeeded"
    assert [*map(shop.ledger, orders)] == [["charge", "post"], ["post"], ["post"]]
    (grandchild,) = shop.children(shop.children(run)[0])
    assert shop.platform.run(grandchild)["tasks"]["items"]["items"]["kept"] == 1


@pytest.mark.parametrize(("fresh", "times"), [(False, 1), (True, 2)])
def test_a_persons_retry_of_the_parent_repeats_effects_only_if_fresh(shop, fulfil, fresh, times):
    order = shop.order(fails=1)
    run = failed(shop, shop.plan({"sub": runs(fulfil)}), order)
    shop.leaves(run, *shop.children(run))
    assert shop.platform.retry(run, "sub", fresh=fresh)["total"] == 2
    assert shop.ended(run)["state"] == "succeeded"
    assert shop.ledger(order) == ["charge", "post"] * times


@pytest.mark.parametrize("retried", ["parent", "child"])
def test_a_task_with_its_own_key_goes_on_with_its_child(shop, fulfil, retried):
    order = shop.order(fails=1)
    run = failed(shop, shop.plan({"sub": runs(fulfil, idempotency_key="${{ inputs.order }}")}), order)
    shop.platform.retry(*((run, "sub") if retried == "parent" else (*shop.children(run), "ship")))
    assert (shop.ended(run)["state"], shop.ledger(order)) == ("succeeded", ["charge", "post"])


@pytest.mark.parametrize("retried", ["parent", "child"])
def test_a_run_that_is_brought_back_waits_for_a_slow_request(shop, fulfil, retried, monkeypatch):
    order = shop.order(fails=1)
    run = failed(shop, shop.plan({"sub": runs(fulfil)}), order)
    (child,) = shop.children(run)
    shop.leaves(run, child)
    check = Family._refuse_repetition

    async def check_slowly(family, tasks):
        await asyncio.sleep(1.5 * LINGER_S)
        await check(family, tasks)

    monkeypatch.setattr(Family, "_refuse_repetition", check_slowly)
    shop.platform.retry(*((run, "sub") if retried == "parent" else (child, "ship")))
    shop.reaches(run, "succeeded")
    assert shop.ledger(order) == ["charge", "post"]


def test_a_cancelled_parent_does_not_follow_its_child(shop, fulfil):
    order = shop.order(fails=1)
    run = shop.submit(shop.plan({"sub": runs(fulfil), "ask": {"gate": {"question": "End?"}}}), order)
    shop.reaches(run, "held")
    shop.platform.cancel(run)
    shop.platform.retry(child := shop.children(run)[0], "ship")
    shop.leaves(child)
    assert [shop.ended(one)["state"] for one in (child, run)] == ["succeeded", "cancelled"]


def test_a_parent_that_follows_its_child_does_its_undone_work_again(shop):
    charge, order = call("charge", compensate={"capability": "refund", "with": ORDER}), shop.order(fails=1)
    run = failed(
        shop, shop.plan({"charge": charge, "sub": runs(shop.plan({"ship": call("ship")}), "charge")}), order
    )
    shop.platform.retry(shop.children(run)[0], "ship")
    assert (shop.ended(run)["state"], shop.ledger(order)) == (
        "succeeded",
        ["charge", "post", "refund", "charge"],
    )


def test_a_persons_retry_of_a_grandchild_lets_its_ancestors_go_on(shop, fulfil):
    middle, order = shop.plan({"sub": runs(fulfil)}), shop.order(fails=1)
    run = failed(shop, shop.plan({"sub": runs(middle), "after": call("reserve", "sub")}), order)
    (child,) = shop.children(run)
    (grandchild,) = shop.children(child)
    shop.leaves(run, child, grandchild)
    shop.platform.retry(grandchild, "ship")
    assert shop.ended(run)["state"] == "succeeded"
    assert shop.ledger(order) == ["charge", "post", "reserve"]


def test_a_parent_follows_each_retried_child_and_resumes_no_other(shop, fulfil):
    orders = [shop.order(fails=1), shop.order(fails=1), shop.order()]
    each = runs(fulfil, for_each=orders, **{"with": {"order": "${{ item }}"}})
    run = failed(shop, shop.plan({"sub": each}), "")
    first, second = (child for child in shop.children(run) if shop.ended(child)["state"] == "failed")
    shop.platform.retry(first, "ship")
    assert [shop.ended(one)["state"] for one in (first, run, second)] == ["succeeded", "failed", "failed"]
    shop.platform.retry(second, "ship")
    shop.reaches(run, "succeeded")
    assert [*map(shop.ledger, orders)] == [["charge", "post"]] * 3


def test_a_parent_follows_a_child_that_was_retried_while_another_item_was_at_work(shop):
    orders, child = [shop.order(fails=1), shop.order(hangs=1)], shop.plan({"ship": call("ship")})
    run = shop.submit(
        shop.plan({"sub": runs(child, for_each=orders, **{"with": {"order": "${{ item }}"}})}), ""
    )
    until(lambda: shop.platform.run(run)["tasks"].get("sub", {}).get("items", {}).get("failed"))
    until(lambda: "hang" in shop.ledger(orders[1]))
    first, second = sorted(shop.children(run), key=lambda child: shop.platform.run(child)["state"])
    shop.platform.retry(first, "ship")
    shop.reaches(first, "succeeded")
    shop.set_faults(orders[1], wakes=1)
    shop.reaches(run, "succeeded")
    assert [shop.ledger(order).count("post") for order in orders] == [1, 1]
    assert sorted(shop.children(run)) == sorted([first, second])


def test_a_parent_does_not_follow_if_it_would_repeat_an_effect(shop, fulfil):
    order = shop.order(fails=1)
    run = failed(
        shop, shop.plan({"sub": runs(fulfil), "always": call("reserve", "sub", when="always")}), order
    )
    (child,) = shop.children(run)
    shop.platform.retry(child, "ship")
    assert [shop.ended(one)["state"] for one in (child, run)] == ["succeeded", "failed"]
    assert shop.ledger(order) == ["charge", "post", "reserve"]
    assert any("would repeat the effect reserve" in line["text"] for line in shop.platform.logs(child))


def test_undone_work_of_a_child_is_done_again(shop):
    undo = {"capability": "refund", "with": ORDER}
    child = shop.plan({"charge": call("charge", compensate=undo), "ship": call("ship", "charge")})
    order = shop.order(fails=1)
    assert (
        shop.ended(shop.submit(shop.plan({"sub": runs(child, retry=THRICE)}), order))["state"] == "succeeded"
    )
    assert shop.ledger(order) == ["charge", "post", "refund", "charge"]


REFUND = {"agent": "clerk", "capability": "refund", "with": ORDER}


@pytest.mark.parametrize("kind", ["task", "child"])
def test_undone_work_with_a_key_of_its_own_is_done_again(shop, kind):
    keyed = {"idempotency_key": "${{ inputs.order }}", "compensate": REFUND}
    first, paid = {
        "task": (call("charge", **keyed), "charge"),
        "child": (runs(shop.plan({"charge": call("charge")}), **keyed), "charge"),
    }[kind]
    child, order = shop.plan({"pay": first, "label": call("label", "pay")}), shop.order(fails=2)
    assert (
        shop.ended(shop.submit(shop.plan({"sub": runs(child, retry=THRICE)}), order))["state"] == "succeeded"
    )
    assert shop.ledger(order) == [paid, "refund", paid, "refund", paid]


def test_a_child_is_refused_a_key_that_outlasts_its_compensation(shop):
    pay = call("book", "reserve", compensate=REFUND)
    child = shop.plan({"reserve": call("reserve"), "pay": pay, "label": call("label", "pay")})
    run = failed(shop, shop.plan({"sub": runs(child, retry=THRICE)}), order := shop.order(fails=1))
    assert "a retry would skip undone work" in shop.ended(run)["tasks"]["sub"]["error"]["message"]
    assert shop.ledger(order)[:1] == ["reserve"]
    assert "book" not in shop.ledger(order)


@pytest.mark.parametrize("other", ["other inputs", "another plan"])
def test_one_key_cannot_name_two_different_children(shop, fulfil, other):
    second = runs(fulfil if other == "other inputs" else shop.plan({"charge": call("charge")}), "one")
    second |= {"idempotency_key": "k"} | ({"with": {"order": "x"}} if other == "other inputs" else {})
    run = failed(shop, shop.plan({"one": runs(fulfil, idempotency_key="k"), "two": second}), shop.order())
    assert f"which has {other}" in shop.ended(run)["tasks"]["two"]["error"]["message"]


@pytest.mark.parametrize("kind", ["child", "undone"])
def test_a_key_across_runs_is_refused_where_it_cannot_hold(shop, fulfil, kind):
    task = runs(fulfil) if kind == "child" else call("charge", compensate=REFUND)
    with pytest.raises(AIPError, check=lambda error: "cannot hold across runs" in str(error.details)):
        shop.submit(shop.plan({"pay": task | {"idempotency_key": "across-runs:${{ inputs.order }}"}}), "A")
    run = failed(shop, shop.plan({"pay": task | {"idempotency_key": "${{ inputs.order }}"}}), "across-runs:A")
    assert "cannot hold across runs" in shop.ended(run)["tasks"]["pay"]["error"]["message"]


def test_a_child_is_not_resumed_if_an_effect_rests_on_undone_work(shop):
    reserve = call("reserve", compensate={"capability": "refund", "with": ORDER})
    child = shop.plan(
        {"reserve": reserve, "charge": call("charge", "reserve"), "label": call("label", "charge")}
    )
    order = shop.order(fails=1)
    run = failed(shop, shop.plan({"sub": runs(child, retry=THRICE)}), order)
    assert "would repeat the effect charge" in shop.ended(run)["error"]["message"]
    assert shop.ledger(order) == ["reserve", "charge", "refund"]


def test_a_failed_finally_task_is_tried_again_under_its_key(shop):
    child, order = (
        shop.plan({"charge": call("charge")}, **{"finally": {"ship": call("ship")}}),
        shop.order(fails=1),
    )
    assert (
        shop.ended(shop.submit(shop.plan({"sub": runs(child, retry=THRICE)}), order))["state"] == "succeeded"
    )
    assert shop.ledger(order) == ["charge", "post"]


@pytest.mark.parametrize(("first", "state", "times"), [("charge", "failed", 1), ("look", "succeeded", 2)])
def test_other_inputs_start_a_new_child_only_if_the_last_has_made_no_effect(shop, first, state, times):
    inputs = {"order": {"type": "string"}, "attempt": {"type": "integer"}}
    child, order = (
        shop.plan({"first": call(first), "label": call("label", "first")}, inputs=inputs),
        shop.order(fails=1),
    )
    sub = runs(child, retry=THRICE, **{"with": {**ORDER, "attempt": "${{ run.attempt }}"}})
    view = shop.ended(shop.submit(shop.plan({"sub": sub}), order))
    assert (view["state"], shop.ledger(order)) == (state, [first] * times)
    assert state == "succeeded" or "other inputs" in view["error"]["message"]


def test_a_removed_child_is_not_started_again_without_fresh(shop, fulfil):
    order = shop.order(fails=1)
    run = failed(shop, shop.plan({"sub": runs(fulfil)}), order)
    (child,) = shop.children(run)
    shop.remove(child)
    for _ in range(2):
        shop.platform.retry(run, "sub")
        assert "has been removed" in shop.ended(run)["error"]["message"]
    assert shop.ledger(order) == ["charge", "post"]
    shop.platform.retry(run, "sub", fresh=True)
    assert shop.ended(run)["state"] == "succeeded"


@pytest.mark.parametrize("by", ["retry", "later task", "concurrent task"])
def test_a_child_that_has_succeeded_is_charged_once_under_its_key(shop, by):
    child = shop.plan({"a": call("think")})
    sub = runs(child, idempotency_key="${{ inputs.order }}", budget={"tokens": 40})
    tasks = {
        "sub": sub,
        "next": call("label", "sub") if by == "retry" else {**sub, "needs": ["sub"] * (by == "later task")},
    }
    view = shop.ended(
        run := shop.submit(shop.plan(tasks, limits={"budget": {"tokens": 100}}), shop.order(fails=1))
    )
    if by == "retry":
        shop.platform.retry(run, "sub")
        view = shop.ended(run)
    assert (view["state"], len(shop.children(run)), view["spend"]["spent"]["tokens"]) == ("succeeded", 1, 10)


@pytest.mark.parametrize(("tokens", "state"), [(100, "succeeded"), (25, "failed")])
def test_the_attempts_of_a_child_share_the_budget_and_each_cost_counts_once(shop, tokens, state):
    tasks = {
        "a": call("think"),
        "label": call("label", "a"),
        "b": call("think", "label"),
        "c": call("think", "b"),
    }
    child, order = shop.plan(tasks), shop.order(fails=2)
    plan = shop.plan({"sub": runs(child, retry=THRICE, budget={"tokens": tokens})})
    view = shop.ended(run := shop.submit(plan, order))
    assert (view["state"], view["spend"]["spent"]["tokens"]) == (state, min(30, tokens // 10 * 10))
    if state == "failed":  # A person's retry renews the task's budget, and so the child's.
        shop.platform.retry(run, "sub")
        view = shop.ended(run)
        assert (view["state"], view["spend"]["spent"]["tokens"]) == ("succeeded", 30)


@pytest.fixture
def expire(monkeypatch):
    """Let the attempts in flight of a run time out now."""
    late, sweep = set(), ActiveRun.sweep

    def sweeping(self):
        if self.run in late:
            late.remove(self.run)
            for attempt in self.machine.run.in_flight.values():
                attempt.expires_at_s = 0.0
            self.driver.submit(Tick())
        sweep(self)

    monkeypatch.setattr(ActiveRun, "sweep", sweeping)
    return late.add


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_retry_after_a_time_out_sends_the_childs_hanging_attempt_again(shop, fulfil, expire, is_nested):
    child, order = shop.plan({"sub": runs(fulfil)}) if is_nested else fulfil, shop.order(hangs=1)
    run = shop.submit(shop.plan({"sub": runs(child, retry=THRICE)}), order)
    until(lambda: "hang" in shop.ledger(order))
    expire(run)
    assert shop.ended(run)["state"] == "succeeded"
    assert shop.ledger(order) == ["charge", "post", "hang"]


@pytest.mark.parametrize("end", ["cancel", "time-out", "tolerated time-out", "cancel and crash"])
def test_a_child_cleans_up_before_its_parent_ends(shop, expire, end):
    charge = call("charge", compensate={"capability": "refund", "with": ORDER})
    child, order = shop.plan({"charge": charge, "hold": call("hold", "charge")}), shop.order()
    tolerant = {"for_each": [1], "allow_failures": 1} if "tolerated" in end else {}
    run = shop.submit(shop.plan({"sub": runs(shop.plan({"sub": runs(child)}), **tolerant)}), order)
    until(lambda: shop.platform.run(run).get("is_waiting"))
    if "cancel" in end:
        shop.platform.cancel(run)
    else:
        expire(run)
    if "crash" in end:
        assert shop.kill_process("runs-0") | shop.kill_process("runs-1")
    state = "succeeded" if tolerant else "cancelled" if "cancel" in end else "failed"
    assert shop.ended(run)["state"] == state
    assert shop.ledger(order) == ["charge", "hold", "release", "refund"]
    replayed = CliRunner().invoke(command_line, ["run", "replay", run], obj=Session(home=shop.platform.home))
    assert replayed.exit_code == 0, replayed.output


def test_a_cancelled_child_that_has_asked_a_person_asks_again_after_a_retry(shop):
    gate = {"gate": {"question": "Ship it?"}, "needs": ["charge"]}
    child, order = (
        shop.plan({"charge": call("charge"), "ask": gate, "ship": call("ship", "ask")}),
        shop.order(),
    )
    run = shop.submit(shop.plan({"sub": runs(child)}), order)
    (asking,) = until(lambda: shop.children(run))
    shop.reaches(asking, "held")
    shop.leaves(asking)
    shop.platform.cancel(run)
    assert [shop.ended(one)["state"] for one in (run, asking)] == ["cancelled"] * 2
    shop.platform.retry(run, "sub")
    shop.reaches(asking, "held")
    shop.platform.decide(asking, "ask", True)
    assert (shop.ended(run)["state"], shop.ledger(order)) == ("succeeded", ["charge", "post"])


def test_a_parent_keeps_the_child_that_its_second_attempt_began_under_an_earlier_release(
    shop, fulfil, monkeypatch
):
    order = shop.order(fails=2)
    with monkeypatch.context() as patch:  # Earlier releases began a new child for each attempt.
        patch.setattr(ChildRuns, "_begin", lambda self, start: self._submit(start, start.number))
        run = failed(shop, shop.plan({"sub": runs(fulfil, retry={**THRICE, "attempts": 2})}), order)
    first, second = sorted(shop.children(run), key=lambda child: shop.platform.run(child)["accepted_at_s"])
    shop.platform.retry(run, "sub")
    assert [shop.ended(one)["state"] for one in (run, first, second)] == ["succeeded", "failed", "succeeded"]
    assert shop.ledger(order) == ["charge", "post"] * 2
