"""The inbox lists all work that needs a person, and each verb decides a selection of it."""

import json
import os
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import httpx2
import pytest
import uvicorn
from children_kit import until
from click.testing import CliRunner

import aip
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.client import AsyncPlatform, Place, RemotePlatform
from aip.errors import AIPError, Denied, PlatformUnavailable, UsageError
from aip.gateway.on_demand import OnDemand
from aip.storage.settings import Home

APP = Path(__file__).parent / "inbox_app"


class Shop:
    def __init__(self, platform, home, url):
        self.platform, self.home, self.url = platform, home, url
        self.ledger, self.broken = sys.modules["inbox_shop"].ledger, sys.modules["inbox_shop"].broken

    def stopped(self, capability, *orders, client=None, **more):
        """Send a message for each order, and return their rows once all have stopped."""
        self.broken.update(orders)
        send = (client or self.platform).send
        ids = [send(f"shop.till/{order}", {"order": order, **more}, capability) for order in orders]
        rows = until(lambda: len(rows := self.platform.inbox(ids)) == len(ids) and rows)
        self.broken.clear()
        return sorted(rows, key=lambda row: ids.index(row["message"]))

    def settle(self):
        until(lambda: not self.platform.messages("accepted") + self.platform.messages("working"))

    def typed(self, *words, exit_code=0, input=None):
        done = CliRunner().invoke(command_line, words, obj=Session(home=self.home), input=input)
        assert done.exit_code == exit_code, done.output
        return done.output if exit_code else done.stdout

    def key(self, person, role):
        self.typed("project", "grant", "default", person, role)
        made = self.typed("project", "key", "default", "--for", person, "--role", role, "-o", "json")
        return json.loads(made)["key"]

    def member(self, person, role):
        return RemotePlatform(Place(self.url, self.key(person, role)))


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    root = tmp_path_factory.mktemp("inbox")
    home = Home(root / "home")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", [*sys.path])
        patch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
        with aip.embed(shutil.copytree(APP, root / "app") / "plan.yaml", home=home.root) as platform:
            server = uvicorn.Server(uvicorn.Config(OnDemand(home), port=0, log_config=None))
            (thread := threading.Thread(target=server.run, daemon=True)).start()
            until(lambda: server.started)
            yield Shop(platform, home, f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}")
            server.should_exit = True
            thread.join()
    sys.modules.pop("inbox_shop", None)


@pytest.fixture
def shop(running):
    yield running
    running.platform.decide_inbox("resolve", all=True, happened=True, result="paid")
    running.platform.decide_inbox("resolve", all=True, happened=True)
    running.platform.decide_inbox("deny", all=True)
    running.settle()
    running.platform.decide_inbox("dismiss", all=True)
    assert running.platform.inbox() == []
    running.ledger.clear()


def ids_of(rows):
    return [row["id"] for row in rows]


def outcomes(decided):
    return [item["code"] or "done" for item in decided["items"]]


def acts_of(row):
    return row["acts"] and [(act["effect"], act["state"]) for act in row["acts"]]


def has_reserved(shop, id):
    """Return whether a row's acts are one reservation. An effect's outcome reaches the audit log after a moment."""
    return [acts_of(row) for row in shop.platform.inbox([id])] == [[("reserve", "done")]]


def one_of_each(shop, name):
    rows = [shop.stopped(capability, f"{name}-{capability}")[0] for capability in ("buy", "wire", "ship")]
    shop.broken.add(name)
    with pytest.raises(PlatformUnavailable):
        shop.platform.call(f"shop.till/{name}", "cut", {"order": name})
    shop.broken.clear()
    return [*rows, *until(lambda: shop.platform.inbox(kinds=["abandoned"]))]


def test_each_kind_of_work_is_a_row_with_its_cause_acts_and_verbs(shop):
    ids = ids_of(one_of_each(shop, "each"))
    until(lambda: has_reserved(shop, ids[0]) and has_reserved(shop, ids[2]))
    rows = shop.platform.inbox()
    assert [(row["kind"], row["cause"], row["verbs"], acts_of(row)) for row in rows] == [
        ("approval", "refused.approval", ["approve", "deny"], [("reserve", "done")]),
        ("doubt", "effect.in_doubt", ["resolve"], [("wire", "unknown")]),
        ("failed", "refused.denied", ["continue", "dismiss"], [("reserve", "done")]),
        ("abandoned", "platform.unavailable", ["continue", "dismiss"], None),
    ]
    assert rows[2]["id"] == rows[2]["message"]
    assert "the carrier refuses each-ship" in rows[2]["reason"]
    assert all(row["age_s"] > 0 for row in rows)
    assert ids_of(rows) == ids


