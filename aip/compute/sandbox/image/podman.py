"""Builds the podman command for an agent's container, checks for local images, and removes leftover containers.

The command sets every limit and permission explicitly, regardless of `containers.conf`.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from ....base.system import require_linux
from ....errors import Unavailable
from ..confinement import CODE, TMP
from ..limits import IMAGE_CORES, IMAGE_FILES_MAX, IMAGE_PROCESSES_MAX, IMAGE_SHARED_BYTES, SandboxLimits
from ..wire import line

CONTROL_GROUPS = Path("/sys/fs/cgroup")
# Maps each controller to the files that hold its limit in cgroup v2 and v1.
CONTROLLERS = {
    "memory": ("memory.max", "memory.limit_in_bytes"),
    "pids": ("pids.max", "pids.max"),
    "cpu": ("cpu.max", "cpu.cfs_quota_us"),
}
# The time limit of a podman command. The first command on a machine has to create podman's store.
ASK_S = 20.0
REMOVALS_MAX = 2  # If a container's conmon was killed, the first removal only reports that, so try twice.
LABEL = "aip.keeper"  # The value of this container label is the id of the container's monitor.
PRESERVED = 2  # Descriptors 3 and 4: the agent's socket, and the socket on which it reports readiness.
OWN = "/aip/own"  # The mount point of the `aip` package.
PACKAGES = "/aip/packages"  # The mount point of the dependencies of `aip`, built for this machine's Python.
BOOT = f"{OWN}/aip/compute/sandbox/image/entrypoint.py"
# The packages that `aip` imports in a container, including indirect dependencies.
IMPORTED = (
    "annotated_types",
    "msgspec",
    "pydantic",
    "pydantic_core",
    "typing_extensions",
    "typing_inspection",
)
# The variables that podman needs to find its store and the user's control groups. Variables that select a podman configuration
# are omitted, because a configuration may add variables, folders or devices to all of the user's containers.
_KEPT = (
    "PATH",
    "HOME",
    "USER",
    "TMPDIR",
    "XDG_RUNTIME_DIR",
    "XDG_CONFIG_HOME",
    "XDG_DATA_HOME",
    "DBUS_SESSION_BUS_ADDRESS",
    "CONTAINERS_STORAGE_CONF",
)


class ImageUnavailable(Unavailable):
    """The plan's image cannot be used on this machine: podman or the image is missing, its Python is unsuitable, or limits are
    not enforced.
    """

    code = "user.unavailable.image"


# The command ------------------------------------------------------------------------------------------------------------


class ContainerSpec(msgspec.Struct, frozen=True):
    """The monitor's instructions, sent as one line of JSON on its standard input."""

    podman: str
    runtime: str  # The OCI runtime, or "" to let podman choose.
    environment: dict[str, str]  # The environment of podman itself, not of the container.
    image: str
    uid: int
    socket: int  # The child's end of the socketpair.
    code_root: str  # The host folder with the agent's code, or "" for none.
    packages: dict[str, str]  # The packages that `aip` imports: name below PACKAGES -> path on the host.
    own: str  # The path of the package `aip`.
    python: str  # The ABI tag of the Python that the packages are built for.
    limits: SandboxLimits


def run_command(
    spec: ContainerSpec, monitor: str, pause: int, profile: str, files_hard_max: int
) -> list[str]:
    """Return the `podman run` command for an agent's container.

    `monitor` identifies the supervising process, `pause` is the host pid of the container's PID 1, and `profile` is the path of
    the seccomp profile.
    """
    limits = spec.limits
    files = min(IMAGE_FILES_MAX, files_hard_max)
    mounts = {f"{OWN}/aip": spec.own} | {f"{PACKAGES}/{name}": at for name, at in spec.packages.items()}
    if spec.code_root:
        mounts[CODE] = spec.code_root
    return [
        spec.podman,
        "--events-backend=none",
        *([f"--runtime={spec.runtime}"] if spec.runtime else []),
        "run",
        "--rm",
        "--pull=never",
        f"--label={LABEL}={monitor}",
        # User, permissions, and namespaces.
        f"--user={spec.uid}:{spec.uid}",
        "--cap-drop=all",
        "--security-opt=no-new-privileges",
        f"--security-opt=seccomp={profile}",
        f"--pid=ns:/proc/{pause}/ns/pid",
        "--network=none",
        "--no-hosts",
        "--ipc=private",
        "--uts=private",
        "--hostname=agent",
        "--cgroupns=private",
        # The file system is read-only, except for /tmp and /dev/shm.
        "--read-only",
        "--read-only-tmpfs=false",  # Otherwise /run and /var/tmp are writable without a size limit.
        "--image-volume=ignore",  # Otherwise an image's VOLUME is an unlimited folder on the host's disk.
        f"--tmpfs={TMP}:rw,noexec,nosuid,nodev,size={limits.tmp_bytes},mode=1777,notmpcopyup",
        f"--shm-size={IMAGE_SHARED_BYTES}",
        *(f"--volume={source}:{target}:ro,nosuid,nodev" for target, source in sorted(mounts.items())),
        f"--workdir={TMP}",
        "--http-proxy=false",  # Otherwise the container gets the host's proxy URL, including its password.
        f"--env=HOME={TMP}",
        f"--env=TMPDIR={TMP}",
        # Limit memory, processes, CPU and open files.
        f"--memory={limits.memory_bytes}",
        # This limits memory plus swap, so the same value disables swap.
        f"--memory-swap={limits.memory_bytes}",
        f"--pids-limit={IMAGE_PROCESSES_MAX}",
        f"--cpus={IMAGE_CORES}",
        f"--ulimit=nofile={files}:{files}",
        f"--ulimit=nproc={IMAGE_PROCESSES_MAX}:{IMAGE_PROCESSES_MAX}",
        f"--ulimit=cpu={limits.cpu_s}:{limits.cpu_s}",
        "--ulimit=core=0:0",
        # Run only the entry point, without logging, health checks or systemd.
        "--log-driver=none",
        "--no-healthcheck",
        "--systemd=false",
        "--sdnotify=ignore",
        f"--preserve-fds={PRESERVED}",
        "--entrypoint=python3",
        spec.image,
        "-I",
        "-B",
        BOOT,
        spec.python,
    ]


