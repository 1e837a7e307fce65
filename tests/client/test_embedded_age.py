"""Code that retention has removed can be submitted again, and an application starts whenever its service was cancelled."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from starlette.testclient import TestClient
from warm_python import WARM_PYTHON

import aip
from aip.actors.base.host import EMBEDDED
from aip.actors.root.pools import Pools
from aip.actors.runs import run as run_process
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import AIPError
from aip.gateway import service as gateway_service
from aip.gateway.app import application
from aip.governance.audit.segments import entries

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
untrusted: allow
agents: {till: {use: "aged_shop:Till"}}
triggers: {sales: {webhook: standard, secret: "secret:SALES", agent: till, capability: note}}
"""
CODE = """
import aip

class Till(aip.Agent):
    @aip.capability
    async def note(self, event: dict) -> None: ...

    @aip.capability(durable=True)
    async def ring(self, key: str, ctx: aip.Context) -> str:
        return await ctx.effect("ring", str, key)

    @aip.capability(durable=True)
    async def hold(self, ctx: aip.Context) -> None:
        await ctx.effect("hold", str, "seat")
        try:
            await ctx.sleep("1d")
        finally:
            await ctx.wait_for_event("released")
"""


@pytest.fixture
def embed(tmp_path, monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    monkeypatch.setenv("SALES", "a secret of more than 24 bytes")
    monkeypatch.setattr(sys, "path", [*sys.path])
    for folder in ("app", "home"):
        (tmp_path / folder).mkdir()
    (tmp_path / "app/aged_shop.py").write_text(CODE)
    (tmp_path / "app/plan.yaml").write_text(PLAN)
    (tmp_path / "home/aip.yaml").write_text(json.dumps({"limits": {"code_grace_s": 1, "idle_pool_s": 1}}))
    yield lambda: aip.embed(tmp_path / "app/plan.yaml", home=tmp_path / "home")
    del sys.modules["aged_shop"]


@pytest.fixture
def shop(embed):
    with embed() as platform:
        yield platform


def until(condition):
    while not (value := condition()):
        time.sleep(0.1)
    return value


def cells(platform):
    hosted = EMBEDDED[platform.record.platform_id]._hosted
    return {name: one for name, one in [*hosted.items()] if name.startswith("cell-")}


def ring(platform, key):
    while True:
        try:
            return platform.call("shop.till/a", "ring", {"key": key})
        except AIPError as error:
            if not error.retryable:
                raise


def collect_all(platform):
    def is_gone():
        platform.get(platform.orchestrator.gc("user:ada", False, 0.001))
        return not platform.runs() and not platform.get(platform.orchestrator.declared())

    platform.cancel(platform.runs()[0]["run"])
    until(is_gone)


def audited_cells(platform):
    producers = (entry["producer"] for entry in entries(platform.home.audit))
    return {producer for producer in producers if producer.startswith("cell-")}


@pytest.mark.nightly
@pytest.mark.parametrize("restarts", [0, 2])
def test_code_that_is_submitted_again_after_its_removal_answers_and_is_audited(shop, tmp_path, restarts):
    for number in range(restarts):
        ring(shop, f"before-{number}")
        (cell,) = cells(shop).values()
        cell.kill()
        cell.ended.result()
    assert ring(shop, "first") == "first"
    collect_all(shop)
    earlier = audited_cells(shop)

    shop.submit(tmp_path / "app/plan.yaml", {})

    assert shop.call("shop.till/a", "ring", {"key": "second"}) == "second"
    (cell,) = cells(shop).values()
    # The audit log drops the entries of a producer that repeats its name and its numbers.
    assert f"{cell.process.name}#{cell.process.generation}" not in earlier
    assert Path(cell.process.pool.code_root).is_dir()
    until(lambda: audited_cells(shop) - earlier)


def test_an_application_starts_after_a_stop_before_its_cancelled_service_had_left(embed, monkeypatch):
    monkeypatch.setattr(run_process, "COMMAND_S", 3_600.0)
    with monkeypatch.context() as slow, embed() as platform:
        slow.setattr(run_process, "LINGER_S", 3_600.0)
        platform.cancel(run := platform.runs()[0]["run"])
        until((platform.home.runs / run / "view.json").exists)
    with embed() as platform:
        assert ring(platform, "again") == "again"


@pytest.mark.parametrize("is_collected", [False, True])
def test_an_application_starts_after_a_stop_before_the_names_of_its_cancelled_service_were_free(
    embed, monkeypatch, is_collected
):
    async def keep_names(pools, pool):
        ended.append(pool.spec.run)

    ended = []
    with monkeypatch.context() as slow, embed() as platform:
        slow.setattr(Pools, "end_service", keep_names)
        platform.cancel(platform.runs()[0]["run"])
        until(lambda: ended)
        if is_collected:
            platform.get(platform.orchestrator.remove_run(ended[0], "user:ada"))
    with embed() as platform:
        assert ring(platform, "again") == "again"


def test_an_application_starts_while_its_cancelled_service_cleans_up_and_serves_afterwards(embed, caplog):
    with embed() as platform:
        message = platform.send("shop.till/a", {}, "hold")
        until(lambda: platform.message(message)["state"] == "scheduled")
        platform.cancel(run := platform.runs()[0]["run"])
    with embed() as platform:
        assert f"starts when its run {run} has ended" in caplog.text
        platform.send_event("released")
        until(lambda: platform.runs()[0]["state"] == "serving")
        assert platform.run(run)["state"] == "cancelled"
        assert ring(platform, "again") == "again"


def test_the_gateway_finds_a_service_as_soon_as_it_is_submitted(shop, tmp_path, monkeypatch):
    def statuses():
        call = client.post("/v1/agents/shop.till/a/ring", json={"key": "a"}, headers=signed_in)
        return call.status_code, client.post("/hooks/shop/sales", json={}).status_code

    monkeypatch.setattr(gateway_service, "KNOWN_FOR_S", 3_600.0)
    words = ["project", "key", "default", "--for", "user:ada", "--role", "admin"]
    key = CliRunner().invoke(command_line, words, obj=Session(home=shop.home)).stdout.strip()
    signed_in = {"authorization": f"Bearer {key}"}
    shop.cancel(shop.runs()[0]["run"])
    until(lambda: not any(row["type"].startswith("shop.") for row in shop.types()))
    with TestClient(application(shop.home), base_url="http://127.0.0.1") as client:
        assert statuses() == (404, 404)
        shop.submit(tmp_path / "app/plan.yaml", {})
        assert statuses() == (200, 403)  # The webhook is found, and lacks its signature.


RELEASE = """
import sys
import aip

class Till(aip.Agent):
    @aip.capability
    async def ring(self, ctx: aip.Context) -> list:
        return await ctx.call("book", "sign", {})

class Book(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.signed = ctx.restored or []

    @aip.capability
    async def sign(self, ctx: aip.Context) -> list:
        await ctx.checkpoint(signed := [*self.signed, VERSION])
        return signed

plan = {"metadata": {"name": "shop"}, "agents": {"till": Till, "book": {"use": Book, "key": "main"}}}
with aip.embed(plan, home=sys.argv[1]) as platform:
    print(*platform.call("shop.till/a", "ring", {}))
    if VERSION == "new":
        platform.cancel(platform.runs()[0]["run"])
"""


@pytest.mark.nightly
def test_earlier_code_that_is_submitted_after_a_cancellation_gets_its_keyed_agents_back(tmp_path):
    (program := tmp_path / "app/shop.py").parent.mkdir()
    for version in ("old", "new", "old"):
        program.write_text(f"VERSION = {version!r}{RELEASE}")
        said = subprocess.check_output([WARM_PYTHON, program, tmp_path / "home"], text=True)
    assert said == "old new old\n"
