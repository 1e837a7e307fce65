"""The first second: what a person types, beside the imports that any such command needs; and starts beside those of bare Ray.

The unit is a Python process that imports pydantic, rich, click and yaml. It runs right before each command, so both meet the same
machine. A command is measured from outside as a whole process, on a platform that has run the same plan before: its agents'
processes are there, the run's own process is not.
"""

from __future__ import annotations

import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from aip.actors.records import processes

from . import bare_ray_start
from .row import Row, measured
from .stage import Stage, temporary_home

BENCH = "start"
UNIT = "import pydantic, rich, click, yaml"
ROUNDS = 7
STARTS = 3  # Of a whole platform, and of a bare Ray.
POOLS = 5
TIMEOUT_S = 120.0
SETTLED_S = 5.0  # After its start a platform writes its first leases and signatures.
HELLO = Path(__file__).resolve().parents[3] / "examples" / "hello"
AGENTS = """
import aip


class Echo(aip.Agent):
    @aip.capability
    async def echo(self) -> int:
        return {number}
"""
# The names of the rows, the words behind `aip`, and the goal in units.
COMMANDS = (
    ("aip --help", ("--help",), 1.2),
    ("aip status", ("status",), 2.5),
    ("aip run list", ("run", "list"), 2.5),
    ("aip agents call", ("agents", "call", "guestbook/lobby.sign", "-i", 'lines=["Ada"]'), 2.5),
    ("aip submit", ("submit", str(HELLO / "plan.yaml")), 5.0),
)
COMPLETION = {"_AIP_COMPLETE": "bash_complete", "COMP_WORDS": "aip ru", "COMP_CWORD": "1"}
COMPLETION_GOAL = 1.2
UP_GOAL, POOL_GOAL, MEMORY_GOAL = 1.3, 1.3, 1.6  # Times what a bare Ray takes.


@dataclass(frozen=True, slots=True)
class Took:
    wall_s: float
    cpu_s: float  # Of the command's own processes; those of the platform do their work beside it.


def command_rows(stage: Stage, *, rounds: int = ROUNDS) -> list[Row]:
    """Commands on a running platform, each beside the unit."""
    environment = {**os.environ, "AIP_HOME": str(stage.home.root), "AIP_CONTEXT": "local"}
    timed(aip("submit", str(HELLO / "plan.yaml")), environment)
    completion = {**environment, **COMPLETION}
    return [
        _command_row("shell completion", aip(), completion, COMPLETION_GOAL, rounds),
        *(_command_row(name, aip(*words), environment, goal, rounds) for name, words, goal in COMMANDS),
    ]


def _command_row(
    name: str, command: Sequence[str], environment: Mapping[str, str], goal: float, rounds: int
) -> Row:
    units, found = [], []
    for _ in range(rounds):
        units.append(timed([sys.executable, "-c", UNIT], environment))
        found.append(timed(command, environment))
    unit_ms = statistics.median(took.wall_s for took in units) * 1e3
    cpu = statistics.median(took.cpu_s for took in found) / statistics.median(took.cpu_s for took in units)
    return measured(
        BENCH,
        name,
        [took.wall_s * 1e3 for took in found],
        "ms",
        reference=UNIT,
        reference_value=unit_ms,
        goal=goal * unit_ms,
        note=f"its own processes take {cpu:.1f} times the unit's CPU time",
    )


def aip(*words: str) -> list[str]:
    return [sys.executable, "-P", "-m", "aip.cli", *words]


def timed(command: Sequence[str], environment: Mapping[str, str]) -> Took:
    """Run a command to its end. Raises `RuntimeError` with its errors if it fails."""
    before, began = resource.getrusage(resource.RUSAGE_CHILDREN), time.perf_counter()
    done = subprocess.run(
        command,
        env=dict(environment),
        capture_output=True,
        stdin=subprocess.DEVNULL,
        timeout=TIMEOUT_S,
        check=False,
    )
    took_s, after = time.perf_counter() - began, resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.decode(errors='replace')[-2000:]}")
    return Took(took_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def up_rows(*, rounds: int = STARTS) -> list[Row]:
    """`aip up`, and the memory of the platform that it leaves, beside `ray.init()` with one actor that answers."""
    ups, bares, platform_bytes, head_bytes = [], [], [], []
    for _ in range(rounds):
        bare = bare_ray_start.measure()
        bares.append(bare.answered_s)
        head_bytes.append(bare.head_bytes)
        with temporary_home() as home:
            environment = {**os.environ, "AIP_HOME": str(home.root), "AIP_CONTEXT": "local"}
            ups.append(timed(aip("up"), environment).wall_s)
            time.sleep(SETTLED_S)
            platform_bytes.append(sum(one.pss_bytes or 0 for one in processes.process_costs(home)))
    bare_s, head_mib = statistics.median(bares), statistics.median(head_bytes) / 2**20
    return [
        measured(
            BENCH,
            "aip up",
            ups,
            "s",
            reference="ray.init(), one actor answers",
            reference_value=bare_s,
            goal=UP_GOAL * bare_s,
        ),
        measured(
            BENCH,
            "memory of an idle platform",
            [found / 2**20 for found in platform_bytes],
            "MiB",
            reference="Ray's head, without workers",
            reference_value=head_mib,
            goal=MEMORY_GOAL * head_mib,
            note="proportional set size",
        ),
    ]


def pool_row(stage: Stage, *, rounds: int = POOLS) -> Row:
    """The first call to an agent whose code the platform has never run, beside a new actor of a bare Ray.

    Both times begin with a class in the client's hand: `deploy` packs and inspects the code, as Ray pickles and exports it.
    """
    found = []
    with tempfile.TemporaryDirectory(prefix="aip-bench-pool-") as name:
        folder = Path(name)
        for number in range(rounds):
            (folder / "agents.py").write_text(AGENTS.format(number=number))  # Other code is another pool.
            began = time.perf_counter()
            if stage.platform.call(stage.platform.deploy(folder, "agents:Echo"), "echo") != number:
                raise AssertionError("an agent of another pool answered")
            found.append(time.perf_counter() - began)
    bare_s = statistics.median(bare_ray_start.measure(rounds).actors_s)  # Not on our Ray, which forks them.
    return measured(
        BENCH,
        "first call to a new pool",
        found,
        "s",
        reference="a new Ray actor answers",
        reference_value=bare_s,
        goal=POOL_GOAL * bare_s,
    )
