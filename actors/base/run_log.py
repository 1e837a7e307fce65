r"""The logs of runs (`aip logs RUN`): what agents log and print while they work.

Every line that an agent logs (`ctx.log`, `logging`) or prints goes to `runs/<run>/log.jsonl` with its agent and task. This
includes output of its threads, worker pools, background tasks and child processes (`aip/runtime/turns/context_propagation.py`).

A cell serves several runs at a time, and no run may read another run's lines. So only the current turn, found in a context
variable, decides which run gets a line. Output outside of a run stays in Ray's worker log.

  - A partial line is buffered for its turn until the newline arrives. When the turn ends, it is written unfinished.
  - A progress bar (`\r`) is logged as a terminal would show it, with only the last state of the line.
  - A long line is cut at `LINE_CHARS_MAX`.
  - A run's log keeps the latest lines. At half of `LOG_BYTES_MAX` a new file begins, and one previous file is kept.

Each line is one `write()` in append mode, so that the cells of a run can share the file. Lines are encrypted if the data
directory is.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import io
import json
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from itertools import filterfalse
from multiprocessing.util import Finalize, register_after_fork
from pathlib import Path
from typing import Any, TextIO

from aip.base.system import NO_ROOM
from aip.base.system.log_taps import keep_enabled, printed_record, tap
from aip.base.system.ownership import owned
from aip.base.system.private_file import append_private, forwarding_root, locked_here, write_private
from aip.orchestration.stored_runs import LOG_FILE, OLD_LOG_FILE, SPEC_FILE
from aip.redaction import redacted
from aip.results.runs import LogLine
from aip.runtime.agent_error import FAILURES
from aip.runtime.guard.conversations import conversation_owner, owner_name
from aip.runtime.ports import Clock
from aip.runtime.turns.context_propagation import (
    OutputStream,
    callers_of,
    catch_programs,
    inherit,
    person_behind,
)
from aip.runtime.turns.turn import CURRENT
from aip.storage.at_rest.lines import LineWriter, has_sealed, line_opener

LINE_CHARS_MAX = 8_000
LOG_BYTES_MAX = 64 * 2**20
OPEN_FILES_MAX = 64
# The limit for buffered partial lines: one on stdout and one on stderr per agent of a cell. Beyond it, the oldest is written.
PARTIAL_LINES_MAX = 1_000
# A partial line is buffered this long after its turn ends, since the turn's threads may still print.
HALF_LINE_S = 0.05


def log_path(runs: Path, run: str) -> Path:
    return runs / run / LOG_FILE


def begin_new_log(path: Path) -> None:
    """Rotate a log that has reached half of `LOG_BYTES_MAX`, so that its writers continue in a new file.

    Every process that finds the log full tries this under a lock; only the first one rotates it.
    """
    with contextlib.suppress(FileNotFoundError):
        if path.stat().st_size <= LOG_BYTES_MAX // 2:
            return
        # Lock the folder instead of the log file, whose lock the writers of an encrypted log already use.
        with locked_here(path.parent):
            if path.stat().st_size > LOG_BYTES_MAX // 2:
                path.replace(path.with_name(OLD_LOG_FILE))


def erase_lines(runs: Path, run: str, person: str) -> int:
    """Remove the lines written for a person, and return their number. A truncated line may be theirs, so it is removed too."""
    owner = owner_name(person)
    return remove_lines(
        runs,
        run,
        lambda entry: "cut" in entry or entry.get("owner") == owner or entry.get("person") == person,
    )


def remove_lines(
    runs: Path, run: str, is_meant: Callable[[dict[str, Any]], bool], *, dry_run: bool = False
) -> int:
    """Remove the lines that `is_meant` selects from a run's log, and return their number. Writers continue in the new file.

    If a crash truncated the last line, `is_meant` gets `{"text": LINE, "cut": True}`. A truncated line that is encrypted is
    always removed: it cannot be searched here, but someone with the key could still recover its text.
    """
    opened, count = line_opener(log_path(runs, run)), 0

    def stays(line: bytes) -> bool:
        if not line.endswith(b"\n"):
            return not (has_sealed(line) or is_meant({"text": line.decode(errors="replace"), "cut": True}))
        return not is_meant(json.loads(opened(line)))

    for path in (log_path(runs, run), runs / run / OLD_LOG_FILE):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            count += len(meant := [*filterfalse(stays, file)])
            if meant and not dry_run:
                if root := forwarding_root(path):  # Only the holder's file has the newest lines.
                    from aip.base.system.forwarding import request

                    request(root, "remove_lines", path, meant)
                else:
                    keep_lines(path, stays)
    return count


def keep_lines(path: Path, stays: Callable[[bytes], bool]) -> None:
    """Replace a log by its whole lines that `stays` selects, including those that are logged meanwhile."""
    with path.open("rb") as file:
        for write in partial(write_private, replace=True), append_private:
            write(path, b"".join(line for line in file if line.endswith(b"\n") and stays(line)))


class RunLogs:
    """The open log files of one process, and its partial lines."""

    def __init__(self, runs: Path, clock: Clock) -> None:
        self._runs = runs
        self._clock = clock
        self._files: dict[str, LineWriter] = {}
        self._partial_lines: dict[
            tuple[Any, str], tuple[str, float]
        ] = {}  # (turn, log level) -> (the text so far, the time of the last write)
        self._lock = threading.RLock()
        # Without a loop, partial lines are written at exit.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_scheduled = False
        owned(self, RunLogs.close)

    def close(self) -> None:
        """Close the open files. A later write reopens its file."""
        with self._lock:
            while self._files:
                self._files.popitem()[1].close()

    def write_partial_lines(self) -> None:
        """Schedule the writing of partial lines on the running loop.

        A child forked by multiprocessing has no loop, so it writes them at exit.
        """
        self._loop = asyncio.get_running_loop()
        os.register_at_fork(after_in_child=self._forked)
        register_after_fork(self, lambda logs: Finalize(None, logs.flush, exitpriority=0))

    def _forked(self) -> None:
        self._lock = threading.RLock()  # After a fork, no thread would release the inherited lock.
        self._partial_lines.clear()  # After a fork, only the parent writes the buffered lines.
        self._loop = None

    def write(self, level: str, text: str, turn: Any = None) -> bool:
        """Write one line for a turn, by default the current one. Return False if the turn belongs to no run."""
        turn = turn or CURRENT.get()
        if turn is None or not turn.run:
            return False
        self.append(
            turn.run,
            turn.agent,
            turn.labels.get("task", ""),
            level,
            text,
            callers_of(turn),
            person_behind(turn),
        )
        return True

    def append(
        self,
        run: str,
        agent: str,
        task: str,
        level: str,
        text: str,
        callers: Iterable[str],
        person: str = "",
    ) -> None:
        """Write one line to the log of a run. `callers` are the agents for which the work is done."""
        entry: LogLine = {
            "at": round(self._clock(), 3),
            "agent": agent,
            "task": task,
            "level": level,
            "text": redacted(text)[:LINE_CHARS_MAX],
        }
        if owner := next(filter(None, map(conversation_owner, callers)), ""):
            # The line may reveal the content of a private conversation, so only the conversation's owner may read it.
            entry["owner"] = owner
        elif person:
            entry["person"] = person
        try:
            self._append(run, json.dumps(entry, ensure_ascii=False).encode("utf-8", "replace") + b"\n")
        except OSError as error:
            # On a full disk the line is dropped: `print` must not fail the work.
            if error.errno not in NO_ROOM:
                raise

    def _append(self, run: str, line: bytes) -> None:
        # Without the lock, another thread could close the file mid-write, and reuse its descriptor for another run's log.
        with self._lock:
            file = self._open(run)
            if not file.has_room(LOG_BYTES_MAX // 2):
                self._files.pop(run).close()
                begin_new_log(log_path(self._runs, run))
                file = self._open(run)
            file.write(line)

    def printed(self, level: str, text: str, turn: Any) -> None:
        """Write the complete lines that a turn prints, and buffer the remainder."""
        with self._lock:
            before, _ = self._partial_lines.pop((turn, level), ("", 0.0))
            *lines, rest = redacted(before + text).split("\n")
            for line in lines:
                if visible := as_shown(line):
                    self.write(level, visible, turn)
            if len(rest) > LINE_CHARS_MAX and len(rest := as_shown(rest)) > LINE_CHARS_MAX:
                self.write(level, rest, turn)
                rest = ""
            if rest:
                self._partial_lines[turn, level] = rest, time.monotonic()
                if len(self._partial_lines) > PARTIAL_LINES_MAX:
                    self._write_partial_line(next(iter(self._partial_lines)))
                if not self._is_scheduled and self._loop is not None:
                    self._is_scheduled = True
                    self._loop.call_soon_threadsafe(self._look)

    def flush(self) -> None:
        """Write all partial lines."""
        with self._lock:
            for key in list(self._partial_lines):
                self._write_partial_line(key)

    def _look(self) -> None:
        """Write the partial lines of finished turns, and repeat this while any partial lines remain."""
        before = time.monotonic() - HALF_LINE_S
        with self._lock:
            for key, (_, last) in list(self._partial_lines.items()):
                if last <= before and is_over(key[0]):
                    self._write_partial_line(key)
            self._is_scheduled = bool(self._partial_lines)
            if self._is_scheduled and self._loop is not None:
                self._loop.call_later(HALF_LINE_S, self._look)

    def _write_partial_line(self, key: tuple[Any, str]) -> None:
        text, _ = self._partial_lines.pop(key)
        if visible := as_shown(text):
            self.write(key[1], visible, key[0])

    def _open(self, run: str) -> LineWriter:
        file = self._files.get(run)
        if file is None:
            if len(self._files) >= OPEN_FILES_MAX:
                self._files.pop(next(iter(self._files))).close()
            path = log_path(self._runs, run)
            try:
                file = _writer(path)
            except FileNotFoundError, FileExistsError:  # A node's agent has just removed the idle folder.
                file = _writer(path)
            self._files[run] = file
        return file


def _writer(path: Path) -> LineWriter:
    path.parent.mkdir(parents=True, exist_ok=True)
    # A worker node deletes idle logs (`actors/nodes/sync.py`), so pin the file there to prevent its deletion. Only the control
    # node has the run's specification file, so a missing file means that this is a worker node.
    return LineWriter(path, is_pinned=not path.with_name(SPEC_FILE).exists())


def is_over(turn: Any) -> bool:
    """Return whether the turn has finished. Its remaining threads and tasks may still print."""
    return turn.cell.host.turns.get(turn.envelope.id) is not turn


def as_shown(line: str) -> str:
    """Return the line as a terminal would finally show it: a carriage return restarts the line."""
    return line.rstrip("\r").rpartition("\r")[2]


class RunLogHandler(logging.Handler):
    def __init__(self, logs: RunLogs) -> None:
        super().__init__()
        self._logs = logs

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record)
        for line in text.splitlines() if record.name == FAILURES else [text]:
            self._logs.write(record.levelname, line)


class RunLogStream(OutputStream):
    """Replaces a cell's stdout or stderr. A turn's output goes to its run's log, and all else to the original stream."""

    def __init__(self, logs: RunLogs, beneath: TextIO, level: str) -> None:
        super().__init__(beneath)
        self._logs = logs
        self._level = level
        self.buffer = _Bytes(self)

    def write(self, text: str) -> int:
        turn, record = CURRENT.get(), printed_record()
        if turn is not None and turn.run:
            if record is None:
                self._logs.printed(self._level, text, turn)
        elif record is None or record.name != FAILURES:
            self._beneath.write(redacted(text))
        return len(text)


