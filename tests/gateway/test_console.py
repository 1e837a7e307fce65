"""The console over HTTP: what opens without a key, under which names, and how a browser signs in."""

from __future__ import annotations

import json
import re
import time
from collections.abc import AsyncIterator
from pathlib import Path

import httpx2
import pytest

from aip.gateway.app import application
from aip.gateway.console import FILES, FOLDER, POLICY
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.governance.projects.sign_in import new_code
from aip.storage.settings import Home


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path)
    home.make()
    return home


@pytest.fixture
async def http(home: Home) -> AsyncIterator[httpx2.AsyncClient]:
    app = application(home)
    app.state.service.record = lambda changes: None  # The audit log.
    transport = httpx2.ASGITransport(app=app)
    async with httpx2.AsyncClient(transport=transport, base_url="http://127.0.0.1:8700") as client:
        yield client


def new_key(home: Home, role: Role = Role.ADMIN, **more: tuple[str, ...]) -> dict[str, str]:
    record, shown = mint(DEFAULT, role, "user:ada", time.time(), **more)
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.add_key(record)
    return {"Authorization": f"Bearer {shown}"}


async def test_only_the_pages_open_without_a_key(http: httpx2.AsyncClient) -> None:
    for path in FILES:
        answer = await http.get(path)
        assert (answer.status_code, answer.headers["content-security-policy"]) == (200, POLICY)
        again = await http.get(path, headers={"If-None-Match": answer.headers["etag"]})
        assert (again.status_code, again.content) == (304, b"")
    for path in (
        "/console/nothing.js",
        "/console/..%2fapp.py",
        "/console/lit-html-3.3.3.LICENSE",
        "/v1/runs",
    ):
        assert (await http.get(path)).status_code == 401


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "localhost:2222"}, 200),  # Any port, for SSH tunnels.
        ({"Host": "[::1]:8700"}, 200),
        ({"Host": "evil.example"}, 403),
        ({"Host": "127.0.0.1.evil.example:8700"}, 403),
        ({"Host": ""}, 403),
        ({"Origin": "http://evil.example"}, 403),
    ],
)
async def test_foreign_host_header_is_refused(
    http: httpx2.AsyncClient, headers: dict[str, str], status: int
) -> None:
    assert (await http.get("/console", headers=headers)).status_code == status
    body = json.dumps({"code": f"{'0' * 12}_{'x' * 43}"})
    signed_in = await http.post("/v1/console/keys", content=body, headers=headers)
    assert signed_in.json()["code"] == ("refused.key" if status == 200 else "refused.host")


async def test_a_browser_signs_in_with_a_code_once(http: httpx2.AsyncClient, home: Home) -> None:
    mine = new_key(home, Role.VIEWER, scopes=("runs",))
    code = (await http.post("/v1/console/codes", headers=mine)).json()["code"]
    answer = await http.post("/v1/console/keys", json={"code": code})
    assert answer.status_code == 201
    theirs = {"Authorization": f"Bearer {answer.json()['key']}"}
    about = (await http.get("/v1/runs/r-1/cancel", headers=theirs)).json()
    assert about["code"] == "user.method"
    refused = await http.post("/v1/runs/r-1/cancel", headers=theirs)
    assert refused.json()["code"] == "refused.role"  # The role of the key that asked for the code.
    again = await http.post("/v1/console/keys", json={"code": code})
    assert (again.status_code, again.json()["code"]) == (401, "refused.key")
    assert (await http.post("/v1/runs/r-1/cancel", headers=theirs)).json()["code"] == "refused.key"


async def test_key_without_the_runs_scope_cannot_sign_in(http: httpx2.AsyncClient, home: Home) -> None:
    answer = await http.post("/v1/console/codes", headers=new_key(home, scopes=("mcp",)))
    assert answer.json()["code"] == "refused.role"


async def test_cli_sign_in_code_works_at_any_gateway_of_the_data_directory(
    http: httpx2.AsyncClient, home: Home
) -> None:
    with ProjectStore(home).changed(lambda changes: None) as page:
        code = new_code(page, DEFAULT, Role.ADMIN, "user:ada", time.time())
    assert (await http.post("/v1/console/keys", json={"code": code})).status_code == 201
    for wrong in ({"code": "\ud800"}, {"code": ""}, {}, {"code": code, "more": 1}):
        answer = await http.post("/v1/console/keys", content=json.dumps(wrong))
        assert answer.status_code == 400


async def test_the_page_finds_its_files_from_each_of_its_paths(http: httpx2.AsyncClient) -> None:
    for path in ("/console", "/console/callback"):
        page = await http.get(path)
        linked = {page.url.join(link).path for link in re.findall(r'(?:href|src)="(.*?)"', page.text)}
        assert linked == FILES.keys() - {"/console"}


def test_the_page_names_every_module_and_no_other_host() -> None:
    """A module that the page does not preload costs a round trip, and the policy refuses other hosts anyway."""
    page = (FOLDER / "index.html").read_text()
    for path in FILES:
        assert path == "/console" or path in page
    ours = [path for path in FOLDER.iterdir() if not path.name.startswith(("lit-html-", "markdown-it-"))]
    for path in ours:
        text = path.read_text().replace("http://www.w3.org/2000/svg", "")
        assert not re.search(r"https?://", text), path.name
        assert not re.search(r"innerHTML|insertAdjacentHTML|unsafeHTML|\beval\b|document\.write", text), (
            path.name
        )
