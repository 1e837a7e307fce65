"""The gateway as a Ray Serve deployment: Serve starts, watches, replaces and drains the replicas.

`python -m aip.actors.serving.deployment up ADDRESS …` deploys it from a process of its own, and `down` removes it. Each replica
builds the configured ASGI app (`module:function`). Replicas are clients of the platform, over its Unix sockets, and so run on the
control node, where Ray has the resource `HEAD`.

Replicas open their ports themselves (`aip.gateway.transport.listen`), without a proxy of Serve. Ray 2.61 has two proxies:
one in Python, which answers 180 requests a second, and HAProxy, which binds to all interfaces without TLS and publishes its
statistics. `--serve-port` enables HAProxy, for a cluster with a load balancer in a private network.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import importlib
import json
import os
import signal
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from aip.base.system import require_linux
from aip.base.system.private_file import write_private
from aip.errors import PlatformUnavailable, Unavailable
from aip.storage.settings import Home

from ..launch import launcher, worker
from ..launch.driver import run_driver
from ..launch.ray_head import import_path
from ..records import platform as record
from ..records.frozen import watched
from . import shared_port

MODULE = "aip.actors.serving.deployment"
APPLICATION = "aip-gateway"
NAMESPACE = "serve"
CONTROLLER = "serve-controller"  # The name of the health page of Serve's controller.
HEAD = "node:__internal_head__"
DEPLOY_S = 240.0  # Two replicas take 100 s on a machine that is overloaded.
PROXY_READY_S = 60.0  # With its default of 5 s, Serve kills a proxy that is still starting on a busy machine.
HEALTH_EVERY_S = 2.0
POLL_S = 0.1  # How often to check whether the replicas are running. Serve's default is a second.
# By default, Ray Serve runs its control loop and its metrics export ten times a second. Each pass of the control loop queries
# Ray's control store three times. These settings slow both down. A failed replica is then replaced later, so `HEALTH_EVERY_S`
# is short to compensate.
SERVE_PERIODS = {
    "RAY_SERVE_CONTROL_LOOP_INTERVAL_S": "0.5",
    "RAY_SERVE_METRICS_EXPORT_INTERVAL_MS": "2000",
    # Each check lists all asyncio tasks, which is slow with many streams.
    "RAY_SERVE_EVENT_LOOP_MONITORING_INTERVAL_S": "60",
}
# To start a gateway faster, Serve's control loop runs every `START_ROUND_S` seconds during its first `START_S` seconds.
START_S, START_ROUND_S = 10.0, 0.05
DEPLOYMENT = worker.SERVE  # The environment variable that passes the deployment to the replicas.


@dataclass(frozen=True, slots=True)
class Deployment:
    """The configuration of the gateway. `places` holds its listening addresses (each an `Endpoint`) as dicts."""

    app: str  # The "module:function" name of the factory that builds the gateway's ASGI app.
    places: tuple[dict[str, Any], ...]
    replicas: int = 1
    serve_port: int = 0
    url: str = ""  # The URL at which clients reach the gateway.
    public: tuple[str, ...] = ()  # Agent types that are public in addition to those in gateway.yaml.


def record_path(home: Home) -> Path:
    return home.platform / "gateway.json"


def read(home: Home) -> Deployment | None:
    """Return the running platform's gateway deployment, or None if it has no gateway."""
    running = launcher.find(home)
    try:
        data = json.loads(record_path(home).read_bytes())
    except FileNotFoundError:
        return None
    if running is None or data.pop("platform_id") != running.platform_id:
        return None
    lists = {name: tuple(data.get(name, ())) for name in ("places", "public")}
    return Deployment(**{**data, **lists})


