"""Connects retention to the orchestrator's process: builds its components, handles its requests, and runs its loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from aip.base.system.listing import run_ids
from aip.base.system.private_file import write_private
from aip.errors import AIPError, PlatformUnavailable
from aip.runtime.journal.disk import convert_journals, open_journals
from aip.runtime.journal.disk_space import Reserve
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.partitions import process_of
from aip.runtime.ports import CellLost, NotSent
from aip.storage import stores
from aip.storage.at_rest import record_path
from aip.storage.at_rest.conversion import lying_open, seal_rest
from aip.storage.settings import Home
from aip.storage.settings.retention import write_defaults
from aip.telemetry.metrics import Measure

from ..base.process import Process, check_sender, only_clients
from ..base.supervisor import Branch
from ..clients.audit import AuditClient
from ..clients.broker import BrokerClient
from ..clients.cell import CellClient
from ..clients.orchestrator import OrchestratorClient, SweepReport
from ..clients.registry import RegistryClient
from ..clients.rule_memory import RuleMemoryClient
from ..clients.shard import ShardClient
from ..ipc.request import handles
from ..records.declarations import Declarations
from ..records.in_use import InUse
from ..records.pool import Pool
from .catalog import CatalogKeeper
from .code import CodeRemover
from .removal import Remover, Root
from .sweep import LISTED_BY, Sweeper

LOOK_EVERY_S = 5.0
# The delay between startup and the first removal of expired data. Startup work goes first. But waiting the usual hour is too
# long, since a platform on a laptop may stop sooner.
FIRST_SWEEP_S = 60.0


class Retention:
    def __init__(
        self,
        process: Process,
        declarations: Declarations,
        write: Callable[[int, bytes], None],
        journal: StateJournal,
        pools: dict[str, Pool],
        supervisors: dict[str, Branch],
        *,
        has_process: Callable[[str], bool],
    ) -> None:
        """Create this object before the orchestrator journals its own start.

        `declarations.term` counts the orchestrator's starts, and must still have the previous orchestrator's value.

        When code is removed, this object deletes the affected entries from `pools` and `supervisors`.
        """
        home = process.site.home
        give_defaults_if_new(home, declarations)
        self._process = process
        self._pools = pools
        self._supervisors = supervisors
        self._root = root = Root(
            home,
            declarations,
            write,
            journal.durable,
            journal.purge,
            AuditClient(process.peers),
            BrokerClient(process.peers).as_started(),
            RegistryClient(process.peers),
            ShardClient(process.peers),
            process.feed.note,
            self._flush_notes,
            has_process,
            self._has_agents,
            time.time,
            RuleMemoryClient(process.peers),
        )
        self.keeper = CatalogKeeper(home, declarations, write)
        self.remover = Remover(root, self.keeper)
        self.code = CodeRemover(
            root, self.keeper, self._has_cells, self._follow_declarations, process.site, self.remover.in_use
        )
        self._sweeper = Sweeper(root, self.keeper, self.remover, self.code)
        self._may_remove = asyncio.Event()
        self._swept_s: float | None = None
        # The last problem of each kind that was written to the audit log.
        self._problems: dict[str, str] = {}
        # No cell of a removed pool had this generation or a higher one.
        self.next_generation = 0

    async def keep(self) -> None:
        await self._try("catalog", self.keeper.catch_up())
        # Encrypt before any removal, or the encryption could write a removed run's files again.
        await self._seal()
        self._may_remove.set()
        started_s = time.monotonic()
        while True:
            await self._try("catalog", self.keeper.catch_up())
            await self._try("removal", self.remover.complete())
            await self._try("agents", self.remover.forget_agents())
            await self._try("purge", self._sweeper.finish())
            every_s, now, swept_s = await self._sweeper.every_s(), time.monotonic(), self._swept_s
            if now >= (started_s + min(FIRST_SWEEP_S, every_s) if swept_s is None else swept_s + every_s):
                await self._try("sweep", self._sweep())
                self._swept_s = time.monotonic()
            await asyncio.sleep(LOOK_EVERY_S)

    async def _sweep(self) -> None:
        problems = (await self._sweeper.sweep()).problems
        for kind in ("runs", "conversations", "code", "artifacts", "files", "audit", "undecided", "journals"):
            self._report(kind, problems.get(kind, ""))

    async def _try(self, kind: str, work: Awaitable[object]) -> None:
        try:
            await work
        except (AIPError, OSError) as error:
            self._report(kind, str(error)[:1_000])
        else:
            self._report(kind, "")

    def _report(self, kind: str, problem: str) -> None:
        """Record a problem in the audit log, but only once while it persists."""
        if problem and problem != self._problems.get(kind):
            if kind == "artifacts":
                self._root.note("artifacts.not_swept", self._process.name, {"error": problem})
            else:
                self._root.note("retention.failed", kind, {"error": problem})
        self._problems[kind] = problem

    async def _seal(self) -> None:
        """Encrypt the files that were written before encryption was turned on."""
        name = self._process.name
        try:
            if files := await asyncio.to_thread(seal_earlier_files, self._root.home):
                self._root.note("home.sealed", name, {"files": files})
        except (AIPError, OSError) as error:
            self._root.note("home.not_sealed", name, {"error": str(error)})

    def measures(self) -> Iterator[Measure]:
        for kind in LISTED_BY:
            yield Measure(
                "aip_work_overdue_seconds", self._sweeper.overdue_s.get(kind, 0.0), kind.name.lower()
            )

    # Requests

    @handles(OrchestratorClient.in_use)
    async def _in_use(self) -> InUse:
        check_sender(
            ShardClient.process, *map(process_of, range(self._process.site.limits.broker_partitions))
        )
        await self.keeper.catch_up()  # The catalog knows the children of runs.
        return await self.remover.own_in_use()

    @handles(OrchestratorClient.gc)
    async def _gc(self, by: str, dry_run: bool = False, older_than_s: float | None = None) -> SweepReport:
        only_clients("remove data")
        # Postpone the first automatic sweep. A platform may have been started just for `aip gc --dry-run`. A sweep a minute
        # later would then delete the data that the dry run merely listed.
        self._swept_s = self._swept_s or time.monotonic()
        await self._prepare_removal()
        return await self._sweeper.sweep(by, dry_run, older_than_s)

    @handles(OrchestratorClient.remove_run)
    async def _remove_run(self, run: str, by: str) -> list[str]:
        only_clients("remove runs")
        await self._prepare_removal()
        return await self._sweeper.remove_run(run, by)

    async def _prepare_removal(self) -> None:
        await self._may_remove.wait()
        await asyncio.to_thread(Reserve(self._root.home).make_room)

    # Other processes, and pools

    async def _flush_notes(self) -> None:
        if not await self._process.feed.flush(durable=True):
            raise PlatformUnavailable(
                "the audit log does not answer, so nothing is deleted", hint="see `aip status`"
            )

    async def _has_agents(self, run: str) -> bool:
        cells = [cell for pool in self._pools.values() for cell in pool.members if cell.startswith("cell-")]
        for cell in cells:
            try:
                agents = await CellClient(self._process.peers, cell).agents.once(run)
            except NotSent, CellLost:
                continue  # A cell that has ended has no agents.
            if any(f"/{run}." in agent["address"] for agent in agents):
                return True
        return False

    def _has_cells(self, name: str) -> bool:
        pool = self._pools[name]
        return bool(pool.wanted or pool.members or pool.runs or self._supervisors[name].names)

    def _follow_declarations(self) -> None:
        declared = self._root.declarations.pools
        for name in list(self._pools):
            if name in declared:
                self._pools[name].spec = declared[name]
            else:
                del self._pools[name]
                supervisor = self._supervisors.pop(name)
                self.next_generation = max(self.next_generation, supervisor.next_generation)
                supervisor.drop()


def give_defaults_if_new(home: Home, declarations: Declarations) -> None:
    """Write the default retention settings if the data directory is new: it has no orchestrator history, runs or messages."""
    has_messages = stores.has_messages(home)
    if not (declarations.term or has_messages or run_ids(home.runs)):
        write_defaults(home)


# Encrypts, in the background after a start, the files that were written before encryption was turned on.
#
# New files are always written encrypted. So once a pass leaves no plaintext file, it writes a marker, and later starts skip the
# scan. The marker identifies the file `keys/at_rest.json` by inode and change time, so a new key or a restore invalidates it.
# `aip keys seal` always scans all files.


# The marker's version. Increase it when more kinds of file are encrypted, to invalidate old markers. Version 2 added
# `knowledge` documents.
PASS = 2


def seal_earlier_files(home: Home) -> int:
    """Encrypt the files that are still in plaintext, and return their number."""
    try:
        status = record_path(home).stat()
    except FileNotFoundError:
        return 0
    marker, record = stores.ALL_SEALED.at(home), f"{status.st_ino} {status.st_ctime_ns} {PASS}\n".encode()
    if marker.is_file() and marker.read_bytes() == record:
        return 0
    # Imported late, since most starts have nothing to encrypt.
    from aip.compute.knowledge import seal_all_documents

    count = seal_rest(home) + convert_journals(home) + len(seal_all_documents(home).documents)
    with suppress(FileNotFoundError):  # A file vanished during the listing. The next start scans again.
        if not lying_open(home) and not open_journals(home):
            write_private(marker, record, replace=True)
    return count
