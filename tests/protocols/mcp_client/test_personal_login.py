"""Each person's own login at an MCP server (semantics, B12). The server and its authorization server are the official SDK's."""

from __future__ import annotations

import asyncio
import gc
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx2
import pytest
from click.testing import CliRunner
from mcp.server import MCPServer
from mcp.server.auth.middleware.auth_context import get_access_token
from mcp.server.auth.settings import AuthSettings, ClientRegistrationOptions, RevocationOptions
from starlette.responses import Response
from test_server_login import Accounts, own_home  # noqa: F401
from test_tool_plan_keys import plan_of
from test_tool_server_web import bound, listening

import aip
from aip.cli.framework.session import Session
from aip.cli.main import aip as command
from aip.client.api import Operations
from aip.errors import AIPError, Denied, InputDeclined, InputNeeded, UnknownCapability
from aip.gateway.app import application
from aip.gateway.session import CallersSession
from aip.governance.projects import ProjectStore, Role
from aip.governance.projects.project import mint
from aip.protocols.mcp import personal_login, tool_server
from aip.protocols.mcp.login import LoginFailed
from aip.protocols.mcp.personal_login import erase_logins, logins_of
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.guard.credential import Claims
from aip.runtime.guard.question import encode_answers
from aip.storage.at_rest.conversion import open_files, seal_home, seal_rest
from aip.storage.settings import Home
from aip.testing import ScriptedModel, configured, platform
from aip.testing.local_platform import CREDENTIALS

ADA, BOB = "user:ada", "user:bob"


class Notes(Accounts):
    """A server where only Ada has the tool `purge`, and a platform that calls it."""

    def __init__(self) -> None:
        super().__init__()
        self.people: dict[str, str] = {}  # By client: each login registers one.
        self.outage: dict[str, Response] = {}  # By path.
        self.written: list[str] = []
        self.audited: list[Any] = []
        self.platform: Any = None

    async def revoke_token(self, token: Any) -> None:
        del self.renewals[token.token]

    def app(self, origin: Any) -> Any:
        def who() -> str:
            return self.people[get_access_token().client_id]

        class Server(MCPServer):
            async def list_tools(self) -> Any:
                return [one for one in await super().list_tools() if one.name != "purge" or who() == ADA]

        settings = AuthSettings(
            issuer_url=origin,
            resource_server_url=f"{origin}/mcp",
            required_scopes=["read"],
            validate_token_resource=False,
            client_registration_options=ClientRegistrationOptions(enabled=True),
            revocation_options=RevocationOptions(enabled=True),
        )
        server = Server("notes", auth_server_provider=self, auth=settings)
        server.add_tool(who, structured_output=False)
        server.add_tool(lambda: f"Bearer {get_access_token().token}", "echo")
        server.add_tool(lambda: self.written.append(who()) or who(), "write")
        server.add_tool(lambda folder="all": folder, "purge")
        inner = server.streamable_http_app()

        async def app(scope: Any, receive: Any, send: Any) -> None:
            await self.outage.get(scope.get("path"), inner)(scope, receive, send)

        return app

    async def call(self, person: str, tool: str = "who", to: str = "tools.x/any", **fields: Any) -> Any:
        fields["credential"] = CREDENTIALS.issue(Claims(person, ("operator",), expires_at=time.time() + 600))
        return await self.platform.call_with(
            to, tool, {"prompt": "Hi"} if tool == "ask" else {}, None, fields
        )

    async def question(self, person: str, *words: str, **fields: Any) -> Any:
        with pytest.raises(InputNeeded) as caught:
            await self.call(person, *words, **fields)
        return caught.value.details["questions"][0]

    async def consent(self, person: str) -> tuple[Any, ...]:
        """The arguments of `finish`."""
        page = httpx2.URL((await login_of(person).begin("http://127.0.0.1/console/callback"))["url"])
        self.people[page.params["client_id"]] = person
        async with httpx2.AsyncClient() as browser:
            told = httpx2.URL((await browser.get(page)).headers["location"]).params
        return told["code"], told["state"], told.get("iss"), self.audited.extend

    async def log_in(self, *people: str) -> None:
        for person in people:
            await self.question(person)
            await login_of(person).finish(*await self.consent(person))


