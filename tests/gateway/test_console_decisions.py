"""Staff decide in a browser, and a bank outside the platform shows what was paid (E3, W17)."""

# ruff: noqa: F811

import json
import re
import tempfile
import threading
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import patch

import pytest
from signed_in_shop import AGENT, Support, scripted, served, site, think
from test_console_pages import CHROMIUM, PHONE, WIDE, axe, browser, check_rules, sync_api  # noqa: F401
from test_staff_inbox import until

import aip

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine"),
]
expect = sync_api.expect
STAFF = aip.Approval("role:approver")
NAMES = {"ada-7": "Ada Lovelace", "ada-8": "Ada Byron", "sam": "Sam Staff", "grace": "Grace Hopper"}
SHELL = re.compile(r"\baip [a-z]+")


class Bank(BaseHTTPRequestHandler):
    """Pays each request. The first request for a `lost` order is paid without an answer, and for an `unsent` one is dropped."""

    url = ""
    paid: list[str] = []  # noqa: RUF012
    asked: list[str] = []  # noqa: RUF012

    def do_POST(self):
        order = json.loads(self.rfile.read(int(self.headers["content-length"])))["order"]
        is_first = order not in self.asked
        self.asked.append(order)
        if not (is_first and order.startswith("unsent")):
            self.paid.append(order)
        if not (is_first and order.startswith(("lost", "unsent"))):
            self.send_response(204)
            self.end_headers()

    def log_message(self, *_):
        pass


class Till(aip.Agent):
    is_closed = True

    @aip.capability(effect=True, once_per="order", approval=STAFF)
    def pay(self, order: str, usd: int, day: date = date(2026, 1, 15)) -> str:
        """Pay an order back."""
        try:
            urllib.request.urlopen(Bank.url, json.dumps({"order": order, "usd": usd}).encode()).close()
        except OSError as error:
            raise aip.EffectInDoubt("the bank has not answered") from error
        return f"paid {usd} USD"

    @aip.capability(effect=True, once_per="order", approval=STAFF)
    def void(self, order: str) -> None: ...

    @aip.capability
    def book(self, entry: str) -> str:
        if Till.is_closed:
            raise aip.errors.UsageError("the ledger is closed; open it with `aip call ledger open`")
        return entry


class Shop:
    """The platform, for the test's thread, whose event loop belongs to Playwright."""

    def __init__(self, platform, url):
        self._platform, self.url = platform, url

    def do(self, work):
        with ThreadPoolExecutor() as other:
            return other.submit(work, self._platform).result()

    def ask(self, name="order", capability="pay", **arguments):
        """Return the row of a new request for approval."""
        order = f"{name}-{uuid.uuid4().hex[:6]}"
        given = {"order": order, **({"usd": 80} if capability == "pay" else {}), **arguments}
        message = self.do(lambda platform: platform.send(f"shop.till/{order}", given, capability))
        return self.waiting(message, "approval")

    def waiting(self, message, kind):
        return until(lambda: self.do(lambda platform: platform.inbox([message], kinds=[kind])))[0]

    def colleague_decides(self, row, approve=True):
        self.do(
            lambda platform: platform.as_user("grace", app="shop", role="approver").decide_approval(
                row["id"], approve
            )
        )

    def payments(self, row):
        """Wait until the row's work has ended, and return how often the bank has paid its order."""
        until(lambda: self.do(lambda platform: platform.message(row["message"])["ended_at"]))
        return Bank.paid.count(row["arguments"]["order"])


@pytest.fixture(scope="module")
def shop():
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), Bank) as bank,
        scripted(think) as model,
        tempfile.TemporaryDirectory(prefix="aip-test-") as home,
        patch("aip.client.embedded.application.EARLIER_TOOLS", []),
    ):
        threading.Thread(target=bank.serve_forever, daemon=True).start()
        Bank.url = f"http://127.0.0.1:{bank.server_port}"
        plan = {
            "metadata": {"name": "shop"},
            "models": {"writer": {"base_url": model.url, "model": "m"}},
            "agents": {"support": Support, "till": Till},
        }
        options = {"console": True, "names": lambda ids: NAMES, "facts": lambda row: {"Item": "a lamp"}}
        with aip.embed(plan, home=home) as platform, served(site(platform, **options)) as url:
            yield Shop(platform, url)
        bank.shutdown()


