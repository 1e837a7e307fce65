"""Pages of the origins in gateway.yaml may call the mounts for front ends, and no other path."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx2
import pytest
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from aip.gateway import settings
from aip.gateway.app import application
from aip.gateway.mounts.mount import Mount, Mounted
from aip.gateway.service import Service
from aip.gateway.transport.http_server import CLIENT_CERTIFICATE
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home
from aip.storage.settings.file import SettingsInvalid

LISTED = "https://chat.example.com"
ALLOWED = "access-control-allow-origin"
PREFLIGHT = {
    "Access-Control-Request-Method": "POST",
    "Access-Control-Request-Headers": "authorization,x-stainless-os",
}


@asynccontextmanager
async def lifespan(service: Service) -> AsyncIterator[ASGIApp]:
    yield JSONResponse("served")


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path)
    home.make()
    home.platform.mkdir(exist_ok=True)
    return home


@asynccontextmanager
async def gateway(
    home: Home, certified: str = ""
) -> AsyncIterator[tuple[httpx2.AsyncClient, dict[str, str]]]:
    """A client of two mounts, and the header with a key."""
    (home.root / "gateway.yaml").write_text(f"origins: [{LISTED}]")
    record, key = mint(DEFAULT, Role.OPERATOR, "user:ada", time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    mounts = [Mount("/front", lifespan, ("a",), cross_origin=True), Mount("/back", lifespan, ("b",))]
    app = application(home, mounts=mounts)
    front, back = dict.fromkeys(
        one for route in app.routes if isinstance(one := getattr(route, "app", None), Mounted)
    )

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        state = {CLIENT_CERTIFICATE: {"subject": [[("commonName", certified)]]}}
        await app({**scope, "state": state}, receive, send)

    transport = httpx2.ASGITransport(app=serve)
    async with front.opened(), back.opened(), httpx2.AsyncClient(transport=transport) as http:
        http.base_url = httpx2.URL("http://127.0.0.1:8700")
        yield http, {"Authorization": f"Bearer {key}"}


async def test_a_listed_page_may_call_into_a_private_network(home: Home) -> None:
    private = {"Origin": LISTED, "Access-Control-Request-Private-Network": "true"}
    async with gateway(home) as (http, _):
        asked = await http.options("/front/a", headers=private | PREFLIGHT)
    assert (asked.status_code, asked.headers["access-control-allow-private-network"]) == (200, "true")


async def test_a_listed_page_passes_the_preflight_and_reads_answers_and_refusals(home: Home) -> None:
    async with gateway(home) as (http, key):
        asked = await http.options("/front/a", headers={"Origin": LISTED, **PREFLIGHT})
        assert (asked.status_code, asked.headers[ALLOWED]) == (200, LISTED)
        assert asked.headers["access-control-allow-headers"] == "authorization,x-stainless-os"
        assert "access-control-allow-credentials" not in asked.headers
        served = await http.post("/front/a", headers={"Origin": LISTED, **key})
        assert (served.json(), served.headers[ALLOWED], served.headers["vary"]) == (
            "served",
            LISTED,
            "Origin",
        )
        refused = await http.post("/front/a", headers={"Origin": LISTED})
        assert (refused.status_code, refused.headers[ALLOWED]) == (401, LISTED)


@pytest.mark.parametrize(
    "origin",
    ["https://other.example", "http://chat.example.com", f"{LISTED}:8443", f"{LISTED}.example", "null"],
)
async def test_another_page_is_refused_also_with_a_key(home: Home, origin: str) -> None:
    async with gateway(home) as (http, key):
        for answer in (
            await http.options("/front", headers={"Origin": origin, **PREFLIGHT}),
            await http.post("/front", headers={"Origin": origin, **key}),
        ):
            assert (answer.status_code, answer.json()["code"]) == (403, "refused.host")
            assert "`origins`" in answer.json()["hint"]
            assert ALLOWED not in answer.headers


async def test_a_listed_page_reaches_no_other_path(home: Home) -> None:
    async with gateway(home) as (http, key):
        for path in ("/back", "/v1/runs", "/frontier"):
            assert ALLOWED not in (await http.options(path, headers={"Origin": LISTED, **PREFLIGHT})).headers
        assert (await http.post("/back", headers={"Origin": LISTED, **key})).json()["code"] == "refused.host"


async def test_a_listed_page_cannot_use_the_certificate_of_its_visitor(home: Home) -> None:
    async with gateway(home, certified="bob") as (http, _):
        assert "user:bob" in (await http.post("/front")).json()["detail"]
        assert (await http.post("/front", headers={"Origin": LISTED})).status_code == 401


def test_origins_are_read_as_browsers_send_them(home: Home) -> None:
    (home.root / "gateway.yaml").write_text("origins: [HTTPS://Chat.example.com:443/, 'http://[::1]:3000']")
    assert settings.load(home).origins == (LISTED, "http://[::1]:3000")


@pytest.mark.parametrize(
    "origin", ["*", "null", "chat.example.com", f"{LISTED}/app", "https://*.example.com"]
)
def test_a_text_that_is_no_origin_is_refused(home: Home, origin: str) -> None:
    (home.root / "gateway.yaml").write_text(f"origins: ['{origin}']")
    with pytest.raises(SettingsInvalid, match="scheme and host"):
        settings.load(home)
