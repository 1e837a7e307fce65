"""With `aip.testing.plugin`, an application's existing tests pass beside those that run its agents."""

import os
import subprocess
import sys

APPLICATION = """
import sqlite3
from contextlib import asynccontextmanager

from fastapi import FastAPI

import aip

class Clerk(aip.Agent):
    @aip.capability
    def ask(self, prompt: str) -> str:
        return prompt

PLAN = {"metadata": {"name": "shop"}, "agents": {"clerk": Clerk}}
platform = aip.connect("real", lazy=True)

@asynccontextmanager
async def lifespan(app):
    async with aip.embed(PLAN, home="real"), aip.AsyncPlatform("real") as app.state.platform:
        yield

app = FastAPI(lifespan=lifespan)
app.mount("/aip", aip.routes("real"))

@app.post("/orders")
def order() -> str:
    return platform.in_transaction(sqlite3.connect(":memory:")).send("shop.clerk/a", "Pack it.")

@app.get("/echo")
async def echo() -> str:
    return await app.state.platform.call("shop.clerk/a", "ask", {"prompt": "here"})
"""
TESTS = """
import pytest
from fastapi.testclient import TestClient
from store import PLAN, app, platform

from aip.errors import PlatformUnavailable
from aip.testing import application

@pytest.fixture(scope="module")
def client():
    with TestClient(app) as client:
        yield client

@pytest.mark.parametrize("round", [1, 2])
def test_without_agents_and_then_with_them(client, round):
    assert client.post("/orders").is_success
    assert client.get("/aip/v1/chat/agents").status_code == 503
    for request in (lambda: client.get("/echo")), platform.messages, lambda: platform.erase(7, app="shop"):
        with pytest.raises(PlatformUnavailable, match="no platform runs in this test"):
            request()
    with application(plan=PLAN) as agents:
        assert agents.platform.messages() == []
        agents.wait_for(client.post("/orders").json())
        assert client.get("/echo").json() == "here"
        assert client.get("/aip/v1/chat/agents").status_code == 401
"""
OPENS_AT_IMPORT = "import aip, store\naip.embed(store.PLAN, home='real').open()\n"


def pytest_in(folder, conftest, *arguments):
    for name, text in {"store": APPLICATION, "test_store": TESTS, "conftest": conftest}.items():
        (folder / f"{name}.py").write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *arguments],
        cwd=folder,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


def test_a_module_wide_client_serves_tests_with_and_without_agents(tmp_path):
    code, output = pytest_in(tmp_path, OPENS_AT_IMPORT, "-p", "aip.testing.plugin")
    assert code == 0, output
    assert not (tmp_path / "real").exists()


def test_a_plugin_that_comes_after_the_real_platform_stops_the_session(tmp_path):
    code, output = pytest_in(tmp_path, f"{OPENS_AT_IMPORT}pytest_plugins = ['aip.testing.plugin']")
    assert code != 0
    assert "addopts = -p aip.testing.plugin" in output, output
