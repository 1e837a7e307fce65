"""Logins to outside servers: made by `aip mcp login`, used and renewed by agents. The server is the official SDK's, with its own
authorization server."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx2
import pytest
from click.testing import CliRunner, Result
from mcp.server import MCPServer
from mcp.server.auth.provider import (
    AccessToken,
    AuthorizationCode,
    AuthorizationParams,
    ProviderTokenVerifier,
    RefreshToken,
    TokenError,
    construct_redirect_uri,
)
from mcp.server.auth.routes import create_auth_routes
from mcp.server.auth.settings import AuthSettings, ClientRegistrationOptions
from mcp.server.mcpserver.exceptions import ToolError
from mcp.shared.auth import OAuthClientInformationFull, OAuthToken
from pydantic import AnyHttpUrl
from served import served
from starlette.applications import Starlette
from test_tool_plan_keys import planned
from test_tool_server_web import SEEN, bound, heard, listening, server as friendly

from aip.actors.launch.ray_head import free_port
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.errors import Corrupt
from aip.protocols.mcp.login import (
    LoginFailed,
    LoginNeeded,
    LoginStorage,
    awaiting_redirect,
    log_in,
)
from aip.protocols.mcp.untrusted import ToolFailed
from aip.secret import keep_in_file
from aip.storage.settings import Home

LOGIN = "secret:NOTES"


@pytest.fixture(autouse=True)
def own_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AIP_HOME", str(tmp_path))


class Accounts:
    """An authorization server where everybody agrees. A token that renews works once; its second use ends the login."""

    def __init__(self) -> None:
        self.clients: dict[str, OAuthClientInformationFull] = {}
        self.codes: dict[str, AuthorizationCode] = {}
        self.valid: dict[str, AccessToken] = {}
        self.renewals: dict[str, RefreshToken] = {}
        self.used: set[str] = set()
        self.denied = ""

    async def get_client(self, client_id: str) -> OAuthClientInformationFull | None:
        return self.clients.get(client_id)

    async def register_client(self, client_info: OAuthClientInformationFull) -> None:
        self.clients[str(client_info.client_id)] = client_info

    async def authorize(self, client: OAuthClientInformationFull, params: AuthorizationParams) -> str:
        if self.denied:
            return construct_redirect_uri(str(params.redirect_uri), error=self.denied, state=params.state)
        code = AuthorizationCode(
            code=secrets.token_hex(),
            scopes=params.scopes or ["read"],
            expires_at=time.time() + 60,
            client_id=str(client.client_id),
            **params.model_dump(exclude={"state", "scopes"}),
        )
        self.codes[code.code] = code
        return construct_redirect_uri(str(params.redirect_uri), code=code.code, state=params.state)

    async def load_authorization_code(
        self, client: OAuthClientInformationFull, authorization_code: str
    ) -> AuthorizationCode | None:
        return self.codes.get(authorization_code)

    async def exchange_authorization_code(
        self, client: OAuthClientInformationFull, authorization_code: AuthorizationCode
    ) -> OAuthToken:
        return self._tokens(client, authorization_code.scopes)

    async def load_refresh_token(
        self, client: OAuthClientInformationFull, refresh_token: str
    ) -> RefreshToken | None:
        return self.renewals.get(refresh_token)

    async def exchange_refresh_token(
        self, client: OAuthClientInformationFull, refresh_token: RefreshToken, scopes: list[str]
    ) -> OAuthToken:
        await asyncio.sleep(0.05)
        if refresh_token.token in self.used:
            self.renewals.clear()
            self.valid.clear()
            raise TokenError("invalid_grant", "it was used before")
        self.used.add(refresh_token.token)
        return self._tokens(client, scopes)

    async def load_access_token(self, token: str) -> AccessToken | None:
        return self.valid.get(token)

    def _tokens(self, client: OAuthClientInformationFull, scopes: list[str]) -> OAuthToken:
        made = AccessToken(token=secrets.token_hex(), client_id=str(client.client_id), scopes=scopes)
        self.valid[made.token] = made
        renewal = RefreshToken(token=secrets.token_hex(), client_id=made.client_id, scopes=scopes)
        self.renewals[renewal.token] = renewal
        return OAuthToken(
            access_token=made.token, refresh_token=renewal.token, scope=" ".join(scopes), expires_in=3600
        )


@asynccontextmanager
async def notes(accounts: Accounts) -> AsyncIterator[str]:
    """A server, and its authorization server at another port."""
    own, theirs = bound(), bound()
    issuer = AnyHttpUrl(f"http://127.0.0.1:{theirs.getsockname()[1]}")
    registration = ClientRegistrationOptions(
        enabled=True, valid_scopes=["read", "write"], default_scopes=["read"]
    )
    app = MCPServer(
        "notes",
        token_verifier=ProviderTokenVerifier(accounts),
        auth=AuthSettings(
            issuer_url=issuer,
            resource_server_url=AnyHttpUrl(f"http://127.0.0.1:{own.getsockname()[1]}/mcp"),
            required_scopes=["read"],
            validate_token_resource=False,
        ),
    )

    @app.tool()
    def count() -> int:
        return 3

    @app.tool()
    def blab() -> str:
        raise ToolError(f"your token is {list(accounts.valid)[-1]}")

    pages = Starlette(routes=create_auth_routes(accounts, issuer, client_registration_options=registration))
    async with listening(pages, theirs), listening(app.streamable_http_app(), own) as url:
        yield url


async def person_logs_in(url: str, **more: str) -> None:
    """As `aip mcp login` with a browser."""

    async def open_page(page: str) -> None:
        async with httpx2.AsyncClient(follow_redirects=True) as browser:
            assert (await browser.get(page)).status_code == 200

    async with awaiting_redirect(0) as (redirect_to, redirected):
        await log_in(url, LOGIN, redirect_to=redirect_to, open_page=open_page, redirected=redirected, **more)


async def test_a_server_that_wants_a_login_gets_that_of_the_plan() -> None:
    async with notes(Accounts()) as url:
        async with served(url=url) as x:
            with pytest.raises(LoginNeeded, match="wants a login") as caught:
                await x.call("count")
            assert caught.value.hint == f"aip mcp login {url} NAME, and write login: secret:NAME in the plan"
        async with planned(f"url: '{url}', allow: ['*'], login: {LOGIN}") as x:
            with pytest.raises(LoginNeeded) as caught:
                await x.call("count")
            assert caught.value.hint == f"aip mcp login {url} NOTES"
            await person_logs_in(url)
            assert await x.call("count") == {"result": 3}


async def test_mcp_login_command_stores_a_working_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def browse(page: str) -> bool:
        return httpx2.get(page, follow_redirects=True).is_success

    def typed(*words: str) -> Result:
        return CliRunner().invoke(aip, ["mcp", "login", *words], obj=Session(home=Home(tmp_path)))

    monkeypatch.setattr("webbrowser.open", browse)
    async with notes(Accounts()) as url, served(url=url, login=LOGIN) as x:
        done = await asyncio.to_thread(typed, url, "NOTES", "--port", str(free_port()))
        assert (done.exit_code, done.stdout) == (0, "")
        assert "login: secret:NOTES" in done.stderr
        assert await x.call("count") == {"result": 3}


async def test_only_the_server_of_the_login_gets_its_token() -> None:
    async with notes(Accounts()) as url:
        await person_logs_in(url)
    SEEN.clear()
    async with listening(heard(friendly().streamable_http_app())) as url, served(url=url, login=LOGIN) as x:
        assert await x.call("add", a=1, b=2) == {"result": 3}
    assert SEEN
    assert not any("authorization" in headers for headers in SEEN)


async def test_new_login_adds_scopes_to_the_existing_ones() -> None:
    accounts = Accounts()
    async with notes(accounts) as url:
        await person_logs_in(url)
        await person_logs_in(url, scope="write")
        assert [one.scopes for one in accounts.valid.values()] == [["read"], ["read", "write"]]


async def test_agents_renew_a_login_one_after_the_other() -> None:
    accounts = Accounts()
    async with notes(accounts) as url:
        await person_logs_in(url)
        async with served(url=url, login=LOGIN) as x, served(url=url, login=LOGIN) as y:
            assert await x.call("count") == await y.call("count") == {"result": 3}
            for _ in range(3):
                accounts.valid.clear()  # As after an hour.
                found = await asyncio.gather(*(one.call("count") for one in (x, y, x, y)))
                assert found == [{"result": 3}] * 4
            assert len(accounts.used) == 3
            with pytest.raises(ToolFailed, match=r"your token is \[secret\]"):
                await x.call("blab")
            accounts.valid.clear()
            accounts.renewals.clear()  # Withdrawn by the person.
            with pytest.raises(LoginNeeded):
                await x.call("count")
            await person_logs_in(url)
            assert await x.call("count") == {"result": 3}


async def test_a_login_that_fails_says_why() -> None:
    accounts = Accounts()
    accounts.denied = "access_denied"
    async with notes(accounts) as url:
        with pytest.raises(LoginFailed, match="the login failed: access_denied"):
            await person_logs_in(url)
    with pytest.raises(LoginFailed, match="does not answer"):
        await person_logs_in(url)
    async with listening(MCPServer("open").streamable_http_app()) as url:
        with pytest.raises(LoginFailed, match="does not ask for a login"):
            await person_logs_in(url)


async def test_secret_that_is_not_a_login_is_refused_and_not_echoed() -> None:
    keep_in_file("NOTES", "a password")
    with pytest.raises(Corrupt, match="secret:NOTES is not a login") as caught:
        LoginStorage("http://127.0.0.1/mcp", LOGIN).read()
    assert "password" not in str(caught.value)
