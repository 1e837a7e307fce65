"""`aip console` where a gateway is open: a link with a code that is good once."""

from __future__ import annotations

import json
import re
from collections.abc import Callable

import httpx2
import pytest
from click.testing import Result
from platform_double import Double, run_view

from aip.actors.serving import deployment as serving
from aip.cli import console
from aip.client import RemotePlatform
from aip.client.interface import Place
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import proven
from aip.governance.projects.sign_in import exchange
from aip.storage.settings import Home
from aip.storage.settings.dev_records import offer

Type = Callable[..., Result]


@pytest.fixture(autouse=True)
def opened(platform: Double, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The links that a browser was asked to open. A gateway is open on all interfaces."""
    place = {"host": "0.0.0.0", "port": 8700, "certificate": ""}
    deployment = serving.Deployment("aip.gateway.app:replica", (place,), url="http://0.0.0.0:8700")
    monkeypatch.setattr(serving, "read", lambda home: deployment)
    monkeypatch.setattr(platform, "ask", lambda *_, **__: None, raising=False)
    links: list[str] = []
    monkeypatch.setattr(console, "_browse", lambda link: not links.append(link))
    monkeypatch.setenv("DISPLAY", ":0")
    return links


def test_the_browser_gets_a_code_and_the_terminal_the_address(
    home: Home, platform: Double, typed: Type, opened: list[str]
) -> None:
    result = typed("console")
    assert result.stdout.strip() == "http://127.0.0.1:8700/console"
    (link,) = opened
    page, _, code = link.partition("#code=")
    assert page == "http://127.0.0.1:8700/console"
    with ProjectStore(home).changed(lambda changes: None) as keys:
        key = exchange(keys, code, 1.0)
        assert isinstance(key, str)
        record = proven(key, keys.keys, 1.0)
    assert (record.project, record.role) == (DEFAULT, Role.ADMIN)
    platform.up = False
    assert "in a browser" in typed("project show default").stdout


def test_without_a_browser_the_link_with_its_code_is_printed(
    typed: Type, platform: Double, opened: list[str]
) -> None:
    platform.views["r-1"] = [run_view("r-1", "failed")]
    shown = typed("console r-1/read --no-browser -o json").stdout
    assert re.fullmatch(
        r"http://127.0.0.1:8700/console\?run=r-1&task=read#code=\w+_[\w-]+", json.loads(shown)["url"]
    )
    assert opened == []


def test_console_chat_option_opens_the_chat_with_an_agent(typed: Type, opened: list[str]) -> None:
    typed("console --chat desk.support")
    assert "not at both" in typed("console last --chat desk.support").output
    assert [link.partition("#")[0] for link in opened] == ["http://127.0.0.1:8700/console?chat=desk.support"]


def test_a_remote_gateway_issues_the_console_code() -> None:
    def gateway(request: httpx2.Request) -> httpx2.Response:
        assert (request.method, request.url.path) == ("POST", "/v1/console/codes")
        return httpx2.Response(201, json={"code": "0_1"})

    with RemotePlatform(Place("http://gateway", "key"), httpx2.MockTransport(gateway)) as remote:
        assert remote.console_code() == "0_1"


def test_console_uses_the_gateway_of_a_running_aip_dev(
    home: Home, typed: Type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serving, "read", lambda home: None)
    with offer(home, "gateway", "http://127.0.0.1:8801"):
        killed = home.platform / "dev-1.gateway"
        killed.write_text("http://127.0.0.1:8800")
        assert typed("console").stdout.strip() == "http://127.0.0.1:8801/console"
    assert not killed.exists()
