"""Removes ended runs and idle conversations. The states of a service outlast its runs.

A removal has these steps:

    1  check       Check each run against its own files, the journal, its related runs and all that is open (`InUse`).
    2  journal     Record the `Removal` durably. Its runs can no longer resume. After a crash, the removal continues.
    3  audit log   Write one entry for each run.
    4  delete      Delete the conversations, the agents' states, the transcripts, the files, and the catalog entries.
    5  journal     Record that the removal is done.
    6  purge       Erase the removed data from the checkpoint and orchestrator journals, once per batch of removals.

Steps 3 and 4 can be repeated, so a crash may duplicate an audit entry. Only one removal runs at a time.

A conversation may get a new turn during its removal. It then loses nothing: step 4 deletes a conversation only if it is still
idle. Its agents are deleted only after the conversation itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from aip.base.ids import KEY, sender_of, time_of_id
from aip.base.system.private_file import sync_folder
from aip.errors import UsageError
from aip.orchestration.artifact import ArtifactStore
from aip.orchestration.stored_runs import SPEC_FILE, VIEW_FILE, has_begun, stored_run, unknown_run
from aip.runtime.settlement import Ending, Open
from aip.storage import stores
from aip.storage.settings import Home

from ..clients.audit import AuditClient
from ..clients.broker import BrokerClient
from ..clients.registry import RegistryClient
from ..clients.rule_memory import RuleMemoryClient
from ..clients.shard import ShardClient
from ..records.declarations import Declarations, Kind, Removal
from ..records.in_use import InUse, merged
from ..records.run_spec import folder
from .catalog import BATCH_RUNS, UNREADABLE, CatalogKeeper, end_of, today_s

LEAVES_WITHIN_S = 10.0  # How long to wait for an ended run's process and agents to exit.
LOOK_AGAIN_S = 0.2
CONVERSATIONS_MAX = 1_000  # The maximum number of conversations in one removal.


@dataclass(frozen=True, slots=True)
class Root:
    """The parts of the orchestrator that retention uses."""

    home: Home
    declarations: Declarations
    write: Callable[[int, bytes], None]  # Journals a record, and applies it to `declarations`.
    durable: Callable[[], Awaitable[None]]
    purge: Callable[[], Awaitable[None]]  # This purges the orchestrator's own journal.
    audit: AuditClient
    broker: BrokerClient
    registry: RegistryClient
    shard: ShardClient
    note: Callable[[str, str, Mapping[str, Any]], None]
    flush_notes: Callable[[], Awaitable[None]]
    has_process: Callable[[str], bool]  # Whether a run's process is still running.
    # Whether a run still has agents in memory, whose `on_stop` may yet save state.
    has_agents: Callable[[str], Awaitable[bool]]
    clock: Callable[[], float]
    rule_memory: RuleMemoryClient

    @property
    def has_broker(self) -> bool:
        return stores.has_messages(self.home)

    async def forget_in_rules(self, **which: Any) -> None:
        """Delete the history that policy rules keep about the runs or conversations selected by `which`, if any is stored."""
        if stores.RULE_MEMORY.at(self.home).exists():
            await self.rule_memory.forget_conversations(**which)


# The reason why a run stays, by the kind of thing that refers to it.
_WHY = {
    Open.DEAD_LETTER: "a failed message of its agents can still be retried (`aip messages failed`)",
    Open.STRANDED: "it has stranded work, or belongs to a run that has (`aip stranded list`)",
    Open.DOUBT: "one of its effects is in doubt (`aip effects in-doubt`)",
}
_PENDING = "a message of its agents, or to them, is pending"


class Remover:
    def __init__(self, root: Root, keeper: CatalogKeeper) -> None:
        self._root = root
        self._keeper = keeper
        self._lock = asyncio.Lock()
        self._continuing: Counter[str] = Counter()
        self._continued: set[str] | None = None  # Runs resumed while a removal is being checked.
        self._audited: Removal | None = None  # The latest removal whose audit entries were written.
        self.is_purge_due = False  # Whether the journals still contain bytes of removed data.

    def is_removing(self, run: str) -> bool:
        removal = self._root.declarations.removal
        return removal is not None and run in removal.runs

    @contextlib.contextmanager
    def continuing(self, run: str) -> Iterator[None]:
        """Protect a run from removal while its process restarts. Raises `NotFound` if it is gone or being removed."""
        if self.is_removing(run) or not folder(self._root.home, run).is_dir():
            raise unknown_run(run)
        if self._continued is not None:
            self._continued.add(run)
        self._continuing[run] += 1
        try:
            yield
        finally:
            self._continuing -= Counter([run])

    async def in_use(self) -> InUse:
        """Return the records that the open things of all processes need."""
        root = self._root
        reports = [await root.broker.in_use()] if root.has_broker else []
        return merged([*reports, await root.shard.in_use(), await self.own_in_use()])

    async def own_in_use(self) -> InUse:
        """Return the records that the orchestrator's stranded work needs. Continuing a run continues its children too."""
        used, declarations = InUse(), self._root.declarations
        failed = list(declarations.failed.values())
        families = await self._keeper.call(lambda: [self._family(work.run) for work in failed])
        for work, family in zip(failed, families, strict=True):
            used.add(Open.STRANDED, (*family, work.person and sender_of(work.person)), work.since_s)
            used.worked(Open.STRANDED, time_of_id(work.run) or work.since_s, work.since_s)
        for dropped in filter(None, (entry.progress.dropped for entry in declarations.schedules.values())):
            used.add(Open.STRANDED, (), dropped.since_s)
        return used

    # Runs

    async def needed(self, runs: Sequence[str], before_s: float | None) -> dict[str, str]:
        """Return the runs that must be kept, each with the reason.

        With `before_s`, runs that had not ended by then are kept too.
        """
        used, declarations = await self.in_use(), self._root.declarations
        ending = Ending.DELETION if before_s is None else Ending.RETENTION
        scheduled = {run for entry in declarations.schedules.values() for run in entry.progress.running}
        reasons = await self._keeper.call(lambda: {run: self._why_by_files(run, before_s) for run in runs})
        for run in runs:
            if not reasons[run] and self._is_at_work(run):
                reasons[run] = "its process is at work"
            elif not reasons[run] and (kind := used.obstacle(ending, run)):
                reasons[run] = _WHY.get(kind, _PENDING)
            elif not reasons[run] and run in scheduled and before_s is not None:
                reasons[run] = "its schedule has not seen its end"
        return {run: why for run, why in reasons.items() if why}

    def _is_at_work(self, run: str) -> bool:
        return run in self._root.declarations.active or run in self._continuing or self._root.has_process(run)

    def _why_by_files(self, run: str, before_s: float | None) -> str:
        home = self._root.home
        place = folder(home, run)
        if not KEY.match(run) or place.is_symlink() or not place.is_dir():
            return "it is no folder of a run"
        if (view := end_of(home, run)) is None:
            is_leftover = not (place / SPEC_FILE).exists() and not has_begun(home, run)
            return "" if is_leftover and before_s is None else _why_not_ended(home, run)
        if before_s is not None and (view["finished_at_s"] or 0.0) >= before_s:
            return "it has ended again since"
        if relative := self._keeper.catalog.open_relative(run):
            return f"it belongs with {relative}, which has not ended"
        return ""

    async def remove_family(self, run: str, by: str) -> list[str]:
        """Remove a run with the runs that it has started, and return them. Raises `NotFound` and `UsageError`."""
        if self.is_removing(run):  # An earlier request began to remove this run, so only finish that removal.
            await self.complete()
            return [run]
        if not KEY.match(run) or not folder(self._root.home, run).is_dir():
            raise unknown_run(run)
        family = await self._keeper.call(self._family, run)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEAVES_WITHIN_S):
                for member in family:
                    if await asyncio.to_thread(end_of, self._root.home, member) is not None:
                        await self._has_left(member)
        await self._keeper.file(family)
        if needed := await self.remove(family, None, by):
            member, why = min(needed.items(), key=lambda found: (found[0] != run, found))
            whose = f"run {run} cannot be removed" + ("" if member == run else f" with its run {member}")
            raise UsageError(f"{whose}: {why}", hint=_cure(member, why))
        return family

    def _family(self, run: str) -> list[str]:
        family = [run]
        for parent in family:
            family += [child for child in self._keeper.catalog.children(parent) if child not in family]
        return family

    async def _has_left(self, run: str) -> None:
        while self._is_at_work(run) or await self._root.has_agents(run):  # noqa: ASYNC110 - other processes end them
            await asyncio.sleep(LOOK_AGAIN_S)

    async def remove(self, runs: Sequence[str], before_s: float | None, by: str) -> dict[str, str]:
        """Remove those of `runs` that are no longer needed. Return {run: reason} for the runs that are still needed.

        `before_s` is the retention cutoff: runs that ended later are kept. None means that a person asked for the removal. In
        that case, either all `runs` are removed or none.
        """
        async with self._lock:
            await self._complete()
            self._continued = continued = set[str]()
            try:
                needed = await self.needed(runs, before_s)
            finally:
                self._continued = None
            needed |= dict.fromkeys(continued.intersection(runs), "its process is at work")
            going = [run for run in runs if run not in needed]
            if going and not (needed and before_s is None):
                self._root.write(
                    Kind.REMOVAL, msgspec.msgpack.encode(Removal(by, before_s, runs=tuple(going)))
                )
                await self._complete()
            return needed

    # Conversations

    async def idle_chats(self, before_s: float, limit: int | None = None) -> list[str]:
        """Return the marks of the conversations that have been idle since `before_s`, and that nothing open needs."""
        kept = (await self._root.shard.in_use()).kept()
        return await self._root.broker.idle_chats(before_s, limit, sorted(kept))

    async def remove_conversations(self, before_s: float, by: str) -> int:
        """Remove the conversations that have been idle since `before_s`, and return their number."""
        count = 0
        while self._root.has_broker:
            async with self._lock:
                await self._complete()
                idle = await self.idle_chats(before_s, CONVERSATIONS_MAX)
                if not idle:
                    break
                removal = Removal(by, before_s, conversations=tuple(idle))
                self._root.write(Kind.REMOVAL, msgspec.msgpack.encode(removal))
                count += await self._complete()
        return count

    # Carrying out a removal

    async def complete(self) -> None:
        """Complete the removal that a crash or an error has interrupted, if there is one."""
        async with self._lock:
            await self._complete()

    async def _complete(self) -> int:
        """Finish the journaled removal, if any, and return the number of conversations deleted."""
        root, removal = self._root, self._root.declarations.removal
        if removal is None:
            return 0
        await root.durable()
        # A removal that keeps failing is repeated every few seconds, and must not fill the audit log.
        if removal is not self._audited:
            self._audit(removal)
        await root.flush_notes()
        gone = await self._delete_conversations(removal) if removal.conversations else 0
        for start in range(0, len(removal.runs), BATCH_RUNS):
            runs = list(removal.runs[start : start + BATCH_RUNS])
            await root.shard.forget(runs)
            await root.shard.forget_transcripts(runs, whatever_plans_say=removal.before_s is None)
            async with self._keeper.entering:
                await self._keeper.call(self._delete_files, runs)
        if removal.runs:
            await root.forget_in_rules(runs=removal.runs)
        root.write(Kind.REMOVED, b"")
        self.is_purge_due = True
        await root.durable()
        return gone

    def _audit(self, removal: Removal) -> None:
        self._audited, note = removal, self._root.note
        for run in removal.runs:
            note("run.removed", run, {"by": removal.by, "ended_before_s": removal.before_s})
        if removal.conversations:
            idle = {"by": removal.by, "idle_since_s": removal.before_s}
            note("conversations.expired", "retention", {"count": len(removal.conversations), **idle})

    async def purge(self) -> None:
        """Erase removed data from the journal files. If this fails, as on a full disk, `is_purge_due` stays set."""
        self.is_purge_due = False
        try:
            await self._root.shard.purge()
            await self._root.purge()
        except BaseException:
            self.is_purge_due = True
            raise

    async def _delete_conversations(self, removal: Removal) -> int:
        assert removal.before_s is not None
        gone = await self._root.broker.expire_chats(list(removal.conversations), removal.before_s)
        if held := (await self._root.shard.forget(conversations=gone))["held"]:
            self._root.write(Kind.TO_FORGET, msgspec.msgpack.encode(held))
        await self._root.forget_in_rules(chats=gone)
        return len(gone)

    def _delete_files(self, runs: Sequence[str]) -> None:
        home, catalog = self._root.home, self._keeper.catalog
        store = ArtifactStore(home.artifacts)
        for run in runs:
            _empty(home, run)  # Free disk space first, because the catalog needs room to write.
            for lineage in (f"run-{run}", f"run-{run}.old"):
                (stores.KILL.at(home) / "lineage" / lineage).unlink(missing_ok=True)
        # Delete the index of ended runs too, since it contains the removed runs' errors and user names.
        stores.RUN_INDEX.at(home).unlink(missing_ok=True)
        with catalog.changing_folder():
            for run in runs:
                catalog.release(store.held_by(run) | store.dropped_by(run))
                with contextlib.suppress(FileNotFoundError):
                    shutil.rmtree(folder(home, run))
            sync_folder(home.runs)
            catalog.forget(runs, today_s(self._root.clock()))
        for run in runs:
            store.release(run)

    async def forget_agents(self) -> None:
        """Delete the agents of expired conversations that were still in memory at their removal."""
        root = self._root
        if not (waiting := list(root.declarations.to_forget)):
            return
        # An earlier release has also listed ended services. Their agents go with their runs.
        marks = [name for name in waiting if not name.startswith("r-")]
        held = (await root.shard.forget(conversations=marks))["held"]
        if done := [name for name in waiting if name not in held]:
            root.write(Kind.FORGOTTEN, msgspec.msgpack.encode(done))
            self.is_purge_due = True


def _empty(home: Home, run: str) -> None:
    """Delete all of a run's files except its summary, so that the run is listed as ended until its folder is removed."""
    with contextlib.suppress(FileNotFoundError):
        for path in sorted(folder(home, run).iterdir(), key=lambda path: path.name != SPEC_FILE):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            elif path.name != VIEW_FILE:
                path.unlink()


def _why_not_ended(home: Home, run: str) -> str:
    try:
        return f"it is {stored_run(home, run)['state']}"
    except UNREADABLE as error:
        return f"its files cannot be read ({str(error)[:200]})"


def _cure(run: str, why: str) -> str:
    if "cannot be read" in why:
        return f"restore runs/{run} from a backup, or move it out of the data directory"
    if "message" in why:
        return "wait for it, or cancel it: `aip messages list` shows it"
    return f"end it first: aip cancel {run}" if why.startswith("it is ") else "repeat this when it has ended"
