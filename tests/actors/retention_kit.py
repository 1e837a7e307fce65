"""Retention among the platform's real processes, with a real journal, on a home whose runs are written as files."""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from messages_kit import Sender, sending
from processes_kit import Log, Root

from aip.actors.clients.orchestrator import SweepReport
from aip.actors.records.declarations import FORM, Declarations, Kind, RunRecord
from aip.actors.records.pool import Pool, PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, write_spec
from aip.actors.retention.wiring import Retention
from aip.actors.shard.process import CheckpointShard
from aip.base.ids import new_id
from aip.compute.bundle import pack
from aip.orchestration.artifact import ArtifactStore
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.records import Record
from aip.runtime.journal.state_journal import StateJournal
from aip.storage.at_rest import write_file
from aip.storage.settings import Home

DAY_S = 86_400.0
BY = "user:ada"
_rng = random.Random(1)


def age(path: Path, days: float) -> None:
    os.utime(path, (time.time() - days * DAY_S,) * 2)


def a_run(
    home: Home,
    days: float = 40,
    state: str = "succeeded",
    *,
    results: Iterable[bytes] = (),
    pools: Iterable[PoolSpec] = (),
    usd_micro: int = 0,
    **fields: Any,
) -> str:
    """The files of a run that has been in this state for so many days."""
    at_s = time.time() - days * DAY_S
    run = new_id("r", at_s, _rng)
    uses = [PoolUse(pool, {}) for pool in pools]
    given = {"submitted_by": BY, "submitted_at": at_s, "plan": "small", **fields}
    write_spec(home, RunSpec(run, b"", "plan.yaml", b"", {}, uses, **given))
    (home.runs / run / "journal").mkdir()
    (home.runs / run / "log.jsonl").write_text('{"text": "hello"}\n')
    set_view(home, run, state, at_s, usd_micro, given["submitted_by"])
    store = ArtifactStore(home.artifacts)
    for ref in map(store.put, results):
        store.hold(run, [ref])
        age(store._path(ref.sha256), days)
    return run


def set_view(home: Home, run: str, state: str, at_s: float, usd_micro: int = 0, by: str = BY) -> None:
    view = {
        "submitted_by": by,
        "plan": "small",
        "state": state,
        "accepted_at_s": at_s,
        "finished_at_s": at_s if state in ENDED else None,
        "tasks": {},
        "spend": {"spent": {"usd_micro": usd_micro}},
    }
    write_file(home.runs / run / "view.json", json.dumps(view).encode(), sync=False)


def files_of(home: Home, *folders: str) -> set[str]:
    return {str(path.relative_to(home.root)) for one in folders for path in (home.root / one).rglob("*")}


class Aging:
    """The orchestrator's retention, without its loop."""

    def __init__(self, sender: Sender) -> None:
        self.sender, self.home = sender, sender.made.site.home
        self.root, self.log, self.shard = (
            next(one for one in sender.made._opened if isinstance(one, kind))
            for kind in (Root, Log, CheckpointShard)
        )
        self.processes: set[str] = set()  # The runs that have one.
        self.start()

    def start(self) -> None:
        self.declarations = Declarations()
        self.journal = StateJournal(
            DiskStorage(self.home.state / "orchestrator", "a test"),
            self.declarations,
            form=FORM,
            start_task=self.root.task,
        )
        self.pools: dict[str, Pool] = {}
        self.supervisors: dict[str, Any] = {}
        for spec in self.declarations.pools.values():
            self._pool(spec)
        self.retention = Retention(
            self.root,
            self.declarations,
            self.write,
            self.journal,
            self.pools,
            self.supervisors,
            has_process=self.processes.__contains__,
        )
        self.retention._may_remove.set()
        self.keeper, self.remover = self.retention.keeper, self.retention.remover
        self.write(Kind.TERM, (self.declarations.term + 1).to_bytes(8, "big"))

    def kill(self) -> None:
        self.journal.journal.close()
        self.keeper.catalog.close()

    def restart(self) -> None:
        self.kill()
        self.start()

    def write(self, kind: int, payload: bytes) -> None:
        self.journal.append((kind, payload))
        self.declarations.apply(Record(0, 0, kind, payload))

    def activate(self, run: str, key: str = "") -> None:
        self.write(Kind.RUN, msgspec.msgpack.encode(RunRecord(run, key, 0.0)))

    def _pool(self, spec: PoolSpec) -> None:
        self.pools[spec.pool] = Pool(spec, 0.0)
        self.supervisors[spec.pool] = SimpleNamespace(names=frozenset(), drop=lambda: None, next_generation=1)

    async def deploy(self, number: int, days: float = 40, *, in_plans_only: bool = True) -> PoolSpec:
        """A version of one class with its bundle, as it was submitted so many days ago."""
        source = self.home.root / f"source-{number}"
        source.mkdir()
        (source / "agents.py").write_text(f"VERSION = {number}\n")
        digest, place = pack(source, self.home.code)
        kind = f"clerk@{number:012}"
        for path in (self.home.code / f"{digest}.manifests.json", self.home.code / f"{kind}.use", place):
            path.touch()
            age(path, days)
        spec = PoolSpec(f"{number:012}", {kind: "agents:Clerk"}, str(place))
        self.write(Kind.POOL, msgspec.msgpack.encode(spec))
        self._pool(spec)
        registry = self.sender.made.registry
        await registry._declare(kind, spec.pool, {"capabilities": {}}, in_plans_only)
        registry._types[kind] = msgspec.structs.replace(registry._types[kind], at=time.time() - days * DAY_S)
        return spec

    def give_state(self, agent: str) -> str:
        table = self.shard._table
        granted, record = table.decide_activate(agent, "cell-gone-0", 1, False)
        self.shard._keep(record)
        self.shard._keep(table.decide_save(agent, granted.incarnation, b"private words"))
        self.shard._keep(table.decide_release(agent, granted.incarnation))
        return agent

    def has_state(self, agent: str) -> bool:
        return self.shard._table.state(agent) is not None

    def keep_for(self, **days: float) -> None:
        (self.home.root / "aip.yaml").write_text(json.dumps({"retention": days}))

    async def gc(self, **options: Any) -> SweepReport:
        report = await self.retention._gc(BY, **options)
        assert not report.problems
        return report

    async def rm(self, run: str) -> list[str]:
        return await self.retention._remove_run(run, BY)

    def runs(self) -> set[str]:
        return set(os.listdir(self.home.runs))


@asynccontextmanager
async def aging(folder: Path, patch: pytest.MonkeyPatch) -> AsyncIterator[Aging]:
    async with sending(folder, patch) as sender:
        made = Aging(sender)
        yield made
        made.kill()