@pytest.fixture
def enter(shop, browser, monkeypatch):
    """Return a function that opens a page of the console. Afterwards, no page has failed, and the inbox is emptied."""
    pages, errors = [], []
    for path in aip.gateway.console.PUBLIC:
        monkeypatch.setitem(aip.gateway.console.PUBLIC, path, 1_000.0)
    expect.set_options(timeout=30_000)

    def enter(query="inbox", role="approver", size=WIDE):
        pages.append(page := browser.new_context(viewport=size, bypass_csp=True).new_page())
        page.on("pageerror", errors.append)
        link = shop.do(
            lambda platform: platform.console_link("sam", app="shop", role=role, reads_conversations=True)
        )
        page.goto(shop.url + link.replace("#", f"?{query}#"))
        page.get_by_role("button", name="Sign out").wait_for()
        return page

    yield enter
    for page in pages:
        page.context.close()
    for row in shop.do(lambda platform: platform.inbox(kinds=["approval"])):
        shop.do(lambda platform, row=row: platform.cancel_message(row["message"]))
    assert errors == []


def row_link(page, row):
    return page.locator(f'[id="wait-{row["id"]}"]')


def test_enter_twice_approves_one_payment_and_only_the_inbox_decides(shop, enter):
    small, large = shop.ask(usd=2), shop.ask(usd=1_000)
    page = enter("runs", "operator")
    page.get_by_role("link", name="2 in the Inbox").wait_for()
    assert page.get_by_role("button", name="Approve").count() == 0
    page.get_by_role("link", name="2 in the Inbox").click()
    row_link(page, small).click()
    expect(page.get_by_label("Facts")).to_contain_text("a lamp")
    page.get_by_role("button", name="Approve").press("Enter")
    expect(row_link(page, small)).to_contain_text("No longer waits")
    page.keyboard.press("Enter")

    page.get_by_label("Select all on this page").check()
    page.get_by_role("button", name="Approve…").press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("1000")
    page.keyboard.press("Enter")
    page.get_by_role("dialog").get_by_role("button", name="Close").click()
    assert shop.payments(small) == 1
    assert shop.waiting(large["message"], "approval")["id"] == large["id"]


@pytest.mark.parametrize("size", [WIDE, PHONE], ids=["wide", "phone"])
def test_no_row_moves_when_a_colleague_decides_or_a_request_arrives(shop, enter, axe, size):
    first, second = shop.ask(), shop.ask()
    page = enter(size=size)
    row_link(page, second).focus()
    place = row_link(page, second).bounding_box()
    shop.colleague_decides(first)
    expect(row_link(page, first)).to_contain_text("No longer waits")
    assert row_link(page, second).bounding_box() == place
    row_link(page, shop.ask()).wait_for()
    assert page.evaluate("document.activeElement.id") == f"wait-{second['id']}"
    page.get_by_label(f"Select pay order: {second['arguments']['order']}").check()
    assert row_link(page, second).bounding_box() == place
    check_rules(page, axe, "a row that no longer waits")
    page.get_by_role("button", name="Clear the 1").click()
    expect(page.locator(".items li")).to_have_count(2)


def test_an_open_item_says_what_a_colleague_has_decided_and_a_late_click_changes_nothing(shop, enter):
    row = shop.ask()
    page = enter(f"approval={row['id']}")
    approve = page.get_by_role("button", name="Approve")
    expect(approve).to_be_enabled()
    page.route("**/v1/approvals/**", lambda route: (shop.colleague_decides(row, False), route.continue_()))
    approve.click()
    item = page.get_by_role("article")
    expect(item.get_by_role("heading", name="Denied by Grace Hopper")).to_be_visible()
    for words in ("Your decision has changed nothing", row["arguments"]["order"]):
        expect(item).to_contain_text(words)
    assert (shop.payments(row), SHELL.findall(item.inner_text())) == (0, [])


def test_a_request_that_changes_while_it_is_open_has_to_be_read_again(shop, enter):
    def refund():
        chat = shop.do(
            lambda platform: platform.as_user(uuid.uuid4(), app="shop").chat.send("refund twice", agent=AGENT)
        )
        return shop.waiting(chat["turn"], "approval")

    page = enter(f"approval={refund()['id']}")
    approve = page.get_by_role("button", name="Approve")
    expect(approve).to_be_enabled()
    refund()  # The first request now warns of an equal one.
    expect(page.get_by_role("alert")).to_contain_text("has changed since you opened it")
    expect(approve).to_be_disabled()
    page.get_by_role("button", name="I have read it").click()
    expect(approve).to_be_enabled()


