"""A key behind thousands of others holds on the real platform, encrypted and with replicas (semantics E2)."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray_kit import CommandLine, kill9, pids, until

from aip.client import connect
from aip.runtime.state.checkpoint import EFFECTS_KEPT_MAX
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

LARGE = 300  # Their results bring a snapshot about, and with it pages.
COUNT = EFFECTS_KEPT_MAX + LARGE + 100
AGENTS = f"""
import asyncio

import aip


class Till(aip.Agent):
    @aip.capability
    async def pay(self, ledger: str, numbers: list[int], ctx: aip.Context) -> list[str]:
        async def one(number: int) -> str:
            async def transfer(ledger: str, number: int) -> str:
                with open(ledger, "a") as file:
                    print(number, file=file)
                return f"receipt {{number}}".ljust(60_000 if number < {LARGE} else 0)

            return (await ctx.effect("pay", transfer, ledger, number, key=f"invoice-{{number}}")).strip()

        return await asyncio.gather(*map(one, numbers))
"""


@pytest.fixture
def folder(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    folder = Path(tempfile.mkdtemp(prefix="aip-test-"))
    (folder / "code").mkdir()
    (folder / "code/agents.py").write_text(AGENTS)
    monkeypatch.chdir(folder / "code")
    monkeypatch.setenv("HOME_KEY", "9c" * 32)
    yield folder
    for name in ("old", "new"):
        CommandLine(Home(folder / name))("down")
    shutil.rmtree(folder, ignore_errors=True)


@pytest.mark.nightly
def test_old_keys_hold_across_a_kill_an_upgrade_its_rollback_a_backup_and_a_lost_disk(folder: Path) -> None:
    old, new, ledger = CommandLine(Home(folder / "old")), CommandLine(Home(folder / "new")), folder / "ledger"

    def pay(aip: CommandLine, numbers: range) -> None:
        with connect(aip.home) as platform:
            receipts = platform.call("till/shop", "pay", {"ledger": str(ledger), "numbers": list(numbers)})
        assert receipts == [f"receipt {number}" for number in numbers]

    def pay_again(aip: CommandLine) -> None:
        pay(aip, range(0, COUNT, 41))
        assert sorted(map(int, ledger.read_text().split())) == list(range(COUNT))

    old.home.make()
    (old.home.root / "aip.yaml").write_text("at_rest: {key: secret:HOME_KEY}")
    old("up", "--replicas", 3)
    with connect(old.home) as platform:
        platform.deploy(folder / "code", "agents:Till")
        for first in range(0, COUNT, 100):
            pay(old, range(first, min(first + 100, COUNT)))
        shard = old.home.state / "checkpoint-0"
        until(lambda: len(list(shard.glob("page-*.page"))) > LARGE // 2)
        kill9(killed := pids(platform)["checkpoint-0"])
        # A request that still reaches the dying process ends in `PlatformUnavailable`.
        until(lambda: pids(platform).get("checkpoint-0") not in (None, 0, killed))
    pay_again(old)
    (folder / "code/agents.py").write_text(AGENTS + "# The next version.\n")
    old("upgrade", "agents:Till", "--drain")
    pay_again(old)
    old("upgrade", "agents:Till", "--back", "--state", "before")
    pay_again(old)

    old("backup", folder / "backup.tar.gz")
    old("down")
    assert not any(b"invoice-" in path.read_bytes() for path in shard.iterdir())
    shutil.rmtree(old.home.state)
    old("up", "--replicas", 3, "--restore")
    pay_again(old)
    old("down")
    new("restore", folder / "backup.tar.gz", "--home", new.home.root)
    new("restored", "settle", "--without-log")
    new("up")
    pay_again(new)
