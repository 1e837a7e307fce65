"""`aip upgrade` on the real platform: edited code goes on with the agents that stand outside of runs."""

from __future__ import annotations

import concurrent.futures
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from ray_kit import at_work, kill9, pids, until

from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.clients.registry import RegistryClient
from aip.actors.clients.shard import ShardClient
from aip.client import Platform
from aip.client.deployment.upgrade import upgrade
from aip.client.local import whoami
from aip.errors import AgentFailed, AIPError, NotFound, PlatformUnavailable, UsageError
from aip.governance.audit import entries

pytestmark = pytest.mark.ray

LONG_S = 250.0  # For calls that wait for the test; no machine is that slow.

FIRST = """
import asyncio
from pathlib import Path
import aip


class Ledger(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.total = ctx.restored or 0

    async def on_stop(self, ctx: aip.Context) -> None:
        await ctx.checkpoint(self.total)

    @aip.capability
    async def add(self, amount: int, until: str = "") -> int:
        while until and not Path(until).exists():
            await asyncio.sleep(0.01)
        self.total += amount
        return self.total

    @aip.capability
    async def tell(self, target: str, amount: int, ctx: aip.Context) -> None:
        await ctx.tell(target, "add", {"amount": amount})
"""

CASHIER = """
import aip


class Cashier(aip.Agent):
    @aip.capability(effect=True%s)
    async def refund(self, order: str) -> int:
        return %d
"""

SECOND = (
    FIRST
    + """
    async def on_upgrade(self, state: int, version: str) -> int:
        return state * 100  # It counts in cents now.
"""
)


def test_agents_outside_of_runs_go_on_with_edited_code(platform, tmp_path: Path, tmp_path_factory) -> None:
    code = tmp_path / "ledgers.py"
    code.write_text(FIRST)
    with pytest.raises(NotFound, match="no agent 'ledger' is deployed"):
        platform.upgrade(tmp_path, "ledgers:Ledger")
    old = platform.deploy(tmp_path, "ledgers:Ledger/idle")
    assert platform.call(old, "add", {"amount": 2}) == 2
    (row,) = platform.upgrade(tmp_path)
    assert (row["from"], row["moved"]) == ([], 0)

    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        done = tmp_path_factory.mktemp("busy") / "done"
        busy = pool.submit(
            platform.call, "ledger/busy", "add", {"amount": 3, "until": str(done)}, timeout_s=LONG_S
        )
        at_work(platform, "/busy")
        code.write_text(SECOND)
        (row,) = platform.upgrade(tmp_path)
        assert (row["agent"], row["from"], row["moved"]) == ("ledger", [old.partition("/")[0]], 2)
        assert row["at_work"] == 1
        assert platform.call("ledger/idle", "add", {"amount": 1}) == 201
        assert not busy.done()
        kill9(pids(platform)["checkpoint-0"])  # What is left to do is in its journal.
        waits = pool.submit(platform.call, "ledger/busy", "add", {"amount": 1}, timeout_s=LONG_S)
        done.touch()
        assert busy.result() == 3
        assert waits.result() == 301
    (row,) = platform.upgrade(tmp_path, drain=True)
    assert (row["moved"], row["at_work"]) == (0, 0)
    assert platform.call(old, "add", {"amount": 1}) == 202  # Whoever knows the old address gets there,
    platform.call(
        "ledger/other", "tell", {"target": old, "amount": 10}
    )  # also without waiting for an answer.
    until(lambda: platform.call("ledger/idle", "add", {"amount": 0}) == 212)

    code.write_text(FIRST)  # And back, without a word of what cents are.
    (row,) = platform.upgrade(tmp_path, drain=True)
    assert row["to"] == old.partition("/")[0]
    assert platform.call("ledger/idle", "add", {"amount": 1}) == 213
    kept = ("upgrade.done", old.partition("/")[0], whoami())
    until(
        lambda: (
            kept in [(e["kind"], e["subject"], e["detail"].get("by")) for e in entries(platform.home.audit)]
        )
    )


class Interrupted(Exception):
    pass


