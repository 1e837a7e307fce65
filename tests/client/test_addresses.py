"""An agent of a plan has one address, on the embedded host and in a test (A8, R13, R14)."""

import itertools
import json
import sys

import pytest
from address_kit import reaches, until, write_bank

import aip
import aip.testing
from aip.errors import AIPError, Killed, NotFound, UsageError

# Each spelling that an agent may write, with the name under which clients know that agent.
SPELLINGS = {
    "account": "bank.account",
    "bank.account": "bank.account",
    "office": "bank.office",
    "branch": "bank.office",
    "bank.office": "bank.office",
    "gold": "bank.gold",
}
KEYS = ("bob", "bob=40example.org", "a.b=2Ec")
ADA = "bank.account/ada"


@pytest.fixture(scope="module")
def plan(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bank") / "app"
    write_bank(folder, "one_address", "shop")
    yield write_bank(folder, "one_address")
    sys.modules.pop("one_address", None)


@pytest.fixture(scope="module")
def bank(plan):
    (home := plan.parent.parent / "home").mkdir()
    (home / "aip.yaml").write_text("limits: {idle_run_s: 1}")
    with aip.embed(plan, home=home) as platform:
        yield platform


@pytest.mark.parametrize(("kind", "public"), SPELLINGS.items())
def test_every_kind_of_message_reaches_the_agent_that_clients_call(bank, kind, public):
    for key in (f"{kind}-{key}" for key in KEYS):
        for how in ("call", "proxy", "tell", "send", "timer"):
            bank.call(ADA, "pay", {"to": f"{kind}/{key}", "how": how})
        reaches(bank, f"{public}/{key}", 105)
        assert bank.call(ADA, "pay", {"to": f"{kind}/{key}", "how": "stream"}) == [105]
    assert bank.call(f"bank.silver/{kind}-bob", "balance") == 100


def test_a_client_and_a_topic_reach_the_agent_under_its_short_name(bank):
    bank.subscribe("topic/interest", "account/tom", "deposit")
    bank.call(ADA, "publish", {"to": "topic/interest"})
    bank.send("topic/interest", {"usd": 1})
    bank.send("account/tom", {"usd": 1}, "deposit")
    bank.call("account/tom", "deposit", {"usd": 1})
    reaches(bank, "bank.account/tom", 104)
    assert list(bank.stream("account/tom", "statement")) == [104]


def test_a_short_address_wakes_an_idle_service(bank):
    def is_awake():
        return "'run-r-" in repr(bank.status()["tree"])

    until(lambda: bank.call(ADA, "balance") and is_awake())
    until(lambda: not is_awake())
    bank.send("account/owl", {"to": "office/owl", "how": "send"}, "pay")
    reaches(bank, "bank.office/owl", 101)


def test_a_reply_reaches_the_sender(bank):
    bank.call("bank.account/eve", "ask", {"to": "office/zoe", "what": "thank"})
    reaches(bank, "bank.account/eve", 101)


def test_an_agent_that_is_spawned_with_a_key_is_the_plans_and_can_be_killed(bank):
    bank.call(ADA, "open", {"key": "kid"})
    assert bank.call(ADA, "ask", {"to": "account/kid", "what": "balance"}) == 101
    assert bank.call("bank.account/kid", "balance") == 101
    bank.call(ADA, "close", {"to": "bank.account/kid"})
    with pytest.raises(Killed):
        bank.call("bank.account/kid", "balance")


@pytest.mark.parametrize("kind", ["account", "bank.account"])
def test_a_kill_order_under_any_spelling_stops_peers_and_clients(bank, kind):
    bank.kill(f"{kind}/{kind}-thief", "a test")
    with pytest.raises(Killed):
        bank.call(ADA, "pay", {"to": f"account/{kind}-thief", "how": "call"})
    with pytest.raises(Killed):
        bank.call(f"bank.account/{kind}-thief", "balance")


def test_an_agent_cancels_the_timer_that_it_has_set_for_a_peer(bank):
    def is_set():
        return any(row["state"] == "scheduled" and "saver" in row["recipient"] for row in bank.messages())

    bank.call(ADA, "remind", {"key": "monthly", "to": "account/saver"})
    assert is_set()
    bank.call(ADA, "forget", {"key": "monthly"})
    assert not is_set()


REFUSED = {
    "vault/x": (UsageError, "gold, silver"),
    "nobody/x": (NotFound, "nobody"),
    "bank.nobody/x": (NotFound, "nobody"),
    f"account/{'k' * 110}": (UsageError, "too long"),
    "account/ada": (AIPError, "account"),  # This is the caller itself, so the call would deadlock.
}


@pytest.mark.parametrize("to", REFUSED)
def test_an_address_that_means_no_single_agent_is_refused(bank, to):
    with pytest.raises(REFUSED[to][0], match=REFUSED[to][1]):
        bank.call(ADA, "pay", {"to": to, "how": "call"})


def test_a_plan_with_tasks_reaches_a_services_agent(bank, plan):
    run = bank.submit(plan.with_name("payday.yaml"), {"to": "bank.office/lee"})
    assert bank.result(run) == {"usd": 101}
    assert bank.call("bank.office/lee", "balance") == 101


def test_a_plan_with_tasks_keeps_an_agents_state_across_runs(bank, plan):
    runs = (bank.submit(plan.with_name("payday.yaml"), {"to": "till/main"}) for _ in range(2))
    assert [bank.result(run) for run in runs] == [{"usd": 101}, {"usd": 102}]
    assert bank.call("till/main", "balance") == 102


def test_two_services_of_one_class_keep_their_agents_apart_and_reach_each_other(bank, plan):
    shop = bank.submit(plan.with_name("shop.yaml"), {})
    for to, how in itertools.product(("account/sam", "bank.gold/sam"), ("call", "tell", "send")):
        bank.call("shop.account/ada", "pay", {"to": to, "how": how})
    reaches(bank, "shop.account/sam", 103)
    reaches(bank, "bank.gold/sam", 103)
    assert bank.call("bank.account/sam", "balance") == bank.call("shop.gold/sam", "balance") == 100
    ledger = plan.parent.parent / "ledger"
    held = bank.call(
        "shop.account/ada", "post", {"to": "gold/sam", "what": "hold", "arguments": {"ledger": str(ledger)}}
    )
    until(lambda: bank.message(held)["state"] == "scheduled")
    bank.cancel(shop)
    until(lambda: not any(row["type"].startswith("shop.") for row in bank.types()))
    assert ledger.read_text().split() == ["held", "freed"]


async def test_a_test_resolves_the_same_spellings(plan):
    async with aip.testing.platform(plan=plan, cells=2) as p:
        for (kind, public), key in itertools.product(SPELLINGS.items(), KEYS):
            to = f"{kind}/{kind}-{key}"
            await p.call(ADA, "pay", to=to, how="call")
            await p.call(to, "deposit", usd=1)
            assert await p.call(f"{public}/{kind}-{key}", "balance") == 102
            assert await p.call(ADA, "pay", to=to, how="stream") == [102]
        await p.call(ADA, "pay", to="bank.office/bob", how="send")
        assert p.sent == [("office/bob", "deposit", {"usd": 1})]
        await p.check_replay(ADA, "pay", to="branch/joe", how="proxy")
        assert await p.call("bank.office/joe", "balance") == 101
        await p.call("office/boss", "open", key="kid")
        assert await p.call("bank.account/kid", "balance") == 101
        for to, (error, words) in REFUSED.items():
            with pytest.raises(error, match=words):
                await p.call(ADA, "pay", to=to, how="call")


def test_a_second_subscription_of_one_agent_gets_a_warning(bank, caplog):
    for _ in range(2):
        assert "replaces" not in bank.subscribe("topic/rates", "account/sue", "deposit")
    assert not caplog.text
    assert bank.subscribe("topic/rates", "bank.account/sue", "balance")["replaces"] == "deposit"
    assert "no longer gets topic/rates in deposit" in caplog.text


def test_an_update_that_removes_an_agent_with_a_timer_is_refused_unless_it_is_forced(bank, plan, caplog):
    agents = {name: {"use": "one_address:Account"} for name in ("teller", "saver", "idler")}
    club = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "club"}, "agents": agents}
    (file := plan.with_name("club.yaml")).write_text(json.dumps(club))
    bank.submit(file, {})
    bank.call("club.saver/ada", "remind", {"key": "monthly"})
    file.write_text(json.dumps(club | {"agents": {"teller": agents["teller"]}}))
    with pytest.raises(aip.AIPError, match=r"accepted messages or timers:\n  saver\.\w+ has no agent"):
        bank.submit(file, {}, update=True)
    bank.submit(file, {}, update=True, force=True)
    assert "the forced release would stop accepted messages or timers" in caplog.text
    assert "idler" not in caplog.text
