"""The backup of a platform under load starts in another folder, with all that was acknowledged (semantics H1, H8)."""

from __future__ import annotations

import shutil
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from ray_kit import CommandLine, until

from aip.client import connect
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

AGENTS = """
import aip


class Till(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.count = ctx.restored or 0

    @aip.capability
    async def sell(self, ctx: aip.Context) -> int:
        await ctx.send("ledger/one", {"number": self.count + 1}, "book")
        await ctx.checkpoint(self.count + 1)
        self.count += 1
        return self.count


class Ledger(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.numbers = set(ctx.restored or ())

    @aip.capability
    async def book(self, ctx: aip.Context, number: int) -> str:
        self.numbers.add(number)
        await ctx.checkpoint(sorted(self.numbers))
        return f"{number} " * 3_000

    @aip.capability
    async def booked(self, ctx: aip.Context) -> list[int]:
        return sorted(self.numbers)


class Books(Ledger):
    pass
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: booking}
agents: {books: {use: "agents:Books"}}
tasks: {book: {agent: books, capability: book, with: {number: 7}}}
"""


@pytest.fixture
def homes(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[CommandLine, CommandLine]]:
    folder = Path(tempfile.mkdtemp(prefix="aip-test-"))
    (folder / "plan").mkdir()
    (folder / "plan/agents.py").write_text(AGENTS)
    (folder / "plan/plan.yaml").write_text(PLAN)
    monkeypatch.chdir(folder / "plan")
    old, new = CommandLine(Home(folder / "old")), CommandLine(Home(folder / "new"))
    yield old, new
    old("down")
    new("down")
    shutil.rmtree(folder, ignore_errors=True)


def test_a_backup_under_load_has_every_message_checkpoint_run_and_kill_order(
    homes: tuple[CommandLine, CommandLine], tmp_path: Path
) -> None:
    old, new = homes
    sold, runs, enough = [0], [], threading.Event()

    def work() -> None:
        with connect(old.home) as platform:
            while not enough.is_set():
                sold[0] = platform.call("till/one", "sell", {})
                if sold[0] % 200 == 0:
                    runs.append(platform.submit(Path("plan.yaml"), {}))

    old("up")
    old("agents", "call", "agents:Ledger/one.booked")
    old("agents", "call", "agents:Till/one.sell")
    removed = old.json("submit", "plan.yaml")["run"]
    old("run", "rm", removed)
    old("gc", "--older-than", "1h", "--yes")
    old("kill", "greeter")
    with ThreadPoolExecutor(1) as thread:
        working = thread.submit(work)
        try:
            until(lambda: runs or working.done())
            acknowledged, accepted = sold[0], list(runs)
            old("backup", tmp_path / "backup")
        finally:
            enough.set()
    working.result()
    old("down")

    drilled = new.json("restore", tmp_path / "backup", "--drill")
    assert sum(drilled["runs"].values()) >= len(accepted)
    assert (Path(drilled["home"]).exists(), new.home.root.exists()) == (False, False)

    new("restore", tmp_path / "backup")
    assert new.json("audit", "verify")["ok"]
    new("up")
    new("restored", "release", "--all")

    with connect(new.home) as platform:
        count = platform.call("till/one", "sell", {})
        assert count > acknowledged
        until(lambda: platform.call("ledger/one", "booked", {}) == list(range(1, count + 1)))
        assert [list(platform.watch(run))[-1]["state"] for run in accepted] == ["succeeded"] * len(accepted)
    assert removed not in new("run", "list")
    assert [order["target"] for order in new.json("kill", "--list")] == ["greeter"]
    new("down")
    assert new.json("audit", "verify")["ok"]
    assert not new.json("audit", "query", "--kind", "audit.disputed")
