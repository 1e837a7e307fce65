"""Hides the differences between Linux and macOS. Other modules use these functions instead of system-specific calls.

    operation           Linux                               macOS
    sync one file       fsync, fdatasync                    F_FULLFSYNC, since fsync leaves the data in the drive's cache
    sync many files     syncfs (`shared_sync.py`)           one sync per file
    allocate space      fallocate                           writes zeros; cannot reserve space for later appends
    inspect processes   /proc (avoids importing psutil)     psutil
    usable processors   those in the CPU affinity mask      all processors
    socket path limit   107 bytes                           103 bytes
    fork without exec   used for workers and code imports   not used: Apple's frameworks may crash in the child

Some features need the Linux kernel: sandboxes, replicas, attestation, and keys in shared memory. They call `require_linux`, and
`tests/base/test_system.py` lists their modules. This code has never run on a Mac; `tests/ray/as_macos` imitates macOS on Linux.

Sources: fsync(2), fcntl(2), setrlimit(2), clock_gettime(3) and unix(4) of macOS; proc(5) and unix(7) of Linux; psutil 7.2.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ...errors import Unavailable

if TYPE_CHECKING:
    import psutil

SOCKET_PATH_BYTES_MAX = (
    107 if sys.platform == "linux" else 103
)  # The longest path of a Unix socket: the size of `sun_path` without its terminating zero.
# A clock that keeps running during suspend. On macOS CLOCK_MONOTONIC does so, although `time.monotonic` does not.
BOOT_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - only Linux has it; its users check what they find there
MACOS_EPHEMERAL_PORT_MIN = 49_152  # The default of net.inet.ip.portrange.first.
MACOS_OPEN_MAX = 10_240  # An open-file limit that macOS accepts even where it refuses a higher one.
NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_KEEP_SIZE = 1  # FALLOC_FL_KEEP_SIZE of fallocate(2).
_NO_FULL_SYNC = frozenset({errno.ENOTSUP, errno.ENOTTY, errno.EINVAL})  # Errors that mean "not supported".
KEYRING_SERVICE = "aip"


def is_linux() -> bool:
    return sys.platform == "linux"


def require_linux(feature: str, hint: str, error: type[Unavailable] = Unavailable) -> None:
    """Raise `error` unless this system is Linux. `hint` names an alternative that works on other systems."""
    if not is_linux():
        system = "macOS" if sys.platform == "darwin" else sys.platform
        raise error(
            f"{feature} cannot be used on {system}, only on Linux",
            hint=f"{hint}; or run AIP on Linux, such as in a virtual machine",
        )


# Files


def sync_file(descriptor: int) -> None:
    """Sync a file or folder to disk, so that it survives a power cut."""
    if sys.platform == "darwin":
        import fcntl

        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                # Falling back to fsync after a failed write would report success although data was lost.
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Sync a file's content and size to disk, but not necessarily its timestamps."""
    if sys.platform == "linux":
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def allocate(descriptor: int, size_bytes: int) -> None:
    """Extend a file to at least this size and allocate its disk blocks, keeping its content.

    Memory-mapped files need this: on a full disk, touching a page without a block kills the process with SIGBUS.
    """
    status = os.fstat(descriptor)
    if status.st_size >= size_bytes and status.st_blocks:
        return
    if sys.platform == "linux":
        try:
            os.posix_fallocate(descriptor, 0, size_bytes)
            return
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise
    if status.st_size < size_bytes:
        import fcntl

        # Use append mode, since another process may have extended the file and written to it in the meantime.
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_APPEND)
        try:
            while (left_bytes := size_bytes - os.fstat(descriptor).st_size) > 0:
                os.write(descriptor, bytes(left_bytes))
        finally:
            fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)


def shared_words(path: Path, size_bytes: int = mmap.PAGESIZE) -> memoryview:
    """Map a private file, created if missing, as 64-bit words that processes share. Writing a word is atomic."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        allocate(descriptor, size_bytes)
        return memoryview(mmap.mmap(descriptor, size_bytes)).cast("Q")
    finally:
        os.close(descriptor)


def allocate_ahead(descriptor: int, size_bytes: int) -> bool:
    """Reserve blocks beyond the end of a file, so that appends succeed on a full disk. Return whether that worked."""
    if not is_linux():
        return False
    import ctypes

    end = ctypes.c_int64(os.fstat(descriptor).st_size)
    return bool(ctypes.CDLL(None).fallocate(descriptor, _KEEP_SIZE, end, ctypes.c_int64(size_bytes)) == 0)


def other_spelling(path: Path) -> str:
    """Return a file's real name if `path` spells it in a different case, as a case-insensitive disk allows; otherwise ""."""
    swapped = path.name.swapcase()
    if swapped == path.name or not os.path.lexists(path.with_name(swapped)) or not os.path.lexists(path):
        return ""
    names = os.listdir(path.parent)
    if path.name in names:
        return ""
    return next((name for name in names if name.lower() == path.name.lower()), "")


