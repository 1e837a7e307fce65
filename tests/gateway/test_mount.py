"""What holds for every protocol that is mounted beside `/v1`."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx2
import pytest
from fastapi import FastAPI
from hypothesis import example, given, strategies as st
from skipped_deadlines import DEADLINE_S, skip
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from aip.errors import NotFound, to_record
from aip.gateway.app import application
from aip.gateway.mounts.mount import Mount
from aip.gateway.service import Service
from aip.gateway.transport.body import check_nesting
from aip.gateway.transport.problem import TooDeep, problem_response
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

LIFE: list[str] = []


async def told(scope: Scope, receive: Receive, send: Send) -> None:
    request = Request(scope, receive)
    if request.url.path == "/test/missing":
        raise NotFound("no such thing")
    if request.url.path == "/test/broken":
        raise ValueError("a secret")
    caller = getattr(request.state, "caller", None)
    body = (await request.body()).decode()
    if request.url.path == "/test/events":
        events = iter([f"data: {body}\n\n"])
        await StreamingResponse(events, media_type="text/event-stream")(scope, receive, send)
        return
    await JSONResponse([caller and caller.person, body])(scope, receive, send)


@asynccontextmanager
async def lifespan(service: Service) -> AsyncIterator[ASGIApp]:
    LIFE.append("opened")
    yield told
    LIFE.append("closed")


def own_form(error: BaseException) -> Response:
    return JSONResponse({"wrong": to_record(error).code}, problem_response(error).status_code)


MOUNT = Mount(
    "/test",
    lifespan,
    scopes=("test",),
    public={"/.well-known/test": 0.1, "/test/{type}/card": 1.0},
    size_bytes_max=1_000,
    nesting_max=4,
    body_s_max=DEADLINE_S,
    problem=own_form,
)


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path)
    home.make()
    home.platform.mkdir(exist_ok=True)
    return home


@pytest.fixture
def app(home: Home, monkeypatch: pytest.MonkeyPatch) -> Iterator[FastAPI]:
    """The app, without a platform."""

    async def nothing(self: Service) -> None: ...

    monkeypatch.setattr(Service, "open", nothing)
    monkeypatch.setattr(Service, "close", nothing)
    (home.root / "gateway.yaml").write_text("url: https://agents.example.com\npublic: [greeter]\n")
    made = application(home, mounts=[MOUNT])
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        made.state.service.sockets = Path(sockets)
        yield made


def key(home: Home, *scopes: str) -> dict[str, str]:
    record, shown = mint(DEFAULT, Role.OPERATOR, "user:ada", time.time(), scopes=scopes)
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    return {"Authorization": f"Bearer {shown}"}


def client(app: FastAPI, url: str = "http://127.0.0.1:8700", **more: Any) -> httpx2.AsyncClient:
    transport = httpx2.ASGITransport(app=app, client=("192.0.2.1", 1), raise_app_exceptions=False)
    return httpx2.AsyncClient(transport=transport, base_url=url, **more)


async def test_a_mount_lives_as_long_as_the_app_and_finds_its_caller(app: FastAPI, home: Home) -> None:
    LIFE.clear()
    async with client(app, headers=key(home)) as http:
        assert (await http.post("/test")).json() == {"wrong": "platform.unavailable"}
        async with app.router.lifespan_context(app):
            assert LIFE == ["opened"]
            for path in ("/test", "/test/", "/test/a/b"):
                assert (await http.post(path, content=b"[1]")).json() == ["user:ada", "[1]"]
        assert LIFE == ["opened", "closed"]


async def test_line_separators_do_not_split_the_events_of_a_mount(app: FastAPI, home: Home) -> None:
    text = "a\u2028b\u2029c\x85ü"
    async with client(app, headers=key(home)) as http, app.router.lifespan_context(app):
        response = await http.post("/test/events", content=json.dumps(text, ensure_ascii=False))
    assert json.loads(response.text.splitlines()[0].removeprefix("data: ")) == text


@pytest.mark.parametrize(
    ("module", "requests", "life", "status"),
    [("json", 0, [], None), ("json", 3, ["opened", "closed"], 200), ("no_such_sdk", 2, [], 503)],
)
async def test_a_mount_with_imports_opens_once_at_its_first_request(
    app: FastAPI, home: Home, module: str, requests: int, life: list[str], status: int | None
) -> None:
    LIFE.clear()
    deferred = application(home, mounts=[replace(MOUNT, imports=(module,))])
    deferred.state.service.sockets = app.state.service.sockets
    async with deferred.router.lifespan_context(deferred), client(deferred, headers=key(home)) as http:
        assert (await http.post("/test", headers={"Authorization": ""})).status_code == 401
        assert LIFE == []
        answers = await asyncio.gather(*(http.post("/test") for _ in range(requests)))
    assert ([answer.status_code for answer in answers], LIFE) == ([status] * requests, life)


def test_a_replica_starts_without_the_sdks_of_its_protocols(home: Home) -> None:
    program = """
import asyncio, sys
from aip.gateway.app import application
from aip.gateway.mounts.mount import Mounted
from aip.gateway.mounts.protocols import MOUNTS
from aip.storage.settings import Home

async def open_all():
    service = application(Home.find()).state.service
    for mount in MOUNTS:
        async with Mounted(mount, service).opened():
            print(*sys.modules.keys() & {"mcp", "a2a", "aip.protocols.acp.server"}, end="")

