"""HTTP conformance of the gateway (RFC 9110, RFC 9457): methods, media types, sizes, paths."""

from __future__ import annotations

import json
import re
import time
from collections.abc import AsyncIterator
from pathlib import Path

import httpx2
import pytest
from hypothesis import given, strategies as st
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.routing import Route

import aip
from aip.actors.launch.ray_head import free_port
from aip.gateway.app import application
from aip.gateway.requests import PartStream, event_stream, not_json
from aip.gateway.rest.routes import ROUTES
from aip.gateway.settings import Limits
from aip.gateway.transport.listen import Endpoint, listening
from aip.gateway.transport.problem import status_of
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path)
    home.make()
    home.platform.mkdir(exist_ok=True)
    return home


@pytest.fixture
def headers(home: Home) -> dict[str, str]:
    record, shown = mint(DEFAULT, Role.ADMIN, "user:eve", time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    return {"Authorization": f"Bearer {shown}"}


@pytest.fixture
def app(home: Home) -> Starlette:
    return application(home)  # Its life is not begun: none of these requests comes as far as the platform.


@pytest.fixture
async def http(app: Starlette, headers: dict[str, str]) -> AsyncIterator[httpx2.AsyncClient]:
    transport = httpx2.ASGITransport(app=app)
    async with httpx2.AsyncClient(transport=transport, base_url="http://gateway", headers=headers) as client:
        yield client


@pytest.mark.parametrize(
    ("method", "path", "allow"),
    [
        ("DELETE", "/v1/runs", "GET, HEAD, OPTIONS, POST"),
        ("GET", "/v1/runs/r-1/cancel", "OPTIONS, POST"),
        ("HEAD", "/v1/plans/check", "OPTIONS, POST"),
        ("PUT", "/v1/agents/greeter/ada", "GET, HEAD, OPTIONS"),
        ("PATCH", "/v1/kill/", "GET, HEAD, OPTIONS, POST"),
    ],
)
async def test_unsupported_method_is_405_with_an_allow_header(
    http: httpx2.AsyncClient, method: str, path: str, allow: str
) -> None:
    answer = await http.request(method, path)
    assert (answer.status_code, answer.headers["allow"]) == (405, allow)
    assert answer.headers["content-type"] == "application/problem+json"
    asked = await http.options(path)
    assert (asked.status_code, asked.headers["allow"], asked.content) == (204, allow, b"")


async def test_options_lists_the_methods_of_every_route(http: httpx2.AsyncClient) -> None:
    for route in ROUTES:
        path = route.path.replace("{", "").replace("}", "")
        allow = (await http.options(f"/v1{path}")).headers["allow"].split(", ")
        assert set(route.methods or ()) < set(allow)


@pytest.mark.parametrize("method", ["GET", "DELETE", "OPTIONS"])
async def test_a_path_that_is_not_there_is_404_whatever_the_method(
    http: httpx2.AsyncClient, method: str
) -> None:
    for path in ("/", "/v1", "/v1/nothing", "/v2/runs"):
        answer = await http.request(method, path)
        assert (answer.status_code, answer.json()["code"]) == (404, "user.not_found")


async def test_a_slash_at_the_end_changes_nothing(http: httpx2.AsyncClient) -> None:
    # Not a redirect: some clients follow one without the body of a POST.
    for path in ("/v1/runs", "/v1/runs/"):
        answer = await http.post(path, content=b"{}")
        assert (answer.status_code, answer.json()["code"]) == (400, "user.usage")


@pytest.mark.parametrize("path", ["/v1/runs", "/v1/agents/greeter/ada/greet"])
@pytest.mark.parametrize(
    ("content", "kind", "status", "code"),
    [
        (b"{", "", 400, "payload.malformed"),
        (b"{", "application/json; charset=utf-8", 400, "payload.malformed"),
        (b"\xff\xfe{\x00", "application/json", 400, "payload.malformed"),
        (b"name=Ada", "application/x-www-form-urlencoded", 415, "payload.media_type"),
        (b"<name>Ada</name>", "application/xml", 415, "payload.media_type"),
    ],
)
async def test_malformed_json_is_400_and_other_media_types_are_415(
    http: httpx2.AsyncClient, path: str, content: bytes, kind: str, status: int, code: str
) -> None:
    answer = await http.post(path, content=content, headers={"Content-Type": kind} if kind else {})
    assert (answer.status_code, answer.json()["code"]) == (status, code)
    assert answer.headers.get("accept") == ("application/json" if status == 415 else None)


async def test_json_is_accepted_under_any_content_type_but_not_compressed(http: httpx2.AsyncClient) -> None:
    form = {"Content-Type": "application/x-www-form-urlencoded"}  # What `curl -d` says of all that it sends.
    answer = await http.post("/v1/runs", content=b'{"plans": ""}', headers=form)
    assert "plans" in answer.json()["detail"]
    answer = await http.post("/v1/runs", content=b"\x1f\x8b", headers={"Content-Encoding": "gzip"})
    assert (answer.status_code, answer.headers["accept-encoding"]) == (415, "identity")


@given(content=st.binary(min_size=1, max_size=40))
def test_invalid_body_is_always_a_client_error(content: bytes) -> None:
    request = Request({"type": "http", "headers": [(b"content-type", content)]})
    assert status_of(not_json(request, "why").code) in (400, 415)


async def test_a_body_that_is_too_large_is_answered_while_it_is_sent(
    app: Starlette, headers: dict[str, str], home: Home
) -> None:
    place = Endpoint("127.0.0.1", free_port())
    async with listening(app, [place], home), httpx2.AsyncClient(headers=headers) as client:
        content = b" " * (Limits().request_bytes * 2)
        answer = await client.post(f"http://127.0.0.1:{place.port}/v1/agents/a/b/c", content=content)
        assert (answer.status_code, answer.json()["code"]) == (413, "payload.too_large")


def test_head_request_does_not_start_an_event_stream(app: Starlette) -> None:
    request = Request({"type": "http", "method": "HEAD", "headers": [], "app": app})
    answer = event_stream(request, iter([{"index": 1}]))
    assert (answer.body, answer.media_type) == (b"", "text/event-stream")


def test_no_code_of_the_gateway_takes_a_path_or_query_from_the_url_that_starlette_builds() -> None:
    """Before Starlette 1.0.1, a Host header could change both (CVE-2026-48710). The ASGI scope has the real ones."""
    package = Path(aip.__file__).parent
    sources = [*package.glob("gateway/**/*.py"), *package.glob("protocols/*/server.py")]
    assert [path.name for path in sources if re.search(r"\.url\.(path|query)", path.read_text())] == []


async def test_a_client_that_ends_lines_at_unicode_separators_reads_whole_events() -> None:
    """After github.com/langgenius/dify/pull/39008."""
    text = "a\u2028b\u2029c\x85ü"

    async def parts() -> AsyncIterator[str]:
        yield text

    app = Starlette(routes=[Route("/", lambda _: PartStream(parts()))])
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app)) as client:
        first_line = (await client.get("http://gateway/")).text.splitlines()[0]
    assert json.loads(first_line.removeprefix("data: ")) == text
