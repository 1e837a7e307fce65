"""Single sign-on and personal logins (semantics, B12): Chromium, npm's `oidc-provider`, and a gateway of two replicas."""

from __future__ import annotations

import json
import os
import pty
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx2
import pytest
import uvicorn
from mcp.server import MCPServer
from mcp.server.auth.middleware.auth_context import get_access_token
from mcp.server.auth.provider import AccessToken
from mcp.server.auth.settings import AuthSettings
from ray_kit import CommandLine, contents, kill9, pids, until
from test_ray_console import CHROMIUM, sync_api
from test_ray_console_chat import PHONE, axe, check_rules, expect, go_to, say  # noqa: F401
from test_ray_teams import Say, scripted

from aip.actors.launch import launcher
from aip.actors.launch.ray_head import free_port
from aip.client import connect
from aip.secret import keep_in_file
from aip.settings import Home

# ruff: noqa: F811

pytestmark = [
    pytest.mark.ray,
    pytest.mark.apart,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not (CHROMIUM and shutil.which("npm")), reason="this needs Chromium and npm"),
]

PROVIDER = "oidc-provider@9.16.1"
PASSWORD = "a pass:word+"
WAIT_MS = 90_000
GATEWAY = """
issuers:
  - issuer: ISSUER
    person: email
    console: {client_id: console, client_secret: "secret:CLIENT", groups: {finance: operator, staff: user}}
"""
SERVICE = """
apiVersion: aip/v1
kind: Plan
metadata: {name: desk}
models:
  writer: {base_url: "MODEL", model: desk-1, prices: {input: 1, output: 2}, max_output_tokens: 100}
tools:
  notes: {url: "NOTES", login: personal, allow: ['*']}
agents:
  clerk: {use: "aip.models:LLMAgent", config: {model: writer, tools: [tools.notes]}}
"""
GATE = """
apiVersion: aip/v1
kind: Plan
metadata: {name: letters}
tasks:
  sure: {gate: {question: "Send the letters?"}}
"""
RUN = """
apiVersion: aip/v1
kind: Plan
metadata: {name: report}
tools:
  archive: {url: "NOTES", login: personal, client_id: registered, client_secret: "secret:CLIENT", allow: ['*']}
tasks:
  read: {agent: tools.archive, capability: read}
"""


def reading(request: dict[str, Any]) -> Say:
    last = request["messages"][-1]
    return Say("", calls=(("read", {}),)) if last["role"] == "user" else Say(last["content"])


