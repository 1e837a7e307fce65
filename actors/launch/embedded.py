"""Starts and ends a platform inside an application's process, as `launcher.py` does on Ray.

The application claims the data directory with a POSIX record lock on one of its files. The kernel releases that lock when the
application exits, and a forked child does not inherit it. The platform's record names the application's process. The platform's
address is added to the record only after the application's plan is deployed. So clients never see a platform without its
agents.
"""

from __future__ import annotations

import fcntl
import logging
import os
import socket
import stat
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace

import psutil

from aip.base.system import birth_of
from aip.compute.imported_code import ImportedCode
from aip.errors import Unavailable
from aip.runtime.journal.later_versions import refuse_later_home
from aip.storage.settings import VERSION, Home

from ..ipc.paths import NodePaths
from ..records.platform import EMBEDDED, POLL_S, PlatformRecord, holder_lock_path, locked, write_record
from ..records.processes import end
from ..records.running import find, sockets_of
from . import keys, launcher
from .drain import DRAIN_S, drain
from .embedded_host import TO_RAY, EmbeddedHost
from .ray_head import temp_root

HostType = Callable[[NodePaths, ImportedCode], EmbeddedHost]

RELEASED_WITHIN_S = 10.0
OPENED_WITHIN_S = 120.0

_log = logging.getLogger("aip.embedded")


@contextmanager
def holding(
    home: Home,
    code: ImportedCode,
    deploy: Callable[[PlatformRecord], None],
    host_type: HostType,
) -> Iterator[EmbeddedHost | None]:
    """Run the platform for the duration of the block. Yield None if another process holds the data directory."""
    refuse_later_home(home)
    if home.is_replicated or home.shared_keys or keys.needs_nodes(home):
        raise Unavailable(
            f"cannot embed the platform: {home.root} has replicas or key shares on other nodes", hint=TO_RAY
        )
    with ExitStack() as opened:
        with locked(home), ExitStack() as starting:
            host = None
            if find(home) is None:
                _hold(home, starting.enter_context(holder_lock_path(home).open("ab")).fileno())
                record = _prepare(home)
                starting.callback(_clean_up, home, record)
                host = host_type(_site_of(home, record), code)
                starting.callback(host.close)
                _open_orchestrator(host, _site_of(home, record))
                deploy(record)
                write_record(home, record)
                host.let_agents_work()
                opened.callback(_close, home, record, starting.pop_all())
        yield host


def _hold(home: Home, file: int) -> None:
    """Lock the data directory's lock `file`. Retry briefly, since a killed process may take a moment to release it."""
    until_s = time.monotonic() + RELEASED_WITHIN_S
    while time.monotonic() < until_s:
        with suppress(BlockingIOError, PermissionError):
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        time.sleep(POLL_S)
    raise Unavailable(
        f"{home.root} is held by a process that this one cannot reach, such as one in another container",
        hint=f"start the workers in one container, or {TO_RAY}",
    )


def _prepare(home: Home) -> PlatformRecord:
    """Create and return a new platform's record.

    It is stored without an address for now, so that the next start can clean up after a crash.
    """
    limits = launcher.clear_for_start(home, _log.info)
    keys.before_ray(home, may_restore=False)
    record = PlatformRecord(
        uuid.uuid4().hex,
        f"{EMBEDDED}{os.getpid()}:{birth_of(os.getpid())}",
        str(home.platform / "token"),
        os.getpid(),
        time.time(),
        tempfile.mkdtemp(prefix="aip-", dir=temp_root()),
        versions={"AIP": VERSION},
        limits=limits,
    )
    write_record(home, replace(record, address="", pid=0))
    return record


def _site_of(home: Home, record: PlatformRecord) -> NodePaths:
    sockets = str(sockets_of(record))
    return NodePaths(record.platform_id, str(home.root), sockets, limits=record.in_force, is_embedded=True)


def _open_orchestrator(host: EmbeddedHost, site: NodePaths) -> None:
    from ..root.orchestrator import NAME, Orchestrator  # Imported late: client-only workers never need it.

    host.open(Orchestrator(site, NAME, 0, idle_stop_s=0.0)).result(OPENED_WITHIN_S)


def _close(home: Home, record: PlatformRecord, opened: ExitStack) -> None:
    with opened:
        drain(record, DRAIN_S, _log.warning)
        with locked(home):
            opened.close()


def _clean_up(home: Home, record: PlatformRecord) -> None:
    end(home, record, grace_s=0.0)
    if problem := launcher.clear_after_end(home):
        _log.warning("the last entries of the audit log are not signed: %s", problem)


def drop_inherited(home: Home, record: PlatformRecord) -> None:
    """In a forked child, release the locks and sockets inherited from the process that holds the data directory.

    They would otherwise outlive that process and block its successor.

    The descriptors are redirected to the null device instead of closed, so that the objects which own them cannot later close
    an unrelated file with the same number.
    """
    root = str(home.root.resolve()) + os.sep
    files = psutil.Process().open_files()
    inherited = [file.fd for file in files if file.path.startswith(root) and file.path.endswith("lock")]
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                # If a default socket timeout is set, `socket.socket` below makes the duplicated descriptor non-blocking. The
                # original descriptor shares that mode, so save the mode and restore it.
                was_blocking = os.get_blocking(descriptor)
                with socket.socket(fileno=os.dup(descriptor)) as copy:
                    os.set_blocking(descriptor, was_blocking)
                    if str(copy.getsockname() or copy.getpeername()).startswith(record.temp_dir):
                        inherited.append(descriptor)
    with open(os.devnull, "rb") as null:
        for descriptor in inherited:
            os.dup2(null.fileno(), descriptor, inheritable=False)
