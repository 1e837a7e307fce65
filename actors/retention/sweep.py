"""Applies the `retention` settings: once an hour, more often for short retention times, and on `aip gc`."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import closing, suppress
from typing import Any

from aip.base.ids import RUN
from aip.errors import AIPError
from aip.governance.session_labels import SessionLabels
from aip.orchestration.artifact import ArtifactStore, Collected
from aip.orchestration.stored_runs.catalog import Ended
from aip.runtime.journal.log import DiskFull
from aip.runtime.settlement import OVERDUE_S, Open
from aip.storage import stores
from aip.storage.at_rest import remove_file
from aip.storage.settings.retention import RetentionSettings, load
from aip.storage.stores.removal import older_files

from ..clients.orchestrator import Amount, OrchestratorClient, SweepReport
from ..records.plan_releases import unneeded_releases
from . import artifacts
from .catalog import BATCH_RUNS, DAY_S, CatalogKeeper
from .code import CodeRemover
from .removal import Remover, Root

BY = "aip:retention"
EVERY_S = 3_600.0
EVERY_S_MIN = 5.0
# With this many sweeps per retention period, data outlasts its retention time by at most a tenth.
SWEEPS_PER_PERIOD = 10
NAMED_MAX = 1_000  # The maximum number of runs named in each list of a report.
LISTED_BY = {
    Open.DEAD_LETTER: "aip messages failed",
    Open.STRANDED: "aip stranded list",
    Open.DOUBT: "aip effects in-doubt",
    Open.RESTORED: "aip restored list",
}

_log = logging.getLogger("aip.stranded")


class Sweeper:
    def __init__(self, root: Root, keeper: CatalogKeeper, remover: Remover, code: CodeRemover) -> None:
        self._root = root
        self._keeper = keeper
        self._remover = remover
        self._code = code
        self._lock = asyncio.Lock()
        self.overdue_s: dict[
            Open, float
        ] = {}  # The age of the oldest overdue work of each kind, at the last sweep.
        self._artifacts_due_s = (
            math.inf
        )  # The monotonic time at which the last removal's artifacts are old enough to delete.

    async def every_s(self) -> float:
        """Return the seconds between two sweeps."""
        times: list[float] = []
        with suppress(AIPError):  # The sweep itself reports invalid settings.
            times = [*(await asyncio.to_thread(load, self._root.home)).model_dump(exclude_none=True).values()]
        return max(EVERY_S_MIN, min([EVERY_S, *(days * DAY_S / SWEEPS_PER_PERIOD for days in times)]))

    async def sweep(
        self, by: str = BY, dry_run: bool = False, older_than_s: float | None = None
    ) -> SweepReport:
        """Remove expired data. `older_than_s` overrides the times for runs, conversations and code. Raises `SettingsInvalid`."""
        async with self._lock:
            wanted = await asyncio.to_thread(load, self._root.home)
            if older_than_s is not None:
                days = older_than_s / DAY_S
                wanted = wanted.model_copy(
                    update=dict.fromkeys(("runs_days", "conversations_days", "code_days"), days)
                )
            await self._keeper.catch_up()
            await self._remover.complete()
            return await self._sweep(wanted, by, dry_run)

    async def _sweep(self, wanted: RetentionSettings, by: str, dry_run: bool) -> SweepReport:
        report, now = SweepReport(dry_run, wanted.model_dump()), self._root.clock()
        going: set[str] = set()
        steps: dict[str, tuple[float | None, Any]] = {
            "runs": (wanted.runs_days, lambda before_s: self._runs(report, before_s, by, going)),
            "conversations": (wanted.conversations_days, lambda before_s: self._chats(report, before_s, by)),
            "code": (wanted.code_days, lambda before_s: self._bundles(report, before_s, by, going)),
            "artifacts": (0.0, lambda _: self._artifacts(report, by, going)),
            "files": (0.0, lambda _: self._files(report, wanted, now, by)),
            "audit": (wanted.audit_days, lambda _: self._audit(report, wanted.audit_days or 0.0, by)),
            "undecided": (0.0, lambda _: self._undecided(report, now)),
            "journals": (None if dry_run else 0.0, lambda _: self._journals(report, by)),
        }
        for kind, (days, step) in steps.items():
            try:
                if days is not None:
                    await step(now - days * DAY_S)
            # Continue after an error: the other steps may free the disk space that this step lacked.
            except (AIPError, OSError) as error:
                report.problems[kind] = str(error)[:1_000]
        return report

    async def _runs(self, report: SweepReport, before_s: float, by: str, going: set[str]) -> None:
        last: Ended | None = None
        while due := await self._keeper.call(self._keeper.catalog.ended_before, before_s, last, BATCH_RUNS):
            last, runs = due[-1], [ended.run for ended in due]
            if report.dry_run:
                needed = await self._remover.needed(runs, before_s)
                going.update(run for run in runs if run not in needed)
            else:
                needed = await self._remover.remove(runs, before_s, by)
            report.kept.update(list(needed.items())[: NAMED_MAX - len(report.kept)])
            gone = [ended for ended in due if ended.run not in needed]
            report.run_ids += [ended.run for ended in gone[: NAMED_MAX - len(report.run_ids)]]
            report.runs.count += len(gone)
            report.runs.size_bytes += sum(ended.size_bytes for ended in gone)
        if report.runs.count and not report.dry_run:
            self._artifacts_due_s = time.monotonic() + artifacts.GRACE_S
            await asyncio.to_thread(self._shorten_labels, by != BY)

    def _shorten_labels(self, is_asked: bool) -> None:
        home = self._root.home

        def is_over(session: str) -> bool:
            run = session.partition("/")[0]
            return bool(RUN.match(run)) and not (home.runs / run).exists()

        with closing(SessionLabels(stores.LABELS.at(home))) as labels:
            if is_asked or labels.has_doubled():
                labels.forget(is_over)

    async def _files(self, report: SweepReport, wanted: RetentionSettings, now: float, by: str) -> None:
        for store in stores.ALL:
            if store.retention.by_age and (days := wanted.days_of(store)) is not None:
                due = await asyncio.to_thread(dict, older_files(self._root.home, store, now - days * DAY_S))
                if store is stores.PLAN_RELEASES:
                    unneeded = await asyncio.to_thread(unneeded_releases, self._root.home, due)
                    # A plan may have been released again during the search.
                    older = older_files(self._root.home, store, now - days * DAY_S)
                    due = {path: size for path, size in older if path in unneeded}
                report.files.count += len(due)
                report.files.size_bytes += sum(due.values())
                if due and not report.dry_run:
                    self._root.note("files.expired", store.name, {"files": len(due), "by": by})
                    await asyncio.to_thread(list, map(remove_file, due))

    async def _chats(self, report: SweepReport, before_s: float, by: str) -> None:
        if not report.dry_run:
            report.conversations = await self._remover.remove_conversations(before_s, by)
            await self._root.forget_in_rules(idle_since_s=before_s)
        elif self._root.has_broker:
            report.conversations = len(await self._remover.idle_chats(before_s))

    async def _bundles(self, report: SweepReport, before_s: float, by: str, going: set[str]) -> None:
        unused = await self._code.sweep(before_s, by, going if report.dry_run else None)
        report.code = Amount(len(unused.bundles), unused.size_bytes)

    async def _artifacts(self, report: SweepReport, by: str, going: set[str]) -> None:
        root, now = self._root, self._root.clock()
        await self._keeper.catch_up()
        arguments = root.home, self._keeper.catalog, now, going if report.dry_run else None
        gone = await self._keeper.call(artifacts.sweep_artifacts, *arguments)
        if by != BY and not report.dry_run:
            more = await asyncio.to_thread(ArtifactStore(root.home.artifacts).collect, now)
            gone = Collected(gone.objects + more.objects, gone.size_bytes + more.size_bytes)
        report.artifacts = Amount(gone.objects, gone.size_bytes)
        if gone.objects and not report.dry_run:
            detail = {"objects": gone.objects, "size_bytes": gone.size_bytes}
            root.note("artifacts.swept", OrchestratorClient.process, detail)

    async def _audit(self, report: SweepReport, keep_days: float, by: str) -> None:
        while True:
            moved = await self._root.audit.archive(keep_days, by, report.dry_run)
            report.audit.count += moved["segments"]
            report.audit.size_bytes += moved["size_bytes"]
            if report.dry_run or not moved["segments"]:
                return

    async def _undecided(self, report: SweepReport, now: float) -> None:
        """Report the kinds of work that have waited too long for a person. An approval has a time limit of its own."""
        ages_s, before = (await self._remover.in_use()).undecided_s(now), self.overdue_s
        self.overdue_s = {kind: ages_s[kind] for kind in LISTED_BY if ages_s[kind] >= OVERDUE_S}
        for kind, age_s in self.overdue_s.items():
            days = int(age_s // DAY_S)
            text = f"{kind} has waited for a decision for {days} days: see `{LISTED_BY[kind]}`"
            report.overdue.append(text)
            if days != before.get(kind, 0.0) // DAY_S:  # This repeats the warning once a day.
                self._root.note("retention.overdue", kind.name.lower(), {"days": days})
                _log.warning("Retention keeps old work, since %s.", text)

    async def _journals(self, report: SweepReport, by: str) -> None:
        if self._remover.is_purge_due or report.code.count or by != BY:
            # A full disk must not fail the sweep, whose removals have succeeded. `finish` calls `purge` again later, and
            # reports the full disk.
            with suppress(DiskFull):
                await self._remover.purge()

    async def finish(self) -> None:
        """Delete what removals left behind: bytes in the journals, and artifacts that were too recent to delete."""
        if self._lock.locked():  # A sweep or removal is in progress, and purges the journals when it ends.
            return
        async with self._lock:
            if time.monotonic() >= self._artifacts_due_s:
                await self._artifacts(SweepReport(dry_run=False, retention={}), BY, set())
                self._artifacts_due_s = math.inf
            if self._remover.is_purge_due:
                await self._remover.purge()

    async def remove_run(self, run: str, by: str) -> list[str]:
        async with self._lock:
            await self._keeper.catch_up()
            removed = await self._remover.remove_family(run, by)
            self._artifacts_due_s = time.monotonic() + artifacts.GRACE_S
            await self._artifacts(SweepReport(dry_run=False, retention={}), BY, set())
            # A full disk must not fail a removal that has succeeded. `finish` purges the journals later, or reports the error.
            with suppress(DiskFull):
                await self._remover.purge()
            return removed
