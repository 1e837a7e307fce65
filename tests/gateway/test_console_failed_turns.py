"""The console's chat offers a failed turn again, unless it has acted. It then says what was done."""

import os
import shutil

import pytest
from signed_in_shop import AGENT, paid, running, served, site

sync_api = pytest.importorskip("playwright.sync_api")

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine"),
]


def test_a_killed_turn_is_asked_again_and_one_that_has_paid_is_not(tmp_path):
    expect = sync_api.expect
    expect.set_options(timeout=60_000)
    paid.clear()
    with (
        running() as platform,
        served(site(platform, console=True)) as url,
        sync_api.sync_playwright() as playwright,
    ):
        browser = playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)
        page = browser.new_page(viewport={"width": 390, "height": 800}, color_scheme="dark")
        page.goto(url + platform.console_link("1", app="shop", role="admin"))
        page.wait_for_selector("nav.main")
        page.goto(f"{url}/aip/console?chat={AGENT}")
        box, send, again = (
            page.locator("#message"),
            *(page.get_by_role("button", name=name) for name in ("Send", "Ask again")),
        )
        box.fill("refund doomed")
        send.click()
        expect(page.get_by_role("log")).to_contain_text("May this be done?")
        staff = platform.as_user("boss", app="shop", role="approver")
        staff.decide_approval(staff.approvals()[0]["id"])
        expect(page.get_by_role("note")).to_contain_text("doomed is refunded")
        expect(again).to_have_count(0)

        box.fill("stall")
        send.click()
        expect(page.get_by_role("log")).to_contain_text("Once upon")
        platform.kill(AGENT)
        again.click()
        expect(box).to_have_value("stall")
        page.screenshot(path=tmp_path / "chat.png")
        browser.close()
    assert paid == ["doomed"]
