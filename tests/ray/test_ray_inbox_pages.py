"""The inbox in a browser as wide as a phone, on examples/payables. `test_ray_inbox.py` has the same rights without a browser."""

# ruff: noqa: F811

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from ray_kit import until
from test_ray_console import CHROMIUM, HOSTILE, pytestmark, sync_api  # noqa: F401
from test_ray_inbox import ASKED, INVOICE, Payables, folder, payables, people  # noqa: F401

import aip
from aip import secret
from aip.governance.projects import Role
from aip.storage.settings import Home

sys.path.append(str(Path(__file__).parents[1] / "gateway"))
from test_console_pages import PHONE, WIDE, axe, check_rules  # noqa: F401

expect = sync_api.expect
OFFICE = """
import datetime
from typing import Literal

import pydantic

import aip

class Address(pydantic.BaseModel):
    street: str
    floor: int | None = None

class Office(aip.Agent):
    @aip.capability(approval=aip.Approval("role:admin", question="Send this parcel?", exclude_requester=False))
    def ship(
        self, to: Address, speed: Literal["slow", "express"], insured: bool, items: list[str], order: int, note: str,
        label: aip.File,
    ) -> list:
        "Send a parcel at the company's expense."
        return [to.street, to.floor, speed, insured, items, order, note, label.text()]

    @aip.capability(durable=True)
    async def seat(self, ctx: aip.Context) -> int:
        return await ctx.question("Which table?", int)

    @aip.capability(durable=True)
    async def collect(self, ctx: aip.Context) -> None:
        await ctx.wait_for_event("parcel:arrived")

    @aip.capability(approval=aip.Approval("role:admin", exclude_requester=False))
    def refund(self, photo: aip.File, day: datetime.date) -> None: ...

    @aip.capability(effect=True)
    def wire(self, to: str) -> None:
        raise TimeoutError(to)

    @aip.capability
    def book(self) -> None:
        raise aip.errors.UsageError("the ledger is closed")

    @aip.capability(cost={"tokens": 8})
    def spend(self) -> None: ...
"""
PARCEL = {
    "to": {"street": "1 Mill Lane"},
    "speed": "express",
    "insured": False,
    "items": ["lamp"],
    "order": 2**60 + 1,
    "note": "ring\u200b twice",
    "label": aip.File("label.txt", "Fragile").model_dump(),
}


def outside(work: Callable[..., Any], *arguments: Any) -> Any:
    """Playwright has this thread's event loop."""
    with ThreadPoolExecutor() as other:
        return other.submit(work, *arguments).result()


@pytest.fixture(scope="module")
def opened(payables: Payables) -> Iterator[Callable[..., Any]]:
    """Opens an address in a new browser, and then signs a person in from another tab."""
    strays: list[str] = []

    def open_as(person: Any, address: str, **options: Any) -> Any:
        context = browser.new_context(**{"viewport": PHONE, **options})
        context.set_default_timeout(60_000)
        page = context.new_page()
        page.on("console", lambda said: strays.append(said.text) if "Policy" in said.text else None)
        page.on("pageerror", lambda error: strays.append(str(error)))
        page.on("dialog", lambda dialog: strays.append(dialog.message))
        page.goto(str(person.http.base_url.join(address)))
        expect(page.get_by_role("heading", name="Signed out")).to_be_visible()
        code, other = person.http.post("/v1/console/codes").json()["code"], context.new_page()
        other.goto(str(person.http.base_url.join(f"/console#code={code}")))
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()
        other.close()
        return page

    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)
        expect.set_options(timeout=60_000)
        yield open_as
        browser.close()
    assert strays == []


