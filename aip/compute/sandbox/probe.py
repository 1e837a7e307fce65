"""Detects this machine's sandbox features by trying each in a separate process. This takes about 0.2 s and changes nothing.

The kernel's configuration and the distribution's settings show only what should work. Trying a feature shows whether it does
work, for this user and inside any surrounding container.
"""

from __future__ import annotations

import json
import os
import resource
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from . import confinement, kernel, seccomp
from .confinement import LaunchSpec, interpreter_view
from .host_features import NAMESPACE, TRANSIENT, HostFeature, HostFeatures
from .limits import PROBE_S, SandboxLimits

BOOT = "import sys; sys.path[:] = sys.argv[1:]; from aip.compute.sandbox.probe import main; main()"
# The ranges from which sandboxes get temporary uids. The first is wide, and no account uses it. The second is systemd's range
# for dynamic users. It is the fallback if our user namespace does not map the first.
_UIDS = ((1_900_000_000, 1_916_777_215), (61_184, 65_519))
_INNER_UID = 1_000  # The agent's uid within a user namespace.
_ERROR_BYTES_MAX = 400


def probe() -> HostFeatures:
    """Return this machine's features.

    The features are tried in a child process, since this process may have threads and must keep its namespaces.
    """
    if sys.platform != "linux":
        return HostFeatures(frozenset(), why=dict.fromkeys(HostFeature, "Linux only"))
    _, imports = interpreter_view()
    try:
        done = subprocess.run(  # noqa: S603 - our own interpreter and module
            [sys.executable, "-I", "-S", "-B", "-c", BOOT, *imports],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env={},
            cwd="/",
            timeout=PROBE_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return HostFeatures(
            frozenset(), why=dict.fromkeys(HostFeature, f"the trials did not end within {PROBE_S:g} s")
        )
    if done.returncode:
        tail = done.stderr.decode(errors="replace").strip().splitlines()[-1:]
        return HostFeatures(
            frozenset(), why=dict.fromkeys(HostFeature, f"the trials failed: {' '.join(tail)}")
        )
    return _read(json.loads(done.stdout))


def _read(found: dict[str, object]) -> HostFeatures:
    why = found["why"]
    assert isinstance(why, dict)
    if HostFeature.USER in why and _filtered():
        why[HostFeature.USER] += (
            "; the seccomp profile of this container? See docs/guides/sandbox.md, In a container"
        )
    return HostFeatures(
        has=frozenset(HostFeature) - {HostFeature(name) for name in why},
        user=str(found["user"]),
        uids=_uids(),
        landlock_abi=int(str(found["landlock_abi"])),
        machine=kernel.machine(),
        cgroup=_cgroup(),
        podman=shutil.which("podman") or "",
        why={HostFeature(name): str(text) for name, text in why.items()},
    )


def main() -> None:
    """Try each feature and print the results as JSON. This is the entry point of the child process."""
    uids = _uids()
    user = TRANSIENT if os.geteuid() == 0 and uids[0] else NAMESPACE
    if user == TRANSIENT and _tried(lambda: _user(user)):
        user = NAMESPACE  # Fall back to a user namespace if root cannot change uids, as in some containers.
    failed = {
        feature.value: why
        for feature in HostFeature
        if (why := _tried(lambda feature=feature: _TRIALS[feature](user)))  # type: ignore[misc]
    }
    if failed.get(HostFeature.USER):
        user = ""
    abi = 0 if HostFeature.LANDLOCK in failed else kernel.landlock_abi()
    print(json.dumps({"why": failed, "user": user, "landlock_abi": abi}))


def _tried(trial: Callable[[], object]) -> str:
    """Run `trial` in a forked process, so that its changes are discarded. Return the reason why it failed, or ""."""
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        reason = b""
        try:
            trial()
        except Exception as error:  # noqa: BLE001 - any exception is the answer
            reason = str(error).encode()[:_ERROR_BYTES_MAX] or type(error).__name__.encode()
        finally:
            os.write(write, reason)
            os._exit(0 if not reason else 1)
    os.close(write)
    with os.fdopen(read, "rb") as answer:
        reason = answer.read()
    _, status = os.waitpid(pid, 0)
    return reason.decode(errors="replace") or ("" if status == 0 else f"the trial ended with {status}")


def _spec(user: str, *features: HostFeature) -> LaunchSpec:
    uid = _uids()[0] if user == TRANSIENT else _INNER_UID
    return LaunchSpec(list(features), user, uid, kernel.machine(), 0, -1, "", [], [], SandboxLimits())


def _user(user: str) -> None:
    spec = _spec(user)
    confinement.enter(spec)
    confinement.identity(spec)
    if (os.getuid(), os.getgid()) != (spec.uid, spec.uid):
        raise OSError("switching to the sandbox's user failed: the uid did not change")


def _mounts(user: str) -> None:
    spec = _spec(user, HostFeature.MOUNTS)
    confinement.enter(spec)
    confinement.root(spec)
    if set(os.listdir("/")) != {"code", "dev", "tmp"}:
        raise OSError("the host's root directory is still visible inside the sandbox")


def _entered(feature: HostFeature) -> Callable[[str], None]:
    return lambda user: confinement.enter(_spec(user, feature))


def _pids(user: str) -> None:
    confinement.enter(_spec(user, HostFeature.PIDS))
    pid = os.fork()
    if pid == 0:
        os._exit(0 if os.getpid() == 1 else 1)
    if os.waitpid(pid, 0)[1]:
        raise OSError("the first process in a new pid namespace did not get pid 1")


def _limits(user: str) -> None:
    confinement.limit(_spec(user))
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] > SandboxLimits().files:
        raise OSError("a limit did not take effect")


