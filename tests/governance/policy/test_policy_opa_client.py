"""The organisation's OPA server, asked through the real client: it allows in time and in so many words, or not."""

from __future__ import annotations

import asyncio
import random
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from certificates import make_certificate
from policies_for_tests import bundle, document
from skipped_deadlines import DEADLINE_S, expired

from aip.errors import UsageError
from aip.governance.policy.decision import FAULT, UNDEFINED, PolicyError
from aip.governance.policy.engine import RegoCppEngine
from aip.governance.policy.opa_client import OpaClient, OpaSettings, OpaUnanswered, connect, load_settings
from aip.orchestration.breaker import BreakerConfig, BreakerState, CircuitBreaker
from aip.storage.settings import Home

Answer = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Server:
    """OPA's `/v1/data` over an engine of ours, on a free port."""

    def __init__(self, context: ssl.SSLContext | None = None) -> None:
        self.engine = RegoCppEngine()
        self.engine.load(bundle(tests=None))
        self.asked: list[web.Request] = []
        self.answer: Answer = self.decide
        self.context = context

    async def decide(self, request: web.Request) -> web.StreamResponse:
        value = self.engine.evaluate(request.match_info["path"], (await request.json())["input"])
        body: dict[str, Any] = {
            "provenance": {"bundles": {"company": {"revision": "r1"}}},
            "decision_id": "d-7",
        }
        return web.json_response(body if value is UNDEFINED else {**body, "result": value})

    async def _post(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(request)
        return await self.answer(request)

    async def start(self) -> web.AppRunner:
        app = web.Application()
        app.router.add_post("/v1/data/{path:.*}", self._post)
        app.router.add_post("/company/v1/data/{path:.*}", self._post)
        runner = web.AppRunner(app, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "localhost", 0, ssl_context=self.context).start()
        self.url = f"{'https' if self.context else 'http'}://localhost:{runner.addresses[0][1]}"
        return runner


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    one = Server()
    runner = await one.start()
    yield one
    await runner.cleanup()


class Asked:
    """`async with`: a connection that is closed again."""

    def __init__(self, server: Server, secret: Callable[[str], str] = str, **settings: Any) -> None:
        self.settings = OpaSettings(url=server.url, **({"deadline_s": 5.0} | settings))
        self.secret = secret
        self.circuit = CircuitBreaker("opa", BreakerConfig(window_calls=10, calls_min=4), random.Random(1))

    async def __aenter__(self) -> OpaClient:
        self.opa = await connect(
            self.settings, breaker=self.circuit, clock=time.monotonic, secret=self.secret
        )
        return self.opa

    async def __aexit__(self, *exc: object) -> None:
        await self.opa.close()


async def test_a_server_decides_by_its_own_policy_and_says_which(server: Server) -> None:
    async with Asked(server) as opa:
        allowed = await opa.decide(document())
        assert (allowed.allow, allowed.id, allowed.revision) == (True, "d-7", "company r1")
        denied = await opa.decide(document(budget={"usd": 1}))
        assert not denied.allow
        assert [reason.rule for reason in denied.reasons] == ["budget.small"]
    assert server.asked[0].query["strict-builtin-errors"] == "true"


async def test_boolean_rule_is_accepted_as_a_decision(server: Server) -> None:
    async with Asked(server, path="aip/allow") as opa:
        assert (await opa.decide(document())).allow
        denied = await opa.decide(document(budget={"usd": 1}))
    assert (denied.allow, denied.reasons[0].rule) == (False, "aip/allow")


@pytest.mark.parametrize("path", ["aip/nothing", "aip/roles/guest", "aip/denials"])
async def test_a_rule_that_gives_no_decision_denies(server: Server, path: str) -> None:
    async with Asked(server, path=path) as opa:
        denied = await opa.decide(document())
    assert (denied.allow, denied.reasons[0].rule) == (False, FAULT)


async def never(_: web.Request) -> web.StreamResponse:
    await asyncio.Event().wait()
    raise AssertionError("the event is never set")


async def fails(_: web.Request) -> web.StreamResponse:
    return web.json_response({"code": "internal_error", "result": True}, status=500)


async def babbles(_: web.Request) -> web.StreamResponse:
    return web.Response(text="<html>", content_type="text/html")


async def lists(_: web.Request) -> web.StreamResponse:
    return web.json_response([])


async def misleads(_: web.Request) -> web.StreamResponse:
    return web.json_response({"result": True, "provenance": {"bundles": [1]}})


WRONG = {"silence": never, "a failure": fails, "no JSON": babbles, "no object": lists, "no OPA": misleads}


@pytest.mark.parametrize("answer", WRONG.values(), ids=WRONG)
async def test_failed_opa_request_raises_a_retryable_error(server: Server, answer: Answer) -> None:
    server.answer = answer
    async with Asked(server, deadline_s=DEADLINE_S) as opa:
        deciding = opa.decide(document())
        with pytest.raises(OpaUnanswered) as refused:
            await (expired(deciding, once=lambda: server.asked) if answer is never else deciding)
    assert refused.value.retryable
    assert len(server.asked) == 1  # No second attempt behind our back.


async def test_a_server_that_keeps_failing_is_not_asked_any_more(server: Server) -> None:
    server.answer = fails
    asked = Asked(server)
    async with asked as opa:
        for _ in range(10):
            with pytest.raises(OpaUnanswered):
                await opa.decide(document())
    assert asked.circuit.state is BreakerState.OPEN
    assert len(server.asked) == 4


async def test_a_server_that_is_not_there_allows_nothing() -> None:
    absent = Server()
    runner = await absent.start()
    await runner.cleanup()
    async with Asked(absent) as opa:
        with pytest.raises(OpaUnanswered):
            await opa.decide(document())


async def test_a_caller_that_gives_up_is_no_failure_of_the_server(server: Server) -> None:
    server.answer = never
    asked = Asked(server)
    async with asked as opa:
        for _ in range(6):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.02):
                    await opa.decide(document())
    assert asked.circuit.state is BreakerState.CLOSED


