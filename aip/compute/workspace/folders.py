"""Runs a command on a stored tree, in a folder that the cell caches between a workspace's commands."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache, lru_cache
from typing import Any

from ...agent import Context
from ...errors import DeadlineExceeded
from ...storage.settings import Limits
from ..sandbox import probe
from ..sandbox.commands.client import Keeper, Launcher
from ..sandbox.commands.command import WRITTEN_BYTES_MAX
from ..sandbox.commands.wire import CHUNK_BYTES, PATH_BYTES_MAX, READ_ONLY, Ended, Entry, Put, Run
from .steps import BATCH_BYTES
from .stored import Stored, WorkspaceFull, too_many_bytes
from .tree import Changes, shown, used_by

UNIT = "workspace_s"  # The budget unit for the seconds that commands run.
# The in-memory folder is this much larger than the workspace's limits. A command can therefore fill the folder only by
# exceeding a limit, which discards all its changes. Without the margin, a full folder would leave a half-written file to be
# stored.
SPARE_BYTES, SPARE_ENTRIES = 2**20, 64
STORING_S = 2.0  # The part of the caller's time that is reserved for storing a command's changes.
STOPPED = 137  # The exit code that a shell reports after SIGKILL.

_features = cache(probe)


class Folders:
    """A cell's cache of workspace folders, by agent. The folder that has been idle longest is evicted to make room."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._places = asyncio.Semaphore(most)
        self._launcher = Launcher()
        self._idle: OrderedDict[str, Keeper] = OrderedDict()
        self._busy = 0

    @staticmethod
    @lru_cache(1)
    def of(loop: asyncio.AbstractEventLoop, most: int) -> Folders:
        return Folders(most)

    @asynccontextmanager
    async def taken(self, agent: str, room: tuple[int, int]) -> AsyncIterator[Keeper]:
        """Yield a connection to the process that holds the workspace folder of `agent`.

        If none is cached, create an empty folder.

        `room` is the folder's capacity as (bytes, entries). The folder stays cached only if the block does not raise.
        """
        async with self._places:
            self._busy += 1
            keeper = self._idle.pop(agent, None)
            try:
                if keeper is None or keeper.room != room:
                    if keeper is not None:
                        keeper.close()
                    while len(self._idle) + self._busy > self._most:
                        self._idle.popitem(last=False)[1].close()
                    keeper = await Keeper.open(self._launcher, await asyncio.to_thread(_features), *room)
                yield keeper
                if keeper.is_open:
                    self._idle[agent], keeper = keeper, None
            finally:
                self._busy -= 1
                if keeper is not None:
                    keeper.close()

    def release(self, agent: str) -> None:
        if (keeper := self._idle.pop(agent, None)) is not None:
            keeper.close()
        if not (self._idle or self._busy):
            self._launcher.close()


def folders_here(limits: Limits) -> Folders:
    return Folders.of(asyncio.get_running_loop(), limits.workspace_commands_max)


async def run_command(
    ctx: Context, stored: Stored, command: str, timeout_s: float | None, output_bytes_max: int
) -> tuple[dict[str, Any], Changes]:
    """Run a command, add the chunks of changed files to the store, and return the command's result and changes."""
    limits = stored.limits
    async with folders_here(limits).taken(ctx.agent, _room(stored)) as keeper:
        await _restore(keeper, stored)
        time_s = min(limits.workspace_command_s, timeout_s or limits.workspace_command_s)
        if (left_s := ctx.remaining_s - STORING_S) <= 0:
            raise DeadlineExceeded("the caller has no time left for a command")
        run = Run(
            command,
            min(time_s, left_s),
            limits.workspace_memory_bytes,
            limits.workspace_processes_max,
            output_bytes_max,
        )
        ended = await _paid(ctx, keeper, run)
        result: dict[str, Any] = {
            "exit_code": ended.exit_code,
            "output": ended.output.decode(errors="replace"),
        }
        result |= {"cut_bytes": ended.cut_bytes} if ended.cut_bytes else {}
        try:
            stored.check(ended.changes)
            why = _why_stopped(ended, run, limits)
        except WorkspaceFull as error:
            why = error.message
        if why:
            keeper.close()
            return {
                **result,
                "exit_code": STOPPED,
                "note": f"Stopped: {why}. All its changes to files are undone.",
            }, {}
        await _store_chunks(keeper, stored, ended.changes)
        if ended.special or ended.has_hard_links:
            keeper.close()
        return result | ({"note": note} if (note := _note(ended)) else {}), ended.changes