asyncio.run(open_all())
"""
    environment = {**os.environ, "AIP_HOME": str(home.root)}
    assert subprocess.check_output([sys.executable, "-c", program], env=environment) == b""


async def test_every_refusal_has_the_form_of_the_protocol(app: FastAPI, home: Home) -> None:
    async with app.router.lifespan_context(app), client(app) as http:

        async def refused(path: str, headers: dict[str, str], content: Any = b"") -> tuple[int, str]:
            answer = await http.post(path, headers=headers, content=content)
            return answer.status_code, answer.json()["wrong"]

        async def slow() -> AsyncIterator[bytes]:
            skip(DEADLINE_S)
            await asyncio.sleep(0.001)  # The timer of the deadline is due before this one.
            yield b"1"

        whole = key(home)
        assert await refused("/test", {}) == (401, "refused.key")
        assert await refused("/test", key(home, "runs")) == (403, "refused.role")
        assert await refused("/test", whole, b" " * 1_001) == (413, "payload.too_large")
        assert await refused("/test", whole, b"[[[[[1]]]]]") == (400, "payload.too_deep")
        assert await refused("/test", {**whole, "Content-Encoding": "gzip"}, b"1") == (
            415,
            "payload.media_type",
        )
        assert await refused("/test", whole, slow()) == (400, "user.usage")
        assert await refused("/test/missing", whole) == (404, "user.not_found")
        assert await refused("/test/broken", whole) == (500, "aip.error")
        assert (await http.post("/test", headers=key(home, "runs", "test"))).status_code == 200
        assert (await http.post("/testing", headers=whole)).json()["code"] == "user.not_found"


@pytest.mark.parametrize(
    ("url", "origin", "status"),
    [
        ("http://127.0.0.1:8700", None, 200),
        ("http://localhost", "http://localhost:5173", 200),
        ("http://[::1]:8700", None, 200),
        ("http://192.0.2.7", "http://192.0.2.7:8700", 200),
        ("http://agents.example.com", None, 200),
        ("https://any.example", "https://any.example", 200),
        ("http://evil.example", None, 403),
        ("http://evil.example", "http://evil.example", 403),
        ("http://localhost", "http://evil.example", 403),
        ("https://any.example", "https://evil.example", 403),
        ("http://localhost", "null", 403),
        ("http://localhost", "http://[", 403),
    ],
)
async def test_pages_of_other_sites_reach_no_mount(
    app: FastAPI, home: Home, url: str, origin: str | None, status: int
) -> None:
    headers = {**key(home), **({"Origin": origin} if origin else {})}
    async with app.router.lifespan_context(app), client(app, url) as http:
        answer = await http.post("/test", headers=headers)
        assert answer.status_code == status
        if status == 403:
            assert answer.json() == {"wrong": "refused.host"}


async def test_a_public_path_needs_no_key_and_has_a_rate_for_each_address(app: FastAPI) -> None:
    async with app.router.lifespan_context(app), client(app) as http:
        found = [(await http.get("/.well-known/test")).status_code for _ in range(5)]
        assert found == [200, 200, 200, 429, 429]


async def test_only_public_types_are_seen_without_a_key(app: FastAPI, home: Home) -> None:
    async with app.router.lifespan_context(app), client(app) as http:
        assert (await http.get("/test/greeter/card")).json() == [None, ""]
        assert (await http.get("/test/greeter/card", headers=key(home))).json() == ["user:ada", ""]
        for path in ("/test/clerk/card", "/test/greeter"):
            assert (await http.get(path)).status_code == 401


async def test_client_disconnect_during_the_body_is_499(app: FastAPI, home: Home) -> None:
    messages = iter([{"type": "http.request", "body": b"[", "more_body": True}, {"type": "http.disconnect"}])
    statuses = []

    async def receive() -> Any:
        return next(messages)

    async def send(message: Any) -> None:
        statuses.append(message.get("status"))

    headers = [(b"host", b"localhost"), (b"authorization", key(home)["Authorization"].encode())]
    for path in ("/test", "/v1/runs"):
        messages = iter(
            [{"type": "http.request", "body": b"[", "more_body": True}, {"type": "http.disconnect"}]
        )
        scope = {
            "type": "http",
            "method": "POST",
            "path": path,
            "query_string": b"",
            "headers": headers,
            "scheme": "http",
        }
        await app(scope, receive, send)
    assert [status for status in statuses if status] == [499, 499]


values = st.recursive(
    st.integers() | st.text(alphabet='[]{}"\\a'),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text('[]{}"\\'), inner, max_size=4),
    max_leaves=60,
)


def depth(value: Any) -> int:
    if isinstance(value, dict):
        value = list(value.values())
    return 1 + max(map(depth, value), default=0) if isinstance(value, list) else 0


@given(value=values, levels=st.integers(0, 5))
@example(value=[[], [[]]], levels=2)
def test_nesting_check_agrees_with_the_json_depth(value: Any, levels: int) -> None:
    is_deeper = depth(value) > levels
    try:
        check_nesting(json.dumps(value).encode(), levels)
    except TooDeep:
        assert is_deeper
    else:
        assert not is_deeper


@given(content=st.binary(max_size=40) | st.text('[]{}"\\', max_size=40).map(str.encode))
def test_nesting_check_accepts_arbitrary_bytes(content: bytes) -> None:
    check_nesting(content, 40)
