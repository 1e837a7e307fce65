"""Agents run from a copy of their project folder, so their writes never reach the project. This module catches such writes.

It checks writes to that copy. If the plan has no `workdir`, it also checks writes to the process's working folder. Such a write
is refused, unless the file is listed in `scratch_files`. A logging handler that opens a file only causes a warning.

A bundle from an earlier release does not record its project folder. A write to such a bundle only causes a warning. This lets
the bundle's unfinished runs complete.

Permission bits do not stop root, so the check is a Python audit hook (PEP 578). SQLite writes from C and bypasses the hook.
`sqlite3.connect` is therefore patched to open a database read-only if writes to it are refused. Other C libraries and child
processes are not covered: this prevents mistakes, and is not a sandbox.
"""

from __future__ import annotations

import errno
import functools
import logging
import os
import sqlite3
import sys
import tempfile
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit

from ..runtime.agent_error import COPY_HINT
from ..storage.at_rest import held
from .bundle import origin_of
from .large_files import large_in, unshare

WARNED_MAX = 100  # A process warns about at most this many files, once each.
_WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
# The audit events that change files. Each has one pair of argument positions per changed path: (the path, its `dir_fd` or
# None).
_CHANGED: dict[str, tuple[tuple[int, int | None], ...]] = {
    "open": ((0, None),),
    "os.truncate": ((0, None),),
    "os.remove": ((0, 1),),
    "shutil.rmtree": ((0, 1),),
    "os.rename": ((0, 2), (1, 3)),
}
_LOG_WRITERS = ("logging", "logging.handlers", "loguru._file_sink")
_CHANGES_ROWS = (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE)
_URI_PLACE = 6  # The index of `uri` among the arguments of `sqlite3.connect` that follow the database.

_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.


