"""Runs a platform on a Ray that another program started: `ray up`, KubeRay, an administrator's `ray start --head`.

The platform is a guest there. It starts and stops its own actors, but never starts, stops or configures any part of Ray. It
reads Ray's settings from the head's raylet, which must run on this machine as this user, because AIP_HOME is here and the
actors that use it run as Ray's user.

    subject           how it is determined
    the Ray to use    the raylet with `--head` and the requested `--gcs-address`
    liveness check    the recorded pid must still have the recorded `--node_id`, which is new for each raylet
    the token         looked up in the raylet's environment, then in ours, then in ~/.ray/auth_token, as Ray does
    our processes     the raylet's descendants that hold a socket in our private folder, and their children

The token is copied to the data directory (0600), so that later changes to a shell's environment do not affect the platform. A
Ray without a token runs code for anyone who reaches its port, so the platform refuses to join it.

Sources: `start_raylet` in services.py, authentication_token_setup.py of Ray 2.61.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from aip.base.system import all_processes, process_errors
from aip.base.system.private_file import write_private
from aip.errors import PlatformUnavailable, UsageError
from aip.storage.settings import Home

from ..records.platform import (
    LOOPBACK,
    TLS_SETTINGS,
    PlatformRecord,
    check_ray_version,
    connect_environment,
    versions_here,
    versions_of_ray,
    write_record,
)
from ..records.processes import Stopped, end, owned_processes, signal_all, wait_until_gone
from ..records.running import head_is_alive
from .ray_head import temp_root

AUTO = "auto"
END_TIMEOUT_S = 60.0
AUTH_HINT = "make a token with `ray get-auth-token --generate`, and start Ray without RAY_AUTH_MODE=disabled"


@dataclass(frozen=True, slots=True)
class Raylet:
    """The head node's raylet process, as described by its command line."""

    pid: int
    node_id: str
    node_ip: str
    address: str
    python: str
    environment: Mapping[str, str]


def attach(home: Home, address: str, limits: dict[str, float]) -> PlatformRecord:
    """Join the Ray at this address, whose head is on this machine. No actor is started yet."""
    # Imported late: every command imports this module.
    from aip.governance.kill import settings as signatures

    raylet = find_raylet(address)
    check_ray_version(versions_of_ray(raylet.python), "install AIP in the environment that Ray runs in")
    token_path = home.platform / "token"
    write_private(token_path, token_of(raylet.environment, os.environ), replace=True, sync=False)
    settings = {**os.environ, **raylet.environment}
    platform = PlatformRecord(
        uuid.uuid4().hex,
        raylet.address,
        str(token_path),
        raylet.pid,
        time.time(),
        tempfile.mkdtemp(prefix="aip-", dir=temp_root()),
        raylet.node_ip,
        host_node_id=raylet.node_id,
        versions=versions_here(),
        tls={name: settings[name] for name in TLS_SETTINGS if name in settings},
        limits=limits,
    )
    signatures.mark_as_cluster(home)
    write_record(home, platform)
    return platform


def find_raylet(address: str) -> Raylet:
    """Find the head's raylet. Raises `UsageError` for an invalid address, `PlatformUnavailable` if there is no such head here."""
    if address == AUTO:
        address = os.environ.get("RAY_ADDRESS", AUTO)
    heads = list(_heads())
    if address != AUTO:
        host, _, port = address.rpartition(":")
        if not host or not port.isdigit():
            raise UsageError(
                f"{address!r} is not an address", hint="write it as HOST:PORT, like 127.0.0.1:6379"
            )
        heads = [head for head in heads if _is_at(head, host, port)]
    if len(heads) > 1:
        addresses = ", ".join(head.address for head in heads)
        raise UsageError(f"several Rays run on this machine: {addresses}", hint="name one with --address")
    if heads:
        return heads[0]
    where = "runs on this machine" if address == AUTO else f"at {address} runs on this machine"
    hint = "run this on the machine of Ray's head node, as the user that Ray runs as"
    raise PlatformUnavailable(f"cannot join Ray: no head of a Ray {where}", hint=hint)


def _is_at(head: Raylet, host: str, port: str) -> bool:
    if head.address.rpartition(":")[2] != port:
        return False
    try:
        return socket.gethostbyname(host.strip("[]")) in {head.node_ip, LOOPBACK}
    except OSError:
        return False


