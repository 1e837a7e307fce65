"""Reads runs from their files. This needs no running platform, takes no lock and changes nothing.

    runs/<run>/spec.msgpack   the specification with which the run was submitted
    runs/<run>/journal/       all events
    runs/<run>/view.json      the last view, of a run that has ended or waits for a person
    runs/<run>/log.jsonl      the output of its agents; in a long run, older output moves to log.old.jsonl

The journal is read only if a run has no `view.json`. Computing a view from the journal needs the plan parser and the run state
machine. Those modules are imported only in that case. `aip.orchestration.stored_runs.index` lists all runs.
"""

from __future__ import annotations

import json
import os
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

import msgspec

from ...errors import AIPError, InvalidPayload, NotFound
from ...storage import stores
from ...storage.at_rest import read_file
from ...storage.settings import Home

if TYPE_CHECKING:
    from ...results.runs import LogLine, RunEvent, RunRow, RunView

SPEC_FILE = "spec.msgpack"  # The file that holds a run's `aip.actors.records.run_spec`.
VIEW_FILE = "view.json"
LOG_FILE = "log.jsonl"
OLD_LOG_FILE = "log.old.jsonl"
ADMISSION = "aip:admission"  # The author of the log lines that the orchestrator writes when it accepts a run.
USD = "usd_micro"
ERROR_CHARS_MAX = 300  # The maximum length of the error line in a list of runs.

# The limit on the total size of a run's output files, which are returned in one response. Each task's result is limited to 8
# MiB, but a run can have many results.
FILES_CHARS_MAX = 64 * 2**20


class LogPlace(NamedTuple):
    """A position in a run's log: the end of a line in one of its files."""

    file: int  # The file's inode, since the file may be renamed.
    offset: int


class _Error(msgspec.Struct):
    message: str = ""


class _Task(msgspec.Struct):
    state: str
    error: _Error | None = None


class _Spend(msgspec.Struct, frozen=True):
    spent: dict[str, int] = {}
    limits: dict[str, int] = {}


class _Spec(msgspec.Struct):
    rehearsal: dict[str, msgspec.Raw] | None = None


class ShortView(msgspec.Struct):
    """The part of a run's view that a list of runs needs. It skips most task details, since there may be thousands of runs."""

    plan: str = ""
    state: str = ""
    reason: str = ""
    submitted_by: str = ""
    accepted_at_s: float | None = None
    finished_at_s: float | None = None
    tasks: dict[str, _Task] = {}
    error: _Error | None = None
    gates: list[Any] = []
    spend: _Spend = _Spend()
    moved_by: str = ""
    released_at_s: float = 0.0

    def row(self, run: str, project: str | None) -> RunRow:
        states = Counter(task.state for task in self.tasks.values())
        row: RunRow = {
            "run": run,
            "plan": self.plan,
            "state": self.state,
            "reason": self.reason,
            "submitted_by": self.submitted_by,
            "accepted_at_s": self.accepted_at_s,
            "finished_at_s": self.finished_at_s,
            "tasks": len(self.tasks),
            "tasks_done": states["succeeded"] + states["skipped"],
            "tasks_failed": states["failed"],
            "error": self._first_line(),
            "usd_micro": self.spend.spent.get(USD, 0),
            "usd_micro_max": self.spend.limits.get(USD),
            "gates": self.gates,
            "out_of_budget": self.state == "paused" and self.moved_by == "budget",
            "project": project,
        }
        if self.released_at_s:
            row["released_at_s"] = self.released_at_s
        return row

    def _first_line(self) -> str:
        """Return the first line of the run's error, or else of the error of its first failed task."""
        errors = (self.error, *(task.error for task in self.tasks.values() if task.state == "failed"))
        message = next((error.message for error in errors if error and error.message), "")
        return message.strip().partition("\n")[0][:ERROR_CHARS_MAX]


decode_short = msgspec.json.Decoder(ShortView).decode


def _folder(home: Home, run: str) -> Path:
    folder = home.runs / run
    if not run or "/" in run or not folder.is_dir():
        raise unknown_run(run)
    return folder


def unknown_run(run: str) -> NotFound:
    return NotFound(f"there is no run {run!r}", hint="see `aip run list`")


def stored_events(home: Home, run: str, after: int = 0) -> Iterator[RunEvent]:
    """Yield a run's events after the index `after` as JSON values, each with its index in the journal."""
    from ..views.stored_journal import journaled_events

    yield from journaled_events(_folder(home, run), after)


def stored_run(home: Home, run: str) -> RunView:
    """Return a run's view: the stored one if there is one, or else one computed from the journal."""
    if (last := last_view(home, run)) is not None:
        return last
    view = None
    if has_begun(home, run):
        from ..views.stored_journal import journaled_view

        view = journaled_view(_folder(home, run), home.artifacts)
    if view is None:
        view = {
            "run": run,
            "plan": "",
            "state": "accepted",
            "reason": "",
            "accepted_at_s": None,
            "finished_at_s": None,
            "tasks": {},
            "gates": [],
            "critical_path": [],
            "version": -1,
        }
    with suppress(FileNotFoundError):  # The file is missing while the run is being submitted.
        if tried := msgspec.msgpack.decode(read_file(home.runs / run / SPEC_FILE), type=_Spec).rehearsal:
            view["rehearsal"] = msgspec.msgpack.decode(tried["view"])
    return with_warnings(home, {**view, "version": -1})