def _seccomp(user: str) -> None:
    kernel.can_filter()
    kernel.no_new_privs()
    kernel.filter_calls(seccomp.packed(seccomp.compiled(kernel.machine(), os.getpid())))
    try:
        os.setpriority(os.PRIO_PROCESS, 0, 19)
    except PermissionError:
        return
    raise OSError("the seccomp filter did not take effect")


def _landlock(user: str) -> None:
    kernel.no_new_privs()
    confinement.restrict(kernel.landlock_abi(), [], [], [])
    try:
        os.listdir("/")
    except PermissionError:
        return
    raise OSError("the Landlock rules did not take effect")


_TRIALS: dict[HostFeature, Callable[[str], None]] = {
    HostFeature.USER: _user,
    HostFeature.MOUNTS: _mounts,
    HostFeature.PIDS: _pids,
    HostFeature.NETWORK: _entered(HostFeature.NETWORK),
    HostFeature.IPC: _entered(HostFeature.IPC),
    HostFeature.NAMES: _entered(HostFeature.NAMES),
    HostFeature.LIMITS: _limits,
    HostFeature.NO_NEW_PRIVS: lambda _: kernel.no_new_privs(),
    HostFeature.SECCOMP: _seccomp,
    HostFeature.LANDLOCK: _landlock,
}


def _uids() -> tuple[int, int]:
    """Return a range of transient uids that our user namespace maps completely, or (0, 0) if there is none."""
    extents = [tuple(map(int, line.split())) for line in Path("/proc/self/uid_map").read_text().splitlines()]
    for first, last in _UIDS:
        if any(start <= first and last < start + count for start, _, count in extents):
            return first, last
    return 0, 0


def _filtered() -> bool:
    """Return whether this process runs under a seccomp filter, as in most containers."""
    return "\nSeccomp:\t2\n" in Path("/proc/self/status").read_text()


def _cgroup() -> str:
    """Return the folder of our cgroup v2 if it is delegated to us with the `memory` and `pids` controllers, or else ""."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        if line.startswith("0::"):
            folder = Path("/sys/fs/cgroup") / line[3:].strip().lstrip("/")
            controllers = folder / "cgroup.controllers"
            if controllers.is_file() and os.access(folder / "cgroup.subtree_control", os.W_OK):
                return str(folder) if {"memory", "pids"} <= set(controllers.read_text().split()) else ""
    return ""
