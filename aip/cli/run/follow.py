"""Follows a run for `aip submit`, until the run ends, waits for a person, or starts serving calls.

On a terminal the run is drawn live; otherwise each change is printed as a line. The first Ctrl-C cancels the run and waits
until it has ended. A second Ctrl-C exits immediately, and the cancellation continues.

A pool's cells may fail to start, for example because a package cannot be installed or a node lacks memory. The supervisor then
retries, and the run waits silently. Only the audit log records these failures, so `StartFailureWatch` reads that log. A single
failure usually resolves itself, so a warning is printed only when a failure repeats.
"""

from __future__ import annotations

import re
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from aip.actors.records.run_spec import read_spec

from ...errors import AIPError, NotFound
from ...orchestration.machine.run_lifecycle import BY_KILL_ORDER
from ..audit.log import LogReader
from ..framework import text
from ..framework.exit_code import ExitCode, of_run
from ..framework.output import write_json
from ..framework.session import Json, Session
from .view import RunView, TaskView, last_moved_by, log_line, read

if TYPE_CHECKING:
    from rich.text import Text

    from ...client.interface import RunReader, RunWatcher

FRAMES_PER_S = 8
TAIL_LINES = 8  # The number of log lines shown for a failed task; `aip logs` prints all.
FAILED_TASKS_SHOWN_MAX = 3  # The maximum number of failed tasks shown. They usually share one cause.
GATES_SHOWN_MAX = 20  # The most open approvals that are printed. A table may have thousands.
POLL_EVERY_S = 1.0  # How often the audit log is checked for failed starts. A start takes about a second.
WARNINGS_MAX = 20  # The maximum number of warnings about distinct start failures.
# Matches the ids and numbers in an error message, which are ignored when detecting repeats of the same failure.
_CHANGING = re.compile(r"\b[0-9a-f]{8,}\b|\d+")


def follow(
    session: Session, platform: RunWatcher, run_id: str, first: Callable[[], None] = lambda: None
) -> ExitCode:
    """Call `first`, follow the run, print its outcome, and return the exit code."""
    try:
        first()
        show_progress(session, platform, run_id)
    except KeyboardInterrupt:
        try:
            session.say(f"cancelling {run_id}; press Ctrl-C again to leave at once")
            platform.cancel(run_id, "Ctrl-C")
            show_progress(session, platform, run_id)
        except KeyboardInterrupt:
            session.say(f"detached; the cancellation continues: aip run show {run_id}")
            return ExitCode.CANCELLED_OR_KILLED
    return show_outcome(session, platform, platform.run(run_id))


def show_progress(session: Session, platform: RunWatcher, run_id: str) -> None:
    with _display(session) as show:
        for json in platform.watch(run_id):
            new = read(json)
            show(new)
            if new.at_rest:
                break


def changes(old: RunView | None, new: RunView, now_s: float = 0.0) -> list[str]:
    """Describe the changes between two views of a run as log lines."""
    before = {task.name: task for task in old.tasks} if old else {}
    lines: list[str] = []
    unlisted = {gate.task for gate in new.gates[GATES_SHOWN_MAX:]}
    for task in (task for task in new.tasks if task.name not in unlisted):
        last = before.get(task.name)
        if (last.state if last else "pending") != task.state:
            lines.append(_state_change(task))
        elif task.total and last and _tenth(task) != _tenth(last):
            failed = f", {task.failed} failed" if task.failed else ""
            lines.append(f"{task.name} {task.done}/{task.total}{failed}{task.outlook(now_s)}")
    open_gates = {gate.task for gate in old.gates} if old else set()
    lines += [
        f"{gate.task} asks: {text.line(gate.question)} ({gate.command(new.run_id)})"
        for gate in new.gates[:GATES_SHOWN_MAX]
        if gate.task not in open_gates
    ]
    if old is None or old.state != new.state:
        lines.append(f"run {new.run_id} {new.state}" + (f": {text.line(new.reason)}" if new.reason else ""))
    return lines


def _tenth(task: TaskView) -> int:
    return 10 * (task.done + task.failed + task.asking) // (task.total or 1)


