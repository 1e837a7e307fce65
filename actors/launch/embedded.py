"""Starts and ends a platform inside an application's process, as `launcher.py` does on Ray.

The application claims the data directory with a record lock on one of its files. The kernel releases that lock when the
application exits, and a forked child does not keep it. That lock alone says whether the platform is alive. It is taken only under
the launch lock, and after the former platform's record is gone, so a held lock never vouches for a stale record.

The platform's address is added to the record only after the application's plan is deployed. So clients never see a platform
without its agents.
"""

from __future__ import annotations

import logging
import os
import socket
import stat
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import psutil

from aip.base.system import birth_of
from aip.base.system.lasting_disk import CURE, loss_warning
from aip.base.system.private_file import try_lock
from aip.base.system.record_locks import exclusive
from aip.compute.imported_code import ImportedCode
from aip.errors import PlatformUnavailable, Unavailable
from aip.runtime.journal.later_versions import refuse_later_home
from aip.runtime.journal.replicated import use_replicas
from aip.storage.settings import VERSION, Home

from ..clients.orchestrator import OrchestratorClient
from ..ipc.link import VISITOR_FILE
from ..ipc.paths import NodePaths
from ..records.platform import (
    EMBEDDED,
    POLL_S,
    OutOfReach,
    PlatformRecord,
    holder_lock_path,
    is_held,
    locked,
    record_path,
    write_record,
)
from ..records.processes import end
from ..records.running import find, is_running, sockets_of
from . import keys, launcher
from .drain import DRAIN_S, drain
from .embedded_host import TO_RAY, EmbeddedHost
from .ray_head import temp_root

if TYPE_CHECKING:
    from ..database.attachment import Attachment
    from ..database.holder import Holder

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
    attachment: Attachment | None = None,
) -> Iterator[EmbeddedHost | None]:
    """Run the platform for the duration of the block. Yield None if another process holds the data directory.

    Raises `OutOfReach` if this process cannot reach that holder. With an `attachment`, this also takes the lease of its
    database, and yields None if another machine has that.
    """
    refuse_later_home(home)
    if home.is_replicated or home.shared_keys or keys.needs_nodes(home):
        raise Unavailable(
            f"cannot embed the platform: {home.root} has replicas or key shares on other nodes", hint=TO_RAY
        )
    if attachment is None:
        await_reach(home)
    with ExitStack() as opened:
        with locked(home), ExitStack() as starting:
            host = holder = None
            if attachment is not None and not is_running(home):
                holder = starting.enter_context(attachment.holding())
            if holder is not None or (attachment is None and find(home) is None):
                refuse_later_home(home)  # The lease may have brought a later release's files.
                launcher.refuse_cache(home, is_attached=holder is not None)
                limits = launcher.clear_for_start(home, _log.info)
                starting.enter_context(exclusive(holder_lock_path(home)))
                record = _prepare(home, limits)
                starting.callback(_clean_up, home, record)
                host = host_type(_site_of(home, record), code)
                starting.callback(host.close)
                if holder is not None:
                    starting.enter_context(_committing(holder, host, record))
                _open_orchestrator(host, _site_of(home, record))
                deploy(record)
                host.is_deploying = False
                if holder is not None:
                    holder.run(holder.serve(record))
                # The host of `aip.testing` is a subclass, and its data directory is not meant to last.
                elif type(host) is EmbeddedHost and (
                    warning := loss_warning(home.root, allows_temporary=True)
                ):
                    _log.warning("%s: %s", warning, CURE)
                write_record(home, record)
                starting.enter_context(_guarding_files(home, record, host))
                host.let_agents_work()
                opened.callback(_close, home, record, starting.pop_all())
        yield host


def import_platform() -> None:
    """Import the platform's processes now, since that would otherwise be the longest step of a takeover."""
    from ..broker import process as _broker  # noqa: F401
    from ..cell import process as _cell  # noqa: F401
    from ..effects import process as _effects  # noqa: F401
    from ..root import orchestrator  # noqa: F401


def await_reach(home: Home) -> None:
    """Give a holder that cannot be reached some time to end, or to restore its files. It needs the launch lock for both."""
    until_s = time.monotonic() + RELEASED_WITHIN_S
    while is_held(home) and time.monotonic() < until_s:
        with suppress(OutOfReach):
            if find(home) is not None:
                return
        time.sleep(POLL_S)


@contextmanager
def _committing(holder: Holder, host: EmbeddedHost, record: PlatformRecord) -> Iterator[None]:
    """Make the platform's writers wait for the database, and stop them at once if the lease is lost."""

    def stop() -> None:
        _log.warning("this worker stops the platform: %s", holder.lost)
        record_path(record.home).unlink(missing_ok=True)  # Programs then wait for the next holder.
        host.disconnect()

    host.replicas, holder.on_lost = holder.replicas, stop
    try:
        if holder.lost is not None:
            raise holder.lost
        holder.run(holder.open_endpoint(record))
        yield
    finally:
        holder.on_lost = lambda: None


@contextmanager
def _guarding_files(home: Home, record: PlatformRecord, host: EmbeddedHost) -> Iterator[None]:
    """Have the platform reopened if a file by which clients find it is removed, as by a cleaner of the temporary folder."""
    sockets, folder = sockets_of(record), home.platform.stat()
    needed = [sockets / VISITOR_FILE, sockets / f"{OrchestratorClient.process}.s"]
    needed += [record_path(home), holder_lock_path(home)]

    def check() -> None:
        with suppress(OSError):
            lost = [path for path in needed if not path.exists()]
            # A data directory that was itself moved or removed must not be replaced by an empty one.
            if lost and not host.has_failed and os.path.samestat(folder, home.platform.stat()):
                _log.warning("%s was removed, so the platform is opened again", lost[0])
                host.has_failed = True

    temporary = os.open(record.temp_dir, os.O_RDONLY)
    try:
        with suppress(OSError):
            try_lock(temporary)  # systemd's cleaner skips a locked folder (tmpfiles.d(5)).
        host.check_files = check
        yield
    finally:
        os.close(temporary)


def _prepare(home: Home, limits: dict[str, float]) -> PlatformRecord:
    """Create and return a new platform's record.

    It is stored without an address for now, so that the next start can clean up after a crash.
    """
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
    site = NodePaths(record.platform_id, str(home.root), sockets, limits=record.in_force, is_embedded=True)
    return replace(site, has_database=home.has_database)


def _open_orchestrator(host: EmbeddedHost, site: NodePaths) -> None:
    from ..root.orchestrator import NAME, Orchestrator  # Imported late: client-only workers never need it.

    opening, until_s = (
        host.open(Orchestrator(site, NAME, 0, idle_stop_s=0.0)),
        time.monotonic() + OPENED_WITHIN_S,
    )
    while not wait([opening], 0.5).done and time.monotonic() < until_s:
        if host.has_failed:
            raise PlatformUnavailable("the platform was stopped while it was starting")
    opening.result(0.0)


def _close(home: Home, record: PlatformRecord, opened: ExitStack) -> None:
    with opened:
        drain(record, DRAIN_S, _log.warning)
        with locked(home):
            opened.close()


def _clean_up(home: Home, record: PlatformRecord) -> None:
    # The record goes first: with it but without the sockets, the holder would seem to be in another container.
    record_path(home).unlink(missing_ok=True)
    end(home, record, grace_s=0.0)
    use_replicas(None)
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
                    if record.temp_dir in str(copy.getsockname() or copy.getpeername()):
                        inherited.append(descriptor)
    with open(os.devnull, "rb") as null:
        for descriptor in inherited:
            os.dup2(null.fileno(), descriptor, inheritable=False)