@pytest.fixture
def heard(home: Home, payables: Payables) -> Iterator[list[dict[str, Any]]]:
    """The data of the notifications that a webhook gets."""
    found: list[dict[str, Any]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            found.append(json.loads(self.rfile.read(int(self.headers["content-length"])))["data"])
            self.send_response(204)
            self.end_headers()

    server, file = HTTPServer(("127.0.0.1", 0), Handler), home.root / "aip.yaml"
    threading.Thread(target=server.serve_forever, daemon=True).start()
    secret.keep_in_file("INBOX_HOOK", "a shared secret of twenty-four bytes", home)
    webhook = {"url": f"http://127.0.0.1:{server.server_port}", "secret": "secret:INBOX_HOOK"}
    receivers = {"finance": {"webhook": webhook, "events": ["approval"], "per_minute": 1_000}}
    notify, before = (
        {"console_url": str(payables.manager.http.base_url), "receivers": receivers},
        file.read_text(),
    )
    file.write_text(f"{before}\nnotify: {json.dumps(notify)}\n")
    yield found
    file.write_text(before)
    server.shutdown()
    server.server_close()


def test_a_manager_follows_a_notification_reads_the_invoice_corrects_and_approves(
    payables: Payables, people: Any, opened: Any, heard: list[dict[str, Any]]
) -> None:
    row = outside(payables.ask, f"{ASKED} {HOSTILE}")
    (link,) = until(lambda: [one["link"] for one in heard if one.get("id") == row["id"]])

    for role in (Role.USER, Role.OPERATOR):
        third = opened(outside(people, "otto", role), link)
        expect(third.get_by_role("heading", name="This no longer waits")).to_be_visible()
        assert not any(word in third.content() for word in ("A17", "cleo", "invoice.pdf"))
        third.context.close()

    page = opened(payables.manager, link)
    item = page.get_by_role("article")
    for words in (
        "cleo",
        "the rule untrusted.write",
        "Pay an invoice in full.",
        ASKED,
        "<img src=x onerror=alert(1)>",
        "Total 800 USD",
    ):
        expect(item).to_contain_text(words)
    assert page.get_by_role("navigation", name="Console").get_by_role("link").all_inner_texts() == ["aip"]
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    with page.expect_download() as download:
        item.get_by_role("button", name="Download invoice.pdf").click()
    assert Path(download.value.path()).read_bytes() == INVOICE.data

    item.get_by_label("usd").fill("eight hundred")
    item.get_by_role("button", name="Approve with 1 correction").click()
    expect(item.get_by_role("alert")).to_contain_text("usd is not a number")
    item.get_by_label("usd").fill("800")
    expect(item).to_contain_text("Was 8000")
    item.get_by_role("button", name="Approve with 1 correction").click()
    expect(item.get_by_role("heading", name="Approved with corrections")).to_be_visible()
    expect(item.get_by_role("region", name="Receipt")).to_contain_text("Succeeded")
    assert outside(payables.answer, row).startswith("The bank says: paid")
    with page.expect_download() as download:
        item.get_by_role("button", name="Save the receipt").click()
    assert len(json.loads(Path(download.value.path()).read_text())) > 1

    page.get_by_role("link", name="Back to the list").click()
    page.get_by_role("link", name="History").click()
    page.get_by_role("link", name="approved, corrected").first.click()
    expect(item.get_by_role("region", name="Receipt")).to_contain_text("Approved by mara")
    expect(item).to_contain_text("Before the correction")
    for words in ("8000", 'usd = "800"', "the file invoice.pdf"):
        expect(item).to_contain_text(words)
    page.context.close()


def test_bulk_decision_reports_items_that_were_already_decided(payables: Payables, opened: Any) -> None:
    rows = [outside(payables.ask) for _ in range(3)]
    page = opened(payables.manager, "/console?inbox&kind=question")
    expect(page.get_by_text("Nothing here matches.")).to_be_visible()
    page.get_by_label("Kind").select_option("approval")
    page.get_by_label("Select all on this page").check()
    page.get_by_role("button", name="Deny…").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_text("8000")).to_have_count(3)
    outside(payables.manager.sdk.decide_approval, rows[0]["id"], False)
    dialog.get_by_role("button", name="Deny 3").click()
    expect(page.get_by_role("heading", name="2 requests denied, 1 not")).to_be_visible()
    expect(page.get_by_text("Nothing here matches.")).to_be_visible()
    assert outside(payables.manager.sdk.approvals) == []
    page.context.close()


@pytest.fixture(scope="module")
def office(payables: Payables, people: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """An admin for whom one of each kind waits."""

    def prepare() -> Any:
        platform, place = payables.platform, tmp_path_factory.mktemp("office")
        (place / "offices.py").write_text(OFFICE)
        platform.deploy(place, "offices:Office")
        plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "thrift"}}
        plan |= {"agents": {"office": {"use": "offices:Office"}}, "limits": {"budget": {"tokens": 5}}}
        plan |= {"tasks": {"buy": {"agent": "office", "capability": "spend"}}}
        (place / "plan.yaml").write_text(json.dumps(plan))
        platform.submit(place / "plan.yaml", {})
        admin = people("adam", Role.ADMIN)
        for capability, arguments in (("ship", PARCEL), ("seat", {}), ("book", {})):
            admin.http.post(
                "/v1/messages", json={"target": "office/a", "capability": capability, "message": arguments}
            )
        people("olga", Role.OPERATOR).sdk.send("office/a", {"to": "bank"}, capability="wire")
        admin.sdk.send("office/a", {}, capability="collect")
        payables.ask()
        kinds = {"approval", "question", "doubt", "budget", "failed"}
        until(lambda: kinds <= {one["kind"] for one in admin.sdk.approvals(failed=True)})
        return admin

    def clear() -> None:
        for row in admin.sdk.approvals(all=True, kinds=["approval", "question", "event", "doubt", "budget"]):
            if row["kind"] == "doubt" and row["capability"] == "wire" and row["requested_by"] == "user:olga":
                admin.sdk.resolve_effect(row["id"], True)
            elif row["worker"] in ("office", "inbox.clerk"):
                payables.platform.cancel_message(row["message"])
            elif row["plan"] == "thrift":
                payables.platform.cancel(row["run"])
        admin.http.post("/v1/messages/dismiss", json={"agent": "office"})

    yield (admin := outside(prepare))
    outside(clear)


