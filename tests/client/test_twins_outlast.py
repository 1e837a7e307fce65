"""A standing agent's state and keys outlast the service that has stood for that agent (A9, A10, E1, W13, W30)."""

import sys

import pytest
from address_kit import reaches, until, write_bank

import aip


@pytest.fixture
def plan(tmp_path):
    yield write_bank(tmp_path / "app", "outlasting")
    sys.modules.pop("outlasting", None)


@pytest.fixture
def bank(plan, tmp_path):
    """A platform on which a plan with tasks has used `account/bob`, and the service does not run yet."""
    with aip.embed(plan.with_name("payday.yaml"), home=tmp_path / "home") as platform:
        assert pay(platform, plan, "account/bob") == 101
        yield platform


def pay(bank, plan, to: str) -> int:
    return bank.result(bank.submit(plan.with_name("payday.yaml"), {"to": to}))["usd"]


def serve(bank, plan) -> str:
    run = bank.submit(plan, {})
    until(lambda: bank.run(run)["state"] == "serving")
    return run


def cancel(bank, run: str) -> None:
    bank.cancel(run)
    until(lambda: not any(row["type"].startswith("bank.") for row in bank.types()))


def remove(bank, run: str) -> None:
    def is_removed() -> bool:
        try:
            return bool(bank.get(bank.orchestrator.remove_run(run, "a test")))
        except aip.errors.UsageError:  # The service's agents are still stopping.
            return False

    until(is_removed)


def answer(bank, message: str) -> str:
    (question,) = bank.approvals(id=message)
    bank.decide_approval(question["id"], answer="yes")
    until(lambda: bank.message(message)["state"] in ("done", "failed", "refused"))
    return bank.message(message)["state"]


@pytest.mark.parametrize("is_removed", [False, True])
def test_states_and_effect_keys_of_outside_callers_outlast_the_service(bank, plan, tmp_path, is_removed):
    def charge(agent: str) -> None:
        bank.call(agent, "charge", {"ledger": str(tmp_path / "ledger"), "order": agent.partition("/")[2]})

    charge("account/bob")
    run = serve(bank, plan)
    bank.call("bank.account/bob", "deposit", {"usd": 1})
    assert pay(bank, plan, "account/task") == 101
    bank.send("account/message", {"usd": 1}, "deposit")
    charge("account/payer")
    for how in ("call", "tell", "send"):
        bank.call("account/ada", "pay", {"to": f"account/{how}", "how": how})
    bank.call("bank.account/ada", "pay", {"to": "account/own", "how": "call"})
    lasting = ("task", "message", "call", "tell", "send")
    for key in (*lasting, "own"):
        reaches(bank, f"account/{key}", 101)
    cancel(bank, run)
    if is_removed:
        remove(bank, run)

    assert [pay(bank, plan, f"account/{key}") for key in ("bob", "task", "own")] == [103, 102, 101]
    charge("account/payer")
    serve(bank, plan)
    assert [bank.call(f"bank.account/{key}", "balance") for key in ("bob", *lasting)] == [
        103,
        102,
        *[101] * 4,
    ]
    for agent in ("bank.account/bob", "bank.account/payer"):
        charge(agent)
    assert (tmp_path / "ledger").read_text().split() == ["bob", "payer"]


def test_work_without_steps_counts_once_across_a_takeover(bank, plan):
    message = bank.send("account/bob", {}, "tip")
    until(lambda: bank.message(message)["state"] == "asking")
    serve(bank, plan)
    assert (answer(bank, message), bank.call("bank.account/bob", "balance")) == ("done", 102)


def begin_waiting(bank, ledger) -> list[str]:
    order = {"ledger": str(ledger), "order": "a17", "wait": "question"}
    messages = [bank.send("account/eve", {}, "tip"), bank.send("account/joe", order, "settle")]
    until(lambda: all(bank.message(message)["state"] == "asking" for message in messages))
    return messages


def test_an_outside_callers_waiting_work_counts_once_after_the_end_of_the_service(bank, plan, tmp_path):
    run = serve(bank, plan)
    messages = begin_waiting(bank, tmp_path / "ledger")
    cancel(bank, run)
    assert [answer(bank, message) for message in messages] == ["done", "done"]
    assert [bank.call(f"account/{key}", "balance") for key in ("eve", "joe", "a17-fees")] == [101, 111, 102]
    assert (tmp_path / "ledger").read_text().splitlines() == ["a17 booked", "a17 shipped"]


def test_work_that_an_earlier_service_began_does_not_begin_again_in_the_next(bank, plan, tmp_path):
    run = serve(bank, plan)
    messages = begin_waiting(bank, tmp_path / "ledger")
    cancel(bank, run)
    serve(bank, plan)
    assert [answer(bank, message) for message in messages] == ["refused", "refused"]
    assert [bank.call(f"account/{key}", "balance") for key in ("eve", "joe")] == [101, 111]


def test_a_state_goes_back_under_the_code_to_which_the_service_was_updated(bank, plan):
    run = serve(bank, plan)
    for key in ("bob", "eve"):
        bank.call(f"account/{key}", "deposit", {"usd": 1})
    plan.with_name("notes.py").write_text("VERSION = 2\n")
    assert bank.submit(plan, {}, update=True) == run
    bank.call("bank.account/bob", "deposit", {"usd": 1})
    cancel(bank, run)
    remove(bank, run)
    assert [pay(bank, plan, f"account/{key}") for key in ("bob", "eve")] == [104, 102]


def test_no_twin_starts_beside_a_service_of_v3(bank, plan):
    run = serve(bank, write_bank(plan.parent, "outlasting", version="v3"))
    bank.pause(run)
    with pytest.raises(aip.errors.Unavailable, match="is paused"):
        bank.call("account/new", "deposit", {"usd": 5})
    bank.send("account/new", {"usd": 1}, "deposit")
    bank.resume(run)
    reaches(bank, "bank.account/new", 101)

    serve(bank, write_bank(plan.parent, "outlasting", name="other", version="v3"))
    with pytest.raises(
        aip.errors.UsageError, match=r"bank\.account, other\.account|other\.account, bank\.account"
    ):
        bank.call("account/third", "deposit", {"usd": 5})


def test_no_twin_answers_during_a_pause(bank, plan):
    run = serve(bank, plan)
    bank.call("bank.account/ada", "deposit", {"usd": 1})
    reaches(bank, "bank.account/eve", 100)
    bank.pause(run)

    for key, usd in {"ada": 1, "eve": 5, "new": 5}.items():
        with pytest.raises(aip.errors.Unavailable, match="is paused"):
            bank.call(f"account/{key}", "deposit", {"usd": usd})
        bank.send(f"account/{key}", {"usd": usd}, "deposit")

    bank.resume(run)
    for key, usd in {"ada": 102, "eve": 105, "new": 105}.items():
        reaches(bank, f"bank.account/{key}", usd)
        reaches(bank, f"account/{key}", usd)
