"""Replays an application's waiting work with a new release (`update_check.py`), for a worker and for `aip plan check`.

The replay can take minutes. So a worker runs it in a thread, and outside the lease. `aip plan check` imports no code of the
application, so it starts this module as a program.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from aip.actors.records.run_spec import RunSpec

from ...compute.inspection import environment
from ...errors import ErrorRecord, Unavailable, to_record
from ...runtime.transcripts.transcript import StepsDiverged
from ...storage.settings import Home
from ..deployment.update_check import replay_waiting, service_of
from ..deployment.update_warnings import kind_warnings
from .application import imported

CHECK_AGAIN_S = 60.0  # The waiting work for which a release is unfit may end meanwhile.

_log = logging.getLogger("aip.embedded")


class Outcome(msgspec.Struct, frozen=True):
    """The number of replayed pieces of work, the warnings, and the error if the release would stop some."""

    replayed: int = 0
    warnings: list[str] = []
    error: ErrorRecord | None = None


def _check(
    home: Home, spec: RunSpec, running: RunSpec | None, stop: threading.Event | None = None
) -> Outcome:
    """Return the outcome for the release `spec`. Only work that is shown to stop counts as an error."""
    try:
        return Outcome(*replay_waiting(home, spec, running, "the release", stop))
    except StepsDiverged as error:
        return Outcome(error.details["replayed"], error=to_record(error))
    except Exception as error:  # noqa: BLE001 - a check that cannot tell must not hold the release back
        return Outcome(warnings=[f"work that waits could not be played back: {error}"])


class ReleaseCheck:
    """A check in the background, against the service as it is now. It is repeated for as long as `is_needed` says so."""

    def __init__(self, home: Home, spec: RunSpec, is_needed: Callable[[], bool] = lambda: False) -> None:
        self.outcome: Outcome | None = None
        self._stop = threading.Event()
        arguments = home, spec, service_of(home, spec), is_needed
        self._thread = threading.Thread(target=self._run, args=arguments, name="aip-check", daemon=True)
        self._thread.start()

    def _run(self, home: Home, spec: RunSpec, running: RunSpec | None, is_needed: Callable[[], bool]) -> None:
        while self.outcome is None or (not self._stop.wait(CHECK_AGAIN_S) and is_needed()):
            earlier, outcome = self.outcome, _check(home, spec, running, self._stop)
            if self._stop.is_set():
                return
            for warning in outcome.warnings if outcome != earlier else ():
                _log.warning("%s", warning)
            if outcome.error and outcome != earlier:
                _log.error("%s\n  %s", outcome.error.message, outcome.error.hint)
            self.outcome = outcome

    @property
    def refusal(self) -> ErrorRecord | None:
        return None if self.outcome is None else self.outcome.error

    def close(self) -> None:
        self._stop.set()
        self._thread.join()


def check_in_process(home: Home, plan: Path) -> Outcome:
    """Check the release of `plan` in a process of its own, which imports the code as the application does."""
    variables = environment()
    variables["PYTHONPATH"] = os.pathsep.join([variables["PYTHONPATH"], os.getcwd()])
    command = [sys.executable, "-P", "-m", __name__, str(home.root), str(plan)]
    done = subprocess.run(command, env=variables, capture_output=True, check=False)  # noqa: S603 - this module
    if done.returncode or not done.stdout:
        cause = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        return Outcome(warnings=[f"work that waits could not be played back: {cause}"])
    return msgspec.json.decode(done.stdout, type=Outcome)


def main() -> None:
    home, result = Home(Path(sys.argv[1])), os.fdopen(os.dup(1), "wb", buffering=0)
    os.dup2(2, 1)  # The application's own output must not mix with the outcome.
    try:
        with imported(home, sys.argv[2]) as application:
            spec = application.spec()
            outcome = _check(home, spec, running := service_of(home, spec))
            outcome.warnings.extend(
                [*application.warnings(), *(kind_warnings(running, spec) if running else ())]
            )
    except Unavailable as error:  # A worker of this release would not start.
        outcome = Outcome(error=to_record(error))
    result.write(msgspec.json.encode(outcome))
    os._exit(0)  # The application's modules may have started threads.


if __name__ == "__main__":
    main()
