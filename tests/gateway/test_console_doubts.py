"""The Inbox shows what is in doubt, and records a result as it was typed (E3)."""

import os
import shutil
import socket
import sys
import threading
import time
from pathlib import Path

import pytest
import uvicorn
from fastapi import FastAPI

import aip

sync_api = pytest.importorskip("playwright.sync_api")
sys.path.append(str(Path(__file__).parents[1] / "client" / "embedded_app"))
from wire_office import PLAN  # noqa: E402

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine")


def until(condition):
    while not (value := condition()):
        time.sleep(0.05)
    return value


@pytest.fixture
def console(tmp_path, monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    with aip.embed(PLAN, home=tmp_path) as platform, socket.create_server(("127.0.0.1", 0)) as listener:
        app = FastAPI()
        app.mount("/aip", aip.routes(app="shop", console=True))
        server = uvicorn.Server(uvicorn.Config(app, log_config=None, timeout_graceful_shutdown=1))
        (thread := threading.Thread(target=server.run, args=([listener],), daemon=True)).start()
        until(lambda: server.started)
        base = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with sync_api.sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)
            page = browser.new_page()
            page.goto(base + platform.console_link("1", app="shop", role="admin"))
            page.wait_for_selector("nav.main")
            yield platform, page, f"{base}/aip/console"
        server.should_exit = True
        thread.join()


def test_staff_see_the_payment_and_record_words_and_long_numbers(console):
    platform, page, url = console

    def opened(capability, **arguments):
        message = platform.send(f"office.payer/{capability}", arguments, capability)
        (wait,) = until(lambda: platform.message(message)["waits"])
        page.goto(f"{url}?inbox&approval={wait['approval']}")
        page.get_by_role("button", name="It happened…").click()
        return message

    def record(result):
        page.fill("dialog [name=result]", result)
        page.get_by_role("button", name="Record").click()

    def answer_to(message):
        page.get_by_role("heading", name="Recorded").wait_for()
        until(lambda: platform.message(message)["state"] == "done")
        return platform.message(message)["answer"]

    message = opened("settle", invoice="INV-2", usd=502)
    assert {"INV-2", "502", "[secret]"} <= set(page.locator("article dd").all_inner_texts())
    assert message in page.locator("article a", has_text=message).get_attribute("href")
    record("")
    page.locator("dialog", has_text="cannot go on without one").wait_for()
    record("refunded 210 USD")
    assert answer_to(message) == "refunded 210 USD"

    message = opened("enter")
    record('{"number": 9007199254740993, "usd": 12345678901234567.89}')
    assert answer_to(message) == "Receipt(number=9007199254740993, usd=Decimal('12345678901234567.89'))"
