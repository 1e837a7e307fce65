"""Code that retention has removed can be submitted again to the same platform."""

import json
import sys
import time
from pathlib import Path

import pytest

import aip
from aip.actors.base.host import EMBEDDED
from aip.errors import AIPError
from aip.governance.audit.segments import entries

PLAN = "{apiVersion: aip/v2, kind: Plan, metadata: {name: shop}, agents: {till: {use: 'aged_shop:Till'}}}"
CODE = """
import aip

class Till(aip.Agent):
    @aip.capability(durable=True)
    async def ring(self, key: str, ctx: aip.Context) -> str:
        return await ctx.effect("ring", str, key)
"""


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    monkeypatch.setattr(sys, "path", [*sys.path])
    for folder in ("app", "home"):
        (tmp_path / folder).mkdir()
    (tmp_path / "app/aged_shop.py").write_text(CODE)
    (tmp_path / "app/plan.yaml").write_text(PLAN)
    (tmp_path / "home/aip.yaml").write_text(json.dumps({"limits": {"code_grace_s": 1, "idle_pool_s": 1}}))
    with aip.embed(tmp_path / "app/plan.yaml", home=tmp_path / "home") as platform:
        yield platform
    del sys.modules["aged_shop"]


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
