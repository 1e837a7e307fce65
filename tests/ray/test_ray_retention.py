"""Runs and services leave a real platform without a trace, and idempotency keys hold until then."""

from __future__ import annotations

from pathlib import Path

import pytest
from ray_kit import CommandLine, until

from aip.client import Platform
from aip.errors import NotFound

pytestmark = pytest.mark.ray

AGENTS = """
import aip


class Diary(aip.Agent):
    @aip.capability
    async def note(self, ctx: aip.Context, text: str) -> str:
        await ctx.checkpoint({"text": text})
        return text * 2_000

    @aip.capability
    async def restored(self) -> dict | None:
        return self.at_start

    async def on_start(self, ctx: aip.Context) -> None:
        self.at_start = ctx.restored
"""
HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: %s}\nagents: {diary: {use: 'agents:Diary'}}\n"


def test_a_run_is_removed_on_request_and_its_key_is_free_only_then(
    platform: Platform, tmp_path: Path
) -> None:
    aip, plan = CommandLine(platform.home), tmp_path / "plan.yaml"
    (tmp_path / "agents.py").write_text(AGENTS)
    plan.write_text(HEAD % "diary" + "tasks: {note: {agent: diary, capability: note, with: {text: removed}}}")
    run = platform.submit(plan, {}, idempotency_key="a day in the diary")
    assert list(platform.watch(run))[-1]["state"] == "succeeded"
    until(lambda: run in aip.json("gc", "--older-than", "1s", "--dry-run")["run_ids"])
    assert platform.submit(plan, {}, idempotency_key="a day in the diary") == run
    aip("gc", "--older-than", "1s", code=2)  # Without --yes.

    assert aip.json("run", "rm", run) == {"run": run, "removed": [run]}

    assert not list(platform.home.root.glob(f"*/{run}")) + list(platform.home.artifacts.glob(f"refs/{run}"))
    with pytest.raises(NotFound):
        platform.retry(run, "note")
    until(lambda: aip.entries(run, "run.removed"))
    again = platform.submit(plan, {}, idempotency_key="a day in the diary")
    assert again != run
    assert list(platform.watch(again))[-1]["state"] == "succeeded"


def test_a_service_cannot_be_removed_and_its_states_are_deleted_only_by_name(
    platform: Platform, tmp_path: Path
) -> None:
    aip = CommandLine(platform.home)
    (tmp_path / "agents.py").write_text(AGENTS)
    (tmp_path / "plan.yaml").write_text(HEAD % "diaries")
    run = platform.submit(tmp_path / "plan.yaml", {})
    until(lambda: platform.run(run)["state"] == "serving")
    platform.call("diaries.diary/ada", "note", {"text": "private"})
    aip("run", "rm", run, code=2)
    assert platform.call("diaries.diary/ada", "note", {"text": "private"})
    platform.cancel(run)
    aip("agents", "forget", "diaries", code=2)
    again = platform.submit(tmp_path / "plan.yaml", {})
    assert platform.call("diaries.diary/ada", "restored", {}) == {"text": "private"}
    platform.cancel(again)
    assert aip.json("agents", "forget", "diaries", "--yes")["states"] == 1
