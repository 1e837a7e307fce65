"""The steps that confine a sandboxed process, in order. If a step fails, the process exits.

    step         process    effect                                                          feature
    enter        launcher   creates the namespaces and maps the user ids                    user, pids, network, ipc, names
    root         agent      switches to a private read-only root, and removes the old root  mounts
    identity     agent      takes a transient uid; drops groups and capabilities for good   user
    tied         agent      makes the process die with the launcher (`launcher.py`)
    privileges   agent      forbids gaining new privileges                                  no_new_privs
    limits       agent      limits memory, time, files and threads                          limits
    files        agent      restricts file access with Landlock                             landlock
    calls        agent      filters system calls, including most that earlier steps used    seccomp

There is no best effort: a `LaunchSpec` names the features, and either each is enforced or the process exits with the name of
the failed step. The agent's process never gets /proc, /sys, a program to run, or any descriptor except its socket and its
output.

**Landlock** is a second barrier for files, independent of mounts. The kernel's Landlock ABI version decides what it covers:

    ABI   restriction added by this version
    1     no access to files outside the given paths
    2     control over moving files between folders
    3     control over truncating files
    4     no TCP bind or connect
    5     control over ioctl on devices
    6     no abstract sockets or signals to processes outside the sandbox

`mounts`, `network` and `pids` cover what an older ABI lacks. Source: Linux `Documentation/userspace-api/landlock.rst`.
"""

from __future__ import annotations

import os
import resource
import shutil
import stat
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import msgspec

from ..large_files import LARGE_BYTES
from . import kernel, seccomp
from .host_features import TRANSIENT, HostFeature
from .limits import SandboxLimits

CODE = "/code"  # The mount point of the agent's code. The agent never sees the host's path.
TMP = "/tmp"  # noqa: S108 - a private one, made for this process alone
DATA, SCRATCH = f"{TMP}/.data", f"{TMP}/.scratch"  # The data and scratch folders of a replay.
PACKAGE = Path(__file__).parents[2]  # The folder of the `aip` package.
_STAGE = "/tmp"  # noqa: S108 - any folder that every Linux has: the new root is built over it, in a mount namespace of our own
HOST = "/.host"
QUIET = kernel.MS_NOSUID | kernel.MS_NODEV
_ROOT_BYTES = 2**20  # The root holds only folders and links; everything else is mounted on them.
DEVICES = ("/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom")
_NAMESPACES = {
    HostFeature.MOUNTS: kernel.CLONE_NEWNS,
    HostFeature.PIDS: kernel.CLONE_NEWPID,
    HostFeature.NETWORK: kernel.CLONE_NEWNET,
    HostFeature.IPC: kernel.CLONE_NEWIPC,
    HostFeature.NAMES: kernel.CLONE_NEWUTS,
}
_LINKS_MAX = 40  # The kernel's own limit. A longer chain of links is a cycle.


class Playback(msgspec.Struct, frozen=True):
    """The extra settings for a sandbox that replays trusted code (`playback.py`)."""

    environment: dict[str, str]
    data_root: str  # The host folder that is copied to DATA, or "" for none.


class LaunchSpec(msgspec.Struct, frozen=True):
    """The launcher's instructions, which its trusted parent sends as one line of JSON on standard input."""

    features: list[str]  # `HostFeature` values to enforce.
    user: str  # How the agent is isolated: by a temporary uid (TRANSIENT) or a user namespace (NAMESPACE).
    uid: int  # The agent's uid: a temporary uid on the host, or its uid inside its user namespace.
    machine: str
    landlock_abi: int
    socket: int  # The child's end of the socketpair.
    code_root: str  # The host folder with the agent's code, or "" for none.
    view: list[str]  # The host directories that the agent may read.
    imports: list[str]  # The agent's `sys.path`, after CODE.
    limits: SandboxLimits
    playback: Playback | None = None