@pytest.mark.parametrize("scheme", ["dark", "light"])
@pytest.mark.parametrize("size", [WIDE, PHONE], ids=["wide", "phone"])
def test_inbox_pages_have_no_accessibility_violations(
    payables: Payables, office: Any, opened: Any, axe: str, scheme: str, size: dict[str, int]
) -> None:
    extra = outside(payables.ask)
    page = opened(office, "/console?inbox", viewport=size, color_scheme=scheme, bypass_csp=True)
    item = page.get_by_role("article")

    def check(view: str) -> None:
        check_rules(page, axe, view)

    page.get_by_label("Select all on this page").check()
    check("list")
    page.get_by_role("button", name="Approve…").click()
    check("several")
    page.keyboard.press("Escape")
    for name, words in (
        ("Which table?", "Answer…"),
        ("wire", "It happened…"),
        ("the ledger is closed", "Retry…"),
        ("Budget", "Raise…"),
        ("ship", "floor"),
    ):
        page.get_by_role("link", name=name).first.click()
        expect(item).to_contain_text(words)
        check(name)
        page.go_back()
    assert "parcel:arrived" not in page.content()
    page.get_by_label("Kind").select_option("event")
    page.get_by_role("link", name="parcel:arrived").click()
    expect(item).to_contain_text("No person decides this")
    check("event")
    page.go_back()
    page.get_by_label("Kind").select_option("")
    page.locator(f'[id="wait-{extra["id"]}"]').click()
    expect(item).to_contain_text("Total 800 USD")
    item.get_by_text("Steps that led here").click()
    item.get_by_text("add_invoice").click()
    item.get_by_label("usd").fill("800")
    check("corrected")
    item.get_by_role("button", name="Approve with").click()
    expect(item.get_by_role("region", name="Receipt")).to_contain_text("Succeeded")
    check("receipt")
    page.goto(page.url.partition("?")[0] + "?inbox&history")
    page.get_by_role("link", name="approved").first.wait_for()
    check("history")
    page.get_by_role("link", name="approved").first.click()
    expect(item).to_contain_text("Before the correction")
    check("decision")
    page.context.close()


def test_correction_form_changes_only_edited_fields(office: Any, opened: Any) -> None:
    page = opened(office, "/console?inbox&agent=office&kind=approval")
    page.get_by_role("link", name="ship").click()
    message = page.evaluate("new URLSearchParams(location.search).get('approval')").partition("/")[0]
    item = page.get_by_role("article")
    expect(item.get_by_label("note")).to_have_value('"ring\\u200b twice"')
    expect(item.get_by_label("Text of label.txt")).to_have_text("Fragile")
    item.get_by_label("floor").fill("3,5")
    item.get_by_role("button", name="Approve with 1 correction").click()
    expect(item.get_by_role("alert")).to_contain_text("is not a number")
    item.get_by_label("floor").fill("3")
    item.get_by_label("speed").select_option(label="slow")
    item.get_by_label("insured").select_option("true")
    item.get_by_label("items").fill('["lamp", "bulb"]')
    item.get_by_role("button", name="Approve with 4 corrections").click()
    answer = until(lambda: office.http.get(f"/v1/messages/{message}").json()["answer"])
    assert answer == [
        "1 Mill Lane",
        3,
        "slow",
        True,
        ["lamp", "bulb"],
        PARCEL["order"],
        PARCEL["note"],
        "Fragile",
    ]
    page.context.close()


def test_a_picture_is_shown_and_a_refused_correction_leads_to_its_new_item(office: Any, opened: Any) -> None:
    page = opened(office, "/console?inbox")
    arguments = {"photo": aip.File("dent.png", page.screenshot()).model_dump(), "day": "2026-01-15"}
    office.http.post(
        "/v1/messages", json={"target": "office/b", "capability": "refund", "message": arguments}
    )
    page.get_by_role("link", name="refund").click()
    item = page.get_by_role("article")
    expect(item.get_by_role("img", name="dent.png")).to_be_visible()
    item.get_by_label("day").fill("2026-02-30")
    item.get_by_role("button", name="Approve with 1 correction").click()
    expect(item.get_by_role("status")).to_contain_text("The correction was refused")
    item.get_by_role("link", name="Open it").click()
    expect(item.get_by_label("day")).to_have_value("2026-01-15")
    item.get_by_role("button", name="Deny").click()
    expect(item.get_by_role("region", name="Receipt")).to_contain_text("Not done")
    page.context.close()


def test_the_history_shows_an_answer(office: Any, opened: Any) -> None:
    message = office.http.post(
        "/v1/messages", json={"target": "office/c", "capability": "seat", "message": {}}
    ).json()
    (row,) = until(lambda: office.http.get("/v1/approvals", params={"id": message["message"]}).json())
    outside(lambda: office.sdk.decide_approval(row["id"], True, answer=17))
    until(lambda: row["id"] in office.http.get("/v1/inbox/history").text)
    page = opened(office, "/console?inbox&history")
    page.get_by_role("link", name="A question answered").first.click()
    for words in ("Answered", "Which table?", "17"):
        expect(page.get_by_role("article")).to_contain_text(words)
    page.context.close()
