"""The floor of starts: `ray.init()` and one actor that answers, and further actors, without our code.

A program of its own, like `bare_ray`, which prints one JSON object: `bare_ray_start.py FOLDER ACTORS`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

LOOPBACK = "127.0.0.1"
TIMEOUT_S = 120.0
ANSWERED = "answered"


@dataclass(frozen=True, slots=True)
class BareStart:
    answered_s: float  # From the start of the program to the actor's answer.
    head_bytes: int  # Proportional set size of Ray's processes, without the program and workers.
    actors_s: tuple[float, ...]  # How long further new actors took to answer, one after the other.


def measure(actors: int = 0) -> BareStart:
    """Start a Ray of its own, ask one actor and then further ones, and end it."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("RAY_")}
    environment["RAY_USAGE_STATS_ENABLED"] = "0"
    environment["RAY_raylet_start_wait_time_s"] = str(
        int(TIMEOUT_S)
    )  # Ray's own limit fails on a busy machine.
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as folder:
        # Without this file in the home folder, Ray's dashboard asks the metadata addresses of three clouds.
        Path(folder, "ray_bootstrap_config.yaml").write_text("{}")
        environment["HOME"] = folder
        began = time.perf_counter()
        with subprocess.Popen(
            [sys.executable, str(Path(__file__)), folder, str(actors)],
            env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        ) as program:  # fmt: skip
            assert program.stdout is not None
            line = next((line for line in program.stdout if line.startswith(ANSWERED)), "")
            answered_s = time.perf_counter() - began
            rest, errors = program.communicate(timeout=TIMEOUT_S)
    if not line or program.returncode:
        raise RuntimeError(f"bare Ray: {errors[-2000:]}")
    head_bytes, further_s = json.loads(rest.splitlines()[-1])
    return BareStart(answered_s, head_bytes, tuple(further_s))


class Echo:
    def echo(self) -> int:
        return 1


def _run(folder: str, actors: int) -> None:
    import ray

    ray.init(address="local", _temp_dir=folder, _node_ip_address=LOOPBACK)
    try:
        _answer(ray)
        print(ANSWERED, flush=True)
        print(json.dumps([_head_bytes(), [_answer(ray) for _ in range(actors)]]))
    finally:
        ray.shutdown()


def _answer(ray: Any) -> float:
    """How long a new actor takes to answer."""
    began = time.perf_counter()
    ray.get(ray.remote(Echo).options(num_cpus=0).remote().echo.remote())
    return time.perf_counter() - began


def _head_bytes() -> int:
    """Ray's own processes, which this program started: control store, raylet, agents, dashboard."""
    import psutil

    found = 0
    for process in psutil.Process().children(recursive=True):
        try:
            if not any("default_worker" in part or part.startswith("ray::") for part in process.cmdline()):
                found += process.memory_full_info().pss
        except psutil.Error:  # It has just ended.
            continue
    return found


if __name__ == "__main__":
    _run(sys.argv[1], int(sys.argv[2]))