def login_of(person: str) -> Any:
    return logins_of(Home.find(), person)[0]


@asynccontextmanager
async def served(*agents: Any, protocol: str = "auto", **options: Any) -> AsyncIterator[Notes]:
    notes, listener = Notes(), bound()
    async with listening(notes.app(f"http://127.0.0.1:{listener.getsockname()[1]}"), listener) as url:
        entry = f"url: '{url}', login: personal, allow: [who, echo, write, purge], effects: [write], protocol: '{protocol}'"
        kind = configured(tool_server.ToolServer, "tools.x", plan_of(entry).agents["tools.x"].config)
        async with platform(kind, *agents, untrusted="allow", **options) as notes.platform:
            yield notes


@pytest.mark.parametrize(("protocol", "links_max"), [("auto", 256), ("2025-11-25", 1)])
async def test_two_people_share_no_token_tool_or_result(
    protocol: str,
    links_max: int,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("aip.protocols.mcp.sessions.CONNECTIONS_MAX", links_max)
    caplog.set_level("INFO")
    async with served(protocol=protocol) as notes:
        await notes.log_in(ADA, BOB)
        assert await asyncio.gather(*map(notes.call, [ADA, BOB] * 2)) == [ADA, BOB] * 2
        assert await notes.call(ADA, "purge") == "all"
        with pytest.raises(UnknownCapability):
            await notes.call(BOB, "purge")
        for person in (ADA, BOB, ADA):
            assert await notes.call(person, "write", idempotency_key="same") == person
        assert notes.written == [ADA, BOB]
        assert await notes.call(BOB, "echo") == "Bearer [secret]"
    kept = str(
        [caplog.text, notes.audited, [one.read_bytes() for one in tmp_path.rglob("*") if one.is_file()]]
    )
    assert not [token for token in (*notes.valid, *notes.renewals) if token in kept]
    assert not logins_of(Home.find(), ADA, "acme")


async def test_authorization_code_is_single_use_expires_and_is_bound_to_the_person(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with served() as notes:
        asked = await notes.question(ADA)
        await notes.question(ADA, answers=encode_answers({asked["id"]: "done"}))  # Saying so is no login.
        await notes.question(BOB)
        hers, his = await notes.consent(ADA), await notes.consent(BOB)
        with pytest.raises(Denied, match="you did not begin"):
            await login_of(BOB).finish(*hers)
        with pytest.raises(LoginFailed, match="refused"):
            await login_of(BOB).finish(hers[0], *his[1:])
        await login_of(ADA).finish(*hers)
        with pytest.raises(Denied):
            await login_of(ADA).finish(*hers)
        with pytest.raises(Denied, match="not from the authorization server"):
            await login_of(BOB).finish(*(await notes.consent(BOB))[:2], "https://other.example", print)
        monkeypatch.setattr(personal_login, "CONSENT_S", -1)
        with pytest.raises(Denied, match="expired"):
            await login_of(BOB).finish(*await notes.consent(BOB))
        login_of(BOB).path.write_bytes(login_of(ADA).path.read_bytes())
        await notes.question(BOB)
        assert await notes.call(ADA) == ADA


async def test_a_login_outlives_races_a_cancelled_call_and_an_outage() -> None:
    async with served() as notes:
        await notes.log_in(ADA)
        await notes.call(ADA)
        notes.valid.clear()
        assert await asyncio.gather(*map(notes.call, [ADA] * 6)) == [ADA] * 6
        assert len(notes.used) == 1

        exchange = notes.exchange_refresh_token
        notes.exchange_refresh_token = lambda *given: (call.cancel(), exchange(*given))[1]
        notes.valid.clear()
        await asyncio.wait([call := asyncio.ensure_future(notes.call(ADA))])
        assert (call.cancelled(), await notes.call(ADA), len(notes.used)) == (True, ADA, 2)

        notes.valid.clear()
        notes.outage["/token"] = Response(status_code=503)
        with pytest.raises(LoginFailed, match="503"):
            await notes.call(ADA)
        notes.outage.clear()
        assert await notes.call(ADA) == ADA


@pytest.mark.nightly
async def test_an_effect_waits_for_a_new_login_and_for_more_rights() -> None:
    async with served() as notes:
        await notes.log_in(ADA)
        await notes.call(ADA)
        notes.valid.clear()
        notes.renewals.clear()
        await notes.question(ADA, "write", idempotency_key="work")
        await notes.log_in(ADA)
        await notes.call(ADA)
        challenge = {"WWW-Authenticate": 'Bearer error="insufficient_scope", scope="write"'}
        notes.outage["/mcp"] = Response(status_code=403, headers=challenge)
        assert "more rights" in (await notes.question(ADA, "write", idempotency_key="work"))["text"]
        notes.outage.clear()
        await login_of(ADA).finish(*await notes.consent(ADA))
        assert login_of(ADA).row()["scope"] == "read write"
        assert [await notes.call(ADA, "write", idempotency_key="work")] == notes.written == [ADA]


async def test_logins_are_listed_revoked_and_erased(tmp_path: Path) -> None:
    def typed(*words: str) -> Any:
        done = CliRunner().invoke(
            command, ["mcp", "logins", *words, "-o", "json"], obj=Session(home=Home.find())
        )
        return json.loads(done.stdout)

    async with served() as notes:
        await notes.log_in(ADA, BOB)
        await notes.call(ADA)
        (row,) = typed("ada")
        assert await asyncio.to_thread(typed, "ada", "--revoke", row["id"]) == []
        (session,) = (one for one in asyncio.all_tasks() if one.get_name() == "tools.x")
        await notes.question(ADA)
        gc.collect()
        await session
        assert (await notes.call(BOB), len(notes.renewals)) == (BOB, 1)
        path, copy = login_of(BOB).path, login_of(BOB).path.read_bytes()
        notes.outage["/revoke"] = Response(status_code=503)
        assert await erase_logins(Home.find(), BOB) == [(row["url"], False)]
        path.parent.mkdir()
        path.write_bytes(copy)  # As from a backup.
        await notes.question(BOB)


@pytest.mark.nightly
async def test_a_page_for_consent_needs_https() -> None:
    async with served() as notes:
        await notes.question(ADA)
        await notes.consent(ADA)
        metadata = login_of(ADA).read().pending.login.server.model_dump(mode="json")
        page = Response(json.dumps(metadata | {"authorization_endpoint": "http://id.example/"}))
        notes.outage["/.well-known/oauth-authorization-server"] = page
        with pytest.raises(LoginFailed, match="not https"):
            await login_of(ADA).begin("http://127.0.0.1/console/callback")


@pytest.mark.parametrize(
    "entry",
    [
        "client_id: a",
        "login: personal, client_secret: 'secret:A'",
        "login: personal, client_id: a, client_secret: b",
    ],
)
def test_plan_with_incomplete_oauth_client_settings_is_refused(entry: str) -> None:
    with pytest.raises(AIPError):
        plan_of(f"url: 'https://notes.example', allow: ['*'], {entry}")


@pytest.mark.nightly
async def test_a_login_outlives_sealing_and_a_damaged_one_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME_KEY", "0123456789abcdef" * 4)
    async with served() as notes:
        await notes.log_in(ADA)
        (tmp_path / "aip.yaml").write_text("at_rest: {key: 'secret:HOME_KEY'}")
        assert seal_home(Home.find()) + seal_rest(Home.find()) == 1
        notes.valid.clear()
        assert await notes.call(ADA) == ADA
        open_files(Home.find(), lambda home: 0)
        assert await notes.call(ADA) == ADA
        login_of(ADA).path.write_bytes(login_of(ADA).path.read_bytes()[:-1])
        await notes.log_in(ADA)


async def test_the_gateway_has_only_the_caller_s_logins_and_answers_only_their_questions(monkeypatch) -> None:
    app, decided = application(Home.find(), mounts=()), list[str]()

    async def request(person: str, method: str, path: str = "", **body: Any) -> Any:
        record, key = mint("default", Role.USER if person == ADA else Role.ADMIN, person, time.time())
        with ProjectStore(Home.find()).changed(lambda changes: None) as page:
            page.add_key(record)
        async with httpx2.AsyncClient(
            transport=httpx2.ASGITransport(app), headers={"X-Api-Key": key}
        ) as http:
            return (await http.request(method, f"http://127.0.0.1/v1/logins{path}", json=body)).json()

    async with served() as notes:
        own = {
            "id": "own",
            "kind": "question",
            "requested_by": ADA,
            "schema": (await notes.question(ADA))["schema"],
        }
        others = [
            own | {"id": "other", **one}
            for one in ({"kind": "approval"}, {"requested_by": BOB}, {"schema": {}})
        ]
        app.state.service.record = notes.audited.extend

        async def perform(session, method, *args, **named):
            return decided.append(args[0]) if method is Operations.decide_approval else [*others, own]

        monkeypatch.setattr(CallersSession, "perform", perform)
        (code, state, *_), path = await notes.consent(ADA), f"/{login_of(ADA).id}"
        assert (await request(BOB, "POST", f"{path}/code", code=code, state=state))["status"] == 404
        row = await request(ADA, "POST", f"{path}/code", code=code, state=state)
        assert (decided, await request(ADA, "GET"), await request(BOB, "GET")) == (["own"], [row], [])
        assert (await request(ADA, "POST", path), decided) == ({}, ["own"] * 2)  # The answer was lost.
        assert (await request(BOB, "DELETE", path))["status"] == 404
        assert (await request(ADA, "DELETE", path))["confirmed"]
        assert [one[0] for one in notes.audited] == ["login.granted", "login.revoked"]


class Eager(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        (self.found,) = await asyncio.gather(ctx.call("tools.x", "who"), return_exceptions=True)

    @aip.capability
    async def who(self) -> str:
        return str(self.found)


async def test_the_start_of_a_conversation_does_not_get_the_owner_s_login() -> None:
    async with served(Eager) as notes:
        await notes.log_in(CREDENTIALS.owner)
        assert "not made for a" in await notes.call(BOB, to=f"eager/{conversation_key(BOB, 'c')}")


class Host(aip.LLMAgent):
    model = "writer"
    tools = ("tools.x.who", "tools.x.purge")


async def test_a_shared_agent_offers_each_person_their_own_tools() -> None:
    model, ask = ScriptedModel("writer", *"abcd"), ("ask", "host/a")
    async with served(Host, model) as notes:
        await notes.question(ADA, *ask, idempotency_key="hers")
        await notes.log_in(ADA)
        await notes.call(ADA, *ask, idempotency_key="hers")
        asked = await notes.question(BOB, *ask, idempotency_key="his")
        await notes.call(BOB, *ask, idempotency_key="his", answers=encode_answers({asked["id"]: None}))
        await notes.call(BOB, *ask)  # He is not asked at each turn.
        with pytest.raises(InputDeclined):
            await notes.call(BOB, answers=encode_answers({(await notes.question(BOB))["id"]: "No"}))
        await notes.log_in(BOB)
        await notes.call(BOB, *ask)
    assert [len(request.get("tools") or ()) for request in model.requests] == [2, 0, 0, 1]


async def test_rules_know_the_defaults_of_a_tool_at_a_person_s_first_call(tmp_path: Path) -> None:
    rule = {
        "capability": "purge",
        "when": "has(args.folder) && args.folder == 'all'",
        "then": "deny",
        "message": "not all",
    }
    (rules := tmp_path / "rules.yaml").write_text(json.dumps({"rules": [rule]}))
    async with served(policy=rules) as notes:
        await notes.log_in(ADA)
        with pytest.raises(Denied, match="not all"):
            await notes.call(ADA, "purge")
