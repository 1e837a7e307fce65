"""Ends the worker that holds the platform if it is frozen, so that a healthy worker can take over.

The time counts as for any process of a platform (`actors/records/frozen.py`): not while the holder waits for a processor, nor
while the watching worker stands still too. The heartbeat has a thread of its own, so an agent that blocks is no reason.

The holder is an application's own process. So it gets SIGKILL only if all of this is true:

    no debugger is attached      neither one that traces the process, nor one inside its interpreter
    it is the page's owner       it has that pid and that start time
    it has the holder's lock     a process of another PID namespace may have the same pid and start time, but not this file
"""

from __future__ import annotations

import logging
import os
import time
from contextlib import suppress

import psutil

from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.records.frozen import Patience, Silences, is_alive, living_activity
from aip.actors.records.health import Pulse, read_pulses
from aip.actors.records.platform import holder_lock_path

from ...base.system import has_own_processes_in_view, is_traced, process_errors
from ...storage.settings import Home

ENDED = "process %d holds the platform in %s and has been frozen for %.0f s, so this worker has ended it (limits.frozen_s)"
SPARED = "process %d holds the platform and is frozen, but is not ended: %s"

_log = logging.getLogger("aip.embedded")


def holders_pulses(home: Home) -> list[Pulse]:
    """Return the heartbeat of the holder on this machine, unless there is none or it is this process."""
    with suppress(OSError):
        pulses = read_pulses(home.platform / "health", [OrchestratorClient.process])
        return [pulse for pulse in pulses if pulse.pid != os.getpid()]
    return []


class HolderWatch:
    """The watch that a worker keeps while it stands by."""

    def __init__(self, home: Home) -> None:
        self._home, self._frozen_s = home, 0.0
        self._silences = Silences(lambda _: Patience(self._frozen_s), living_activity)
        self._spared: Pulse | None = None

    def look(self, frozen_s: float) -> None:
        """End the holder if it has been frozen for `frozen_s`. Call this at least once a second."""
        self._frozen_s = frozen_s
        for pulse, silent_s in self._silences.look(holders_pulses(self._home), time.monotonic()):
            if not (obstacle := end_holder(self._home, pulse)):
                _log.error(ENDED, pulse.pid, self._home.root, silent_s)
            elif pulse != self._spared:
                self._spared = pulse
                _log.warning(SPARED, pulse.pid, obstacle)


def end_holder(home: Home, pulse: Pulse) -> str:
    """Send SIGKILL to the holder that has this pulse, and return "". Otherwise return what is in the way."""
    try:
        process = psutil.Process(pulse.pid)  # This object signals no later process with the same pid.
        if not (has_own_processes_in_view() and is_alive(pulse) and _has_lock(process, home)):
            return "this worker cannot prove that it is that process"
        if pulse.has_debugger or is_traced(pulse.pid):
            return "a debugger is attached to it"
        process.kill()
    except (OSError, *process_errors()) as error:
        return f"{type(error).__name__}: {error}"
    return ""


def _has_lock(process: psutil.Process, home: Home) -> bool:
    """Return whether a process has the holder's lock file open for writing. Other workers open it only to read."""
    lock = holder_lock_path(home)
    return any(
        file.path.endswith(lock.name) and getattr(file, "mode", "w") != "r" and lock.samefile(file.path)
        for file in process.open_files()
    )
