"""The page of a run shows a batch's items, retries a selection of them, and saves them as a table."""

import csv
import json
import os
import shutil
import socket
import sys
import threading
from pathlib import Path

import pytest
import uvicorn

from aip.cli.console import local_code
from aip.cli.framework.session import Session
from aip.gateway.app import application

sync_api = pytest.importorskip("playwright.sync_api")
sys.path.append(str(Path(__file__).parents[1] / "client"))
from batch_kit import batches, until  # noqa: E402

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine"),
]
expect = sync_api.expect


@pytest.fixture(scope="module")
def console(tmp_path_factory):
    with (
        batches(tmp_path_factory.mktemp("office")) as office,
        socket.create_server(("127.0.0.1", 0)) as listener,
    ):
        config = uvicorn.Config(
            application(office.platform.home), log_config=None, timeout_graceful_shutdown=1
        )
        server = uvicorn.Server(config)
        (thread := threading.Thread(target=server.run, args=([listener],), daemon=True)).start()
        until(lambda: server.started)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/console"
        with sync_api.sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)
            page, errors = browser.new_page(viewport={"width": 1400, "height": 1000}), []
            page.on("pageerror", lambda error: errors.append(error.message))
            expect.set_options(timeout=30_000)
            page.goto(f"{url}#code={local_code(Session(home=office.platform.home))}")
            page.wait_for_selector("nav.main")
            yield office, page, url
            assert not errors
        server.should_exit = True
        thread.join()


def test_failed_items_are_counted_found_retried_and_saved(console, tmp_path):
    office, page, url = console
    faults = {3: "wrong", 28: "missing", 57: "missing"}
    rows = [
        {"claim": f"C{n}", **({"fault": faults[n], "fee": 2_500} if n in faults else {})} for n in range(60)
    ]
    office.ended(run := office.submit(tmp_path, rows))
    page.goto(f"{url}?run={run}")
    items, task = (
        page.get_by_role("region", name="Items"),
        page.get_by_role("complementary", name="Task settle"),
    )
    expect(page.locator("header dl .bad")).to_have_text("Failed items3")
    items.get_by_role("link", name="Next").click()
    expect(items.locator("tbody tr")).to_have_count(10)
    items.get_by_label("State of items").select_option("failed")
    expect(items.locator("tbody tr")).to_have_count(3)
    expect(items.locator("tbody tr").nth(1)).to_contain_text("user.not_found")
    expect(items.locator("tbody tr").nth(1)).to_contain_text("$0.0025")
    page.click("#item-28")
    expect(task.locator("section.error b")).to_have_text("C28 is missing")
    expect(task.get_by_label("Input", exact=True)).to_contain_text("C28")

    with page.expect_download() as saved:
        items.get_by_role("button", name="Save 3 rows").click()
    table = csv.DictReader(saved.value.path().read_text("utf-8-sig").splitlines())
    assert [row["input.claim"] for row in table] == ["C3", "C28", "C57"]

    (tmp_path / "mended").touch()
    items.get_by_label("Cause").select_option("user.not_found")
    expect(items.locator("tbody tr")).to_have_count(2)
    items.get_by_label("Select this page").check()
    items.get_by_role("button", name="Retry 2 selected…").click()
    expect(page.get_by_role("list", name="Effects").get_by_role("listitem")).to_have_count(2)
    page.get_by_role("dialog").get_by_role("button", name="Retry").dblclick()
    expect(page.get_by_role("alert")).to_contain_text("Retried 2 items of settle")
    expect(page.locator("header dl .bad")).to_have_text("Failed items1")
    expect(task.get_by_label("Output", exact=True)).to_contain_text("1234567890123456789")
    assert len((tmp_path / "ledger").read_text().split()) == 3


def test_outputs_follow_a_retry_and_a_repeat_is_asked(console, tmp_path):
    office, page, url = console
    rows = [{"claim": "A", "fault": "wrong"}, {"claim": "B", "fault": "wrong"}, {"claim": "long " * 14_000}]
    run = office.submit(tmp_path, rows, "strict")
    assert office.ended(run) == "failed"
    page.goto(f"{url}?run={run}")
    task = page.get_by_role("complementary", name="Task settle")
    office.platform.kill(f"run/{run}", "a wrong file")
    task.get_by_role("button", name="Retry the task").click()
    expect(page.get_by_role("alert")).to_contain_text("nothing is retried until the kill order is lifted")
    office.platform.lift(f"run/{run}")

    (tmp_path / "mended").touch()
    task.get_by_role("button", name="With the current code…").click()
    page.get_by_role("dialog").get_by_role("button", name="Retry").click()
    expect(page.get_by_role("alert")).to_contain_text("The current code is no different")
    result = page.get_by_role("complementary", name="Result")
    expect(result.get_by_label("Outputs", exact=True)).to_contain_text("1234567890123456789")
    expect(result).to_contain_text("the first 65,536 of")
    with page.expect_download() as saved:
        result.get_by_role("button", name="Save the outputs").click()
    assert json.loads(saved.value.path().read_text()) == office.platform.run(run)["outputs"]

    task.get_by_role("button", name="Retry the task…").click()
    expect(page.get_by_role("dialog")).to_contain_text("It repeats 3 items that succeeded")
    assert office.platform.run(run)["state"] == "succeeded"
    page.get_by_role("dialog").get_by_role("button", name="Close").click()
    task.get_by_role("link", name="Close the task").click()
    expect(task).to_have_count(0)
