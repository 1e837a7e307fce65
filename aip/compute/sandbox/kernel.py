"""Wrappers for the Linux system calls that Python's standard library lacks. Each raises `OSError` on failure."""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import struct

CLONE_NEWNS = 0x0002_0000
CLONE_NEWUTS = 0x0400_0000
CLONE_NEWIPC = 0x0800_0000
CLONE_NEWUSER = 0x1000_0000
CLONE_NEWPID = 0x2000_0000
CLONE_NEWNET = 0x4000_0000

MS_NOSUID, MS_NODEV, MS_NOEXEC, MS_RDONLY = 2, 4, 8, 1
MS_REMOUNT, MS_BIND, MS_REC, MS_PRIVATE, MS_STRICTATIME = 32, 4_096, 16_384, 1 << 18, 1 << 24
MNT_DETACH = 2

_AT_FDCWD = -100
_MFD_CLOEXEC = 1
_AT_RECURSIVE = 0x8000
_PR_SET_PDEATHSIG, _PR_SET_DUMPABLE, _PR_CAPBSET_DROP, _PR_SET_NO_NEW_PRIVS = 1, 4, 24, 38
_PR_SET_CHILD_SUBREAPER, _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL = 36, 47, 4
_CAPABILITIES_MAX = 64  # An upper bound: Linux has 41 capabilities, and returns EINVAL for higher numbers.
_CAPABILITY_VERSION_3 = 0x2008_0522
_SECCOMP_SET_MODE_FILTER, _SECCOMP_GET_ACTION_AVAIL, _SECCOMP_FILTER_FLAG_TSYNC = 1, 2, 1
_LANDLOCK_VERSION, _LANDLOCK_PATH_BENEATH = 1, 1

# The numbers that differ by architecture. The other system calls used here have the same number everywhere.
_NUMBERS = {
    "x86_64": {"seccomp": 317, "pivot_root": 155, "capset": 126, "memfd_create": 319},
    "aarch64": {"seccomp": 277, "pivot_root": 41, "capset": 91, "memfd_create": 279},
}
_PIDFD_OPEN, _MOUNT_SETATTR = 434, 442
_LANDLOCK_CREATE, _LANDLOCK_ADD, _LANDLOCK_RESTRICT = 444, 445, 446

_libc = ctypes.CDLL(None, use_errno=True)
_libc.syscall.restype = ctypes.c_long


def machine() -> str:
    """Return the architecture's name as `seccomp.py` uses it, or "" for a 32-bit process."""
    return platform.machine() if struct.calcsize("P") == 8 else ""


def _check(result: int, what: str) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")
    return result


def _syscall(number: int, what: str, *arguments: int | bytes | None) -> int:
    """Make a system call. Integers are passed as longs, since a variadic call would leave the upper half of a register unset."""
    values = [ctypes.c_long(a) if isinstance(a, int) else ctypes.c_char_p(a) for a in arguments]
    return _check(int(_libc.syscall(ctypes.c_long(number), *values)), what)


def _own(name: str) -> int:
    numbers = _NUMBERS.get(machine())
    if numbers is None:
        raise OSError(f"{name}: the system call's number is not known for {platform.machine()}")
    return numbers[name]


def unshare(flags: int) -> None:
    _check(_libc.unshare(ctypes.c_int(flags)), "unshare")


def mount(source: str, target: str, kind: str, flags: int, data: str = "") -> None:
    arguments = (source.encode(), target.encode(), kind.encode(), ctypes.c_ulong(flags), data.encode())
    _check(_libc.mount(*arguments), f"mount {target}")


def unmount(target: str) -> None:
    _check(_libc.umount2(target.encode(), ctypes.c_int(MNT_DETACH)), f"umount {target}")


def pivot_root(new: str, old: str) -> None:
    _syscall(_own("pivot_root"), "pivot_root", new.encode(), old.encode())


def seal(target: str) -> None:
    """Make a mount and its submounts read-only, nosuid and nodev. This needs Linux 5.12."""
    attributes = struct.pack("=QQQQ", 1 | 2 | 4, 0, 0, 0)
    arguments = (_AT_FDCWD, target.encode(), _AT_RECURSIVE, attributes, len(attributes))
    _syscall(_MOUNT_SETATTR, f"mount_setattr {target}", *arguments)