class _Bytes(io.RawIOBase):
    """The replacement for `sys.stdout.buffer`, which decodes bytes and writes them to the text stream."""

    def __init__(self, stream: RunLogStream) -> None:
        self._stream = stream

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._stream.write(bytes(data).decode("utf-8", "replace"))
        return len(data)

    def flush(self) -> None:
        self._stream.flush()


def capture(runs: Path, clock: Clock) -> None:
    """Redirect the output of this process's turns to their runs' logs. Call this on the loop that runs the turns."""
    logs = RunLogs(runs, clock)
    logs.write_partial_lines()
    handler = RunLogHandler(logs)
    handler.setFormatter(logging.Formatter("%(message)s"))
    tap(handler)
    keep_enabled("aip.agent", logging.INFO)
    keep_enabled(FAILURES, logging.ERROR)
    sys.stdout = RunLogStream(logs, sys.stdout, "STDOUT")
    sys.stderr = RunLogStream(logs, sys.stderr, "STDERR")
    inherit(CURRENT)
    catch_programs(CURRENT)
    asyncio.get_running_loop().set_exception_handler(tell_in_own_context)
    # A finalizer's error may occur during a turn of another run, so it is reported in an empty context.
    hook = sys.unraisablehook
    sys.unraisablehook = lambda error: contextvars.Context().run(hook, error)


def listening(runs: Path, clock: Clock) -> Callable[[], None]:
    """Copy `ctx.log` lines and turns' tracebacks, but not printed output, to the runs' logs. Return a function to stop that."""
    handler = RunLogHandler(logs := RunLogs(runs, clock))
    handler.setFormatter(logging.Formatter("%(message)s"))
    loggers = logging.getLogger("aip.agent"), logging.getLogger(FAILURES)
    for logger in loggers:
        keep_enabled(logger.name, logger.level or logging.INFO)
        logger.addHandler(handler)

    def stop() -> None:
        for logger in loggers:
            logger.removeHandler(handler)
        logs.close()

    return stop


def tell_in_own_context(loop: asyncio.AbstractEventLoop, told: dict[str, Any]) -> None:
    """Log the error of a task that was never awaited, using that task's context.

    asyncio reports the error when the task is garbage-collected, which may happen during a turn of another run.
    """
    task = told.get("task") or told.get("future")
    context = contextvars.copy_context() if task is None else context_of(task)
    context.run(loop.default_exception_handler, told)


def context_of(task: Any) -> contextvars.Context:
    """Return a copy of a task's context, or an empty context for a plain future."""
    return task.get_context().copy() if hasattr(task, "get_context") else contextvars.Context()
