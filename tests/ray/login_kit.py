"""A company with single sign-on, by npm's `oidc-provider`, and with a tool server that needs each person's login."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx2
import uvicorn
from mcp.server import MCPServer
from mcp.server.auth.middleware.auth_context import get_access_token
from mcp.server.auth.provider import AccessToken
from mcp.server.auth.settings import AuthSettings
from ray_kit import CommandLine, until
from test_ray_teams import Say, scripted

from aip.actors.launch.ray_head import free_port
from aip.client import Platform
from aip.secret import keep_in_file

PROVIDER = "oidc-provider@9.16.1"
PASSWORD = "a pass:word+"
GATEWAY = """
issuers:
  - issuer: ISSUER
    person: email
    console: {client_id: console, client_secret: "secret:CLIENT", groups: {finance: operator, staff: user}}
"""
SERVICE = """
apiVersion: aip/v3
kind: Plan
untrusted: allow
metadata: {name: desk}
models:
  writer: {base_url: "MODEL", model: desk-1, prices: {input: 1, output: 2}, max_output_tokens: 100}
tools:
  notes: {url: "NOTES", login: personal, allow: ['*'], safe: ['*']}
agents:
  clerk: {use: "aip.models:LLMAgent", config: {model: writer, tools: [tools.notes]}}
"""


def reading(request: dict[str, Any]) -> Say:
    last = request["messages"][-1]
    return Say("", calls=(("read", {}),)) if last["role"] == "user" else Say(last["content"])


class Company:
    """The issuer, an MCP server that trusts it, and a service on the platform. The test starts a gateway at `port`."""

    def __init__(self, stack: ExitStack, folder: Path, platform: Platform) -> None:
        self.folder, self.port, issuer_port, notes_port = folder, free_port(), free_port(), free_port()
        self.url, self.issuer = f"http://127.0.0.1:{self.port}", f"http://localhost:{issuer_port}"
        self.notes, self.expired = f"http://127.0.0.1:{notes_port}/mcp", set[str]()
        self._start_issuer(stack, issuer_port)
        self._start_notes(stack, notes_port)
        self.platform, self.home, self.aip = platform, platform.home, CommandLine(platform.home)
        keep_in_file("CLIENT", PASSWORD, self.home)
        (settings := self.home.root / "gateway.yaml").write_text(GATEWAY.replace("ISSUER", self.issuer))
        stack.callback(settings.unlink)
        self.service = SERVICE.replace("MODEL", stack.enter_context(scripted(reading)).url)
        self.run = self.submit(self.service)
        until(lambda: self.platform.run(self.run)["state"] == "serving")
        self.aip("project", "grant", "default", "chat:desk.clerk")

    def _start_issuer(self, stack: ExitStack, port: int) -> None:
        options = [
            "--prefix",
            str(self.folder),
            "--ignore-scripts",
            "--no-audit",
            "--prefer-offline",
            "--silent",
        ]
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
        return httpx2.post(f"{self.issuer}/token/introspection", data=form, timeout=60).json()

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
