"""The platform record: what a data directory stores about its running platform, including the versions that started it.

`platform.json` is replaced atomically, and only the user can read it. `running.find` checks whether its platform is
running. The lock on a data directory is a kernel lock, which is released when the process exits.

A copied data directory contains the original's record, which is valid only for the original. The token path in the record shows
where it was written.

Ray sends pickled classes between its processes, and so requires exactly equal versions of Ray and Python. A client uses sockets
and needs neither to match, but must have the same AIP version.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from aip.base.system.private_file import try_lock, write_private
from aip.base.system.record_locks import is_locked, is_locked_from_other_namespace
from aip.errors import Corrupt, PlatformUnavailable, UsageError
from aip.storage.settings import DATABASE_URL, DEFAULT_LIMITS, VERSION, Home, Limits

MARKER = "AIP_PLATFORM_ID"
EMBEDDED = "embedded:"  # A platform inside an application has the address `embedded:PID:START_TIME`.
HOLDER_RECORD = "holder.json"  # Among a follower's sockets, the record of the platform that it stands in for.
LOOPBACK = "127.0.0.1"
TLS_SETTINGS = ("RAY_USE_TLS", "RAY_TLS_SERVER_CERT", "RAY_TLS_SERVER_KEY", "RAY_TLS_CA_CERT")
LOCK_WAIT_S = (
    # How long to wait for the launch lock. This may expire while another start holds the lock and waits for cloud nodes.
    120.0
)
POLL_S = 0.02
RESTORING = ".restoring"  # This folder exists in the data directory until `aip restore` finishes.
# Ray stores an agent's port in the session folder, in a file with this name followed by `_<node id>`.
PORT_FILE = "dashboard_agent_listen_port"


class OutOfReach(PlatformUnavailable):
    """A platform runs in the data directory, but this process cannot reach it, as from another container."""

    code = "platform.unavailable.out_of_reach"
    default_hint = "run this in the platform's own container; `aip kill` and `aip backup` also work from here"


@dataclass(frozen=True, slots=True)
class PlatformRecord:
    """The record of one platform. `pid` is 0, and the address empty, while it is still starting."""

    platform_id: str
    address: str
    token_path: str
    pid: int
    started_at_s: float
    temp_dir: str
    node_ip: str = LOOPBACK
    dashboard_url: str | None = None
    # The node id of an external Ray's head, whose raylet is `pid`. Empty if the platform started Ray itself.
    host_node_id: str = ""
    versions: dict[str, str] = field(default_factory=dict)  # The AIP, Ray and Python versions at startup.
    tls: dict[str, str] = field(default_factory=dict)  # Ray's `TLS_SETTINGS`, if its gRPC uses TLS.
    limits: dict[str, float] = field(default_factory=dict)  # The limits in aip.yaml at startup.

    @property
    def is_guest(self) -> bool:
        """Whether another program started Ray. The platform then starts and ends its actors only (`launch/external_ray.py`)."""
        return bool(self.host_node_id)

    @property
    def is_embedded(self) -> bool:
        """Whether the platform runs inside the application whose process is `pid` (`launch/embedded.py`)."""
        return self.address.startswith(EMBEDDED)

    @property
    def home(self) -> Home:
        """The data directory in which the platform was started, under the path that its processes use."""
        return Home(Path(self.token_path).parent.parent)

    def is_of(self, home: Home) -> bool:
        """Return whether the platform was started in this data directory, even under another path."""
        try:
            return self.home.platform.samefile(home.platform)
        except OSError:
            return False

    @property
    def in_force(self) -> Limits:
        """The limits that this platform started with. They apply until it stops, even if aip.yaml changes."""
        return DEFAULT_LIMITS.but(**self.limits)


@dataclass(frozen=True, slots=True)
class LocalNode:
    """An additional Ray node on this machine (`launch/local_nodes.py`). Its `pid` is a session leader."""

    number: int
    pid: int
    node_id: str  # Ray's node id, or "" until the node is ready.
    folder: str


def nodes_of(platform: PlatformRecord) -> list[LocalNode]:
    """Return the local nodes that have a folder, running or not, sorted by number."""
    nodes = []
    for path in Path(platform.temp_dir).glob("[0-9]*/pid"):
        with contextlib.suppress(FileNotFoundError, ValueError):  # The node is just starting or ending.
            is_ready = any(path.parent.glob("session_2*/sockets/raylet"))
            port_file = next(path.parent.glob(f"session_2*/{PORT_FILE}_*"), None)
            node_id = port_file.name.rpartition("_")[2] if port_file and is_ready else ""
            nodes.append(LocalNode(int(path.parent.name), int(path.read_text()), node_id, str(path.parent)))
    return sorted(nodes, key=lambda node: node.number)


def connect_environment(platform: PlatformRecord) -> dict[str, str]:
    """Return the environment variables that a driver must set before `import ray` to connect to this platform."""
    return {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": platform.token_path,
        "RAY_USAGE_STATS_ENABLED": "0",
        # Under `uv run`, Ray would otherwise pack the driver's working folder and start each worker through uv. That folder is
        # the platform's temporary folder, so the archive would contain itself and fill the disk.
        "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
        # In spite of its name, this makes 127.0.0.1 the address of the node instead of its network address. So no port can be
        # reached from outside, and a laptop can change its network while the platform runs.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0" if platform.node_ip == LOOPBACK else "1",
        **platform.tls,
    }


def driver_environment(home: Home, platform: PlatformRecord) -> dict[str, str]:
    """Return the complete environment for a child process that connects to this platform's Ray."""
    return {
        **{key: value for key, value in os.environ.items() if not key.startswith("RAY_")},
        **connect_environment(platform),
        "AIP_HOME": str(home.root),
        "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
    }