class Until:
    """The platform as a command sees it that ends before its request `count`, of those that change something."""

    def __init__(self, platform: Platform, count: int) -> None:
        self._platform = platform
        self._left = count
        self.orchestrator, self.registry, self.shard = (
            OrchestratorClient(self),
            RegistryClient(self),
            ShardClient(self),
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._platform, name)

    async def request_with_retry(self, name: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        if method in ("declare_pool", "succeed", "retract"):
            self._left -= 1
            if not self._left:
                raise Interrupted
        return await self._platform.peers.request_with_retry(name, method, payload, timeout_s)


def test_no_upgrade_rollback_or_deployment_frees_a_business_key(platform, tmp_path: Path) -> None:
    def write(key: str, edition: int) -> None:
        (tmp_path / "cashiers.py").write_text(CASHIER % (key, edition))

    write("", 1)
    cashier = platform.deploy(tmp_path, "cashiers:Cashier/ada")
    assert platform.call(cashier, "refund", {"order": "A16"}) == 1
    write(", once_per='order'", 2)
    for options in {"watch_s": 60}, {"share": 50}:
        with pytest.raises(UsageError, match=r"cannot be a canary.*cashier\.refund by order"):
            platform.upgrade(tmp_path, "cashiers:Cashier", **options)
    platform.upgrade(tmp_path, "cashiers:Cashier")
    assert platform.call(cashier, "refund", {"order": "A17"}) == 2
    write("", 3)
    for change in partial(platform.upgrade, back=True), platform.upgrade:
        with pytest.raises(AIPError, match=r"under cashier\.refund by order"):
            change(tmp_path, "cashiers:Cashier")
        for address in cashier, "cashier/ada":
            assert platform.call(address, "refund", {"order": "A17"}) == 2
    with pytest.raises(AIPError, match=r"aip effects retire cashier\.refund"):
        platform.call(platform.deploy(tmp_path, "cashiers:Cashier"), "refund", {"order": "A17"})
    platform.retire_business_key("cashier.refund")


@pytest.mark.slow
def test_an_interrupted_upgrade_leaves_one_version_in_charge(platform, tmp_path: Path) -> None:
    code = tmp_path / "tallies.py"
    code.write_text(FIRST.replace("Ledger", "Tally"))
    platform.deploy(tmp_path, "tallies:Tally")
    total = platform.call("tally/a", "add", {"amount": 1})
    for step in range(1, 5):
        code.write_text(code.read_text() + f"# Edit {step}.\n")
        with pytest.raises(Interrupted):
            upgrade(Until(platform, step), tmp_path, "tallies:Tally", drain=False)
        total += 1
        assert platform.call("tally/a", "add", {"amount": 1}) == total
    (row,) = platform.upgrade(tmp_path, drain=True)
    total += 1
    assert platform.call("tally/a", "add", {"amount": 1}) == total
    assert platform.agent("tally/a")["type"] == row["to"]


BOOK = """
from pathlib import Path
import aip


class Visitors(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.lines = ctx.restored or []

    @aip.capability
    async def sign(self, line: str, sent: str, ctx: aip.Context) -> None:
        if line in self.lines:
            return
        async def send(sent: str, line: str) -> None:
            with Path(sent).open("a") as file:
                file.write(line + chr(10))
        await ctx.effect("thanks", send, sent, line, key=line, idempotent=True)
        # HERE
        self.lines.append(line)
        await ctx.checkpoint(self.lines)

    @aip.capability
    async def read(self) -> list[str]:
        return self.lines
"""


@pytest.mark.slow
def test_a_version_that_fails_one_turn_in_five_goes_back_and_loses_nothing(
    platform, tmp_path: Path, tmp_path_factory
) -> None:
    """Of 1,000 books, with a killed checkpoint shard. Failed lines are sent again, and their effects are not done again."""
    code, sent = tmp_path / "visitors.py", tmp_path_factory.mktemp("sent") / "thanks"
    code.write_text(BOOK)
    platform.deploy(tmp_path, "visitors:Visitors")
    books = [f"visitors/{number}" for number in range(1_000)]
    lines: dict[str, list[str]] = {book: [] for book in books}

    def sign(book: str, word: str) -> int:
        """Sign until it is confirmed. Returns how often it failed."""
        lines[book].append(line := f"{book} {word}")
        for failures in range(100):
            try:
                platform.call(book, "sign", {"line": line, "sent": str(sent)}, timeout_s=LONG_S)
            except AgentFailed, PlatformUnavailable:  # The shard may end while it has the effect's intent.
                continue
            return failures
        raise AssertionError(f"{line} was never written")

    with concurrent.futures.ThreadPoolExecutor(16) as pool:

        def all_sign(word: str) -> int:
            return sum(pool.map(lambda book: sign(book, word), books))

        assert all_sign("first") == 0
        bad = "import random; assert random.random() > 0.2, 'one in five'"
        code.write_text(BOOK.replace("# HERE", bad))
        (row,) = platform.upgrade(tmp_path, "visitors:Visitors", watch_s=60.0)
        assert (row["share"], 70 <= row["moved"] <= 130) == (10, True)
        failures, rounds = 0, 0
        signed = pool.submit(all_sign, "killed")
        kill9(pids(platform)["checkpoint-0"])
        failures += signed.result()
        while (trial := platform.trial(row["to"]))["state"] == "watched":
            failures += all_sign(f"round {rounds}")
            rounds += 1
        assert (trial["state"], trial["verdict"]) == ("back", "fails")
        assert failures
        assert all_sign("last") == 0
        read = dict(zip(books, pool.map(lambda book: platform.call(book, "read"), books), strict=True))
    assert read == lines
    assert sorted(sent.read_text().splitlines()) == sorted(line for book in lines.values() for line in book)
