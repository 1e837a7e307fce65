"""Builds the file system that a command sees, and confines the command. `../confinement.py` explains each step.

    /workspace, /tmp         writable parts of the workspace's in-memory folder; only these are stored
    /attachments, /skills    read-only parts of that folder
    /usr, Python, packages   the host's directories, read-only and under the same paths
    /dev                     devices without state, and an empty /dev/shm
    /proc                    the command's own processes; empty if a container hides parts of the host's /proc

A command inherits none of the platform's environment variables.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from .. import confinement, kernel
from ..confinement import HOST, PACKAGE, QUIET, TMP, interpreter_view, outermost
from ..host_features import HostFeature
from .wire import READ_ONLY, WRITABLE, Open, Run

WORKSPACE = "/workspace"
SHARED, SHARED_BYTES, SHARED_FILES_MAX = "/dev/shm", 64 * 2**20, 4_096  # noqa: S108 - a private one
OPEN_FILES_MAX = 1_024
# The kernel allows this many processes beyond a command's limit, so that the supervising process can detect and report an
# excess.
SPARE_PROCESSES = 8
_PYTHON = "/.bin"  # This folder provides `python` and `python3` if there is no virtual environment.
_FOLDER = "/.folder"
# Expose only parts of /usr and /etc, because applications and their secrets are installed there too.
_OF_THE_SYSTEM = (
    *("/bin", "/sbin", "/usr/bin", "/usr/sbin", "/usr/libexec", "/usr/share", "/usr/include"),
    *(
        "/usr/local/bin",
        "/usr/local/lib",
        "/usr/local/share",
        "/etc/alternatives",
        "/etc/fonts",
        "/etc/mime.types",
    ),
)
_IS_VIRTUAL = sys.prefix != sys.base_prefix


def view_and_environment() -> tuple[list[str], dict[str, str]]:
    """Return the host directories that a command may read, and the command's environment variables."""
    view, imports = interpreter_view()
    programs = os.path.dirname(sys.executable)
    python: tuple[str, ...] = (sys.executable, os.path.realpath(sys.executable), f"{sys.base_prefix}/bin")
    python += (programs, f"{sys.prefix}/pyvenv.cfg") if _IS_VIRTUAL else ()
    # Put the packages of `pip install --user` on PYTHONPATH, or Python would not find them.
    users = [path for path in imports if path.endswith("-packages") and not path.startswith(sys.prefix)]
    environment = {
        "PATH": f"{programs if _IS_VIRTUAL else _PYTHON}:/usr/local/bin:/usr/bin:/bin",
        **({"PYTHONPATH": ":".join(users)} if users else {}),
        "HOME": TMP,
        "USER": "agent",
        "LANG": "C.UTF-8",
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTHONUNBUFFERED": "1",  # Unbuffered, so that a killed command's output is not lost.
        "MPLBACKEND": "Agg",
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
    }
    wanted = (*(path for path in view if path != str(PACKAGE)), *python, *_OF_THE_SYSTEM)
    return outermost(filter(os.path.exists, wanted)), environment