def record_path(home: Home) -> Path:
    return home.platform / "platform.json"


def holder_lock_path(home: Home) -> Path:
    """Return the path of the file that the holder of an embedded platform locks. Only `record_locks` may open it.

    It exists from when an application embeds the platform until the platform next starts on Ray.
    """
    return home.platform / "holder.lock"


def is_held(home: Home) -> bool:
    """Return whether a live application, in any container, holds the data directory."""
    return is_locked(holder_lock_path(home))


def lease_lock_path(home: Home) -> Path:
    """Return the path of the file that a command locks while it holds the lease of a database, as `aip up` does for Ray."""
    return home.platform / "lease.lock"


def processes_lock_path(home: Home) -> Path:
    """Return the path of the file in which Ray's head and the actors of the control node each lock one byte."""
    return home.platform / "processes.lock"


def refuse_ray_elsewhere(home: Home) -> None:
    """Raise `OutOfReach` if the data directory's platform runs on Ray in another container."""
    if is_locked_from_other_namespace(processes_lock_path(home)):
        raise OutOfReach(f"the platform of {home.root} runs on Ray in another container (PID namespace)")


def out_of_reach(home: Home, record: PlatformRecord | None) -> OutOfReach:
    """Return the error for a data directory whose live holder, described by `record`, cannot be reached."""
    held = f"{home.root} is held by a running application"
    if record is None or not record.is_embedded:
        return OutOfReach(
            f"{held} whose platform is not ready", hint="try again; if this lasts, restart the application"
        )
    if not record.is_of(home):
        return OutOfReach(
            f"{held} that knows it as {record.home.root}",
            hint="give the data directory that path here too, or run this where the application runs",
        )
    return OutOfReach(
        f"{held} whose sockets in {record.temp_dir} are not visible here: it runs in another container, or they were removed",
        hint="run this in the application's container, or give both containers the same TMPDIR on a shared volume",
    )


def refuse_without_database() -> None:
    """Raise `PlatformUnavailable` if the environment names a database, which the caller's start would ignore."""
    if os.environ.get(DATABASE_URL, "").strip():
        raise PlatformUnavailable(
            f"no platform runs, and only `aip up` or `aip.embed` starts one on the database in {DATABASE_URL}",
            hint="start the application, or run `aip up`",
        )


def refuse_implicit_start(home: Home) -> None:
    """Raise `PlatformUnavailable` if an application embeds this platform: starting it on Ray would lock that application out."""
    refuse_without_database()
    refuse_ray_elsewhere(home)
    if is_held(home):
        raise out_of_reach(home, read_record(home))
    if holder_lock_path(home).exists():
        raise PlatformUnavailable(
            f"the application that embeds the platform of {home.root} is not running",
            hint="start the application, or move its work to Ray with `aip up`",
        )


def head_log_path(home: Home) -> Path:
    return home.platform / "head.log"


def read_record(home: Home) -> PlatformRecord | None:
    """Return the stored record, even if its platform has stopped or the folder was moved. In a copied folder, return None."""
    record = _stored(home)
    if record is None or record.is_of(home):
        return record
    try:
        original = _stored(record.home)
    except OSError, Corrupt:  # The original data directory is unreadable. Assume that this one is a copy.
        return None
    return None if original is not None and original.platform_id == record.platform_id else record


