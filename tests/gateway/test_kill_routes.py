"""Kill orders over HTTP: given, looked at and lowered as on the platform's machine, by admins of its owner's project alone."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import httpx2
import pytest
from click.testing import CliRunner, Result
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.routing import Mount

from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.client import remote
from aip.client.api.caller import NotAllowed
from aip.client.interface import Place
from aip.client.remote import RemotePlatform
from aip.errors import AIPError
from aip.gateway.access.auth import AuthMiddleware, Refusals, Tokens
from aip.gateway.app import error_response
from aip.gateway.rest.routes import ROUTES
from aip.gateway.settings import Limits
from aip.governance.kill import Fence, operations
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.storage.settings import Home

Type = Callable[..., Result]


class Served(httpx2.BaseTransport):
    """The gateway's app, without a socket."""

    def __init__(self, home: Home) -> None:
        refusals = Refusals()
        auth = Middleware(
            AuthMiddleware, projects=ProjectStore(home), tokens=Tokens(()), limits=Limits(), refusals=refusals
        )
        app = Starlette(
            routes=[Mount("/v1", routes=ROUTES)],
            middleware=[auth],
            exception_handlers={AIPError: error_response},
        )
        app.state.service = SimpleNamespace(home=home, refusals=refusals)
        self._inner = httpx2.ASGITransport(app=app, client=("192.0.2.1", 1))

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        return asyncio.run(self._answer(request))

    async def _answer(self, request: httpx2.Request) -> httpx2.Response:
        sent = httpx2.Request(request.method, request.url, headers=request.headers, content=request.read())
        answer = await self._inner.handle_async_request(sent)
        return httpx2.Response(answer.status_code, headers=answer.headers, content=await answer.aread())


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path / "there")
    home.make()
    return home


def place(home: Home, project: str = DEFAULT, role: Role = Role.ADMIN) -> Place:
    record, shown = mint(project, role, "user:eve@example.com", time.time())
    with ProjectStore(home).changed(lambda changes: None) as page:
        if project != DEFAULT and project not in page.projects:
            page.create(project, time.time())
        page.add_key(record)
    return Place("http://gateway", shown)


@pytest.fixture
def typed(home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Type:
    """Types a command line at another machine, which is logged in to this platform."""
    monkeypatch.setattr(remote, "RemotePlatform", partial(RemotePlatform, transport=Served(home)))
    there = place(home)

    def type_words(*words: str) -> Result:
        one = Session(home=Home(tmp_path / "here"))
        one.__dict__["place"] = ("test", there)
        return CliRunner().invoke(aip, [*words], obj=one)

    return type_words


def test_kill_order_is_issued_listed_and_lifted_remotely(typed: Type, home: Home, tmp_path: Path) -> None:
    told = typed("kill", "reviewr", "--reason", "odd", "-o", "json")
    assert told.exit_code == 0, told.output
    assert json.loads(told.stdout)["near"] == []
    standing = Fence(home.state / "kill").orders().standing["reviewr"]
    assert (standing.by, standing.reason) == ("user:eve@example.com", "odd")
    assert "reviewr" in typed("kill", "--list").stdout
    assert json.loads(typed("kill", "status", "-o", "json").stdout)["epoch"] == 1
    done = typed("kill", "--lift", "reviewr")
    assert done.exit_code == 0, done.output
    lifted = list(Fence(home.state / "kill").history())[-1]
    assert (lifted.by, lifted.signers) == ("user:eve@example.com", ("gateway",))
    assert not (tmp_path / "here" / "state").exists(), "nothing was done to the platform of this machine"


def test_a_reset_is_signed_where_its_operators_are(typed: Type, home: Home, tmp_path: Path) -> None:
    from aip.governance.kill import reset, settings

    settings.mark_as_cluster(home)
    keys = {name: reset.create_operator(home, name, tmp_path / f"{name}.key") for name in ("ada", "eve")}
    assert typed("kill", "--all").exit_code == 0
    assert "takes 2 signatures" in typed("kill", "--lift", "--all").stderr
    file = str(tmp_path / "reset.json")
    made = typed("kill", "reset", "make", "--all", "--out", file, "--as", "ada", "--key", str(keys["ada"]))
    assert made.exit_code == 0, made.output
    assert "1 of 2 signatures" in typed("kill", "reset", "submit", file).stderr
    assert typed("kill", "reset", "sign", file, "--as", "eve", "--key", str(keys["eve"])).exit_code == 0
    assert typed("kill", "reset", "submit", file).exit_code == 0
    assert not Fence(home.state / "kill").orders().standing


@pytest.mark.parametrize(
    "words", [("kill", "reset", "key", "ada"), ("kill", "drill"), ("kill", "a", "--local")]
)
def test_local_only_kill_commands_are_refused_remotely(
    words: tuple[str, ...], typed: Type, home: Home
) -> None:
    assert typed(*words).exit_code != 0
    assert not Fence(home.state / "kill").orders().standing


@pytest.mark.parametrize(("project", "role"), [(DEFAULT, Role.OPERATOR), ("acme", Role.ADMIN)])
def test_only_admins_of_the_default_project_issue_or_list_orders(
    project: str, role: Role, home: Home
) -> None:
    with RemotePlatform(place(home, project, role), Served(home)) as platform:
        for ask in (
            partial(platform.kill, "platform"),
            platform.kill_status,
            partial(platform.lift, "platform"),
        ):
            with pytest.raises(NotAllowed):
                ask()
    assert not Fence(home.state / "kill").orders().standing


def test_a_site_reads_the_standing_orders_with_a_viewers_key(home: Home) -> None:
    operations.raise_order(home, "till", "odd", "user:ada", 1.0)
    with RemotePlatform(place(home, role=Role.VIEWER), Served(home)) as platform:
        (order,) = platform._get("/kill/orders")["orders"]
    assert (order["target"], order["level"], order["by"]) == ("till", "terminate", "user:ada")
    with (
        RemotePlatform(place(home, "acme"), Served(home)) as platform,
        pytest.raises(NotAllowed, match="members of the project 'default'"),
    ):
        platform._get("/kill/orders")
