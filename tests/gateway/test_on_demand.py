"""The gateway's app in the process of `aip console`: part of the platform only while somebody looks."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx2
import pytest
from fastapi import FastAPI
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from aip.gateway import on_demand
from aip.gateway.on_demand import OnDemand
from aip.storage.settings import Home


class World:
    """A platform that comes and goes, and what was opened for it."""

    def __init__(self) -> None:
        self.platform: str | None = "p1"
        self.opened: list[str] = []

    def application(self, home: Home) -> FastAPI:
        @asynccontextmanager
        async def lifespan(app: FastAPI) -> AsyncIterator[None]:
            self.opened.append(f"open {self.platform}")
            if self.platform == "frozen":
                await asyncio.Event().wait()
            yield
            self.opened.append("close")

        async def answer(request: Any) -> PlainTextResponse:
            return PlainTextResponse("hello")

        return FastAPI(lifespan=lifespan, routes=[Route("/v1/about", answer), Route("/console", answer)])


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    made = World()
    record = lambda home: made.platform and SimpleNamespace(platform_id=made.platform)  # noqa: E731
    monkeypatch.setattr(on_demand, "find", record)
    monkeypatch.setattr(on_demand, "application", made.application)
    platform = SimpleNamespace(answers=lambda: True, close=lambda: None)
    monkeypatch.setattr(on_demand, "Platform", lambda home, record: platform)
    monkeypatch.setattr(on_demand, "LOOK_EVERY_S", 0.001)
    return made


@asynccontextmanager
async def served(app: OnDemand) -> AsyncIterator[httpx2.AsyncClient]:
    said: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
    told: asyncio.Queue[Any] = asyncio.Queue()
    life = asyncio.ensure_future(app({"type": "lifespan"}, said.get, told.put))
    said.put_nowait({"type": "lifespan.startup"})
    assert (await told.get())["type"] == "lifespan.startup.complete"
    async with httpx2.AsyncClient(
        transport=httpx2.ASGITransport(app=app), base_url="http://localhost"
    ) as http:
        yield http
    said.put_nowait({"type": "lifespan.shutdown"})
    await life


async def test_console_joins_the_platform_on_first_request_and_leaves_when_idle(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served(OnDemand(Home(tmp_path))) as http:
        assert (await http.get("/console")).text == "hello"
        assert world.opened == []
        assert (await http.get("/v1/about")).text == "hello"
        assert (await http.get("/v1/about")).text == "hello"
        assert world.opened == ["open p1"]
        monkeypatch.setattr(on_demand, "IDLE_S", 0.0)
        while world.opened[-1] != "close":
            await asyncio.sleep(0.001)
        assert (await http.get("/v1/about")).text == "hello"
    assert world.opened == ["open p1", "close", "open p1", "close"]


async def test_console_reports_a_stopped_platform_and_joins_the_next(world: World, tmp_path: Path) -> None:
    async with served(OnDemand(Home(tmp_path))) as http:
        assert (await http.get("/v1/about")).text == "hello"
        world.platform = None
        away = await http.get("/v1/about")
        assert (away.status_code, away.json()["code"]) == (503, "platform.unavailable")
        assert (await http.get("/console")).text == "hello"
        world.platform = "p2"
        assert (await http.get("/v1/about")).text == "hello"
    assert [one for one in world.opened if one != "close"] == ["open p1", "open p2"]


@pytest.mark.parametrize("holder", ["frozen", "silent"])
async def test_the_first_request_of_an_application_waits_for_the_next_holder(
    world, tmp_path, monkeypatch, holder
):
    def platform(home, record):
        probed.append(record.platform_id)
        return SimpleNamespace(answers=lambda: record.platform_id != "silent", close=lambda: None)

    async def await_next():
        return True

    probed, world.platform = [], holder
    monkeypatch.setattr(on_demand, "Platform", platform)
    async with served(OnDemand(Home(tmp_path), await_next=await_next)) as http:
        asked = asyncio.ensure_future(http.get("/v1/about"))
        while not (world.opened or len(probed) > 1):
            await asyncio.sleep(0.001)
        world.platform = "p2"
        assert (await asked).text == "hello"


def test_the_process_of_a_console_does_not_import_ray() -> None:
    """It would take as long as the rest, at the start and once more at the end."""
    code = "import sys, aip.gateway.on_demand; sys.exit('ray' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
