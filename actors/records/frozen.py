"""Detects frozen processes from their health pages, and kills them. Their supervisors restart them, as after a crash.

A process is frozen when its event loop has written no heartbeat for `limits.frozen_s`. For cells and shared run processes, the
limit is `loop_fatal_s` plus `GRACE_S`. For gateways it is a fraction of `frozen_s`. The node agent watches all other processes
on its node, and is itself watched (`base/process.py`).

    state of a process without a heartbeat         how much of that time counts towards the limit
    it is stopped, sleeps or waits for the disk    all of it
    it waits for a processor                       none, since the machine is busy
    it computes                                    the processor time that it uses, weighted by `Patience`
    it starts, and replays its journal             only time spent stopped; its supervisor applies a start timeout
    the node agent is paused too                   none, since the whole machine is paused

Two processes of one name must never run at once. But Ray can report an actor as dead while its process still runs. So each new
process first sends SIGKILL to the previous owner of its health page (`succeed`). That suffices even for a stopped process: with
SIGKILL pending, a process runs no more of its code.

A page identifies its owner by pid and start time, so a pid that the kernel has reused is never signalled.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aip.base.system import Activity, activity_of, birth_of
from aip.runtime.tick import next_tick
from aip.storage.settings import Limits

from ..ipc.peers import RUN, RUN_HOST
from .health import BEAT_S, HealthPage, Pulse, read_pulses

LOOK_EVERY_S = 1.0
GAP_S_MAX = 3.0  # The maximum time counted between two checks. Any excess means that the watcher was paused.
GRACE_S = 5.0  # This lets a cell's own watchdog act first, since it can report more.
SIGKILL_GRACE_S = 5.0  # The kernel takes milliseconds, except in an uninterruptible wait.
GONE_EVERY_S = 0.01
# A process is reported as unresponsive after this long without a heartbeat. With a shorter time, merely busy processes would
# fail health checks.
SILENT_S = 5.0
GATEWAY = "gateway-"
GATEWAY_SHARE = (
    # Gateways get this fraction of `frozen_s`: they have no state to lose, and take 10 s longer than an actor to restart.
    0.6
)
SHARED = ("cell-", RUN_HOST)  # Processes in which one agent or run can hold up the others.


@dataclass(frozen=True, slots=True)
class Patience:
    """How long a process may go without a heartbeat. While it computes, a CPU second counts as `cpu_weight` seconds."""

    limit_s: float
    cpu_weight: float = 1.0


def patience_with(pulse: Pulse, limits: Limits) -> Patience:
    # Count each CPU second as five seconds. An endless loop is then detected on time, even if it gets only a fifth of a CPU.
    if pulse.name.startswith(SHARED):
        return Patience(limits.loop_fatal_s + GRACE_S, cpu_weight=5.0)
    # Ignore CPU time here: a run gets a dedicated process so that its steps may compute for a long time (R15).
    if pulse.name.startswith(RUN) and pulse.working_on:
        return Patience(limits.frozen_s, cpu_weight=0.0)
    return Patience(limits.frozen_s * (GATEWAY_SHARE if pulse.name.startswith(GATEWAY) else 1.0))


@dataclass(slots=True)
class _Silence:
    pulse: Pulse
    cpu_s: float | None = None
    counted_s: float = 0.0


class Silences:
    """Counts how long each process has gone without a heartbeat, excluding time that is not its own fault. Does no I/O."""

    def __init__(
        self, patience: Callable[[Pulse], Patience], activity: Callable[[Pulse], Activity | None]
    ) -> None:
        """`activity` is called only for processes that have missed a heartbeat, and returns None for one that has exited."""
        self._patience = patience
        self._activity = activity
        self._known: dict[str, _Silence] = {}
        self._looked_s: float | None = None

    def look(self, pulses: Iterable[Pulse], now_s: float) -> list[tuple[Pulse, float]]:
        """Update the counts, and return the newly frozen processes, each with its counted seconds."""
        gap_s = 0.0 if self._looked_s is None else min(now_s - self._looked_s, GAP_S_MAX)
        before, self._known, self._looked_s = self._known, {}, now_s
        frozen = []
        for pulse in pulses:
            silence = before.get(pulse.name)
            if silence is None or silence.pulse != pulse:
                silence = _Silence(pulse)
            elif (activity := self._activity(pulse)) is not None:
                patience = self._patience(pulse)
                _count(silence, activity, gap_s, patience.cpu_weight)
                if silence.counted_s >= patience.limit_s:
                    frozen.append((pulse, silence.counted_s))
                    silence = _Silence(pulse)
            self._known[pulse.name] = silence
        return frozen


def _count(silence: _Silence, activity: Activity, gap_s: float, cpu_weight: float) -> None:
    used_s = 0.0 if silence.cpu_s is None else activity.cpu_s - silence.cpu_s
    silence.cpu_s = activity.cpu_s
    if silence.pulse.is_starting:
        silence.counted_s = silence.counted_s + gap_s if activity.is_stopped else 0.0
    elif activity.is_runnable:
        silence.counted_s += min(gap_s, used_s * cpu_weight)
    else:
        silence.counted_s += gap_s


async def keep_watching(
    pulses: Callable[[], Iterable[Pulse]],
    patience: Callable[[Pulse], Patience],
    on_frozen: Callable[[Pulse, float], object],
) -> None:
    silences = Silences(patience, living_activity)
    while True:
        await next_tick(LOOK_EVERY_S)
        try:
            others = [pulse for pulse in pulses() if pulse.pid != os.getpid()]
            frozen = silences.look(others, time.monotonic())
        except OSError:  # The watcher must survive errors such as a lack of file descriptors.
            continue
        for pulse, silent_s in frozen:
            on_frozen(pulse, silent_s)


def living_activity(pulse: Pulse) -> Activity | None:
    return activity_of(pulse.pid, pulse.thread) if is_alive(pulse) else None


def is_alive(pulse: Pulse) -> bool:
    return birth_of(pulse.pid) == pulse.birth


def silent_processes(folder: Path) -> dict[str, float]:
    """Return the node's running processes that have had no heartbeat for `SILENT_S`, with the seconds since their last one."""
    silent = ((pulse, pulse.silent_s()) for pulse in read_pulses(folder))
    return {pulse.name: silent_s for pulse, silent_s in silent if silent_s >= SILENT_S and is_alive(pulse)}