def up(home: Home, wanted: Deployment) -> None:
    """Deploy or update the gateway. Returns when all replicas are healthy. Raises `PortTaken`.

    After a failure the former deployment is restored.
    """
    if (running := launcher.find(home)) is not None and running.is_embedded:
        raise Unavailable(
            "the gateway runs on Ray Serve, and this platform runs inside an application",
            hint='mount its routes with app.mount("/aip", aip.routes()), and use `aip console`; or move to Ray with `aip up`',
        )
    if wanted.replicas > 1:  # Only Linux distributes connections among the listeners of a shared port.
        require_linux("several replicas of the gateway", "leave out --replicas")
    if wanted.serve_port:  # `serve_port` uses HAProxy, which Ray ships only for Linux.
        require_linux("--serve-port", "leave it out")
    former = read(home)
    _check_ports(home, wanted)
    try:
        _in_ray(home, "up", json.dumps(asdict(wanted)))
    except PlatformUnavailable:
        # Serve keeps a failed deployment, so undo it. Then check the ports again, since Serve does not report a port conflict.
        if former is None:
            _in_ray(home, "down")
        else:
            _in_ray(home, "up", json.dumps(asdict(former)))
        _check_ports(home, wanted)
        raise
    write(home, wanted)


def write(home: Home, deployed: Deployment) -> None:
    """Record the gateway of the running platform, for `read`."""
    running = launcher.find(home)
    assert running is not None
    data = json.dumps({"platform_id": running.platform_id, **asdict(deployed)}).encode()
    write_private(record_path(home), data, replace=True, sync=False)


def _check_ports(home: Home, wanted: Deployment) -> None:
    for place in wanted.places:
        with shared_port.bind_shared(place["host"], place["port"]):
            shared_port.refuse_foreign_listener(home, place["host"], place["port"])
    if wanted.serve_port:
        shared_port.refuse_foreign_listener(home, "0.0.0.0", wanted.serve_port)  # noqa: S104 - where Serve's HAProxy listens


def down(home: Home) -> None:
    """Drain and end the replicas, and Serve itself unless it has other applications. Idempotent."""
    if read(home) is not None:
        _in_ray(home, "down")
        record_path(home).unlink(missing_ok=True)


def state(home: Home) -> dict[str, Any]:
    """Return the state of the deployment, as Serve reports it."""
    status: dict[str, Any] = json.loads(_in_ray(home, "state"))
    return status


def _in_ray(home: Home, *words: str) -> bytes:
    """Run a command of this module in another process, since it imports Ray. Raises `PlatformUnavailable` with its output."""
    running = launcher.find(home)
    if running is None:
        raise PlatformUnavailable(f"no platform runs in {home.root}")
    path = import_path(os.environ.get("PYTHONPATH", ""))
    environment = {
        **{key: value for key, value in os.environ.items() if not key.startswith("RAY_")},
        **record.connect_environment(running),
        "AIP_HOME": str(home.root),
        **({"PYTHONPATH": path} if path else {}),
    }
    try:
        result = run_driver(running, MODULE, [words[0], running.address, *words[1:]], environment, DEPLOY_S)
    except TimeoutError:
        raise PlatformUnavailable(f"the gateway was not ready after {DEPLOY_S:g} s") from None
    if result.code:
        raise PlatformUnavailable(f"the gateway did not start:\n{result.error_tail}", hint="see `aip doctor`")
    return result.output.strip().rpartition(b"\n")[2]


# Inside Ray


def build() -> Any:
    """Build the app of a replica from its environment. Serve calls this in the replica."""
    from ..base.host import GC_THRESHOLDS

    gc.set_threshold(*GC_THRESHOLDS)
    data = json.loads(os.environ[DEPLOYMENT])
    module, _, name = data["app"].partition(":")
    return getattr(importlib.import_module(module), name)(Home.find(), data["places"], data["public"])


_watching: list[asyncio.Task[None]] = []


def watch_controller() -> None:
    """Publish a heartbeat from Serve's controller, so that AIP notices if the controller freezes.

    A frozen controller would not replace failed replicas. Serve calls this function in the controller's process.
    """

    async def beat() -> None:
        async with watched(Home.find().platform / "health", CONTROLLER):
            await asyncio.Event().wait()

    _watching.append(asyncio.get_running_loop().create_task(beat()))
    _hurry_first_rounds()


