"""On the real platform, an update names the failed work that it may finish, and a redo corrects what that work has read."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner
from ray_kit import until

from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.client import Platform

pytestmark = pytest.mark.ray

AGENTS = """
import aip


def pay(ledger: str, usd: int) -> None:
    with open(ledger, "a") as file:
        print(usd, file=file)


class Payer(aip.Agent):
    @aip.capability(durable=True)
    async def settle(self, ledger: str, ctx: aip.Context) -> None:
        await ctx.effect("fee", pay, ledger, 5)
        if (due := await ctx.step("due", int, DUE)) < 0:
            raise aip.errors.InvalidPayload("nothing is due")
        await ctx.effect("rest", pay, ledger, due)
"""
PLAN = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: redone}\nagents: {payer: {use: 'agents:Payer'}}\n"


def test_an_update_names_failed_work_which_a_redo_finishes(platform: Platform, tmp_path: Path) -> None:
    (folder := tmp_path / "redone").mkdir()
    (plan := folder / "plan.yaml").write_text(PLAN)

    def typed(*words: str) -> str:
        done = CliRunner().invoke(command_line, words, obj=Session(home=platform.home))
        assert done.exit_code == 0, done.output
        return done.output

    (folder / "agents.py").write_text(AGENTS.replace("DUE", "-90"))
    run, ledger = platform.submit(plan, {}, update=True), tmp_path / "ledger"
    message = platform.send("redone.payer/a", {"ledger": str(ledger)})
    until(lambda: platform.message(message)["state"] == "failed")

    (folder / "agents.py").write_text(AGENTS.replace("DUE", "90"))
    assert "1 failed message: aip inbox continue --agent redone --new-code" in typed(
        "submit", str(plan), "--update"
    )
    assert "asks again due" in typed(
        "messages", "redo", "--from", "due", "--agent", "redone", "--new-code", "--yes"
    )
    platform.wait(message)
    assert ledger.read_text().split() == ["5", "90"]
    platform.cancel(run)