def _prctl(what: str, *arguments: int) -> None:
    filled = [ctypes.c_ulong(value) for value in (*arguments, 0, 0, 0, 0)[:5]]
    _check(_libc.prctl(*filled), what)


def die_with_parent(signal: int) -> None:
    """Have the kernel send `signal` when the parent dies. Call this after changing credentials, which clears the setting."""
    _prctl("PR_SET_PDEATHSIG", _PR_SET_PDEATHSIG, signal)


def pidfd_open(pid: int) -> int:
    """Open a pidfd for a process. A Python built for old kernels, such as conda-forge's, lacks `os.pidfd_open`."""
    return _syscall(_PIDFD_OPEN, "pidfd_open", pid, 0)


def memfd_create(name: str) -> int:
    """Create an anonymous file that is closed on exec. conda-forge's Python lacks `os.memfd_create` too."""
    return _syscall(_NUMBERS[machine()]["memfd_create"], "memfd_create", name.encode(), _MFD_CLOEXEC)


def adopt_orphans() -> None:
    """Become the parent of descendants whose own parent has ended."""
    _prctl("PR_SET_CHILD_SUBREAPER", _PR_SET_CHILD_SUBREAPER, 1)


def no_new_privs() -> None:
    _prctl("PR_SET_NO_NEW_PRIVS", _PR_SET_NO_NEW_PRIVS, 1)


def not_dumpable() -> None:
    """Keep other processes of the same user from reading this one's memory."""
    _prctl("PR_SET_DUMPABLE", _PR_SET_DUMPABLE, 0)


def drop_bounding_set() -> None:
    """Deny all Linux capabilities to programs run later. Call this before `drop_capabilities`, since it needs a capability."""
    for capability in range(_CAPABILITIES_MAX):
        try:
            _prctl("PR_CAPBSET_DROP", _PR_CAPBSET_DROP, capability)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return  # This kernel has no more capabilities.


def drop_capabilities() -> None:
    _prctl("PR_CAP_AMBIENT", _PR_CAP_AMBIENT, _PR_CAP_AMBIENT_CLEAR_ALL)
    header = struct.pack("=Ii", _CAPABILITY_VERSION_3, 0)
    _syscall(_own("capset"), "capset", header, bytes(24))


def can_filter() -> None:
    """Raise `OSError` if the kernel's seccomp filters cannot kill a process."""
    action = struct.pack("=I", 0x8000_0000)
    _syscall(_own("seccomp"), "seccomp", _SECCOMP_GET_ACTION_AVAIL, 0, action)


def filter_calls(program: bytes, *, all_threads: bool = True) -> None:
    """Install a seccomp filter (`seccomp.packed`) on all threads, or only on this thread and the threads that it starts."""
    buffer = ctypes.create_string_buffer(program, len(program))
    header = struct.pack("=HxxxxxxQ", len(program) // 8, ctypes.addressof(buffer))
    arguments = (_SECCOMP_SET_MODE_FILTER, _SECCOMP_FILTER_FLAG_TSYNC * all_threads, header)
    if thread := _syscall(_own("seccomp"), "seccomp", *arguments):
        raise OSError(f"seccomp: thread {thread} could not take on the filter")


def landlock_abi() -> int:
    """Return the kernel's Landlock ABI version. Raises `OSError` if the kernel lacks Landlock."""
    return _syscall(_LANDLOCK_CREATE, "landlock", None, 0, _LANDLOCK_VERSION)


def landlock_ruleset(files: int, network: int, scopes: int, abi: int) -> int:
    packed = struct.pack("=QQQ", files, network, scopes)
    attributes = packed[: 8 if abi < 4 else 16 if abi < 6 else 24]
    return _syscall(_LANDLOCK_CREATE, "landlock_create_ruleset", attributes, len(attributes), 0)


def landlock_beneath(ruleset: int, rights: int, path: int) -> None:
    rule = struct.pack("=Qi", rights, path)
    _syscall(_LANDLOCK_ADD, "landlock_add_rule", ruleset, _LANDLOCK_PATH_BENEATH, rule, 0)


def landlock_restrict(ruleset: int) -> None:
    _syscall(_LANDLOCK_RESTRICT, "landlock_restrict_self", ruleset, 0)
