"""The record of a platform: what its home knows of it, and with which versions it was started.

`platform.json` is replaced in one step, and readable for the user only; `running.head_is_alive` tells whether its platform is
running. The kernel holds the lock on a home, and drops it when the process ends.

A copy of a home has the record of the original too, which counts only there: the path of the token tells where it was written.

Ray moves pickled classes between its processes, and so requires equal versions of Ray and Python, to the last digit. A client
speaks over sockets and needs neither, but must have the same AIP.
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

from aip.base.system.private_file import try_lock
from aip.errors import Corrupt, PlatformUnavailable, UsageError
from aip.storage.settings import DEFAULT_LIMITS, VERSION, Home, Limits

MARKER = "AIP_PLATFORM_ID"
EMBEDDED = (
    "embedded:"  # The address of a platform in an application goes on with `PID:BIRTH` of that process.
)
LOOPBACK = "127.0.0.1"
TLS_SETTINGS = ("RAY_USE_TLS", "RAY_TLS_SERVER_CERT", "RAY_TLS_SERVER_KEY", "RAY_TLS_CA_CERT")
LOCK_WAIT_S = 120.0  # Longer than any working start or stop.
POLL_S = 0.02
RESTORING = ".restoring"  # A home has this folder until `aip restore` has ended.
PORT_FILE = "dashboard_agent_listen_port"  # In the session of a Ray node. Its name ends with `_<node id>`.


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
    # Of the joined Ray's head, whose raylet is `pid`. "": the platform started Ray itself.
    host_node_id: str = ""
    versions: dict[str, str] = field(default_factory=dict)  # Of AIP, Ray and Python, when it started.
    tls: dict[str, str] = field(default_factory=dict)  # Ray's `TLS_SETTINGS`, if its gRPC uses TLS.
    limits: dict[str, float] = field(default_factory=dict)  # Limits of aip.yaml when it started.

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
        """The home in which the platform was started, by the path that its processes use."""
        return Home(Path(self.token_path).parent.parent)

    def is_of(self, home: Home) -> bool:
        """Whether the platform was started in this folder, under any of its names."""
        try:
            return self.home.platform.samefile(home.platform)
        except OSError:
            return False

    @property
    def in_force(self) -> Limits:
        """The limits of this platform until it ends, even if aip.yaml has changed."""
        return DEFAULT_LIMITS.but(**self.limits)


@dataclass(frozen=True, slots=True)
class LocalNode:
    """A further Ray node that runs on this machine (`launch/local_nodes.py`). Its `pid` leads a session."""

    number: int
    pid: int
    node_id: str  # Ray's; empty until it is ready.
    folder: str


def nodes_of(platform: PlatformRecord) -> list[LocalNode]:
    """The nodes that have a folder, running or not, in the order of their numbers."""
    found = []
    for path in Path(platform.temp_dir).glob("[0-9]*/pid"):
        with contextlib.suppress(FileNotFoundError, ValueError):  # The node is just starting or ending.
            is_ready = any(path.parent.glob("session_2*/sockets/raylet"))
            port_file = next(path.parent.glob(f"session_2*/{PORT_FILE}_*"), None)
            node_id = port_file.name.rpartition("_")[2] if port_file and is_ready else ""
            found.append(LocalNode(int(path.parent.name), int(path.read_text()), node_id, str(path.parent)))
    return sorted(found, key=lambda node: node.number)


def connect_environment(platform: PlatformRecord) -> dict[str, str]:
    """The environment that a driver needs before `import ray` to connect to this platform."""
    return {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN_PATH": platform.token_path,
        "RAY_USAGE_STATS_ENABLED": "0",
        # Below `uv run`, Ray would otherwise pack the driver's working folder and start each worker through uv. That folder is
        # the platform's temporary one, so the archive would contain itself and fill the disk.
        "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
        # In spite of its name, this makes 127.0.0.1 the address of the node instead of its network address. So no port can be
        # reached from outside, and a laptop can change its network while the platform runs.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0" if platform.node_ip == LOOPBACK else "1",
        **platform.tls,
    }


def driver_environment(home: Home, platform: PlatformRecord) -> dict[str, str]:
    """The whole environment of a child process that connects to this platform's Ray."""
    return {
        **{key: value for key, value in os.environ.items() if not key.startswith("RAY_")},
        **connect_environment(platform),
        "AIP_HOME": str(home.root),
        "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
    }