def _heads() -> Iterator[Raylet]:
    """Yield the head raylets that this user may inspect."""
    for process in all_processes():
        try:
            if process.name() != "raylet" or "--head" not in (command := process.cmdline()):
                continue
            flags = dict(part.split("=", 1) for part in command if part.startswith("--") and "=" in part)
            yield Raylet(
                process.pid,
                flags["--node_id"],
                flags["--node_ip_address"],
                flags["--gcs-address"],
                flags["--python_worker_command"].split()[0],
                process.environ(),
            )
        except process_errors():
            continue


def token_of(of_ray: Mapping[str, str], of_caller: Mapping[str, str]) -> str:
    """Return Ray's auth token, looked up in the raylet's environment `of_ray`, then in the caller's `of_caller`.

    Raises `PlatformUnavailable` if Ray has no authentication or no token is found.
    """
    if of_ray.get("RAY_AUTH_MODE", "token").lower() != "token":  # Token mode is Ray's default.
        raise PlatformUnavailable(
            "this Ray has no authentication: anybody who reaches its port can use it", hint=AUTH_HINT
        )
    for environment in (of_ray, of_caller):
        if token := environment.get("RAY_AUTH_TOKEN"):
            return token.strip()
        if path := environment.get("RAY_AUTH_TOKEN_PATH"):
            return _read(Path(path).expanduser())
    return _read(Path(of_ray.get("HOME", "~")).expanduser() / ".ray" / "auth_token")


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError as error:
        raise PlatformUnavailable(f"Ray's token cannot be read: {error}", hint=AUTH_HINT) from error


def leave(home: Home, platform: PlatformRecord, grace_s: float) -> Stopped:
    """Stop our actors and their child processes on this machine, and remove our files. Ray keeps running."""
    began_s = time.monotonic()
    # List our processes before ending the actors. An actor's child process can be recognised as ours only while the actor is
    # running.
    ours = owned_processes(platform)
    actors = end_actors(platform)
    tools = wait_until_gone(ours, began_s + grace_s / 2)
    signal_all(tools, "terminate")
    signal_all(wait_until_gone(tools, began_s + grace_s), "kill")
    stopped = end(home, platform, grace_s)
    return replace(stopped, ended=(*actors, *stopped.ended), took_s=time.monotonic() - began_s)


def end_actors(platform: PlatformRecord) -> list[str]:
    """Kill our actors on all nodes and return their names. A subprocess does this, since this process does not import Ray."""
    if not head_is_alive(platform) or not (Path(platform.temp_dir) / "aip").is_dir():
        # Ray has exited, or our orchestrator never started. Any actor with one of our names then belongs to another platform.
        return []
    environment = {key: value for key, value in os.environ.items() if not key.startswith("RAY_")}
    result = subprocess.run(  # noqa: S603  # our own interpreter and module
        [sys.executable, "-P", "-m", "aip.actors.launch.external_ray", platform.address],
        env={
            **environment,
            **connect_environment(platform),
            "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
        },
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=END_TIMEOUT_S,
        check=False,
    )
    if result.returncode:
        tail = "\n".join(result.stderr.decode(errors="replace").strip().splitlines()[-15:])
        raise PlatformUnavailable(f"the actors did not end:\n{tail}")
    names: list[str] = json.loads(result.stdout.splitlines()[-1])
    return names


def end_all_actors() -> list[str]:
    """Kill all actors in this driver's namespace and return their names.

    The orchestrator is killed first, since it would restart the others.
    """
    import ray

    from ..clients.orchestrator import OrchestratorClient

    ended: list[str] = []
    deadline_s = time.monotonic() + END_TIMEOUT_S / 2
    while names := sorted(ray.util.list_named_actors()):
        for name in sorted(names, key=lambda name: name != OrchestratorClient.process):
            try:
                ray.kill(ray.get_actor(name))
            except ValueError:
                continue  # The actor has already exited.
            ended.append(name)
        if time.monotonic() > deadline_s:
            raise SystemExit(
                f"timed out while killing all actors; these actors are still running: {', '.join(names)}"
            )
        time.sleep(0.05)
    return sorted(set(ended))


def main() -> None:
    """Kill all actors. Run as `python -m aip.actors.launch.external_ray ADDRESS`."""
    import ray

    from ..ipc.peers import NAMESPACE
    from ..root import autoscaler_hints

    ray.init(address=sys.argv[1], namespace=NAMESPACE, log_to_driver=False, logging_level="ERROR")
    ended = end_all_actors()
    # Otherwise the autoscaler would keep the requested nodes for as long as Ray runs.
    autoscaler_hints.request([])
    print(json.dumps(ended))


if __name__ == "__main__":
    main()