class Company:
    """The issuer, an MCP server that trusts it, and a platform with a service."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.folder, self.port, issuer_port, notes_port = folder, free_port(), free_port(), free_port()
        self.url, self.issuer = f"http://127.0.0.1:{self.port}", f"http://localhost:{issuer_port}"
        self.notes, self.expired = f"http://127.0.0.1:{notes_port}/mcp", set[str]()
        self._start_issuer(stack, issuer_port)
        self._start_notes(stack, notes_port)
        self.home = Home(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aip-test-"))))
        stack.callback(launcher.stop, self.home)
        keep_in_file("CLIENT", PASSWORD, self.home)
        (self.home.root / "gateway.yaml").write_text(GATEWAY.replace("ISSUER", self.issuer))
        self.platform = stack.enter_context(connect(self.home, start=True, idle_stop_s=0))
        self.aip = CommandLine(self.home)
        self.service = SERVICE.replace("MODEL", stack.enter_context(scripted(reading)).url)
        run = self.submit(self.service)
        until(lambda: self.platform.run(run)["state"] == "serving")
        self.aip("project", "grant", "default", "chat:desk.clerk")
        self.aip("gateway", "up", "--port", self.port, "--replicas", 2)
        chromium = stack.enter_context(sync_api.sync_playwright()).chromium
        self.browser = chromium.launch(executable_path=CHROMIUM, chromium_sandbox=os.getuid() != 0)

    def _start_issuer(self, stack: ExitStack, port: int) -> None:
        options = ["--prefix", str(self.folder), "--ignore-scripts", "--no-audit", "--silent"]
        subprocess.run(["npm", "install", *options, PROVIDER], check=True)
        script = shutil.copy(Path(__file__).with_name("oidc_provider.mjs"), self.folder)
        words = ["node", script, str(port), f"{self.url}/console/callback", self.notes]
        node = stack.enter_context(subprocess.Popen(words, cwd=self.folder, stdout=subprocess.PIPE))
        stack.callback(node.kill)
        assert b"listening\n" in node.stdout

    def _start_notes(self, stack: ExitStack, port: int) -> None:
        settings = AuthSettings(
            issuer_url=self.issuer,
            resource_server_url=self.notes,
            required_scopes=["notes"],
            validate_token_resource=True,
        )
        notes = MCPServer("notes", token_verifier=self, auth=settings)
        notes.add_tool(lambda: "Notes of {0.subject}, by {0.token}".format(get_access_token()), "read")
        server = uvicorn.Server(uvicorn.Config(notes.streamable_http_app(), port=port, log_level="error"))
        threading.Thread(target=server.run, daemon=True).start()
        stack.callback(setattr, server, "should_exit", True)

    def about(self, token: str) -> Any:
        form = {"token": token, "client_id": "notes", "client_secret": PASSWORD}
        return httpx2.post(f"{self.issuer}/token/introspection", data=form).json()

    async def verify_token(self, token: str) -> AccessToken | None:
        if token in self.expired or not (told := self.about(token))["active"]:
            return None
        return AccessToken(
            token=token,
            client_id=told["client_id"],
            scopes=told["scope"].split(),
            subject=told["sub"],
            resource=told["aud"],
        )

    def tokens(self, *kinds: str) -> list[str]:
        given = map(json.loads, (self.folder / "tokens.jsonl").read_text().splitlines())
        return [one[f"{kind}_token"] for one in given for kind in kinds if f"{kind}_token" in one]

    def logged_in(self) -> set[str]:
        return {told["sub"] for told in map(self.about, self.tokens("refresh")) if told["active"]}

    def submit(self, plan: str) -> str:
        path = Path(tempfile.mkdtemp(dir=self.folder), "plan.yaml")
        path.write_text(plan.replace("NOTES", self.notes))
        path.with_name("agents.py").write_text("import aip\nclass Clerk(aip.LLMAgent): pass\n")
        with ThreadPoolExecutor() as other:  # Playwright has this thread's event loop.
            return other.submit(self.platform.submit, path, {}).result()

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
def company(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Company]:
    expect.set_options(timeout=WAIT_MS)
    with ExitStack() as stack:
        yield Company(stack, tmp_path_factory.mktemp("issuer"))


def click(page: Any, name: str) -> None:
    page.get_by_role("button", name=name).click()


def consent(page: Any, name: str = "") -> None:
    """Pass the issuer's pages; without a `name` in the session that it has."""
    if name:
        page.locator("[name=login]").fill(name)
        page.locator("[name=password]").fill("any")
        click(page, "Sign-in")
    click(page, "Continue")


def typed(company: Company, *words: str, **options: Any) -> subprocess.Popen[str]:
    environment = {**os.environ, "AIP_HOME": str(company.home.root), "AIP_CONTEXT": "local", "COLUMNS": "300"}
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, **options}
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "aip.cli", *words], env=environment, text=True, **streams
    )


def test_the_link_of_a_notification_opens_its_item_after_sign_on(company: Company) -> None:
    run = company.submit(GATE)
    until(lambda: company.platform.run(run)["gates"])
    page = company.signed_on("ada", f"?project=default&approval={run}%2Fsure")
    expect(page.get_by_role("article").get_by_role("heading", name="Send the letters?")).to_be_visible()
    page.get_by_role("article").get_by_role("button", name="Approve").click()
    expect(page.get_by_role("region", name="Receipt")).to_contain_text("Approved by ada@example.org")


def test_a_deep_link_outlives_sign_on_and_a_restart_and_sign_out_ends_the_key(company: Company) -> None:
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


def test_two_people_log_in_across_kill_9_and_keep_their_tokens_apart(company: Company) -> None:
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


def test_a_front_end_shows_a_link_that_leads_through_sign_on(company: Company, axe: str) -> None:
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


def test_a_terminal_chat_and_a_run_wait_for_the_login(company: Company) -> None:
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


def test_a_sandboxed_agent_behind_ag_ui_waits_across_aip_down(company: Company) -> None:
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
