"""A session with an MCP server is shared, or belongs to a person or a conversation."""

import asyncio

import pytest
from served import served
from test_tool_server_web import listening
from test_tool_sessions import Restarted

from aip.errors import BulkheadFull, PlanInvalid
from aip.migrations.plan_rewriter import upgraded
from aip.orchestration.parse import parse
from aip.orchestration.parse.check import unused_keys
from aip.protocols.mcp.config import ServerConfig
from aip.protocols.mcp.sessions import Sessions
from aip.runtime.guard.credential import Claims
from aip.testing.local_platform import CREDENTIALS

ADA, BOB, EVE = ("ada",), ("bob",), ("eve",)


class Watched(Restarted):
    def __init__(self):
        super().__init__()
        self.used, self.ended = [], asyncio.Queue()

    async def next_ended(self):
        return await asyncio.wait_for(self.ended.get(), 30)

    async def __call__(self, scope, receive, send):
        session = dict(scope.get("headers", ())).get(b"mcp-session-id", b"").decode()
        if scope.get("method") == "DELETE":
            self.ended.put_nowait(session)

        async def watch():
            part = await receive()
            if b"tools/call" in part.get("body", b""):
                self.used.append(session)
            return part

        await super().__call__(scope, watch, send)


async def call(x, person, conversation="a", tool="greet"):
    credential = CREDENTIALS.issue(Claims(f"user:{person}", ("operator",), expires_at=2e10))
    await x.platform.call(
        "tools.x/any", tool, fields={"credential": credential, "conversation": conversation}
    )


@pytest.mark.parametrize(
    ("session", "used"),
    [("shared", "s1 s1 s1 s1"), ("person", "s1 s2 s1 s1"), ("conversation", "s1 s2 s3 s1")],
)
async def test_each_owner_has_one_session(session, used):
    async with listening(app := Watched()) as url, served(url=url, session=session) as x:
        for caller in (("ada", "a"), ("bob", "a"), ("ada", "b"), ("ada", "a")):
            await call(x, *caller)
    assert app.used == used.split()


async def test_least_recently_used_session_is_evicted_for_a_call_but_not_a_listing():
    async with listening(app := Watched()) as url, served(url=url, session="person", sessions_max=2) as x:
        for person in ("ada", "bob", "ada", "eve", "ada"):
            await call(x, person)
            await call(x, "reader", tool="aip.describe")
        assert (app.used, await app.next_ended()) == (["s1", "s2", "s1", "s3", "s1"], "s2")


async def test_an_idle_session_ends_and_one_in_use_stays():
    async with listening(app := Watched()) as url:
        sessions = Sessions(ServerConfig(url=url, session="person", sessions_max=2, timeout_s=30), idle_s=0)
        async with sessions.use(ADA) as hers:
            await hers.connected()
            async with sessions.use(BOB) as his:
                await his.connected()
            assert await app.next_ended() == "s2"
            assert hers.connection.alive
        assert await app.next_ended() == "s1"
        await asyncio.gather(hers.connection.close(), his.connection.close())


async def test_a_call_is_refused_if_all_sessions_stay_in_use():
    sessions = Sessions(
        ServerConfig(command=["x"], session="person", sessions_max=1, timeout_s=0.01), idle_s=60
    )
    async with sessions.use(ADA):
        with pytest.raises(BulkheadFull, match="all 1 sessions"):
            await sessions.use(EVE).__aenter__()
    await sessions.close()


def service(version, more=""):
    return f"""
apiVersion: aip/{version}
kind: Plan
metadata: {{name: shop}}
tools:
  browser: {{url: "https://browser.example/mcp", allow: ['*']{more}}}
agents:
  clerk: {{use: "shop:Clerk"}}
""".encode()


@pytest.mark.parametrize(
    ("source", "session"),
    [(service("v3"), "person"), (upgraded(service("v1"), "plan.yaml").text, "shared")],
    ids=["default", "upgraded"],
)
def test_a_service_shares_a_session_only_if_told_to(source, session):
    plan = parse(source, "plan.yaml")
    assert plan.agents["tools.browser"].config.get("session") == session
    assert len(unused_keys(plan)) == 0


@pytest.mark.parametrize(
    "more", [", session: shared, login: personal", ", sessions_max: 2", ", session: mine"]
)
def test_invalid_session_setting_is_refused(more):
    with pytest.raises(PlanInvalid, match="session"):
        parse(service("v3", more), "plan.yaml")
