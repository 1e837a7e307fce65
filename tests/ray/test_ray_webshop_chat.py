"""The page of `examples/webshop` with many waiting refunds, several conversations, and a model that fails after a payment."""

import os
from http.server import BaseHTTPRequestHandler

import pytest
from test_ray_console import CHROMIUM, needs_chromium, sync_api
from test_ray_webshop import WIDTHS, console_key, shop  # noqa: F401
from webshop_kit import Words

# ruff: noqa: F811

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.nightly, needs_chromium]

WAITS = "Our staff will look at this refund."
ORDERS = [f"D{number}" for number in range(21, 28)]  # A browser has six connections to a site.


class Broken(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_error(400)


def test_a_customer_learns_each_outcome_in_each_conversation(shop, tmp_path):
    expect, errors, manager = sync_api.expect, [], console_key(shop, "manager")
    streams = set()
    expect.set_options(timeout=60_000)
    for order in ORDERS:
        shop.sql(
            f"INSERT INTO orders SELECT '{order}', id, 'pen', 5, 0 FROM users WHERE username = 'customer' RETURNING id"
        )

    def say(page, text):
        page.get_by_label("Message").fill(text)
        page.get_by_role("button", name="Send").click()

    def decide(order, approve):
        rows = shop.http.get("/aip/v1/approvals", headers=manager).json()
        (row,) = (row for row in rows if row["arguments"] == {"order_id": order})
        shop.http.post(
            f"/aip/v1/approvals/{row['id']}", json={"approve": approve}, headers=manager
        ).raise_for_status()

    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)
        window = browser.new_context()
        window.on("weberror", errors.append)
        window.on("request", lambda request: "/events" in request.url and streams.add(request))
        for ending in "requestfinished", "requestfailed":
            window.on(ending, lambda request: streams.difference_update({request}))
        (first := window.new_page()).goto(shop.url)
        first.get_by_label("Name").fill("customer")
        first.get_by_label("Password").fill("demo")
        first.get_by_role("button", name="Sign in").click()
        expect(first.get_by_label("Message")).to_be_visible()
        (second := window.new_page()).goto(shop.url)
        second.wait_for_url("**/#new")
        for count, order in enumerate(ORDERS, 1):
            say(first, f"refund {order}")
            expect(first.get_by_text(WAITS)).to_have_count(count)
        say(first, "any news on my refund D21?")
        expect(first.locator("#messages li").last).to_contain_text("waits for an approval")
        say(second, "hello")
        last = second.locator("#messages li").last
        expect(last).to_contain_text("stand-in")
        second.reload()
        second.get_by_role("link", name="refund D21").click()
        expect(second.get_by_text(WAITS)).to_have_count(len(ORDERS))
        assert not streams, "an open stream holds a connection, and delays the server's shutdown"

        decide("D21", approve=False)
        expect(last).to_contain_text("About “refund D21”: Result: refused: a person denied this")
        shop.model.RequestHandlerClass = Broken
        decide("D22", approve=True)
        expect(last).to_contain_text(
            'these steps were done:\n- refund {"order_id":"D22"}: refunded 5 USD for D22'
        )
        expect(second.get_by_role("button", name="Ask again")).to_have_count(0)
        say(second, "my orders")
        expect(last).to_contain_text("Sorry, the agent could not answer.")
        second.set_viewport_size(WIDTHS["phone"])
        second.screenshot(path=tmp_path / "failed.png", full_page=True)
        assert second.evaluate("document.documentElement.scrollWidth") <= WIDTHS["phone"]["width"]
        shop.model.RequestHandlerClass = Words
        second.get_by_role("button", name="Ask again").dblclick()
        expect(last).to_contain_text("A17: a lamp")
        expect(first.locator("#messages .user", has_text="my orders")).to_have_count(2)
        browser.close()
    assert shop.sql("SELECT id FROM orders WHERE refunded_usd > 0") == [("D22",)]
    assert errors == []
