"""The console in a browser, on the real platform: watch a run, decide its gate, find what failed, retry it, stop it."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from ray_kit import until
from test_ray_failed_work import office  # noqa: F401
from test_ray_retry import Till

from aip.client import Platform
from aip.storage.settings import Home

sync_api = pytest.importorskip("playwright.sync_api")
CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on this machine")
pytestmark = [pytest.mark.ray, pytest.mark.nightly, needs_chromium]

# Nothing of an agent may become more than text.
HOSTILE = "<img src=x onerror=alert(1)> javascript:alert(1) \u202eedoc\x1b[2J"
AGENTS = """
from pathlib import Path

import aip

class Clerk(aip.Agent):
    @aip.capability
    async def read(self, flag: str, ctx: aip.Context) -> dict:
        ctx.log.info(HOSTILE)
        if not Path(flag).exists():
            raise KeyError(HOSTILE)
        return {HOSTILE: [HOSTILE]}

    @aip.capability
    async def wait(self, ctx: aip.Context) -> None:
        import asyncio
        await asyncio.sleep(600)
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: letters}
inputs: {flag: {type: string}}
agents: {clerk: {use: "agents:Clerk"}}
defaults: {retry: {attempts: 1}}
tasks:
  sure: {gate: {question: "Send the letters?"}}
  read: {needs: [sure], agent: clerk, capability: read, with: {flag: "${{ inputs.flag }}"}}
"""


@pytest.fixture(scope="module")
def link(running: Platform, home: Home) -> Iterator[str]:
    """The address of the console that `aip console` serves, with its code."""
    command = [sys.executable, "-P", "-m", "aip.cli", "console", "--no-browser", "--port", "0"]
    environment = {**os.environ, "AIP_HOME": str(home.root), "AIP_CONTEXT": "local"}
    serving = subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )
    assert serving.stdout is not None
    yield serving.stdout.readline().strip()
    serving.send_signal(signal.SIGINT)
    assert serving.wait(30) == 0


@pytest.fixture(scope="module")
def page(link: str) -> Iterator[Any]:
    """The signed-in page. It sends no request to another host, and breaks no policy of its own."""
    strays: list[str] = []
    with sync_api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)
        page = browser.new_page()
        page.set_default_timeout(60_000)
        sync_api.expect.set_options(timeout=60_000)
        host = link.partition("/console")[0]
        own = host, f"blob:{host}"
        page.on("request", lambda sent: None if sent.url.startswith(own) else strays.append(sent.url))
        page.on("console", lambda said: strays.append(said.text) if "Policy" in said.text else None)
        page.on("pageerror", lambda error: strays.append(str(error)))
        page.on("dialog", lambda dialog: strays.append(dialog.message))
        page.goto(link.replace("#", "?runs#"))
        yield page
        browser.close()
    assert strays == []


def test_console_follows_approves_retries_and_stops_runs(
    page: Any, running: Platform, tmp_path: Path
) -> None:
    expect, flag = sync_api.expect, tmp_path / "flag"
    (tmp_path / "agents.py").write_text(f"HOSTILE = {HOSTILE!r}\n{AGENTS}")
    (tmp_path / "plan.yaml").write_text(PLAN)
    run = running.submit(tmp_path / "plan.yaml", {"flag": str(flag)})

    # The list shows the new run by itself. Its page leads to the inbox, where its gate is approved.
    expect(page).to_have_url(re.compile(r"/console\?runs$"))  # The code has left the address.
    page.locator(f"#run-{run}").click()
    page.get_by_role("region", name="Question of sure").get_by_role("link").click()
    page.get_by_role("button", name="Approve").click()
    expect(page.get_by_role("heading", name="Approved")).to_be_visible()
    page.locator("nav.main").get_by_role("link", name="Runs").click()
    row = page.locator(f"#run-{run}")
    expect(row).to_contain_text("failed")
    row.click()

    # The failed task is chosen, with its source. Retried, it succeeds while the page is open.
    task = page.get_by_role("complementary", name="Task read")
    expect(task.get_by_label("Source")).to_contain_text("raise KeyError(HOSTILE)")
    expect(task).to_contain_text("<img src=x onerror=alert(1)>")
    flag.touch()
    task.get_by_role("button", name="Retry").click()
    expect(page.locator("header .state")).to_have_text("succeeded")
    expect(task.get_by_label("Output", exact=True)).to_contain_text(
        "javascript:alert(1) \ufffdedoc\\u001b[2J"
    )
    expect(task.get_by_label("Log")).to_contain_text("javascript:alert(1) \ufffdedoc")
    assert running.run(run)["state"] == "succeeded"

    # Another run is found by typing, and stopped.
    (tmp_path / "plan.yaml").write_text(
        PLAN.replace("letters", "slow").replace("capability: read, with:", "capability: wait } #")
    )
    slow = running.submit(tmp_path / "plan.yaml", {"flag": ""})
    page.locator("nav.main").get_by_role("link", name="Runs").click()
    page.keyboard.press("/")
    page.keyboard.type(slow)
    page.locator(f"#run-{slow}").click()
    page.get_by_role("button", name="Stop…").click()
    page.get_by_role("button", name="Stop now").click()
    expect(page.locator("header .state")).to_have_text("killed")
    until(lambda: running.run(slow)["state"] == "killed")


def test_a_retry_shows_the_effects_that_were_made_and_keeps_them(
    page: Any, running: Platform, tmp_path: Path
) -> None:
    till = Till(running, tmp_path)
    run = till.failed("pay")
    page.locator("nav").get_by_role("link", name="Runs").click()
    page.locator(f"#run-{run}").click()
    till.mend()
    page.get_by_role("complementary", name="Task pay").get_by_role("button", name="Retry").click()
    sync_api.expect(page.get_by_role("list", name="Effects")).to_contain_text("pay: charge")
    page.get_by_role("dialog").get_by_role("button", name="Retry").click()
    assert till.ledger_after(run) == ["order A", "order A mail"]
    page.locator("nav").get_by_role("link", name="Runs").click()


def test_one_button_retries_the_failed_messages_of_a_cause(page: Any, link: str, office: Any) -> None:  # noqa: F811
    for id in "ab":
        office.reaches(office.send(id), "failed")
    office.mend()
    page.goto(f"{link.partition('/console')[0]}/console?approval=failed:user.usage:{office.name}.clerk")
    page.get_by_label("Select all on this page").check()
    page.get_by_role("button", name="Retry…").click()
    page.get_by_role("button", name="Retry 2").click()
    office.has_booked_once(*"ab")
    sync_api.expect(page.get_by_role("heading", name="2 messages retried", exact=True)).to_be_visible()