def test_filters_narrow_the_list_and_refuse_misspelt_words(shop):
    approval, doubt, letter, call = rows = ids_of(one_of_each(shop, "narrow"))
    with shop.member("user:olga", "operator") as olga:
        (hers,) = ids_of(shop.stopped("ship", "hers", client=olga))
    since_s = shop.platform.inbox([letter])[0]["since_s"]
    for wanted, expected in (
        ({"kinds": ["doubt", "failed"]}, [doubt, letter, hers]),
        ({"agent": "shop"}, [*rows, hers]),
        ({"agent": "till"}, [*rows, hers]),
        ({"agent": "shop.till/narrow-wire"}, [doubt]),
        ({"agent": "shop.till/narrow"}, [call]),
        ({"agent": "bank"}, []),
        ({"cause": "refused"}, [approval, letter, hers]),
        ({"cause": "model"}, []),
        ({"person": "Olga"}, [hers]),
        ({"since_s": since_s}, [letter, call, hers]),
        ({"until_s": since_s}, [approval, doubt, letter]),
        ({"ids": [call, doubt, "m-none"]}, [doubt, call]),
        ({"ids": [call, doubt, *map(str, range(60))]}, [doubt, call]),
    ):
        assert ids_of(shop.platform.inbox(**wanted)) == expected, wanted
    for wanted in {"kinds": ["event"]}, {"cause": "modle"}, {"ids": [""]}, {"limit": -1}:
        with pytest.raises(UsageError):
            shop.platform.inbox(**wanted)


@pytest.mark.parametrize("wanted", [{}, {"agent": "shop"}])
def test_pages_have_each_row_once(shop, monkeypatch, wanted):
    name = f"page{len(wanted)}"
    rows = [
        *shop.stopped("voucher", f"{name}a", f"{name}b"),
        *shop.stopped("ship", *(name + n for n in "12345")),
    ]
    whole = ids_of(shop.platform.inbox())
    monkeypatch.setattr("aip.client.api.inbox_rows.ROWS_MAX", 2)
    assert ids_of(shop.platform.inbox(**wanted)) == whole
    assert sorted(whole) == sorted(ids_of(rows))
    assert ids_of(shop.platform.inbox(**wanted, limit=3)) == whole[:3]


def test_a_retried_message_keeps_its_acts_and_a_call_has_unknown_ones(shop):
    (letter,) = shop.stopped("ship", "twice")
    shop.broken.add("twice")
    (again,) = shop.platform.decide_inbox("continue", [letter["id"]])["items"][0]["continues"]
    until(lambda: has_reserved(shop, again))
    keyed = shop.platform.send("shop.till/keyed", {"order": "keyed"}, "buy", idempotency_key="keyed")
    until(lambda: has_reserved(shop, keyed))
    with pytest.raises(AIPError) as waits:
        shop.platform.call("shop.till/called", "buy", {"order": "called"})
    assert shop.platform.inbox([waits.value.details["message_id"]])[0]["acts"] is None


def test_a_failed_run_shows_its_acts_and_continues(shop):
    shop.broken.add("run")
    run = shop.platform.submit(Path(sys.modules["inbox_shop"].__file__).with_name("batch.yaml"), {})
    until(lambda: has_reserved(shop, run))
    shop.broken.clear()
    assert outcomes(shop.platform.decide_inbox("continue", agent="batch")) == ["done"]
    until(lambda: shop.platform.run(run)["state"] == "succeeded")
    assert shop.ledger == ["reserve run", "ship run"]


def test_a_stalled_message_is_listed_and_woken(shop, monkeypatch):
    monkeypatch.setattr("aip.messaging.failure_rows.STALLED_AFTER_S", 0)
    (row,) = shop.stopped("cut", "stalls")
    assert (row["kind"], row["cause"], row["verbs"]) == ("stalled", "outage", ["continue"])
    shop.platform.decide_inbox("continue", [row["id"]])
    shop.platform.wait(row["id"])
    assert shop.ledger == ["reserve stalls", "ship stalls"]


