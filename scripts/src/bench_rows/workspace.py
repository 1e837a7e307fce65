"""The tools of a workspace, called by an agent of a service: an empty command, an edit among many files, and a restore."""

from __future__ import annotations

import contextlib
import resource
import subprocess
import time
from typing import Any

import psutil

from aip.actors.records import processes
from aip.client.interface import whoami
from aip.runtime.guard.conversations import conversation_key

from .row import Row, measured
from .stage import RunFailed, Stage

BENCH = "workspace"
SETTINGS = "limits: {idle_passivate_s: 5}"  # The folder goes with its idle agent.
FILES, FILE_BYTES = 2_000, 12_000
CALLS, ROUNDS = 100, 3
DROPPED_WITHIN_S = 120.0
CPU_GOAL_MS, EDIT_GOAL_MS, EDIT_GOAL_KB = 20.0, 50.0, 20.0
SERVICE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: lab}
agents: {user: {use: "user:User"}}
"""
USER = '''
import time
from typing import Any

import aip


class User(aip.Agent):
    workspace = True

    @aip.capability(timeout_s=600)
    async def use(self, tool: str, calls: list[dict[str, Any]], ctx: aip.Context) -> list[float]:
        """The milliseconds of each call."""
        times_ms = []
        for arguments in calls:
            began = time.perf_counter()
            result = await ctx.call("aip-workspace", tool, arguments, timeout_s=600)
            times_ms.append(1e3 * (time.perf_counter() - began))
            if tool == "run" and result["exit_code"]:
                raise RuntimeError(result)
        return times_ms
'''
FILL = """python - <<'END'
import os
for n in range({files}):
    os.makedirs(f"d{{n % 40}}", exist_ok=True)
    with open(f"d{{n % 40}}/f{{n}}", "w") as file:
        file.write("state: new\\n" + os.urandom({size_bytes} // 2).hex())
END"""


def rows(stage: Stage, files: int = FILES, calls: int = CALLS, rounds: int = ROUNDS) -> list[Row]:
    plan = stage.plan("lab", SERVICE)
    plan.with_name("user.py").write_text(USER)
    stage.platform.submit(plan, {})
    # The calls of one conversation have one workspace.
    address = f"lab.user/{conversation_key(whoami(), BENCH)}"

    def use(tool: str, arguments: list[dict[str, Any]]) -> list[float]:
        times_ms: list[float] = stage.platform.call(
            address, "use", {"tool": tool, "calls": arguments}, timeout_s=600
        )
        return times_ms

    def run(*commands: str) -> list[float]:
        return use("run", [{"command": one} for one in commands])

    run("true", "true")
    empty_ms, cpu_ms = [], []
    for _ in range(rounds):
        before_s = _cpu_s(stage)
        empty_ms += run(*["true"] * calls)
        cpu_ms.append(1e3 * (_cpu_s(stage) - before_s) / calls)
    found = [
        measured(
            BENCH,
            "CPU of an empty command",
            cpu_ms,
            "ms",
            reference="bash alone",
            reference_value=_bash_ms(calls),
            goal=CPU_GOAL_MS,
        ),
        measured(BENCH, "an empty command", empty_ms, "ms"),
    ]

    run(FILL.format(files=files, size_bytes=FILE_BYTES))
    paths = [f"d{n % 40}/f{n}" for n in range(calls)]
    edits = {
        "a command": ("run", [{"command": f"sed -i 1s/new/seen/ {path}"} for path in paths]),
        "`edit`": ("edit", [{"path": path, "old": "seen", "new": "done"} for path in paths]),
    }
    for way, (tool, arguments) in edits.items():
        name, before_bytes = f"one of {files:,} files is edited by {way}", _stored_bytes(stage)
        found.append(measured(BENCH, name, use(tool, arguments), "ms", goal=EDIT_GOAL_MS))
        stored_kb = (_stored_bytes(stage) - before_bytes) / calls / 1e3
        found.append(Row(BENCH, f"stored for an edit by {way}", stored_kb, "kB", goal=EDIT_GOAL_KB))

    restored_ms = []
    for _ in range(rounds):
        _wait_until_dropped(stage)
        restored_ms += run("true")
    run(f"[ $(ls d*/* | wc -l) = {files} ] && [ $(grep -rlx 'state: done' . | wc -l) = {calls} ]")
    name = f"first command after the folder of {files:,} files was dropped"
    return [*found, measured(BENCH, name, restored_ms, "ms")]


def _cpu_s(stage: Stage) -> float:
    """Unlike `Stage.cpu_s`, this includes the processes that have ended, such as those of commands."""
    total_s = 0.0
    for process in processes.owned_processes(stage.record):
        with contextlib.suppress(psutil.NoSuchProcess):  # Its parent then has its time.
            times = process.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


def _bash_ms(calls: int) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    for _ in range(calls):
        subprocess.run(["bash", "-c", "true"], check=True, stdin=subprocess.DEVNULL)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1e3 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) / calls


def _stored_bytes(stage: Stage) -> int:
    """A file with several names counts once."""
    found = (path.stat() for path in stage.home.artifacts.rglob("*") if path.is_file())
    return sum({one.st_ino: one.st_size for one in found}.values())


def _wait_until_dropped(stage: Stage) -> None:
    def holds_a_folder(process: psutil.Process) -> bool:
        try:
            return "commands.launcher" in " ".join(process.cmdline())
        except psutil.NoSuchProcess:
            return False

    until = time.monotonic() + DROPPED_WITHIN_S
    while any(map(holds_a_folder, processes.owned_processes(stage.record))):
        if time.monotonic() > until:
            raise RunFailed("the folder of the idle workspace was not dropped")
        time.sleep(0.5)