def _state_change(task: TaskView) -> str:
    why = task.error.get("message", "") if task.error else task.text if task.terminal else ""
    has_run = task.terminal and task.state != "skipped"
    took = text.duration(task.took_s(task.finished_at_s or 0.0)) if has_run else ""
    counted = f"{task.done}/{task.total}" if task.total is not None else ""
    summary = " ".join(part for part in (counted if task.terminal else "", took) if part)
    return (
        f"{text.line(task.name)} {task.state}"
        + (f" {summary}" if summary else "")
        + (f": {text.line(why)}" if why else "")
    )


@contextmanager
def _display(session: Session) -> Iterator[Callable[[RunView], None]]:
    """Yield a function that displays each new view of the run: live on a terminal, otherwise as one line per change."""
    latest: RunView | None = None
    is_live = session.live

    def show(new: RunView) -> None:
        nonlocal latest
        if not is_live:
            now = text.clock_time(session.clock())
            for line in changes(latest, new, session.clock()):
                session.say(f"{now} {line}")
        latest = new

    if not is_live:
        yield show
        return
    from rich.live import Live
    from rich.text import Text

    from .screen import RunScreen

    def frame() -> RunScreen | Text:
        """Build the current frame. A background thread calls this several times a second, so that clocks keep ticking."""
        return RunScreen(latest, session.clock()) if latest else Text("waiting for the run", "dim")

    with Live(
        get_renderable=frame,
        console=session.err,
        refresh_per_second=FRAMES_PER_S,
        vertical_overflow="crop",
        redirect_stdout=False,
        redirect_stderr=False,
    ) as live:
        yield show
        live.refresh()  # Draw the final view, which may be newer than the last frame.


# The outcome ----------------------------------------------------------------------------------------------------------


def show_outcome(session: Session, runs: RunReader, json: Json) -> ExitCode:
    """Print a run's outputs on stdout, and its errors and the next step on stderr."""
    view = read(json)
    if view.state == "paused":
        view = replace(view, moved_by=last_moved_by(runs.events(view.run_id)))
    if session.machine:
        write_json(session, json)
    else:
        if view.outputs:
            session.write(text.pretty_json(view.outputs))
        explain(session, runs, view)
    return of_run(view.state, view.cause)


def explain(session: Session, runs: RunReader, view: RunView) -> None:
    """Print why a run failed or waits, and the next command to type."""
    failed = view.failed_tasks[:FAILED_TASKS_SHOWN_MAX]
    for task in failed:
        tail = deque(runs.logs(view.run_id, task.name), TAIL_LINES)
        session.say(_failed_task(session, view, task, [log_line(entry, with_source=False) for entry in tail]))
    run_id = view.run_id
    if len(view.failed_tasks) > len(failed):
        rest = len(view.failed_tasks) - len(failed)
        from rich.text import Text

        session.say(Text(f"and {rest} more failed tasks: aip run show {run_id}", "dim"))
    if view.state == "failed" and not failed and view.cause:
        session.say(f"failed: {text.line(view.cause.get('message', ''))}")
    elif view.state == "held":
        if view.gates[GATES_SHOWN_MAX:]:
            session.say(
                f"{len(view.gates):,} decisions are open; `aip inbox` lists all, and these are the first"
            )
        for gate in view.gates[:GATES_SHOWN_MAX]:
            session.say(f"{'in doubt' if gate.doubt else 'awaiting approval'}: {text.line(gate.question)}")
            if gate.council or gate.doubt:
                session.say(f"  next  {gate.command(run_id)}")
                continue
            more = " --answer …" if gate.takes_answer else ""
            session.say(
                f"  next  aip approve {run_id}/{gate.task}{more}   or   aip approve --deny {run_id}/{gate.task}"
            )
    elif view.state == "paused":
        more = f" --budget {view.lacking_unit}=AMOUNT" if view.cause else ""
        session.say(f"paused: {text.line(view.reason)}")
        is_killed = view.moved_by == BY_KILL_ORDER
        session.say("  next  aip kill --list" if is_killed else f"  next  aip resume {run_id}{more}")
    elif view.state == "serving":
        for name in view.serves:
            session.say(f"serving: {name}/KEY, where each KEY is an agent of its own")
        session.say(f"  next  aip agents call {view.serves[0]}/any.CAPABILITY   or   aip cancel {run_id}")
    elif view.state in ("cancelled", "killed"):
        session.say(text.line(view.reason or view.state))