def test_a_double_click_decides_once_and_shows_no_error(shop, enter):
    rows = [shop.ask() for _ in range(3)]
    page, sent = enter(), []
    page.on("request", lambda request: "/selections/" in request.url and sent.append(request.post_data_json))
    page.get_by_label("Select all on this page").check()
    page.get_by_role("button", name="Approve…").dblclick()
    page.get_by_role("button", name="Approve 3").dblclick()
    expect(page.get_by_role("heading", name="3 requests approved", exact=True)).to_be_visible()
    assert [shop.payments(row) for row in rows] == [1, 1, 1]
    assert ([body.get("dry_run") for body in sent], page.get_by_role("alert").count()) == ([True, None], 0)


def test_payments_in_doubt_are_settled_and_the_history_says_how(shop, enter, axe):
    lost, unsent = shop.ask("lost", usd=210), shop.ask("unsent", usd=55)
    for row in (lost, unsent):
        shop.colleague_decides(row)
    doubts = [shop.waiting(row["message"], "doubt") for row in (lost, unsent)]
    page, dialog = (page := enter()), page.get_by_role("dialog")

    row_link(page, doubts[0]).click()
    page.get_by_role("button", name="It happened…").click()
    expect(dialog).to_contain_text(lost["arguments"]["order"])
    dialog.get_by_label("Result").fill("paid 210 USD")
    dialog.evaluate("dialog => [1, 2].forEach(() => dialog.querySelector('form').requestSubmit())")
    expect(page.get_by_role("heading", name="Recorded")).to_be_visible()
    assert (shop.payments(lost), page.get_by_role("alert").count()) == (1, 0)
    assert shop.do(lambda platform: platform.wait(lost["message"])) == "paid 210 USD"

    row_link(page, doubts[1]).click()
    page.get_by_role("button", name="It did not…").press("Enter")
    expect(dialog).to_contain_text("does 1 effect again now")
    page.keyboard.press("Enter")
    check_rules(page, axe, "a doubt")
    assert shop.waiting(unsent["message"], "doubt")
    dialog.get_by_role("button", name="Record").dblclick()
    assert shop.payments(unsent) == 1

    page.get_by_role("link", name="History").click()
    of_lost = page.locator(".items a", has_text=lost["arguments"]["order"])
    expect(of_lost).to_contain_text(
        [re.compile("happened.*usd: 210.*by Sam Staff", re.DOTALL), "by Grace Hopper"]
    )
    page.get_by_role("link", name="did not happen").click()
    for words in ("Did not happen", "Sam Staff", unsent["arguments"]["order"], "55"):
        expect(page.get_by_role("article")).to_contain_text(words)
    check_rules(page, axe, "history")


def test_a_correction_that_cannot_work_is_not_offered_and_is_never_called_approved(shop, enter):
    only_key, row = shop.ask(capability="void"), shop.ask()
    page, item = (page := enter(f"approval={only_key['id']}")), page.get_by_role("article")
    expect(item).to_contain_text(only_key["arguments"]["order"])
    assert "correct" not in item.inner_text()

    row_link(page, row).click()
    expect(item).to_contain_text("so it cannot be corrected")
    assert item.get_by_label("order").count() == 0
    item.get_by_label("day").fill("2026-02-30")
    item.get_by_role("button", name="Approve with 1 correction").click()
    expect(item.get_by_role("heading", name="Correction sent")).to_be_visible()
    expect(item.get_by_role("heading", name="Correction refused")).to_be_visible()
    assert "Approved" not in item.inner_text()

    item.get_by_role("link", name="Open it").click()
    item.get_by_label("usd").fill("8")
    item.get_by_role("button", name="Approve with 1 correction").click()
    expect(item.get_by_role("heading", name="Approved with corrections")).to_be_visible()
    assert shop.do(lambda platform: platform.wait(row["message"])) == "paid 8 USD"
    page.get_by_role("link", name="History").click()
    rows = page.locator(".items a", has_text=row["arguments"]["order"])
    expect(rows).to_contain_text(["approved, corrected", "correction refused"])