def test_thirty_refunds_under_a_sum_are_all_paid(shop):
    shop.stopped("refund", *(orders := [f"thirty-{n}" for n in range(30)]), usd=10)
    shown = shop.platform.decide_inbox("approve", agent="shop.till", dry_run=True)
    (total,) = shown["totals"]
    assert (total["calls"], total["amount"], total["total"] - total["before"]) == (30, 300, 300)
    assert (len(shop.platform.inbox()), shop.ledger) == (30, [])
    (later,) = shop.stopped("refund", "later", usd=10)
    decided = shop.platform.decide_inbox("approve", ids_of(shown["items"]), totals=shown["totals"])
    shop.settle()
    assert outcomes(decided) == ["done"] * 30
    assert sorted(shop.ledger) == sorted(f"refund {order}" for order in orders)
    assert ids_of(shop.platform.inbox()) == [later["id"]]


def test_a_sum_that_has_grown_outside_the_selection_asks_again(shop):
    *ids, outside = ids_of(shop.stopped("refund", "grown-1", "grown-2", "grown-3", usd=10))
    shown = shop.platform.decide_inbox("approve", ids, dry_run=True)
    shop.platform.decide_approval(outside)
    shop.settle()
    for seen in shown["totals"], None, []:
        assert outcomes(shop.platform.decide_inbox("approve", ids, totals=seen)) == ["refused.denied"] * 2
    assert (shop.ledger, ids_of(shop.platform.inbox())) == (["refund grown-3"], ids)
    shown = shop.platform.decide_inbox("approve", ids[:1], dry_run=True)
    assert (
        outcomes(shop.platform.decide_inbox("approve", ids, totals=shown["totals"])) == ["refused.denied"] * 2
    )
    shown = shop.platform.decide_inbox("approve", ids, dry_run=True)
    assert outcomes(shop.platform.decide_inbox("approve", ids, totals=shown["totals"])) == ["done"] * 2
    shop.settle()
    assert len(shop.ledger) == 3


def test_a_payment_amid_the_decisions_never_lifts_the_sum_above_the_approved_total(shop, monkeypatch):
    *ids, outside = ids_of(shop.stopped("refund", "amid-1", "amid-2", "amid-3", usd=10))
    decide = aip.client.approvals.decide

    def after_a_colleague(*args):
        monkeypatch.undo()
        shop.platform.decide_approval(outside)
        shop.settle()
        return decide(*args)

    monkeypatch.setattr("aip.client.approvals.decide", after_a_colleague)
    shop.platform.decide_inbox("approve", ids)
    shop.settle()
    (asked,) = shop.platform.inbox()
    assert (len(shop.ledger), asked["id"] in ids) == (2, False)
    headers = {"Authorization": f"Bearer {shop.key('user:auditor', 'admin')}"}

    def marked():
        rows = httpx2.get(f"{shop.url}/v1/inbox/history?all=true", headers=headers, timeout=60).json()
        return [row["id"].partition("/")[0] for row in rows if row["is_asked_again"]]

    assert until(marked) == [asked["message"]]


def test_an_empty_or_ambiguous_selection_is_refused(shop):
    (row,) = shop.stopped("wire", "kept")
    for verb, wanted in (
        ("dismiss", {}),
        ("dismiss", {"ids": []}),
        ("dismiss", {"all": "false"}),
        ("dismiss", {"ids": [row["id"]], "all": True}),
        ("dismiss", {"ids": [row["id"]], "agent": "shop"}),
        ("answer", {"all": True}),
        ("resolve", {"all": True}),
        ("resolve", {"all": True, "happened": "no"}),
        ("resolve", {"all": True, "happened": False, "result": "paid"}),
        ("approve", {"all": True, "totals": [{"key": "k"}]}),
    ):
        with pytest.raises(UsageError):
            shop.platform.decide_inbox(verb, **wanted)
    assert ids_of(shop.platform.inbox()) == [row["id"]]


def test_each_item_is_reported_and_a_failure_stops_no_other(shop):
    approval, _, letter, call = ids_of(one_of_each(shop, "mixed"))
    decided = shop.platform.decide_inbox("continue", ["m-none", approval, letter, call])
    assert outcomes(decided) == ["user.not_found", "user.usage", "done", "done"]
    for item in decided["items"][2:]:
        shop.platform.wait(item["continues"][0])
    assert sorted(line for line in shop.ledger if "buy" not in line) == [
        *("reserve mixed", "reserve mixed-ship", "ship mixed", "ship mixed-ship")
    ]
    assert outcomes(shop.platform.decide_inbox("continue", [letter, call])) == ["user.not_found"] * 2