def _room(stored: Stored) -> tuple[int, int]:
    read_only_bytes, read_only_count = used_by(
        entry for path, entry in stored.entries.items() if path.startswith(READ_ONLY)
    )
    (size_bytes, count), limits = stored.tree.used, stored.limits
    return (
        max(size_bytes, limits.workspace_bytes_max) + read_only_bytes + SPARE_BYTES,
        max(count, limits.workspace_files_max) + read_only_count + SPARE_ENTRIES,
    )


async def _restore(keeper: Keeper, stored: Stored) -> None:
    """Update the folder so that it matches the stored tree."""
    has, wanted = keeper.entries, stored.entries
    if has == wanted:
        return

    def stays(path: bytes) -> bool:
        new = wanted.get(path)
        return new is not None and (new == has[path] or new.kind == has[path].kind == "folder")

    request = Put(sorted((path for path in has if not stays(path)), reverse=True), [])
    places, size_bytes = defaultdict[str, list[tuple[bytes, Entry, int]]](list), 0
    for path in sorted(path for path, entry in wanted.items() if has.get(path) != entry):
        for number, digest in enumerate(wanted[path].chunks):
            places[digest].append((path, wanted[path], number))
        if not wanted[path].chunks:  # Entries without content go first, so that folders precede their files.
            request.written.append((path, wanted[path], 0, b""))
    async for digest, data in stored.objects(places):
        for place in places[digest]:
            request.written.append((*place, data))
            if (size_bytes := size_bytes + len(data)) >= BATCH_BYTES:
                await keeper.put(request)
                request, size_bytes = Put([], []), 0
    await keeper.put(request)


async def _paid(ctx: Context, keeper: Keeper, run: Run) -> Ended:
    """Run a command, and charge the budget for each second in advance."""
    await ctx.spend(**{UNIT: 1})
    running = asyncio.ensure_future(keeper.run(run))
    try:
        while not (await asyncio.wait([running], timeout=1))[0]:
            await ctx.spend(**{UNIT: 1})
        return running.result()
    finally:
        if running.cancel():
            await asyncio.wait([running])


async def _store_chunks(keeper: Keeper, stored: Stored, changes: Changes) -> None:
    """Store the changed files' content. Chunks that the workspace already has, as for a moved file, are not sent again."""
    digests = (
        {digest for entry in stored.tree.entries.values() for digest in entry.chunks} if changes else set()
    )
    wanted, size_bytes = [], 0
    for path, entry in changes.items():
        for number, digest in enumerate(entry.chunks if entry else ()):
            if entry and digest not in digests:
                digests.add(digest)
                wanted.append((path, number))
                if (size_bytes := size_bytes + min(entry.size_bytes, CHUNK_BYTES)) >= BATCH_BYTES:
                    await stored.add(await keeper.get(wanted))
                    wanted, size_bytes = [], 0
    if wanted:
        await stored.add(await keeper.get(wanted))


def _why_stopped(ended: Ended, run: Run, limits: Limits) -> str:
    return {
        "time": f"it was still running after {run.time_s:.3g} s, the limit",
        "memory": f"its processes used more than {run.memory_bytes >> 20:,} MiB of memory, the limit",
        "processes": f"it had more than {run.processes_max} processes and threads, the limit",
        "output": f"it wrote more than {WRITTEN_BYTES_MAX >> 20} MiB of output, the limit",
        "bytes": too_many_bytes(limits),
        "path": f"it made a path of more than {PATH_BYTES_MAX:,} bytes, the limit",
    }.get(ended.limit, "")


def _note(ended: Ended) -> str:
    notes = (
        ["No process outlives its command, so those in the background were killed."]
        if ended.left_running
        else []
    )
    if ended.special:
        notes.append(f"Pipes and sockets are not kept: {', '.join(map(shown, ended.special[:5]))}.")
    if ended.has_hard_links:
        notes.append("Hard links are kept as separate copies.")
    return " ".join(notes)