def _failed_task(session: Session, view: RunView, task: TaskView, tail: list[str]) -> Text:
    """Format a failed task's error with its attempt, source location, input, last log lines and the next command."""
    from rich.text import Text

    error = task.error or {}
    details = error.get("details") or {}
    lines = Text()
    lines.append(f"✗ {text.line(task.name)}", "bold red").append(f"  {_attempts(task, details)}", "dim")
    lines.append("\n  what   ", "dim").append(text.block(error.get("message", "no error was recorded"), 800))
    lines.append(f"  [{text.line(error.get('code', '?'))}]", "dim")
    if details.get("location"):
        lines.append("\n  where  ", "dim").append(text.line(details["location"]))
    for key in ("input", "arguments"):
        if key in details:
            lines.append("\n  input  ", "dim").append(text.line(text.compact_json(details[key])))
            break
    for number, entry in enumerate(tail):
        lines.append("\n  log    " if number == 0 else "\n         ", "dim").append(text.line(entry))
    if hint := error.get("hint"):
        if session.is_remote:
            from ..framework.platforms import hint_through_gateway

            hint = hint_through_gateway(hint)
        lines.append("\n  hint   ", "dim").append(text.block(hint, 800))
    address = f"{view.run_id}/{task.name}"
    again = "aip messages retry ID" if error.get("code") == "work.clean_up_failed" else f"aip retry {address}"
    if details.get("location"):  # The error is in the agent's code, so the same code would fail again.
        again = "aip submit PLAN" if session.is_remote else f"{again} --code current"
    return lines.append("\n  next   ", "dim").append(f"aip logs {address}   or, after a fix:   {again}")


def _attempts(task: TaskView, details: Mapping[str, Any]) -> str:
    attempt, unit = details.get("attempt"), details.get("unit")
    line = text.count(task.attempts, "attempt")
    if attempt is not None:
        line = f"attempt {attempt} of {task.attempts}" if task.total is None else f"attempt {attempt}"
    if task.total is not None:
        line += f", {task.failed} of {task.total} items failed"
        if unit is not None:
            line += f", first item {unit}"
    return line


# Processes that do not start ------------------------------------------------------------------------------------------


class StartFailures:
    """Selects the audit entries that deserve a warning: repeated failures to start one of this run's processes."""

    def __init__(self, run_id: str, pools: Iterable[str]) -> None:
        names = "|".join(re.escape(pool) for pool in sorted(pools))
        self._own = re.compile(rf"run-{re.escape(run_id)}|cell-(?:{names})-p?\d+")
        self._seen: Counter[tuple[str, str]] = Counter()
        self._warned = 0

    def warnings(self, entries: Iterable[Json]) -> list[str]:
        """Return the warnings to print for new audit entries."""
        lines = []
        for entry in entries:
            subject = str(entry["subject"])
            if entry["kind"] != "process.start_failed" or not self._own.fullmatch(subject):
                continue
            error = str((entry.get("detail") or {}).get("error", ""))
            failure = subject, _CHANGING.sub("#", error)
            self._seen[failure] += 1
            if self._seen[failure] == 2 and self._warned < WARNINGS_MAX:
                self._warned += 1
                lines.append(f"warning: {text.line(subject)} does not start: {text.line(error)}")
        return lines


class StartFailureWatch:
    """A context manager that warns, from a background thread, when a run's processes fail to start.

    `log` reads the audit log, which records these failures. Open it before submitting the run, since a process may fail before
    the run's id is known.
    """

    def __init__(self, session: Session, run_id: str, log: LogReader) -> None:
        self._session, self._run, self._log = session, run_id, log
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="start-failures", daemon=True)

    def __enter__(self) -> StartFailureWatch:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _watch(self) -> None:
        try:
            pools = [use.spec.pool for use in read_spec(self._session.home, self._run).pools]
            failures = StartFailures(self._run, pools)
            while not self._stopped.wait(POLL_EVERY_S):
                for line in failures.warnings(self._log.new()):
                    self._session.say(line)
        except NotFound:
            return  # The run is on another machine, so there is no local audit log to watch.
        except AIPError as error:  # An unreadable log must not interrupt following the run.
            self._session.say(f"cannot watch for failed starts: {error.message}")