def _hurry_first_rounds() -> None:
    from ray.serve._private import controller

    settings, name = vars(controller), "CONTROL_LOOP_INTERVAL_S"
    if name in settings:  # If Ray renames this setting, the only effect is a slower start.
        asyncio.get_running_loop().call_later(START_S, settings.__setitem__, name, settings[name])
        settings[name] = START_ROUND_S


def _deploy(address: str, wanted: Deployment) -> None:
    # A Ray that somebody else has started does not know the data directory.
    environment = {DEPLOYMENT: json.dumps(asdict(wanted)), "AIP_HOME": str(Home.find().root), **SERVE_PERIODS}
    environment["RAY_SERVE_CONTROLLER_CALLBACK_IMPORT_PATH"] = f"{MODULE}:watch_controller"
    if wanted.serve_port:
        environment |= {"RAY_SERVE_ENABLE_HA_PROXY": "1", "RAY_SERVE_THROUGHPUT_OPTIMIZED": "1"}
        environment["RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S"] = str(PROXY_READY_S)
        os.environ |= environment  # Set these before the import below, when Serve reads them.
    import ray
    from ray import serve
    from ray.serve._private import client

    # If Ray renames this setting, the only effect is a slower start.
    vars(client)["CLIENT_POLLING_INTERVAL_S"] = POLL_S
    ray.init(
        address=address,
        namespace=NAMESPACE,
        runtime_env={"env_vars": environment},
        log_to_driver=False,
        logging_level="ERROR",
    )

    @serve.deployment(
        name="gateway",
        num_replicas=wanted.replicas,
        ray_actor_options={
            "num_cpus": 0,
            "resources": {HEAD: 0.0001},
            "runtime_env": {"env_vars": environment},
        },
        health_check_period_s=HEALTH_EVERY_S,
        graceful_shutdown_timeout_s=20.0,
        max_ongoing_requests=10_000,
    )
    @serve.ingress(build)
    class Gateway:
        def __repr__(self) -> str:
            return "aip:gateway"

    http = {"port": wanted.serve_port} if wanted.serve_port else {"location": "NoServer"}
    if wanted.serve_port and (others := _other_applications()):
        raise SystemExit(
            f"Ray Serve already runs {others[0]} on a port of its own, so leave out --serve-port"
        )
    serve.start(http_options=http)
    serve.run(
        Gateway.bind(),  # type: ignore[attr-defined]  # The decorator adds it.
        name=APPLICATION,
        route_prefix="/"
        if wanted.serve_port
        else None,  # The proxy of a team's own Serve must not offer the gateway.
    )


def _print_state(address: str) -> None:
    import ray
    from ray import serve

    ray.init(address=address, namespace=NAMESPACE, log_to_driver=False, logging_level="ERROR")
    app = serve.status().applications.get(APPLICATION)
    if app is None:
        print(json.dumps({"status": "NOT_STARTED", "replicas": {}}))
        return
    deployment = app.deployments["gateway"]
    replicas = {str(state): count for state, count in deployment.replica_states.items()}
    print(json.dumps({"status": str(app.status.value), "replicas": replicas, "message": app.message}))


def _shut_down(address: str) -> None:
    import ray
    from ray import serve

    ray.init(address=address, namespace=NAMESPACE, log_to_driver=False, logging_level="ERROR")
    if _other_applications():
        serve.delete(APPLICATION)
    else:
        serve.shutdown()


def _other_applications() -> list[str]:
    from ray import serve

    return [name for name in serve.status().applications if name != APPLICATION]


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}")
    parser.add_argument("verb", choices=["up", "down", "state"])
    parser.add_argument("address")
    parser.add_argument("wanted", nargs="?", default="{}")
    options = parser.parse_args()
    # A fork server may have started this process, and then the caller cannot kill it. So exit when the caller's timeout is
    # over.
    signal.alarm(int(DEPLOY_S))
    os.chdir(Home.find().root)  # Ray puts the working directory on the replicas' import path.
    match options.verb:
        case "up":
            _deploy(options.address, Deployment(**json.loads(options.wanted)))
        case "down":
            _shut_down(options.address)
        case _:
            _print_state(options.address)


if __name__ == "__main__":
    main()