# This machine and this process


def user_name() -> str:
    """Return the name of this process's account, or its number if it has no name, as in many containers."""
    import getpass

    try:
        return getpass.getuser()
    except KeyError, OSError:
        return str(os.getuid())


def usable_cpus() -> int:
    """Return the number of processors that this process may run on."""
    if sys.platform == "linux":
        return len(os.sched_getaffinity(0))
    else:
        return os.cpu_count() or 1


def idle_cpu_s() -> float | None:
    """Return the total idle time of the usable processors since boot (proc_stat(5)), or None if it is unknown."""
    if sys.platform == "linux":
        usable = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        with contextlib.suppress(OSError):
            rows = (line.split() for line in Path("/proc/stat").read_text().splitlines())
            ticks = sum(int(row[4]) + int(row[5]) for row in rows if row and row[0] in usable)  # idle, iowait
            return ticks / os.sysconf("SC_CLK_TCK") or None  # Some sandboxes show only zeros.
    return None


def ephemeral_port_min() -> int:
    """Return the lowest ephemeral port that the kernel assigns."""
    if is_linux():
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    return MACOS_EPHEMERAL_PORT_MIN


def inotify_watches_max() -> int:
    """Return the number of folders that one user may watch with inotify. Linux only."""
    return int(Path("/proc/sys/fs/inotify/max_user_watches").read_text())


def runnable_s() -> float:
    """Return this thread's CPU time plus, on Linux, the time that it has waited for a processor."""
    if not is_linux():
        return time.thread_time()
    try:
        return time.thread_time() + int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9
    except OSError:
        return time.thread_time()


def raise_open_files(wanted: int) -> None:
    """Raise the limit of open files of this process and its later children, as far as the system allows."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except ValueError:  # macOS reports an infinite hard limit, but enforces a finite one.
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(wanted, MACOS_OPEN_MAX)), hard))


# Other processes. These functions also accept a process that has exited, is a zombie, or belongs to another user.


def process_errors() -> tuple[type[Exception], ...]:
    """Return the errors that psutil raises for an unreadable process. Version 7.2.2 can raise `SystemError` on macOS."""
    import psutil

    return psutil.Error, OSError, SystemError


def has_argument(pid: int, argument: str) -> bool:
    if is_linux():
        return os.fsencode(argument) in _strings(pid, "cmdline")
    import psutil

    with contextlib.suppress(*process_errors()):
        return argument in psutil.Process(pid).cmdline()
    return False


def has_variable(pid: int, name: str, value: str) -> bool:
    """Return whether a process was started with this environment variable and value."""
    if is_linux():
        return os.fsencode(f"{name}={value}") in _strings(pid, "environ")
    import psutil

    with contextlib.suppress(*process_errors()):
        return psutil.Process(pid).environ().get(name) == value
    return False


def _strings(pid: int, name: str) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes().split(b"\0")
    except OSError:
        return []


class Activity(NamedTuple):
    """The state of a thread, and the processor time that it has used."""

    is_stopped: bool  # The thread was stopped by a signal or a debugger.
    is_runnable: bool  # The thread is running or waiting for a processor. Only Linux reports this.
    cpu_s: float


def activity_of(pid: int, thread: int = 0) -> Activity | None:
    """Return the activity of the thread with this native id, or of the whole process if no thread is given.

    On macOS it is always that of the process. Return None if the process has exited.
    """
    if is_linux():
        if not (fields := (thread and _stat(f"{pid}/task/{thread}")) or _stat(str(pid))):
            return None
        cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        return Activity(fields[0] in b"Tt", fields[0] == b"R", cpu_s)
    import psutil

    with contextlib.suppress(*process_errors()):
        process = psutil.Process(pid)
        return Activity(process.status() == psutil.STATUS_STOPPED, False, sum(process.cpu_times()[:2]))
    return None


def is_traced(pid: int) -> bool:
    """Return whether a debugger such as gdb or lldb is attached to a process. Raises `OSError` if that is not known."""
    if is_linux():
        return b"\nTracerPid:\t0\n" not in Path(f"/proc/{pid}/status").read_bytes()
    import subprocess

    shown = subprocess.run(["/bin/ps", "-o", "stat=", "-p", str(pid)], capture_output=True, check=False)  # noqa: S603
    return b"X" in shown.stdout


def has_own_processes_in_view() -> bool:
    """Return whether /proc numbers the processes as this process's signals do. It may belong to another PID namespace."""
    return not is_linux() or os.readlink("/proc/self") == str(os.getpid())


