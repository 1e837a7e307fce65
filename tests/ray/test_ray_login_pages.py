"""Single sign-on and personal logins (semantics, B12): Chromium, npm's `oidc-provider`, and a gateway of two replicas."""

from __future__ import annotations

import json
import os
import pty
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx2
import pytest
from login_kit import Company
from ray_kit import contents, kill9, pids, until
from test_ray_console import CHROMIUM, sync_api
from test_ray_console_chat import PHONE, axe, check_rules, expect, go_to, say  # noqa: F401

from aip.actors.launch import launcher
from aip.client import Platform, connect
from aip.storage.settings import Home

# ruff: noqa: F811

pytestmark = [
    pytest.mark.ray,
    pytest.mark.apart,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not (CHROMIUM and shutil.which("npm")), reason="this needs Chromium and npm"),
]

WAIT_MS = 90_000
GATE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: letters}
tasks:
  sure: {gate: {question: "Send the letters?"}}
"""
RUN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: report}
tools:
  archive: {url: "NOTES", login: personal, client_id: registered, client_secret: "secret:CLIENT", allow: ['*']}
tasks:
  read: {agent: tools.archive, capability: read}
"""


class Office(Company):
    """The company with a gateway of two replicas, and a browser."""

    def __init__(self, stack: ExitStack, folder: Path, platform: Platform) -> None:
        super().__init__(stack, folder, platform)
        self.aip("gateway", "up", "--port", self.port, "--replicas", 2)
        chromium = stack.enter_context(sync_api.sync_playwright()).chromium
        self.browser = chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)

    def page(self, url: str, **options: Any) -> Any:
        page = self.browser.new_page(**options)
        page.set_default_timeout(WAIT_MS)
        page.goto(url)
        return page

    def signed_on(self, name: str, query: str = "") -> Any:
        page = self.page(f"{self.url}/console{query}")
        click(page, "Sign in with localhost")
        consent(page, name)
        return page


@pytest.fixture(scope="module")
def company(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Office]:
    expect.set_options(timeout=WAIT_MS)
    with ExitStack() as stack:
        home = Home(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aip-test-"))))
        stack.callback(launcher.stop, home)
        platform = stack.enter_context(connect(home, start=True, idle_stop_s=0))
        yield Office(stack, tmp_path_factory.mktemp("issuer"), platform)


def click(page: Any, name: str) -> None:
    page.get_by_role("button", name=name).click()


def consent(page: Any, name: str = "") -> None:
    """Pass the issuer's pages; without a `name` in the session that it has."""
    if name:
        page.locator("[name=login]").fill(name)
        page.locator("[name=password]").fill("any")
        click(page, "Sign-in")
    click(page, "Continue")


def typed(company: Office, *words: str, **options: Any) -> subprocess.Popen[str]:
    environment = {**os.environ, "AIP_HOME": str(company.home.root), "AIP_CONTEXT": "local", "COLUMNS": "300"}
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, **options}
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "aip.cli", *words], env=environment, text=True, **streams
    )


def test_the_link_of_a_notification_opens_its_item_after_sign_on(company: Office) -> None:
    run = company.submit(GATE)
    until(lambda: company.platform.run(run)["gates"])
    page = company.signed_on("ada", f"?project=default&approval={run}%2Fsure")
    expect(page.get_by_role("article").get_by_role("heading", name="Send the letters?")).to_be_visible()
    page.get_by_role("article").get_by_role("button", name="Approve").click()
    expect(page.get_by_role("region", name="Receipt")).to_contain_text("Approved by ada@example.org")


def test_a_deep_link_outlives_sign_on_and_a_restart_and_sign_out_ends_the_key(company: Office) -> None:
    page = company.page(link := f"{company.url}/console?spending&back=//localhost/")
    click(page, "Sign in with localhost")
    page.locator("[name=login]").wait_for()
    forwarded = company.page(f"{company.url}/console/callback?code=a&state=b")
    expect(forwarded.get_by_role("alert")).to_contain_text("did not begin in this tab")
    company.aip("gateway", "down")
    company.aip("gateway", "up", "--port", company.port, "--replicas", 2)
    consent(page, "ada")
    expect(page.get_by_role("heading", name="Spending", level=1)).to_be_visible()
    assert page.url == link
    key = {"Authorization": "Bearer " + page.evaluate("localStorage['aip.key']")}
    assert {httpx2.get(f"{company.url}/v1/about", headers=key).json()["role"] for _ in range(10)} == {
        "operator"
    }
    click(page, "Sign out")
    click(page, "Sign in with localhost")
    assert {httpx2.get(f"{company.url}/v1/about", headers=key).status_code for _ in range(10)} == {401}
    consent(page, "eve")  # The issuer asks again who it is.
    expect(page.get_by_role("alert")).to_contain_text("eve@example.org is in no group")
    expect(company.signed_on("unverified").get_by_role("alert")).to_contain_text("not verified its email")