def end_frozen(pulse: Pulse, silent_s: float, note: Callable[[str, str, Mapping[str, Any]], None]) -> None:
    """Record a frozen process in the audit log, and send it SIGKILL."""
    detail = {"pid": pulse.pid, "silent_s": round(silent_s, 1), "blocked_by": pulse.blocked_by}
    if pulse.name.startswith(SHARED):
        note("cell.killed_blocked", pulse.name, detail)
    else:
        note("process.killed_blocked", pulse.name, detail)
    _kill(pulse)


def _kill(pulse: Pulse) -> None:
    if is_alive(pulse):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pulse.pid, signal.SIGKILL)


async def succeed(page: HealthPage) -> None:
    """Make this process the owner of a health page, first killing the previous owner if it is still alive."""
    former = page.pulse()
    if former is not None and former.pid != os.getpid():
        _kill(former)
        # The killed process runs no more code, but wait for its exit: this start would fail while it still holds its locks.
        until_s = time.monotonic() + SIGKILL_GRACE_S
        while is_alive(former) and time.monotonic() < until_s:  # noqa: ASYNC110 - it is not our child process
            await asyncio.sleep(GONE_EVERY_S)
    page.claim()


@contextlib.asynccontextmanager
async def watched(folder: Path, name: str) -> AsyncIterator[None]:
    """Write heartbeats for an unsupervised process while the block runs. If the process freezes, the node agent kills it."""

    async def beat() -> None:
        while True:
            # On a full disk the process works unwatched, until there is room for its page.
            with contextlib.suppress(OSError), contextlib.closing(HealthPage(folder, name)) as page:
                page.claim()
                while True:
                    page.write(0, 0, 0, 0, 0)
                    await next_tick(BEAT_S)
            await next_tick(LOOK_EVERY_S)

    beating = asyncio.ensure_future(beat())
    try:
        yield
    finally:
        beating.cancel()
        (folder / name).unlink(missing_ok=True)
