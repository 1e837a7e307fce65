"""The inbox of an application's staff after a restore, over HTTP and in a browser."""

import re
import tempfile
import time
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import pytest
from fastapi.testclient import TestClient
from signed_in_shop import AGENT, Support, scripted, served, site, think
from test_console_pages import CHROMIUM, PHONE, WIDE, axe, browser, check_rules, sync_api  # noqa: F401

import aip
from aip.actors.records.restored import write_restore
from aip.storage.settings import Home

NAMES = {"7": "Ada Lovelace", "8": "Grace Hopper", "9": "<b>Mallory</b>", "1": "Sam Staff"}
# Each page has this text once it has loaded.
LOADED = {
    "Services": "serving",
    "Chat": "Chat with",
    "Work": "with Ada",
    "Spending": "UTC",
    "Runs": "[1-9] in the Inbox",
    "Inbox": "from Ada",
}


class Unanswered(Support):
    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def refund(self, id: str) -> str:
        """Pay an order back."""
        if id == "lost":
            raise aip.EffectInDoubt("the bank has not answered")
        return f"{id} is refunded"


def until(condition):
    while not (value := condition()):
        time.sleep(0.02)
    return value


def ask_refund(platform, user, order, app="shop"):
    chat = platform.as_user(user, app=app).chat
    first = chat.send("My lamp has arrived with a dent in its shade.", agent=AGENT)
    list(chat.events(first["conversation"], first["turn"]))
    turn = chat.send(f"refund {order}", agent=AGENT, conversation=first["conversation"])["turn"]
    return until(lambda: platform.approvals(all=True, id=turn))[0]


@contextmanager
def restored_shop():
    """Yield a platform with two held turns, of which one is of another application, an effect in doubt and an approval."""
    with (
        scripted(think) as model,
        tempfile.TemporaryDirectory(prefix="aip-test-") as home,
        patch("aip.client.embedded.application.EARLIER_TOOLS", []),
    ):
        models = {"writer": {"base_url": model.url, "model": "m"}}
        plan = {"metadata": {"name": "shop"}, "models": models, "agents": {"support": Unanswered}}
        with aip.embed(plan, home=home) as platform:
            ask_refund(platform, 8, "held")
            ask_refund(platform, 8, "foreign", app="bank")
        write_restore(Home.find(home), time.time(), is_held=True)
        with aip.embed(plan, home=home) as platform:
            staff = platform.as_user(1, app="shop", role="approver")
            staff.decide_approval(ask_refund(platform, 9, "lost")["id"])
            until(lambda: [row for row in staff.effects_in_doubt() if row["message"]])
            ask_refund(platform, 7, "A17")
            yield platform


def shop_site(platform):
    return site(platform, console=True, names=lambda ids: NAMES)


def test_an_approver_sees_held_work_and_an_operator_releases_it():
    def enter(role):
        code = platform.console_link(1, app="shop", role=role, reads_conversations=True).partition("=")[2]
        key = web.post("/aip/v1/console/keys", json={"code": code}).json()["key"]
        web.headers["Authorization"] = f"Bearer {key}"

    with restored_shop() as platform, TestClient(shop_site(platform)) as web:
        staff = platform.as_user(1, app="shop", role="approver")
        (held,) = staff.restored_work()
        assert (held["requested_by"], held["capability"]) == ("user:app/shop/8", "refund")
        assert (held["mine"], held["arguments"]) == (False, None)
        assert [row["kind"] for row in staff.approvals(all=True)] == ["approval"]
        assert platform.as_user(7, app="shop").restored_work() == []

        enter("approver")
        listed = web.get("/aip/v1/approvals?failed=true")
        assert [row["kind"] for row in listed.json()] == ["doubt", "approval", "restored"]
        assert listed.headers["AIP-Total"] == "3"
        assert web.get("/aip/v1/inbox/conversation", params={"id": listed.json()[0]["id"]}).is_success
        release = partial(web.post, "/aip/v1/selections/continue", json={"ids": [held["id"]]})
        assert [item["done"] for item in release().json()["items"]] == [False]

        enter("operator")
        assert "refund held" in web.get("/aip/v1/inbox/conversation", params={"id": held["id"]}).text
        assert [item["done"] for item in release().json()["items"]] == [True]
        assert staff.restored_work() == []
        assert {row["arguments"]["id"] for row in staff.approvals()} == {"held", "A17"}


@pytest.mark.nightly
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine")
@pytest.mark.parametrize("size", [WIDE, PHONE], ids=["wide", "phone"])
def test_staff_read_and_approve_in_a_browser(browser, axe, size):  # noqa: F811
    expect, failed = sync_api.expect, []
    with restored_shop() as platform, served(shop_site(platform)) as url:
        page = browser.new_context(viewport=size, bypass_csp=True).new_page()
        page.on("response", lambda answer: answer.status < 400 or failed.append(answer.url))
        page.on("pageerror", failed.append)
        page.goto(
            platform.console_link(
                1, app="shop", role="operator", reads_conversations=True, mount=f"{url}/aip"
            )
        )
        for name in LOADED:
            page.get_by_label("Console").get_by_role("link", name=name).click()
            expect(page).to_have_url(re.compile(f"{url}/aip/console"))
            page.locator("main").get_by_text(re.compile(LOADED[name])).first.wait_for()
            check_rules(page, axe, name)
        expect(page.locator(".items")).to_contain_text("from <b>Mallory</b>")
        page.get_by_role("link", name="from Ada Lovelace").click()
        expect(page.get_by_label("Conversation")).to_contain_text("a dent in its shade")
        check_rules(page, axe, "approval")
        page.get_by_role("button", name="Approve", exact=True).click()
        expect(page.get_by_label("Receipt")).to_contain_text("Approved by Sam Staff", timeout=60_000)

        page.goto(f"{url}/aip/console?work=transcripts&search=dent&person=user:app/shop/7")
        page.get_by_role("link", name="ask_stream").last.click()
        expect(page.get_by_role("complementary")).to_contain_text("a dent in its shade")
        check_rules(page, axe, "transcript")

        page.goto(f"{url}/aip/console?chat")
        page.locator("#message").fill("order B2")
        page.get_by_role("button", name="Send").click()
        expect(page.locator(".turn")).to_contain_text("B2 has left")
        assert [problem for problem in failed if "/inbox/receipt" not in str(problem)] == []

        page.evaluate("sessionStorage.cart = 'lamp'")
        page.get_by_role("button", name="Sign out").click()
        expect(page.locator("main")).to_contain_text("open the console from your application")
        assert page.evaluate("sessionStorage.cart") == "lamp"
        page.context.close()