# Images and leftovers ---------------------------------------------------------------------------------------------------


def environment(ours: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the environment variables for podman itself."""
    return {name: ours[name] for name in _KEPT if name in ours} | {"CONTAINERS_CONF": os.devnull}


class Podman(msgspec.Struct, frozen=True):
    version: str
    runtime: str
    uncontrolled: tuple[str, ...] = ()  # The controllers in `CONTROLLERS` for which podman cannot set limits.


def podman_here(podman: str) -> Podman:
    """Return podman's version and runtime. Raises `ImageUnavailable` if podman does not work for this user."""
    result = _asked(podman, "info", "--format=json")
    if result.returncode:
        raise ImageUnavailable(_last_line(result.stderr))
    info = json.loads(result.stdout)
    host = info["host"]
    return Podman(
        version=info["version"]["Version"],
        runtime=runtime_here() or host["ociRuntime"]["name"],
        uncontrolled=tuple(name for name in CONTROLLERS if name not in (host["cgroupControllers"] or ())),
    )


def runtime_here() -> str:
    """Return the OCI runtime for podman to use, or "" to let it choose. With cgroup v1 this is runc, since crun needs v2."""
    unified = (CONTROL_GROUPS / "cgroup.controllers").exists()
    return "runc" if not unified and shutil.which("runc") else ""


def require_image(podman: str, image: str) -> None:
    """Raise `ImageUnavailable` unless podman and the image are on this machine."""
    require_linux(f"image: {image}", "leave image out", ImageUnavailable)
    if not podman:
        raise ImageUnavailable(
            f"image: {image} cannot be used here: podman is not on this machine",
            hint="install podman (on Debian: apt install podman runc), or leave image out",
        )
    result = _asked(podman, "image", "exists", image)
    if result.returncode == 1:
        raise ImageUnavailable(
            f"image: {image} is not on this machine, and AIP never downloads images",
            hint=f"download the image first: podman pull {image}",
        )
    if result.returncode:
        raise ImageUnavailable(
            f"image: {image} cannot be used here: podman failed with: {_last_line(result.stderr)}",
            hint="run `podman info` as the platform's user to diagnose podman, or remove `image` from the plan",
        )


def remove_leftovers(podman: str) -> list[str]:
    """Remove podman's records of containers whose monitor has exited. Their processes have already died with the monitor."""
    listed = _asked(podman, "ps", "--all", f"--filter=label={LABEL}", "--format=json")
    containers: list[dict[str, Any]] = json.loads(listed.stdout or b"[]") if not listed.returncode else []
    left = [str(row["Id"]) for row in containers if not _lives(row["Labels"][LABEL])]
    for _ in range(REMOVALS_MAX if left else 0):
        if not _asked(podman, "rm", "--force", "--time=0", *left).returncode:
            break
    return left


def process_id(pid: int) -> str:
    """Return a unique id for a process, made of its reusable pid and its start time, or "" if there is no such process."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return ""
    return f"{pid}:{stat.rpartition(')')[2].split()[19]}"


def _lives(monitor: str) -> bool:
    return process_id(int(monitor.partition(":")[0])) == monitor


def _last_line(said: bytes) -> str:
    return line(" ".join(said.decode(errors="replace").strip().splitlines()[-1:]))[:500]


def _asked(podman: str, *words: str) -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(  # noqa: S603 - podman, where `probe` found it
            [podman, *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environment(),
            timeout=ASK_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ImageUnavailable(f"podman did not answer `{words[0]}` within {ASK_S:g} s") from None