def build(spec: Open) -> set[bytes]:
    """Build the root file system for commands, and change into the tmpfs folder that holds the workspace's files.

    That folder has no path in the new root. Only its subfolders do, such as /workspace. Mounted host directories may hide some
    paths in the folder. Return those hidden paths.
    """
    launch = spec.launch
    confinement.begin_root()
    os.mkdir(_FOLDER)
    options = f"size={spec.size_bytes},nr_inodes={spec.entries_max},mode=0700"
    # Mount with strictatime, because `folder.py` uses access times to detect writes through `mmap`.
    kernel.mount("aip", _FOLDER, "tmpfs", QUIET | kernel.MS_STRICTATIME, options)
    for name in map(os.fsdecode, (*WRITABLE, *READ_ONLY)):
        os.mkdir(f"{_FOLDER}/{name}")
        os.chown(f"{_FOLDER}/{name}", launch.uid, launch.uid)
        confinement.bind(f"{_FOLDER}/{name}", f"/{name}")
        if name.encode() in READ_ONLY:
            kernel.seal(f"/{name}")
    covered = _show_host(launch.view)
    _devices(launch.uid)
    os.mkdir("/proc")
    with contextlib.suppress(PermissionError):
        kernel.mount("proc", "/proc", "proc", QUIET | kernel.MS_NOEXEC, "subset=pid,hidepid=2")
    os.makedirs("/etc", exist_ok=True)
    Path("/etc/passwd").write_text(f"agent:x:{launch.uid}:{launch.uid}::{TMP}:/bin/sh\n")
    Path("/etc/group").write_text(f"agent:x:{launch.uid}:\n")
    os.mkdir(_PYTHON)
    for name in ("python", "python3"):
        os.symlink(sys.executable, f"{_PYTHON}/{name}")
    os.chdir(_FOLDER)
    kernel.unmount(_FOLDER)
    os.rmdir(_FOLDER)
    confinement.end_root()
    return covered


def _show_host(view: Sequence[str]) -> set[bytes]:
    """Mount the host directories in `view` read-only. Return the workspace paths that are now hidden under a mount.

    A host directory may lie under /tmp or /workspace, which belong to the workspace. Its mount point is then created on a
    separate tmpfs. Otherwise the mount point would be stored with the workspace's files.
    """
    real = [os.path.realpath(HOST + path).removeprefix(HOST) for path in view]
    parts = (Path(path).parts[1:3] for path in (*view, *real))
    covered = {"/".join(top) for top in parts if top[0].encode() in (*WRITABLE, *READ_ONLY)}
    for path in covered:
        os.mkdir(f"{_FOLDER}/{path}")
        kernel.mount("aip", f"/{path}", "tmpfs", QUIET, "size=1m,mode=0755")
    shown: list[str] = []
    for path in view:
        confinement.show(path, shown)
    for path in covered:
        kernel.seal(f"/{path}")
    return set(map(os.fsencode, covered))


def _devices(uid: int) -> None:
    for device in confinement.DEVICES:
        confinement.bind(HOST + device, device)
    os.symlink("/proc/self/fd", "/dev/fd")
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.symlink(f"/proc/self/fd/{number}", f"/dev/{name}")
    os.mkdir(SHARED)
    _mount_shared(uid)


def _mount_shared(uid: int) -> None:
    options = f"size={SHARED_BYTES},nr_inodes={SHARED_FILES_MAX},uid={uid},gid={uid}"
    kernel.mount("aip", SHARED, "tmpfs", QUIET, options)


def clear(uid: int) -> None:
    """Clean up after a command: empty /dev/shm, and reset the permissions of /workspace, /tmp and /dev/shm."""
    if os.listdir(SHARED):
        kernel.unmount(SHARED)
        _mount_shared(uid)
    for top in (*WRITABLE, SHARED):
        os.chmod(top, 0o755)  # noqa: S103


def confine(spec: Open, run: Run, calls: bytes) -> None:
    """Confine the process that is about to become the shell. `calls` is its seccomp filter."""
    launch = spec.launch
    os.setsid()
    os.chdir(WORKSPACE)
    # Python ignores these signals, and programs would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    confinement.identity(launch)
    kernel.no_new_privs()
    confinement.set_limits(
        {
            # This limit applies to each process, so that a large allocation fails at once.
            resource.RLIMIT_DATA: run.memory_bytes,
            resource.RLIMIT_NPROC: run.processes_max + SPARE_PROCESSES,
            resource.RLIMIT_NOFILE: OPEN_FILES_MAX,
        }
    )
    if (
        HostFeature.LANDLOCK in launch.features and launch.landlock_abi > 1
    ):  # Skip Landlock at ABI 1, which would forbid moving files between folders.
        writable = (WORKSPACE, TMP, SHARED)
        confinement.restrict(launch.landlock_abi, ["/"], confinement.DEVICES, writable, runs_programs=True)
    kernel.filter_calls(calls)
