"""Checks an application's release against what is stored (`update_check.py`), for a worker and for `aip plan check`.

The check can take minutes. So a worker runs it in a thread, and does not wait for it. `aip plan check` imports no code of the
application, so it starts this module as a program.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
from pathlib import Path

import msgspec

from aip.actors.records.run_spec import RunSpec

from ...compute.inspection import environment
from ...errors import ErrorRecord, Unavailable, to_record
from ...runtime.transcripts.transcript import StepsDiverged
from ...storage.settings import Home
from ..deployment.update_check import FORCE, check_release, runs_of
from .application import imported

_log = logging.getLogger("aip.embedded")


class Outcome(msgspec.Struct, frozen=True):
    """The number of replayed pieces of work, the warnings, and the error if the check refuses the release."""

    replayed: int = 0
    warnings: list[str] = []
    error: ErrorRecord | None = None


def _check(home: Home, spec: RunSpec, running: list[RunSpec], stop: threading.Event | None = None) -> Outcome:
    try:
        return Outcome(*check_release(home, spec, running, "the release", stop=stop))
    except StepsDiverged as error:
        error.hint = error.hint.replace(
            FORCE, "an application starts with it anyway, and holds the work concerned"
        )
        return Outcome(error.details["replayed"], error=to_record(error))
    except Exception as error:  # noqa: BLE001 - any failure of the check must be reported
        return _not_checked(str(error))


def _not_checked(cause: str) -> Outcome:
    message = f"the release could not be checked against what is stored: {cause}"
    return Outcome(error=to_record(Unavailable(message, hint="mend that cause, or see `aip doctor`")))


class ReleaseCheck:
    """A check in the background, against the runs as they are before the deployment. It logs its findings."""

    def __init__(self, home: Home, spec: RunSpec) -> None:
        self._stop = threading.Event()
        arguments = home, spec, runs_of(home, spec, with_tasks=True)
        self._thread = threading.Thread(target=self._run, args=arguments, name="aip-check", daemon=True)
        self._thread.start()

    def _run(self, home: Home, spec: RunSpec, running: list[RunSpec]) -> None:
        outcome = _check(home, spec, running, self._stop)
        if outcome.error and not self._stop.is_set():
            _log.error("%s\n  %s", outcome.error.message, outcome.error.hint)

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
        return _not_checked(cause)
    return msgspec.json.decode(done.stdout, type=Outcome)


def main() -> None:
    home, result = Home(Path(sys.argv[1])), os.fdopen(os.dup(1), "wb", buffering=0)
    os.dup2(2, 1)  # The application's own output must not mix with the outcome.
    try:
        with imported(home, sys.argv[2]) as application:
            spec = application.spec()
            outcome = _check(home, spec, runs_of(home, spec, with_tasks=True))
            outcome.warnings.extend(application.warnings())
    except Unavailable as error:  # A worker of this release would not start.
        outcome = Outcome(error=to_record(error))
    result.write(msgspec.json.encode(outcome))
    os._exit(0)  # The application's modules may have started threads.


if __name__ == "__main__":
    main()