def record_path(home: Home) -> Path:
    return home.platform / "platform.json"


def holder_lock_path(home: Home) -> Path:
    """This file exists from the time an application embeds the platform until Ray next starts on the home."""
    return home.platform / "holder.lock"


def refuse_implicit_start(home: Home) -> None:
    """Raise `PlatformUnavailable` for the home of an application, which Ray would keep from starting again."""
    if holder_lock_path(home).exists():
        raise PlatformUnavailable(
            f"the application that embeds the platform of {home.root} is not running",
            hint="start the application, or move its work to Ray with `aip up`",
        )


def head_log_path(home: Home) -> Path:
    return home.platform / "head.log"


def read_record(home: Home) -> PlatformRecord | None:
    """The stored record, even if its platform has ended or the home was moved. None in a copy of the home that has it."""
    record = _stored(home)
    if record is None or record.is_of(home):
        return record
    try:
        original = _stored(record.home)
    except (OSError, Corrupt):  # The original is there, and is not ours to judge.
        return None
    return None if original is not None and original.platform_id == record.platform_id else record


def original_of(home: Home) -> Home | None:
    """The home of which this one is a copy, as long as the platform that it ran then has not been ended."""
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
    path = record_path(home)
    draft = path.with_suffix(".new")
    write_private(draft, json.dumps(asdict(record), indent=1).encode())
    draft.replace(path)


def write_private(path: Path, data: bytes) -> None:
    path.unlink(missing_ok=True)  # An existing file would keep its permissions.
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "wb") as file:
        file.write(data)


@contextlib.contextmanager
def locked(home: Home) -> Iterator[None]:
    """Hold the home's launch lock. The kernel releases it when the process ends, even after a crash."""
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
    """Raise `UsageError` if the home may have only a part of a backup."""
    if (home.root / RESTORING).exists():
        raise UsageError(
            f"the restore of a backup into {home.root} has not ended",
            hint="wait for `aip restore`, or repeat it",
        )


VERSIONS_SCRIPT = """
import importlib.metadata, json, platform
print(json.dumps([importlib.metadata.version("ray"), platform.python_version()]))
"""
VERSIONS_TIMEOUT_S = 30.0


def versions_here() -> dict[str, str]:
    # Not at the top: every command imports this module, and few compare versions.
    from importlib.metadata import version

    return {"AIP": VERSION, "Ray": version("ray"), "Python": platform.python_version()}


def versions_of_ray(python: str) -> dict[str, str]:
    """Versions of Ray and Python of another interpreter. Raises `PlatformUnavailable`."""
    try:
        asked = subprocess.run(  # noqa: S603  # the interpreter of the raylet to join, as its user
            [python, "-c", VERSIONS_SCRIPT],
            capture_output=True,
            text=True,
            timeout=VERSIONS_TIMEOUT_S,
            check=True,
        )
        ray, version = json.loads(asked.stdout)
    except (OSError, subprocess.SubprocessError, ValueError) as error:
        raise PlatformUnavailable(f"{python}, which runs Ray, does not say its versions: {error}") from error
    return {"Ray": ray, "Python": version}


def version_difference(theirs: Mapping[str, str], ours: Mapping[str, str]) -> str:
    """The differing versions as text (`it has Ray 2.59.0, here is 2.60.0`). Names that only one side has are ignored."""
    return "; ".join(
        f"it has {name} {version}, here is {ours[name]}"
        for name, version in theirs.items()
        if name in ours and ours[name] != version
    )


def check_client_version(
    record: PlatformRecord, hint: str = "`aip down`, then `aip up`: active runs continue"
) -> None:
    """Raise `PlatformUnavailable` if the platform has another version of AIP than this client."""
    if found := version_difference(record.versions, {"AIP": VERSION}):
        raise PlatformUnavailable(f"the platform was started by another version: {found}", hint=hint)


def check_ray_version(theirs: Mapping[str, str], hint: str) -> None:
    """Raise `PlatformUnavailable` if Ray or Python differ, since Ray refuses such processes."""
    if found := version_difference(theirs, versions_here()):
        raise PlatformUnavailable(f"this Ray is not the one installed here: {found}", hint=hint)


def autoscaler_file(platform: PlatformRecord) -> str:
    """The autoscaler's configuration, which `local_nodes.py` writes before the head starts."""
    return os.path.join(platform.temp_dir, "autoscaler.json")