def test_a_dead_letter_is_either_continued_or_dismissed(shop):
    rows = shop.stopped("ship", *(f"race-{number}" for number in range(20)))
    with ThreadPoolExecutor(2) as pool:
        for row in rows:
            both = pool.map(partial(shop.platform.decide_inbox, ids=[row["id"]]), ("dismiss", "continue"))
            is_dismissed, is_continued = (decided["items"][0]["done"] for decided in both)
            shop.settle()
            assert is_continued != is_dismissed
            assert is_continued == (f"ship {row['arguments']['order']}" in shop.ledger)


def test_a_member_withdraws_their_own_request(shop):
    with shop.member("user:wendy", "operator") as wendy:
        ids = ids_of(shop.stopped("voucher", "own", client=wendy))
        assert [row["verbs"] for row in wendy.inbox(ids)] == [["deny"]]
        assert [outcomes(wendy.decide_inbox(verb, ids)) for verb in ("approve", "deny")] == [
            [Denied.code],
            ["done"],
        ]


def test_resolving_many_never_guesses_a_result(shop):
    _, charge = *shop.stopped("wire", "sent"), *shop.stopped("charge", "charged")
    decided = shop.platform.decide_inbox("resolve", kinds=["doubt"], happened=True)
    assert outcomes(decided) == ["done", "user.usage"]
    assert "needs a result" in decided["items"][1]["error"]
    assert "--not-happened" in shop.typed("inbox", "resolve", charge["id"], "--yes", exit_code=2)
    shop.typed("inbox", "resolve", charge["id"], "--happened", "--result", "paid", "--yes")
    assert shop.platform.wait(charge["message"]) == "paid"
    rows = shop.stopped("wire", "lost-1", "lost-2")
    shop.platform.decide_inbox("resolve", all=True, happened=False)
    assert [shop.platform.wait(row["message"]) for row in rows] == [None, None]
    assert sorted(shop.ledger) == ["wire lost-1", "wire lost-2"]


def test_a_selection_has_only_the_rights_of_its_person(shop):
    with (
        shop.member("user:olga", "operator") as olga,
        shop.member("user:otto", "operator") as otto,
        shop.member("user:vera", "viewer") as vera,
    ):
        approval, doubt, letter = ids_of(
            shop.stopped(capability, f"olga-{capability}", client=olga)[0]
            for capability in ("buy", "wire", "ship")
        )
        assert [row["verbs"] for row in olga.inbox()] == [["deny"], [], ["continue", "dismiss"]]
        assert outcomes(olga.decide_inbox("approve", [approval])) == ["refused.denied"]
        assert outcomes(olga.decide_inbox("resolve", [doubt], happened=False)) == ["refused.denied"]
        assert olga.decide_inbox("approve", all=True)["items"] == []
        assert ids_of(otto.inbox()) == [approval, doubt]
        assert otto.decide_inbox("dismiss", [letter])["items"][0]["row"] is None
        assert [row["verbs"] for row in vera.inbox()] == [[]]
        with pytest.raises(Denied):
            vera.decide_inbox("approve", all=True)
        customer = shop.platform.as_user(7, app="shop")
        assert (customer.inbox(), outcomes(customer.decide_inbox("approve", [approval]))) == (
            [],
            ["user.not_found"],
        )
        manager = shop.platform.as_user("mona", app="shop", role="approver")
        assert [(row["id"], row["acts"]) for row in manager.inbox()] == [(approval, None)]
        assert outcomes(manager.decide_inbox("approve", all=True)) == ["done"]
        assert outcomes(otto.decide_inbox("resolve", all=True, happened=False)) == ["done"]
        assert outcomes(olga.decide_inbox("dismiss", all=True)) == ["done"]
    shop.settle()
    assert {"voucher olga-buy", "wire olga-wire"} < {*shop.ledger}


async def test_the_asyncio_clients_have_the_inbox(shop):
    first, second = ids_of(shop.stopped("voucher", "async-1", "async-2"))
    async with AsyncPlatform(shop.home) as platform:
        assert outcomes(await platform.decide_inbox("deny", [first])) == ["done"]
        manager = platform.as_user("mona", app="shop", role="approver")
        assert ids_of(await manager.inbox()) == [second]
        assert outcomes(await manager.decide_inbox("deny", all=True)) == ["done"]