def test_failed_messages_show_their_cause_and_are_retried_on_all_pages(shop, enter):
    sent = [
        {"target": "shop.till/books", "capability": "book", "message": {"entry": f"e{n}"}} for n in range(52)
    ]
    ids = shop.do(lambda platform: platform.send_all(sent))
    shop.waiting(ids[-1], "failed")
    page = enter("work=messages&state=failed", "admin")
    expect(page.locator("tbody tr").first).to_contain_text("user.usage the ledger is closed")
    page.get_by_role("link", name="Open in the Inbox").first.click()
    expect(page.get_by_role("article")).to_contain_text("the ledger is closed")
    assert SHELL.findall(page.locator("main").inner_text()) == []
    Till.is_closed = False
    page.get_by_role("button", name="Retry…").click()
    page.get_by_role("button", name="Retry 1").dblclick()
    expect(page.get_by_role("heading", name="Retried")).to_be_visible()

    page.goto(
        f"{shop.url}/aip/console?approval=failed:user.usage:shop.till"
    )  # This is a notification's link.
    page.get_by_label("Select all on this page").check()
    page.get_by_role("button", name="Select all pages").click()
    page.get_by_role("button", name="Retry…").click()
    expect(page.get_by_role("dialog")).to_contain_text("This sends 51 messages again")
    page.get_by_role("button", name="Retry 51").click()
    expect(page.get_by_role("heading", name="51 messages retried", exact=True)).to_be_visible()
    assert shop.do(lambda platform: [platform.wait(id) for id in ids]) == [f"e{n}" for n in range(52)]


def test_cancelling_a_service_counts_its_waiting_work_and_asks(shop, enter):
    rows = shop.ask(), shop.ask()
    page = enter(f"run={shop.do(lambda platform: platform.runs())[0]['run']}", "operator")
    page.get_by_role("button", name="Cancel…").press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text(
        "2 messages that wait for a person or a time: withdrawn"
    )
    page.keyboard.press("Enter")
    page.get_by_role("dialog").get_by_role("button", name="Close").click()
    assert all(shop.waiting(row["message"], "approval") for row in rows)


def test_an_approver_finds_a_customer_and_all_her_work_on_a_phone(shop, enter, axe):
    def say(user, text):
        def work(platform):
            chat = platform.as_user(user, app="shop").chat
            sent = chat.send(text, agent=AGENT)
            list(chat.events(sent["conversation"], sent["turn"]))
            return sent["turn"]

        return shop.do(work)

    for number in range(12):
        say("ada-7", f"greeting {number}")
    say("ada-8", "a word of the other Ada")
    shop.colleague_decides(shop.waiting(say("ada-7", "refund A17"), "approval"), False)
    shop.waiting(say("ada-7", "refund A18"), "approval")

    page = enter(size=PHONE)
    assert page.get_by_label("Console").get_by_role("link").all_inner_texts() == ["aip", "Inbox", "Work"]
    page.get_by_role("link", name="Work").click()
    heading, field = page.get_by_role("heading", level=1), page.get_by_label("Person")
    for typed, name in (("lovelace", "Ada Lovelace"), ("ada-8", "Ada Byron"), ("nobody", ""), ("Ada", "")):
        field.fill(typed)
        field.press("Enter")
        expect(heading).to_have_text(f"Work for {name}" if name else "Work")
    expect(page.locator(".people a")).to_contain_text(["Ada Byron", "Ada Lovelace"])
    field.fill("")
    field.press("Enter")
    page.get_by_label("Search transcripts").fill("Lovelace")
    page.locator(".people").get_by_role("link", name="Ada Lovelace").click()
    expect(page.get_by_label("Waiting")).to_contain_text("id: A18")
    expect(page.get_by_label("Decided")).to_contain_text(
        re.compile("denied.*id: A17.*by Grace Hopper", re.DOTALL)
    )
    expect(page.locator("tbody tr")).to_have_count(14)
    page.locator("tbody tr a").filter(has_text="ask_stream").last.click()
    expect(page.get_by_role("complementary").get_by_text("greeting 0").first).to_be_in_viewport()
    check_rules(page, axe, "a customer")

    shop.do(lambda platform: platform.console_sign_out("sam", app="shop"))
    page.get_by_role("link", name="Inbox").click()
    expect(heading).to_have_text("Signed out")
