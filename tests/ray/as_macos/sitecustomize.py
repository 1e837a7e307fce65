"""Imitates macOS in each interpreter that has this folder on its PYTHONPATH.

The standard library loses its Linux-only names for all code. AIP's own code also sees `sys.platform` as "darwin" and psutil as it
is there, and cannot open /proc, /sys or /dev/shm, fork, or use the path of a socket beyond 103 bytes. Ray and psutil keep Linux,
since their binaries are built for it.

Each process appends what AIP's code did to `macos.log` in TMPDIR, since that code may catch the error.
"""

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys
import time

HERE = os.path.realpath(__file__)
ROOT = HERE.removesuffix("tests/ray/as_macos/sitecustomize.py")
OWN = (f"{ROOT}aip/", f"{ROOT}actors/")
STANDARD = (os.path.dirname(os.__file__), "<frozen ", __file__)
LOG = os.path.join(os.environ["TMPDIR"], "macos.log")
F_FULLFSYNC = 51
LINUX_ONLY = {
    os: "fdatasync sched_getaffinity sched_setaffinity pidfd_open memfd_create eventfd pipe2 posix_fallocate posix_fadvise"
    " copy_file_range splice getxattr setxattr listxattr getresuid setresuid unshare O_PATH O_TMPFILE O_DIRECT O_NOATIME",
    fcntl: "F_SETPIPE_SZ F_GETPIPE_SZ F_ADD_SEALS",
    resource: "prlimit RLIMIT_MSGQUEUE RLIMIT_NICE RLIMIT_RTPRIO RLIMIT_SIGPENDING",
    select: "epoll",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "SO_PEERCRED SO_PASSCRED SCM_CREDENTIALS TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
}
# `socket` has imported `selectors`, which has chosen epoll by then.
sys.modules["selectors"].DefaultSelector = sys.modules["selectors"].PollSelector
for module, names in LINUX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)


def note(text):
    with open(LOG, "a") as log:
        log.write(f"{text}\n")


def is_aip():
    """Whether the nearest caller outside the standard library is AIP."""
    frame = sys._getframe()
    while frame is not None:
        file = frame.f_code.co_filename
        if "site-packages" in file or not file.startswith(STANDARD):
            return file.startswith(OWN)
        frame = frame.f_back
    return False


def refuse(what, number):
    note(f"refused {what} in {sys.argv[0]}")
    raise OSError(number, os.strerror(number), what)


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir", "os.mkdir") and not isinstance(arguments[0], int | None):
        path = os.fsdecode(arguments[0])
        if f"{path}/".startswith(("/proc/", "/sys/", "/dev/shm/")) and is_aip():
            refuse(path, errno.ENOENT)
    elif event in ("socket.bind", "socket.connect") and isinstance(arguments[1], str | bytes):
        path = os.fsencode(arguments[1])
        if len(path) > 103 or path.startswith(b"\0"):
            refuse(repr(path), errno.ENAMETOOLONG)
    elif event == "os.fork" and is_aip():
        refuse("fork", errno.ENOSYS)


def missing_of_sys(name):
    if name != "platform":
        raise AttributeError(f"module 'sys' has no attribute {name!r}")
    return "darwin" if sys._getframe(1).f_code.co_filename.startswith(OWN) else "linux"


def control(file, command, *rest, real=fcntl.fcntl):
    if command != F_FULLFSYNC:
        return real(file, command, *rest)
    note("full sync")
    return os.fsync(file)


def deny_to_aip(owner, name):
    real = getattr(owner, name)
    setattr(owner, name, lambda *a, **k: refuse(name, errno.EPERM) if is_aip() else real(*a, **k))


import psutil  # noqa: E402 - it looks for `prlimit` when it is imported

deny_to_aip(psutil, "net_connections")
deny_to_aip(psutil.Process, "memory_maps")
deny_to_aip(psutil.Process, "memory_full_info")
fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, control
sys.modules["inotify_simple"] = None
sys.__getattr__ = missing_of_sys
del sys.platform
sys.addaudithook(audit)
note(f"process {os.getpid()}")