def boot_id() -> str:
    """Return a text that differs between machines, and after each restart of a machine."""
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    import psutil

    return str(psutil.boot_time())


def birth_of(pid: int) -> int | None:
    """Return a process's start time, which distinguishes it from later processes with its pid. None if it has exited."""
    if is_linux():
        fields = _stat(str(pid))
        return int(fields[19]) if fields and fields[0] not in b"ZX" else None
    import psutil

    with contextlib.suppress(*process_errors()):
        process = psutil.Process(pid)
        # `create_time` moves when the clock is corrected, as after a sleep. psutil's own identity has the unadjusted time.
        started_s = vars(process)["_ident"][1] or process.create_time()
        return None if process.status() == psutil.STATUS_ZOMBIE else int(started_s * 1_000)
    return None


def seen_through(pid: int, folder: str) -> str:
    """Return a path to a folder that only the mounts of process `pid` show, such as in its private /tmp; else `folder`."""
    path = f"/proc/{pid}/root{folder}"
    return path if folder and is_linux() and os.path.isdir(path) else folder


def _stat(folder: str) -> list[bytes]:
    """Return the fields of `/proc/…/stat` that follow the process name, which may contain any character."""
    try:
        return Path(f"/proc/{folder}/stat").read_bytes().rpartition(b")")[2].split()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return []


def all_processes() -> list[psutil.Process]:
    """Return all processes except the kernel, which macOS lists as pid 0. In system calls, pid 0 means the caller."""
    import psutil

    return [process for process in psutil.process_iter() if process.pid]


def resident_bytes(pid: int | None = None) -> int:
    """Return the resident memory of a process, by default this one; 0 if the process has exited."""
    if is_linux():
        try:
            with open(f"/proc/{'self' if pid is None else pid}/statm", "rb") as statm:
                return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        except FileNotFoundError, ProcessLookupError:
            return 0
    import psutil

    with contextlib.suppress(psutil.Error):
        return int(psutil.Process(pid).memory_info().rss)
    return 0


def release_free_memory() -> None:
    """Make the C library return freed memory to the operating system, instead of keeping it for reuse."""
    import ctypes

    with contextlib.suppress(AttributeError, OSError):  # Only glibc has `malloc_trim`.
        ctypes.CDLL(None).malloc_trim(0)


def proportional_bytes(process: psutil.Process) -> int | None:
    """Return a process's proportional set size (PSS), or None if it is unavailable. Only Linux reports it."""
    if sys.platform == "linux":
        with contextlib.suppress(*process_errors()):
            return int(process.memory_full_info().pss)
    return None


def shared_memory_files(process: psutil.Process) -> set[str]:
    """Return the files in `SHARED_MEMORY` that a process has mapped and that have not been deleted."""
    if sys.platform == "linux":
        with contextlib.suppress(*process_errors()):
            paths = {area.path for area in process.memory_maps() if area.path.startswith(f"{SHARED_MEMORY}/")}
            return {path for path in paths if not path.endswith(" (deleted)")}
    return set()


def open_files_max(pid: int) -> int | None:
    """Return the open-file limit of a process. Only Linux reports it."""
    if sys.platform == "linux":
        import psutil

        with contextlib.suppress(psutil.Error):
            return int(psutil.Process(pid).rlimit(psutil.RLIMIT_NOFILE)[0])
    return None


def tcp_listeners(port: int) -> Iterator[tuple[str, int | None]]:
    """Yield the address and pid of each listener on a port.

    For another user's listener, Linux omits the pid, and macOS omits the whole entry.
    """
    import psutil

    if is_linux():
        sockets = [(conn.status, conn.laddr, conn.pid) for conn in psutil.net_connections("tcp")]
    else:  # On macOS only root may list all connections, so ask each process.
        sockets = []
        for process in all_processes():
            with contextlib.suppress(*process_errors()):
                sockets += [(conn.status, conn.laddr, process.pid) for conn in process.net_connections("tcp")]
    for status, address, pid in sockets:
        if status == psutil.CONN_LISTEN and address and address.port == port:
            yield address.ip, pid


def keyring_note() -> str:
    """Return a remark for the hint of a secret that was not found, or "" if the keyring was searched."""
    from .extras import install_command, lacks

    return f"; the keyring is searched only after {install_command('keys')}" if lacks("keys") else ""


def from_keyring(name: str) -> str:
    """Return a secret from the system's keyring, or "" if it is unavailable."""
    from .extras import lacks

    if lacks("keys"):
        return ""  # The caller's error says that the keyring was not searched.
    import keyring
    import keyring.errors

    try:
        return keyring.get_password(KEYRING_SERVICE, name) or ""
    except keyring.errors.KeyringError:
        return ""  # The keyring is missing or locked. The caller reports the secret as not found.