def original_of(home: Home) -> Home | None:
    """If `home` was copied from a data directory while that one's platform was running, return the original directory.

    Return None if `home` is no such copy, or if the original's platform has since been stopped.
    """
    record = _stored(home)
    return record.home if record is not None and read_record(home) is None else None


def _stored(home: Home) -> PlatformRecord | None:
    path = record_path(home)
    try:
        return PlatformRecord(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except (ValueError, TypeError) as error:
        raise Corrupt(
            f"{path} is not a platform record: {error}", hint=f"see `aip doctor`, then remove {path}"
        ) from error


def write_record(home: Home, record: PlatformRecord) -> None:
    """Replace the record atomically: a reader sees the old one or the new one."""
    write_private(record_path(home), json.dumps(asdict(record), indent=1), replace=True, sync=False)


@contextlib.contextmanager
def locked(home: Home) -> Iterator[None]:
    """Hold the data directory's launch lock. The kernel releases it when the process exits, even after a crash."""
    home.root.mkdir(parents=True, exist_ok=True)
    home.platform.mkdir(mode=0o700, exist_ok=True)
    home.platform.chmod(0o700)
    deadline_s = time.monotonic() + LOCK_WAIT_S
    with (home.platform / "launch.lock").open("ab") as lock:
        while not try_lock(lock):
            if time.monotonic() > deadline_s:
                hint = f"another `aip up` or `aip down` holds {lock.name}"
                raise PlatformUnavailable("the platform is being started or stopped", hint=hint)
            time.sleep(POLL_S)
        yield


def refuse_half_restored(home: Home) -> None:
    """Raise `UsageError` if a restore into the data directory has not finished."""
    if (home.root / RESTORING).exists():
        raise UsageError(
            f"{home.root} is not usable yet: the restore of a backup into it has not ended",
            hint="wait for `aip restore`, or repeat it if it was interrupted",
        )


VERSIONS_SCRIPT = """
import importlib.metadata, json, platform
print(json.dumps([importlib.metadata.version("ray"), platform.python_version()]))
"""
VERSIONS_TIMEOUT_S = 30.0


def versions_here() -> dict[str, str]:
    # Imported late: every command imports this module, and few compare versions.
    from aip.base.system.extras import version_of

    versions = {"AIP": VERSION, "Ray": version_of("ray"), "Python": platform.python_version()}
    return {name: number for name, number in versions.items() if number}


def versions_of_ray(python: str) -> dict[str, str]:
    """Return the Ray and Python versions of another interpreter. Raises `PlatformUnavailable`."""
    try:
        result = subprocess.run(  # noqa: S603  # the interpreter of the raylet to join, as its user
            [python, "-c", VERSIONS_SCRIPT],
            capture_output=True,
            text=True,
            timeout=VERSIONS_TIMEOUT_S,
            check=True,
        )
        ray, version = json.loads(result.stdout)
    except (OSError, subprocess.SubprocessError, ValueError) as error:
        raise PlatformUnavailable(
            f"{python}, which runs Ray, does not report its versions: {error}"
        ) from error
    return {"Ray": ray, "Python": version}


def version_difference(theirs: Mapping[str, str], ours: Mapping[str, str]) -> str:
    """Describe the versions that differ (`it has Ray 2.59.0, here is 2.60.0`), ignoring names that only one side has."""
    return "; ".join(
        f"it has {name} {version}, here is {ours[name]}"
        for name, version in theirs.items()
        if name in ours and ours[name] != version
    )


def check_client_version(
    record: PlatformRecord, hint: str = "`aip down`, then `aip up`: active runs continue"
) -> None:
    """Raise `PlatformUnavailable`, with `hint`, if the platform in `record` runs a different AIP version than this client."""
    if difference := version_difference(record.versions, {"AIP": VERSION}):
        raise PlatformUnavailable(f"the platform was started by another version: {difference}", hint=hint)


def check_ray_version(theirs: Mapping[str, str], hint: str) -> None:
    """Raise `PlatformUnavailable` if Ray or Python differ, since Ray refuses such processes."""
    if difference := version_difference(theirs, versions_here()):
        raise PlatformUnavailable(
            f"version mismatch: this Ray is not the one installed here: {difference}", hint=hint
        )


def autoscaler_file(platform: PlatformRecord) -> str:
    """Return the path of the autoscaler's configuration, which `local_nodes.py` writes before the head starts."""
    return os.path.join(platform.temp_dir, "autoscaler.json")