async def test_invalid_input_is_not_sent_to_the_server(server: Server) -> None:
    async with Asked(server) as opa:
        with pytest.raises(PolicyError):
            await opa.decide(object())
    assert server.asked == []


async def test_current_token_is_sent_and_never_appears_in_errors(server: Server) -> None:
    tokens = iter(("first-token", "second-token"))
    async with Asked(server, lambda _: next(tokens), token="secret:OPA_TOKEN") as opa:
        await opa.decide(document())
        server.answer = fails
        with pytest.raises(OpaUnanswered) as refused:
            await opa.decide(document())
    sent = [request.headers["Authorization"] for request in server.asked]
    assert sent == ["Bearer first-token", "Bearer second-token"]
    assert "second-token" not in refused.value.message


async def test_only_the_authority_that_is_named_is_trusted(tmp_path: Path) -> None:
    certificate = make_certificate(tmp_path, "localhost")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate)
    one = Server(context)
    runner = await one.start()
    async with Asked(one, ca_file=str(certificate)) as opa:
        assert all(
            answer.allow for answer in await asyncio.gather(*(opa.decide(document()) for _ in range(5)))
        )
        assert (await opa.decide(document())).allow
    assert {f"https://{request.host}" for request in one.asked} == {one.url}
    async with Asked(one) as opa:
        with pytest.raises(OpaUnanswered, match="certificate"):
            await opa.decide(document())
    await runner.cleanup()


async def test_a_url_may_have_a_path(server: Server) -> None:
    server.url += "/company"
    async with Asked(server) as opa:
        assert (await opa.decide(document())).allow
    assert server.asked[0].path == "/company/v1/data/aip/decision"


# `opa:` of aip.yaml


@pytest.mark.parametrize(
    ("said", "problem"),
    [
        ("{path: company/effects}", "`url` is missing"),
        ("{url: opa.example.com}", "opa.url"),
        ("{url: 'https://ada:word@opa.example.com'}", "without user and password"),
        ("{url: 'https://opa.example.com', path: aip/../x}", "opa.path"),
        ("{url: 'https://opa.example.com', token: word}", "secret:NAME"),
        ("{url: 'http://opa.example.com', token: 'secret:OPA_TOKEN'}", "unencrypted"),
        ("{url: 'https://opa.example.com', deadline_s: 0}", "opa.deadline_s"),
        ("{url: 'https://opa.example.com', fail_open: true}", "fail_open"),
    ],
)
def test_invalid_opa_setting_is_refused_by_name(tmp_path: Path, said: str, problem: str) -> None:
    (tmp_path / "aip.yaml").write_text(f"opa: {said}")
    with pytest.raises(UsageError, match=problem) as refused:
        load_settings(Home(tmp_path))
    assert "word" not in refused.value.message.replace("password", "")


def test_opa_server_is_off_unless_configured(tmp_path: Path) -> None:
    assert load_settings(Home(tmp_path)).url == ""
    (tmp_path / "aip.yaml").write_text("opa: {url: 'http://127.0.0.1:8181/', token: 'secret:OPA_TOKEN'}")
    settings = load_settings(Home(tmp_path))
    assert (settings.url, settings.path) == ("http://127.0.0.1:8181", "aip/decision")
