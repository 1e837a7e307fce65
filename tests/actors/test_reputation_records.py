"""Reputation on its way: from a run to the registry, and from there to policies, and to callers that look for a capability."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from processes_kit import POOL, Processes, processes

from aip.actors.cell.process import CellProcess
from aip.actors.clients.resolver import RegistryResolver, choose
from aip.actors.registry import reputation_records
from aip.actors.registry.reputation_records import CHANGE_EVERY_S, FADE_EVERY_S, ReputationRecords
from aip.actors.runs.evidence import all_evidence
from aip.errors import AIPError
from aip.identity.reputation import Beta, Evidence, Factor
from aip.storage.settings import Home

ECHO = f"echo@{POOL}"
OWNER = "user:ada"


def bad(agent: str = ECHO, run: str = "r-1", count: float = 9.0) -> Evidence:
    return Evidence(run, OWNER, 0.0, {agent: {Factor.RELIABILITY: Beta(1.0, count)}}, [agent])


@pytest.fixture
async def one_cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Processes]:
    async with processes(tmp_path, 1, monkeypatch) as made:
        yield made


async def reported(made: Processes) -> None:
    async with asyncio.timeout(60):
        while not made.registry._records.agents(""):
            await asyncio.sleep(0.01)


async def test_a_run_reports_once_and_its_journal_says_the_same(one_cell: Processes) -> None:
    await one_cell.run("  ask: {agent: echo, capability: echo}")
    await reported(one_cell)
    assert one_cell.costs["report"] == 1
    registry = one_cell.registry
    shown = await registry._reputation(ECHO)
    assert shown["factors"]["reliability"]["observations"] == pytest.approx(1, abs=0.01)
    assert (shown["capabilities"], shown["against"]) == (["echo"], [])
    before = registry._records.known.snapshot()
    assert await registry._rebuild() == 1
    assert registry._records.known.snapshot() == before


async def test_a_process_cannot_report_evidence_for_another_run(one_cell: Processes) -> None:
    cell = next(one for one in one_cell._opened if isinstance(one, CellProcess))
    payload = msgspec.msgpack.encode({"evidence": bad()})
    with pytest.raises(AIPError, match="may not report for the run r-1"):
        await cell.peers.request("registry", "report", payload)


async def test_reputations_reach_cells_with_their_heartbeats(
    one_cell: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reputation_records, "CHANGE_EVERY_S", 0.0)
    cell = next(one for one in one_cell._opened if isinstance(one, CellProcess))
    one_cell.registry._records.report([msgspec.structs.replace(bad(), at_s=reputation_records.time.time())])
    async with asyncio.timeout(60):
        while not cell.placement.known(f"{ECHO}/r-01jd5x0000abcdefgh.echo.0").reputation:
            await asyncio.sleep(0.01)
    assert cell.placement.known(f"{ECHO}/r-01jd5x0000abcdefgh.echo.0").reputation_with(OWNER) == 0.3


async def test_registry_lookups_by_capability_are_cached(one_cell: Processes) -> None:
    cell = next(one for one in one_cell._opened if isinstance(one, CellProcess))
    resolver = RegistryResolver(cell.peers, random.Random(1))
    one_cell.costs.clear()
    found = {await resolver.resolve("echo") for _ in range(100)}
    assert found == {f"{ECHO}/any"}
    assert one_cell.costs["find"] == 1


async def test_a_runs_agents_are_candidates_before_they_have_started(one_cell: Processes) -> None:
    cell = next(process for process in one_cell._opened if isinstance(process, CellProcess))
    own = [f"{ECHO}/r-01jd5x0000abcdefgh.echo.0", "other@0123456789ab/r-01jd5x0000abcdefgh.other.0"]
    assert await RegistryResolver(cell.peers, random.Random(1)).resolve("echo", own=lambda: own) == own[0]


async def test_a_call_by_capability_avoids_the_agents_that_wait_for_it(
    one_cell: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    cell = next(one for one in one_cell._opened if isinstance(one, CellProcess))
    resolver, running = RegistryResolver(cell.peers, random.Random(1)), [f"{ECHO}/a", f"{ECHO}/b"]
    [(_, evidence)] = await resolver._registry.find("echo", "")

    async def find(capability: str, person: str, own: list[str]):
        return [(address, evidence) for address in running]

    monkeypatch.setattr(resolver._registry, "find", find)
    assert {await resolver.resolve("echo", "", running[:1]) for _ in range(50)} == {f"{ECHO}/b"}
    assert await resolver.resolve("echo", "", running) == f"{ECHO}/any"


def test_good_agents_get_the_work_and_new_ones_a_chance() -> None:
    rng = random.Random(1)
    candidates = {Beta(30, 0): ["good"], Beta(5, 25): ["bad"], Beta(): ["new", "another"]}
    taken = Counter(rng.choice(choose(candidates, rng)) for _ in range(10_000))
    assert taken["good"] > 9_000
    assert taken["bad"] < 5
    assert taken["new"] > 50
    assert taken["another"] > 50


async def test_bounds_change_once_a_minute_at_most(tmp_path: Path) -> None:
    now_s, types = 1_000.0, [ECHO]
    records = ReputationRecords(Home(tmp_path), "test", asyncio.ensure_future, types, lambda: now_s)
    assert records.bounds().revision == 0
    records.report([msgspec.structs.replace(bad(), at_s=now_s)])
    first = records.bounds()
    assert first.table == {ECHO: {OWNER: 0.3, "": 1.0}}
    records.report([msgspec.structs.replace(bad(run="r-2", count=20.0), at_s=now_s)])
    now_s += CHANGE_EVERY_S - 1
    assert records.bounds() is first
    now_s += 1
    assert records.bounds().table[ECHO][OWNER] == 0.2
    assert records.bounds().revision != first.revision
    newer = "echo@5e6f7a8b9c0d"
    types.append(newer)
    records.declared(newer)
    now_s += CHANGE_EVERY_S
    assert records.bounds().table[newer][OWNER] == 0.3, "ten observations of the version before it"
    now_s += FADE_EVERY_S * 24 * 365
    assert records.bounds().table == {}
    await records.close()


async def test_records_are_there_after_a_restart(tmp_path: Path) -> None:
    home = Home(tmp_path)
    records = ReputationRecords(home, "first", asyncio.ensure_future, [])
    records.report([bad(), bad(run="r-2")])
    before = records.known.snapshot()
    await records.close()
    again = ReputationRecords(home, "second", asyncio.ensure_future, [])
    assert again.known.snapshot() == before
    await again.close()


def test_unreadable_runs_give_no_evidence(tmp_path: Path) -> None:
    home = Home(tmp_path)
    place = home.runs / "r-1"
    place.mkdir(parents=True)
    (place / "view.json").write_text("{}")
    (place / "spec.msgpack").write_bytes(b"no spec")
    assert list(all_evidence(home, OWNER)) == []