def test_two_people_log_in_across_kill_9_and_keep_their_tokens_apart(company: Office) -> None:
    ada, bob = (company.signed_on(name, "?chat=desk.clerk") for name in ("ada", "bob"))
    hers, his = say(ada, "My notes"), say(bob, "My notes")
    expect(hers).to_contain_text("notes needs your login")
    with bob.expect_request(f"{company.issuer}/auth?*") as sent:
        click(his, "Log in")

    # Bob forwards the address of his consent. Ada agrees there, and neither gets a login.
    chat = ada.url
    ada.goto(sent.value.url)
    consent(ada)
    expect(ada.get_by_role("alert")).to_contain_text("did not begin in this tab")
    assert not company.logged_in()

    before = {
        name: pid for name, pid in pids(company.platform).items() if name.startswith(("broker", "cell"))
    }
    assert len(before) >= 3
    for pid in before.values():
        kill9(pid)
    consent(bob)
    expect(his).to_contain_text("Notes of bob, by [secret]")
    ada.goto(chat)
    click(hers, "Log in")
    consent(ada)
    expect(hers).to_contain_text("Notes of ada, by [secret]")

    for _ in range(2):  # This issuer ends a login whose refresh token comes twice.
        company.expired.update(company.tokens("access"))
        hers, his = say(ada, "Again"), say(bob, "Again")
        expect(hers).to_contain_text("Notes of ada")
        expect(his).to_contain_text("Notes of bob")
    tokens = [one.encode() for one in company.tokens("access", "refresh", "id")]
    assert not [
        path for path, data in contents(company.home.root).items() if any(one in data for one in tokens)
    ]

    go_to(bob, "Logins")
    click(bob, "Revoke")
    expect(bob.get_by_role("main")).to_contain_text("No tool server has asked")
    until(lambda: company.logged_in() == {"ada"})
    assert "1 login" in typed(company, "erase", "ada@example.org", "--yes").communicate()[0]
    assert not company.logged_in()
    assert "login.revoked" in company.aip("audit", "query", "--kind", "login.revoked")


def test_a_front_end_shows_a_link_that_leads_through_sign_on(company: Office, axe: str) -> None:
    key = company.aip.json("project", "key", "default", "--for", "user:bob@example.org", "--role", "user")[
        "key"
    ]
    messages: list[Any] = []

    def said(text: str) -> str:
        messages.append({"role": "user", "content": text})
        body, headers = {"model": "desk.clerk", "messages": messages}, {"Authorization": f"Bearer {key}"}
        answer = httpx2.post(
            f"{company.url}/openai/v1/chat/completions", json=body, headers=headers, timeout=90
        )
        messages.append(answer.json()["choices"][0]["message"])
        return str(messages[-1]["content"])

    page = company.signed_on("bob", said("My notes").partition(f"{company.url}/console")[2].split()[0])
    click(page, "Log in")
    consent(page)
    expect(page.get_by_role("region", name="notes")).to_contain_text("logged in since")
    page.set_viewport_size(PHONE)
    check_rules(page, axe, "logins")
    assert said("done").count("Notes of bob") == 1


def test_a_terminal_chat_and_a_run_wait_for_the_login(company: Office) -> None:
    run, (keyboard, terminal) = company.submit(RUN), pty.openpty()
    chat = typed(company, "chat", "desk.clerk", "My notes", stdin=terminal)
    assert any(f"{company.url}/console?logins" in line for line in chat.stdout)
    page = company.page(company.aip("console", "--no-browser").strip())
    click(page.locator(".ask").filter(has_text="archive needs"), "Log in")
    consent(page, "olga")
    until(lambda: company.platform.run(run)["state"] == "succeeded")
    go_to(page, "Logins")
    click(page.get_by_role("region", name="notes"), "Log in")
    consent(page)
    expect(page.get_by_role("region", name="notes")).to_contain_text("logged in since")
    os.write(keyboard, b"\n")
    shown = chat.communicate(timeout=90)[0]
    assert (chat.returncode, "Notes of olga" in shown, "error" in shown) == (0, True, False), shown
    os.close(keyboard)
    os.close(terminal)


def test_a_sandboxed_agent_behind_ag_ui_waits_across_aip_down(company: Office) -> None:
    plan = company.service.replace("name: desk", "name: box")
    run = company.submit(plan.replace('"aip.models:LLMAgent"', '"agents:Clerk", isolation: container'))
    until(lambda: company.platform.run(run)["state"] == "serving")
    key = company.aip.json(
        "project", "key", "default", "--for", "user:ada@example.org", "--role", "operator"
    )["key"]

    def events(**body: Any) -> list[Any]:
        body |= {"threadId": "t", "messages": [{"id": "m", "role": "user", "content": "My notes"}]}
        answer = httpx2.post(
            f"{company.url}/ag-ui/box.clerk", json=body, headers={"X-Api-Key": key}, timeout=120
        )
        return [json.loads(line[5:]) for line in answer.text.splitlines() if line.startswith("data:")]

    (asked,) = events(runId="1")[-1]["outcome"]["interrupts"]
    assert f"{company.url}/console?logins" in asked["message"]
    for command in ("down", "up"):
        shown = (done := typed(company, command)).communicate()[0]
        assert done.returncode == 0, shown
    page = company.signed_on("ada", "?logins")
    click(page, "Log in")
    consent(page)
    expect(page.get_by_role("region", name="notes")).to_contain_text("logged in since")
    resume = [{"interruptId": asked["id"], "status": "resolved", "payload": "done"}]
    assert "Notes of ada" in str(events(runId="2", resume=resume))