def test_the_command_names_count_and_total_and_acts_on_what_it_has_shown(shop, monkeypatch):
    first, _ = ids_of(shop.stopped("refund", "typed-1", "typed-2", usd=10))
    assert 'till.refund {"order": "typed-1", "usd": 10}' in shop.typed("inbox")
    assert ids_of(json.loads(shop.typed("inbox", "--agent", "till/typed-1", "-o", "json"))) == [first]
    shown = shop.typed("inbox", "approve", "--all", "--dry-run")
    assert "2 rows to approve\nplan.rules.rule_1: 20 in 2 calls; the sum goes from " in shown
    assert "add --yes" in shop.typed("inbox", "approve", "--all", exit_code=2)
    shop.typed("inbox", "approve", "--yes", exit_code=2)
    monkeypatch.setattr("aip.cli.framework.question.can_ask", lambda _: True)
    assert "Go on?" in shop.typed("inbox", "approve", "--all", input="n\n", exit_code=130)
    assert shop.ledger == []
    monkeypatch.setattr("click.confirm", lambda *_, **__: shop.stopped("voucher", "meanwhile"))
    assert shop.typed("inbox", "approve", "--all").count("  approved") == 2
    shop.settle()
    assert sorted(shop.ledger) == ["refund typed-1", "refund typed-2"]


def test_the_command_works_through_a_gateway_and_fails_if_an_item_has(shop, monkeypatch, tmp_path):
    (letter,) = ids_of(shop.stopped("ship", "remote"))
    contexts = {
        "current": "shop",
        "places": {"shop": {"url": shop.url, "key": shop.key("user:adam", "admin")}},
    }
    (file := tmp_path / "aip" / "contexts.json").parent.mkdir()
    file.touch(0o600)
    file.write_text(json.dumps(contexts))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert letter in shop.typed("--context", "shop", "inbox", "--kind", "failed", "--until", "2100-01-01")
    said = shop.typed("--context", "shop", "inbox", "dismiss", letter, "m-none", "--yes", exit_code=2)
    assert f"{letter}  dismissed\nm-none  not dismissed: no row has" in said


def test_send_waits_for_the_answer_or_the_error(shop):
    send = "messages", "send", "shop.till/w", "--wait", "--capability"
    assert shop.typed(*send, "ship", "-i", "order=awaited") == "shipped awaited\n"
    assert json.loads(shop.typed(*send, "ship", "-i", "order=w1", "-o", "json"))["answer"] == "shipped w1"
    shop.broken.add("w2")
    assert "the carrier refuses w2" in shop.typed(*send, "ship", "-i", "order=w2", exit_code=4)
    assert "it goes on" in shop.typed(*send, "voucher", "-i", "order=w3", "--timeout", "1s", exit_code=6)
    assert "add --wait" in shop.typed("messages", "send", "shop.till/w", "--timeout", "1s", exit_code=2)


@pytest.mark.skipif(not shutil.which("chromium"), reason="there is no Chromium on this machine")
def test_the_console_shows_the_total_of_a_selection_and_decides_it(shop):
    sync_api = pytest.importorskip("playwright.sync_api")
    shop.stopped("refund", "page-1", "page-2", "page-3", usd=10)
    shop.stopped("wire", "page-4", "page-5")
    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), chromium_sandbox=os.getuid() != 0
        )
        page = browser.new_page()
        page.goto(
            shop.url + shop.platform.console_link("mona", app="shop", role="operator").removeprefix("/aip")
        )
        page.get_by_role("link", name="Inbox").first.click()
        for opens, shown, confirms, said in (
            ("Approve…", "It counts 3 of the 3 requests", "Approve 3", "3 requests approved"),
            ("Did not happen…", "page-5", "Record 2", "2 effects resolved"),
        ):
            page.get_by_label("Select all on this page").click()
            page.get_by_role("button", name=opens).click()
            sync_api.expect(page.get_by_role("dialog")).to_contain_text(shown)
            page.get_by_role("button", name=confirms).click()
            page.get_by_role("heading", name=said).wait_for()
    shop.settle()
    assert sorted(line[-1] for line in shop.ledger) == [*"12345"]