def interpreter_view() -> tuple[list[str], list[str]]:
    """Return the directories that a sandboxed interpreter may read, and its import path: installed packages and `aip`.

    The rest of `sys.path` is omitted, because those folders may contain anything.
    """
    standard = {sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib")}
    packages = {sysconfig.get_path("purelib"), sysconfig.get_path("platlib")}
    ours = str(PACKAGE.parent)
    dynamic = {str(Path(path) / "lib-dynload") for path in standard}
    named = [path for path in sys.path if Path(path).name in ("site-packages", "dist-packages")]
    system = ("/lib", "/lib64", "/usr/lib", "/usr/lib64", "/usr/share/zoneinfo", "/etc/ld.so.cache")
    view = {*standard, *packages, *named, str(Path(sys.base_prefix) / "lib"), str(PACKAGE), *system}
    imports = [*sorted(standard), *sorted(dynamic), *sorted(packages), *named, ours]
    there = [path for path in dict.fromkeys(imports) if Path(path).exists()]
    return outermost(path for path in view if Path(path).exists()), there


def outermost(paths: Iterable[str]) -> list[str]:
    """Return the paths that are not inside another of the paths."""
    roots: list[str] = []
    for path in sorted(paths):
        if not any(path == root or path.startswith(root + "/") for root in roots):
            roots.append(path)
    return roots


# Steps ------------------------------------------------------------------------------------------------------------------


def enter(spec: LaunchSpec) -> None:
    """Enter new namespaces, which apply to the processes forked afterwards."""
    flags = 0
    for feature, flag in _NAMESPACES.items():
        if feature in spec.features:
            flags |= flag
    if spec.user == TRANSIENT:
        kernel.unshare(flags)
        return
    outer_uid, outer_gid = os.geteuid(), os.getegid()
    kernel.unshare(flags | kernel.CLONE_NEWUSER)
    Path("/proc/self/setgroups").write_text("deny")
    Path("/proc/self/uid_map").write_text(f"{spec.uid} {outer_uid} 1")
    Path("/proc/self/gid_map").write_text(f"{spec.uid} {outer_gid} 1")


def root(spec: LaunchSpec) -> None:
    """Switch to a new root that has the readable host directories, the code, stateless devices and an empty /tmp."""
    begin_root()
    limits = spec.limits
    # Mount /tmp first: an interpreter under the host's /tmp is then mounted inside the new /tmp.
    os.mkdir(TMP)
    owner = f"uid={spec.uid},gid={spec.uid},mode=0700"
    size = f"size={limits.tmp_bytes},nr_inodes={limits.tmp_files}"
    kernel.mount("aip", TMP, "tmpfs", QUIET | kernel.MS_NOEXEC, f"{size},{owner}")
    shown: list[str] = []
    for path in spec.view:
        show(path, shown)
    for device in DEVICES:
        bind(HOST + device, device)
    os.mkdir(CODE)
    kernel.mount("aip", CODE, "tmpfs", QUIET, f"size={limits.code_bytes + 2**20},mode=0755")
    if spec.code_root:
        # Copy instead of mounting, since the agent runs as another user who may be unable to read the bundle.
        _copy(HOST + spec.code_root, CODE, mounts_large=True)
    kernel.seal(CODE)
    if spec.playback is not None:
        os.mkdir(SCRATCH)
        if spec.playback.data_root:
            os.mkdir(DATA)
            _copy(HOST + spec.playback.data_root, DATA)
    end_root()


def begin_root() -> None:
    """Switch to an empty root, with the old root mounted at `HOST`."""
    kernel.mount("none", "/", "", kernel.MS_REC | kernel.MS_PRIVATE)
    kernel.mount("aip", _STAGE, "tmpfs", QUIET, f"size={_ROOT_BYTES},mode=0755")
    os.mkdir(_STAGE + HOST)
    kernel.pivot_root(_STAGE, _STAGE + HOST)
    os.chdir("/")


def end_root() -> None:
    """Remove the old root, and make the new one read-only."""
    kernel.unmount(HOST)
    os.rmdir(HOST)
    kernel.mount("none", "/", "", kernel.MS_REMOUNT | kernel.MS_BIND | kernel.MS_RDONLY | QUIET)


def _copy(source: str, target: str, *, mounts_large: bool = False) -> None:
    """Copy files and folders, and make them world-readable. With `mounts_large`, a large file that all may read is mounted.

    Links are skipped, because the host is still mounted and they could point to any file.
    """
    for entry in os.scandir(source):
        place = os.path.join(target, entry.name)
        if entry.is_dir(follow_symlinks=False):
            os.mkdir(place, 0o755)
            _copy(entry.path, place, mounts_large=mounts_large)
        elif mounts_large and _is_large_and_public(entry.stat(follow_symlinks=False)):
            bind(entry.path, place)
        elif entry.is_file(follow_symlinks=False):
            source_fd = os.open(entry.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
            with os.fdopen(source_fd, "rb") as reader, open(place, "xb") as writer:
                shutil.copyfileobj(reader, writer)
                os.fchmod(writer.fileno(), 0o644)


def _is_large_and_public(status: os.stat_result) -> bool:
    return (
        stat.S_ISREG(status.st_mode) and status.st_size >= LARGE_BYTES and bool(status.st_mode & stat.S_IROTH)
    )


def show(path: str, shown: list[str]) -> None:
    """Mount a host directory read-only under its own path, and recreate the symbolic links along that path."""
    real = path
    for _ in range(_LINKS_MAX):
        link = _first_link(real)
        if link is None:
            break
        target = os.readlink(HOST + link)
        if not os.path.lexists(link):
            os.makedirs(os.path.dirname(link), mode=0o755, exist_ok=True)
            os.symlink(target, link)
        real = os.path.normpath(os.path.join(os.path.dirname(link), target) + real[len(link) :])
    if not any(real == root or real.startswith(root + "/") for root in shown):
        bind(HOST + real, real)
        kernel.seal(real)
        shown.append(real)


def _first_link(path: str) -> str | None:
    """Return the shortest prefix of a host path that is a symbolic link, or None."""
    prefix = ""
    for name in path.strip("/").split("/"):
        prefix += "/" + name
        if os.path.islink(HOST + prefix):
            return prefix
    return None


def bind(source: str, target: str) -> None:
    if os.path.isdir(source):
        os.makedirs(target, mode=0o755, exist_ok=True)
    else:
        os.makedirs(os.path.dirname(target), mode=0o755, exist_ok=True)
        os.close(os.open(target, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC, 0o644))
    kernel.mount(source, target, "", kernel.MS_BIND | kernel.MS_REC)


def identity(spec: LaunchSpec) -> None:
    """Drop groups and Linux capabilities, and switch to a uid that owns nothing.

    In a user namespace no switch is needed, because `enter` has already mapped the uid.
    """
    if sys.platform != "linux":
        raise OSError("a process can be confined on Linux only")
    if spec.user == TRANSIENT:
        os.setgroups([])
        os.setresgid(spec.uid, spec.uid, spec.uid)
        kernel.drop_bounding_set()
        os.setresuid(spec.uid, spec.uid, spec.uid)
    else:
        kernel.drop_bounding_set()
    kernel.drop_capabilities()
    kernel.not_dumpable()


def limit(spec: LaunchSpec) -> None:
    limits = spec.limits
    set_limits(
        {
            resource.RLIMIT_AS: limits.memory_bytes,
            # The kernel kills the process at this limit. The parent recognises that case by the CPU time used.
            resource.RLIMIT_CPU: limits.cpu_s,
            resource.RLIMIT_NOFILE: limits.files,
            resource.RLIMIT_NPROC: limits.threads + 1,
            resource.RLIMIT_FSIZE: limits.tmp_bytes,
        }
    )


def set_limits(given: Mapping[int, int]) -> None:
    """Set these resource limits, and the limits that apply to all confined processes."""
    if sys.platform != "linux":
        raise OSError("a process can be confined on Linux only")
    wanted = {
        **given,
        resource.RLIMIT_CORE: 0,
        resource.RLIMIT_MEMLOCK: 0,
        resource.RLIMIT_MSGQUEUE: 0,
        resource.RLIMIT_SIGPENDING: 64,  # Queued signals and timers.
        resource.RLIMIT_NICE: 0,
        resource.RLIMIT_RTPRIO: 0,
    }
    for kind, most in wanted.items():
        hard = resource.getrlimit(kind)[1]
        value = most if hard == resource.RLIM_INFINITY else min(most, hard)
        resource.setrlimit(kind, (value, value))


def files(spec: LaunchSpec) -> None:
    """Restrict files with Landlock."""
    restrict(spec.landlock_abi, _readable(spec), [d for d in DEVICES if os.path.exists(d)], [TMP])


def _readable(spec: LaunchSpec) -> Iterator[str]:
    yield CODE
    yield from (path for path in spec.view if os.path.exists(path))


def calls(spec: LaunchSpec) -> None:
    """Install the filter of system calls."""
    kernel.filter_calls(seccomp.packed(seccomp.compiled(spec.machine, os.getpid())))


# Landlock ---------------------------------------------------------------------------------------------------------------


_EXECUTE, _WRITE_FILE, _READ_FILE, _READ_DIR = 1, 2, 4, 8
_ALL_FILES = {1: 2**13 - 1, 2: 2**14 - 1, 3: 2**15 - 1, 4: 2**15 - 1}
_FILES_FROM_5 = 2**16 - 1
_TCP = 1 | 2  # The Landlock rights to bind and to connect.
_SCOPES = 1 | 2  # The Landlock scopes for abstract Unix sockets and for signals.
# The kernel rejects a rule that grants directory rights on a file.
_FILE_ONLY = _EXECUTE | _WRITE_FILE | _READ_FILE
READ = _READ_FILE | _READ_DIR
USE = READ | _WRITE_FILE  # The rights granted on device files.


def handled(abi: int) -> int:
    """Return the mask of all file system rights that this Landlock ABI can deny."""
    return _ALL_FILES.get(abi, _FILES_FROM_5)


def restrict(
    abi: int,
    readable: Iterable[str],
    usable: Iterable[str],
    writable: Iterable[str],
    *,
    runs_programs: bool = False,
) -> None:
    """Restrict file access with Landlock.

    The process can read the folders in `readable`, and can read and write the files in `usable`. In the folders in `writable`,
    it can do everything except run programs.
    """
    refused = handled(abi) & ~_EXECUTE if runs_programs else handled(abi)
    ruleset = kernel.landlock_ruleset(refused, _TCP, _SCOPES, abi)
    try:
        for paths, rights in ((readable, READ), (usable, USE), (writable, handled(abi) & ~_EXECUTE)):
            for path in paths:
                _allow(ruleset, rights, path)
        kernel.landlock_restrict(ruleset)
    finally:
        os.close(ruleset)


def _allow(ruleset: int, rights: int, path: str) -> None:
    if sys.platform != "linux":
        raise OSError("a process can be confined on Linux only")
    place = os.open(path, os.O_PATH | os.O_CLOEXEC)
    try:
        kernel.landlock_beneath(ruleset, rights if os.path.isdir(path) else rights & _FILE_ONLY, place)
    finally:
        os.close(place)