def with_warnings(home: Home, view: RunView) -> RunView:
    """Adjust an unfinished run's view after a restore from backup.

    If the restore paused the run, show the state `held`. Otherwise warn in each approval request that the action may already
    have been done since the backup.
    """
    if view.get("finished_at_s") is not None or not any(
        store.at(home).exists() for store in (stores.RESTORED, stores.UPGRADE)
    ):
        return view
    from ...runtime.guard.restore_record import hold_of_run

    restore = hold_of_run(home, view["run"])
    if restore.holds_run(view):
        error = restore.error()
        view.pop("wakes_at_s", None)
        return {**view, "state": "held", "reason": f"{error.message} {error.hint}", "gates": []}
    for gate in view.get("gates") or ():
        if "schema" not in gate and "doubt" not in gate:
            gate["question"] = restore.warned(view["accepted_at_s"], gate["question"])
    return view


def last_view(home: Home, run: str) -> RunView | None:
    """Return the view that the run's process saved on exit (the run ended or is waiting), or None if there is none."""
    try:
        view: RunView = json.loads(read_file(_folder(home, run) / VIEW_FILE))
    except FileNotFoundError:
        return None
    return with_warnings(home, view)


def is_asleep(home: Home, run: str) -> bool:
    """Return whether the run has no process and will continue by itself when a sleep ends."""
    try:
        return "wakes_at_s" in (last_view(home, run) or ())
    except NotFound:
        return False


def last_view_changed(home: Home, run: str) -> int:
    """Return the modification time of the run's saved view in nanoseconds, or 0 if there is none."""
    try:
        return (_folder(home, run) / VIEW_FILE).stat().st_mtime_ns
    except FileNotFoundError:
        return 0


def has_begun(home: Home, run: str) -> bool:
    """Return whether the run has ever had a process, as opposed to being merely submitted."""
    return (_folder(home, run) / "journal").exists()


def stored_files(home: Home, run: str) -> dict[str, str]:
    """Return the files that the run's tasks produced (`output.files`), as text by name."""
    from ..views.stored_journal import journaled_files

    files = journaled_files(_folder(home, run), home.artifacts)
    if sum(map(len, files.values())) > FILES_CHARS_MAX:
        raise InvalidPayload(
            f"the files of {run} are too large: more than {FILES_CHARS_MAX >> 20} MiB together"
        )
    return files


def _open_logs(folder: Path) -> list[BinaryIO]:
    """Open the files of a run's log, and return them with the older one first."""
    files: list[BinaryIO] = []
    for name in (LOG_FILE, OLD_LOG_FILE):  # This order misses no file if the log is rotated meanwhile.
        with suppress(FileNotFoundError):
            file = (folder / name).open("rb")
            if files and os.path.sameopenfile(files[0].fileno(), file.fileno()):
                file.close()
            else:
                files.insert(0, file)
    return files


def log_lines(home: Home, run: str, after: LogPlace | None = None) -> Iterator[tuple[LogPlace, LogLine]]:
    """Yield the complete lines of a run's log, each with the position to pass as `after` to continue from it."""
    from ...storage.at_rest.lines import line_opener  # Imported late because few commands read logs.

    folder = _folder(home, run)
    opened = line_opener(folder / LOG_FILE)
    with ExitStack() as stack:
        files = [stack.enter_context(file) for file in _open_logs(folder)]
        numbers = [os.fstat(file.fileno()).st_ino for file in files]
        begin = numbers.index(after.file) if after is not None and after.file in numbers else 0
        for number, file in list(zip(numbers, files, strict=True))[begin:]:
            offset = after.offset if after is not None and after.file == number else 0
            file.seek(offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                offset += len(line)
                yield LogPlace(number, offset), json.loads(opened(line))


def stored_logs(home: Home, run: str, task: str | None = None) -> Iterator[LogLine]:
    for _, line in log_lines(home, run):
        if task is None or line["task"] == task:
            yield line


def admission_warnings(home: Home, run: str) -> list[str]:
    """Return the warnings that the orchestrator wrote to the start of a run's log when it accepted the run."""
    with suppress(AIPError, OSError):  # The run is accepted even if its log cannot be read.
        if (home.runs / run / LOG_FILE).exists():
            lines = takewhile(lambda line: line["agent"] == ADMISSION, stored_logs(home, run))
            return [line["text"] for line in lines]
    return []


def last_logs(home: Home, run: str, task: str | None, most: int) -> list[LogLine]:
    """Return the last `most` lines of a run's log, or of one task's. Only those are decoded, since a log may have 64 MiB."""
    from ...storage.at_rest.lines import line_opener

    # Find the task's lines by searching the raw JSON for `"task": "NAME"`. The text of a log message cannot match, because JSON
    # escapes its quotation marks.
    wanted = b'"task": ' + json.dumps(task, ensure_ascii=False).encode() if task else b""
    folder = _folder(home, run)
    with ExitStack() as stack:
        files = [stack.enter_context(file) for file in _open_logs(folder)]
        complete = (line for file in files for line in file if line.endswith(b"\n"))
        lines = deque(
            (line for line in map(line_opener(folder / LOG_FILE), complete) if wanted in line), most
        )
    return [json.loads(line) for line in lines]
