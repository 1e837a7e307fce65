"""A run's transcript becomes a test (`aip transcript test`), and answers its replay (`aip run replay`)."""

import asyncio
import ctypes
import json
import runpy
import socket
import time
from pathlib import Path

import pytest
import test_replay_command
from click.testing import CliRunner
from test_replay_command import RUN, WORKER, recorded

from aip.actors import sandboxed
from aip.actors.clients.steps import ShardSteps
from aip.actors.ipc.request import handlers_of
from aip.actors.shard.step_store import StepStore
from aip.cli.main import aip
from aip.cli.run.replay.attempt import importable
from aip.compute.sandbox import HostFeatureMissing, HostFeatures
from aip.compute.sandbox.playback import in_confined_thread
from aip.storage.settings import Home
from aip.testing import ScriptedModel, configured, platform

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: halves}
inputs: {count: {type: integer}}
agents:
  worker: {use: "agents:Worker"}
tasks:
  think: {agent: worker, capability: think}
"""
AGENTS = """
import random

import aip


class Worker(aip.Agent):
    @aip.capability(durable=True)
    async def think(self, ctx: aip.Context) -> str:
        drawn = await ctx.step("draw", random.random)
        answer = await ctx.model("writer").chat(messages=[{"role": "user", "content": f"Think of {drawn}"}])
        return answer["text"]


Helper = Worker
"""
SAID = '"""); raise SystemExit("a text became code")'


class Peers:
    def __init__(self, store: StepStore) -> None:
        self.store = store

    async def request_with_retry(self, name: str, method: str, payload: bytes, timeout_s: float) -> bytes:
        return await handlers_of(self.store)[method](payload)


async def work(home: Home) -> None:
    """Have the run's one attempt made, with its steps recorded in the home."""
    import agents

    store = StepStore(home, "test", time.time, lambda _: None, lambda task: task.close(), lambda *_: None)
    labels = (("task", "think"), ("attempt", f"{RUN}/think/0/1.1"))
    async with platform(configured(agents.Worker, WORKER), ScriptedModel("writer", SAID)) as p:
        for cell in p.cells.values():
            cell.steps = ShardSteps(Peers(store), "shard")
        fields = {"run": RUN, "labels": labels, "idempotency_key": f"{RUN}/think/0"}
        await p.call(f"{WORKER}/{RUN}.worker.0", "think", fields=fields)
    await store.close()


@pytest.fixture
def typed(home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(test_replay_command, "AGENTS", AGENTS)
    recorded(home, tmp_path, PLAN, {"think": lambda _: SAID})
    with importable(tmp_path / "plan"):
        asyncio.run(work(home))
    return lambda *words: CliRunner().invoke(aip, words, env={"AIP_HOME": str(home.root)})


def test_a_replay_has_the_recorded_answer_of_the_model(typed) -> None:
    done = typed("run", "replay", "last/think", "-o", "json")
    result = json.loads(done.stdout)
    assert (done.exit_code, result["replayed"]["value"], result["parted"]) == (0, SAID, [])
    assert result["transcript"].startswith("w-")


def test_the_written_test_passes_until_the_agent_changes(typed, tmp_path: Path) -> None:
    plan = tmp_path / "plan"
    words = ("transcript", "test", "last", "--name", "thinking", "--into", str(plan))
    assert typed(*words).exit_code == 0
    assert "exists already" in typed(*words).stderr
    with importable(plan):
        runpy.run_path(str(plan / "test_thinking.py"))["test_thinking"]()
    (plan / "agents.py").write_text(AGENTS.replace("Think of", "Forget"))
    with importable(plan), pytest.raises(AssertionError, match=r"step 2: the model is sent .*Forget"):
        runpy.run_path(str(plan / "test_thinking.py"))["test_thinking"]()


@pytest.mark.parametrize("wrong", [("--agent", "agents:Worker; import os"), ("--name", "../up")])
def test_a_wrong_name_writes_nothing(typed, tmp_path: Path, wrong: tuple[str, str]) -> None:
    assert typed("transcript", "test", "last", "--into", str(tmp_path / "out"), *wrong).exit_code == 2
    assert not (tmp_path / "out").exists()


def test_playback_blocks_side_effects_outside_steps(typed, tmp_path: Path) -> None:
    plan, mark = tmp_path / "plan", tmp_path / "mark"
    typed("transcript", "test", "last", "--name", "thinking", "--into", str(plan))
    act = f"        __import__('subprocess').run(['touch', {str(mark)!r}])\n        drawn ="
    (plan / "agents.py").write_text(AGENTS.replace("        drawn =", act))
    with importable(plan), pytest.raises(AssertionError, match=r"agents\.py:10 tried to start a program"):
        runpy.run_path(str(plan / "test_thinking.py"))["test_thinking"]()
    assert not mark.exists()

    test = plan / "test_thinking.py"
    test.write_text(test.read_text().replace(", block_io=True", ""))
    with importable(plan), pytest.warns(UserWarning, match=r"agents\.py:10 tried to start a program"):
        runpy.run_path(str(test))["test_thinking"]()
    assert mark.exists()


def test_without_a_sandbox_a_replay_and_a_rehearsal_need_the_flag(
    typed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandboxed, "host_features", lambda: HostFeatures(frozenset()))
    refused = typed("run", "replay", "last/think")
    assert (refused.exit_code != 0, "--allow-side-effects" in refused.stderr) == (True, True)
    assert typed("run", "replay", "last/think", "--allow-side-effects").exit_code == 0
    with pytest.raises(HostFeatureMissing) as caught:
        sandboxed.inspect_confined(tmp_path / "plan", ["agents:Worker"])
    assert "--allow-side-effects" in caught.value.hint


def test_the_kernel_sandbox_blocks_direct_libc_calls(tmp_path: Path) -> None:
    libc, scratch = ctypes.CDLL(None), tmp_path / "scratch"
    scratch.mkdir()

    def attempts() -> list[int]:
        made = (libc.creat(bytes(folder / "file"), 0o600) for folder in (tmp_path, scratch))
        return [min(one, 0) for one in (libc.socket(socket.AF_INET, socket.SOCK_STREAM, 0), *made)]

    assert in_confined_thread(attempts, sandboxed.host_features(), scratch) == [-1, -1, 0]
    assert attempts() == [0, 0, 0]