class CopyGuard:
    """Refuses or warns about this process's writes to `copy`, the stored copy of the agents' code.

    Each refusal is also passed to `warn`, since the agent may catch the error.
    """

    def __init__(
        self,
        copy: str,
        workdir: str,
        scratch_files: Sequence[str],
        warn: Callable[[str], None] = _log.warning,
    ) -> None:
        self._copy = os.path.realpath(copy)
        self._origin = origin_of(Path(copy))
        self._scratch_files = [os.path.normpath(pattern) for pattern in scratch_files]
        self._warn = warn
        self._warned: set[str] = set()
        is_in_project = workdir or (self._origin and self._origin.folder == os.getcwd())
        self._cwd = "" if is_in_project else os.getcwd()
        self._is_cwd_shared = self._cwd in ("/", os.path.realpath(tempfile.gettempdir()))

    def install(self) -> None:
        """Guard this process for the rest of its life."""
        if self._scratch_files and self._origin is not None:
            with held(Path(self._copy)):  # Other releases share a large file, and must not see these writes.
                for file in large_in(Path(self._copy)):
                    if not self._guarded_name(str(file)):
                        unshare(file)

        def audited(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _CHANGED and (event != "open" or arguments[2] & _WRITES):
                caller = sys._getframe().f_back
                self._check(
                    event, arguments, bool(caller and caller.f_globals.get("__name__") in _LOG_WRITERS)
                )

        @functools.wraps(plain_connect := sqlite3.connect)
        def connect(database: Any, *args: Any, **kwargs: Any) -> Any:
            name, uri = self._guarded_database(os.fsdecode(database))
            if not name:
                return plain_connect(database, *args, **kwargs)
            if not uri:
                connection = plain_connect(database, *args, **kwargs)
                connection.set_authorizer(functools.partial(self._authorize, name))
                return connection
            connection = plain_connect(uri, *args[:_URI_PLACE], **{**kwargs, "uri": True})
            connection.set_authorizer(_ignore_journal_mode)
            return connection

        sys.addaudithook(audited)
        sqlite3.connect = sqlite3.dbapi2.connect = connect

    def _check(self, event: str, arguments: tuple[Any, ...], is_log: bool) -> None:
        # Ignore the renames and removals of log rotation: logging a warning about them would re-enter the rotating handler.
        if is_log and event != "open":
            return
        for path_at, folder_at in _CHANGED[event]:
            if isinstance(arguments[path_at], int) or (folder_at and arguments[folder_at] not in (None, -1)):
                continue
            path = os.fsdecode(arguments[path_at])
            if not (name := self._guarded_name(path)) or (event == "open" and os.path.isdir(path)):
                continue
            # The audit event of `os.open` omits the directory descriptor to which the path may be relative.
            is_uncertain = event == "open" and arguments[1] is None and not os.path.isabs(path)
            if (is_uncertain or event in ("os.remove", "shutil.rmtree")) and not self._is_in_project(name):
                continue
            if is_log or self._origin is None:
                self._warn_of_write(name)
            else:
                raise PermissionError(errno.EACCES, self._refusal(name))

    def _authorize(
        self, name: str, action: int, table: str | None, _: object, schema: str | None, *__: object
    ) -> int:
        if action in _CHANGES_ROWS and schema == "main" and table != "sqlite_master":
            self._warn_of_write(name)
        return sqlite3.SQLITE_OK

    def _guarded_database(self, database: str) -> tuple[str, str]:
        """Decide how to open an SQLite database, and return (name, URI).

        The name is the file's path in the project, or "" if writes to the file are not checked. The URI opens the database
        read-only, and is "" if writes are allowed.

        Raises `sqlite3.OperationalError` if writes are refused and the stored copy of the code lacks the database.
        """
        path, options = database, {}
        if database.startswith("file:"):
            path, options = unquote(urlsplit(database).path), dict(parse_qsl(urlsplit(database).query))
        is_in_memory = path in ("", ":memory:") or options.get("vfs") == "memdb"
        if is_in_memory or options.get("mode") in ("ro", "memory") or not (name := self._guarded_name(path)):
            return "", ""
        if self._origin is None:
            if not os.path.exists(path):
                self._warn_of_write(name)
            return name, ""
        # The database must exist in the stored copy of the code. A file in the shared working folder may be another plan's.
        if not (os.path.exists(path) and os.path.realpath(path).startswith(self._copy + os.sep)):
            raise sqlite3.OperationalError(self._refusal(name))
        return (
            name,
            f"file:{quote(os.fsencode(os.path.abspath(path)))}?{urlencode({**options, 'mode': 'ro'})}",
        )

    def _guarded_name(self, path: str) -> str:
        """Return the path relative to the project folder, or "" if writes to this file are not checked."""
        real = os.path.realpath(path)
        if real.startswith(self._copy + os.sep):
            name = os.path.relpath(real, self._copy)
        elif self._cwd and real.startswith(os.path.join(self._cwd, "")):
            name = os.path.relpath(real, self._cwd)
            is_relative = not os.path.isabs(path) and os.getcwd() == self._cwd
            # Absolute paths are checked too, since libraries such as SQLAlchemy make relative paths absolute. There are two
            # exceptions, because Ray and AIP keep their own files there. One is a shared working folder, such as /tmp. The
            # other is a path in a subfolder, if the project has no such path.
            if not is_relative and (
                self._is_cwd_shared or (os.sep in name and not self._is_in_project(name))
            ):
                return ""
        else:
            return ""
        is_scratch = any(
            fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}/*") for pattern in self._scratch_files
        )
        return "" if is_scratch or "__pycache__" in name.split(os.sep) else name

    def _is_in_project(self, name: str) -> bool:
        return self._origin is not None and self._origin.has(name)

    def _refusal(self, name: str) -> str:
        message = f"a write to {name} would not reach the project; {COPY_HINT}"
        self._warn_once(message)
        return message

    def _warn_of_write(self, name: str) -> None:
        self._warn_once(f"{name} is written outside the project, and will be lost; {COPY_HINT}")

    def _warn_once(self, message: str) -> None:
        if message not in self._warned and len(self._warned) < WARNED_MAX:
            self._warned.add(message)
            self._warn(message)


def _ignore_journal_mode(action: int, name: str | None, value: str | None, *_: str | None) -> int:
    """Make SQLite ignore `PRAGMA journal_mode`, which many programs set even on connections that only read."""
    is_setting = action == sqlite3.SQLITE_PRAGMA and value and (name or "").lower() == "journal_mode"
    return sqlite3.SQLITE_IGNORE if is_setting else sqlite3.SQLITE_OK
