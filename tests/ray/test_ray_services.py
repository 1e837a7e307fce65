"""A plan without tasks, on the real platform: it answers calls, sleeps, and wakes with the next one."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from ray_kit import pids, until
from test_ray_gateway import contained, new_key

from aip.actors.launch import launcher
from aip.actors.launch.ray_head import free_port
from aip.actors.records import platform as record
from aip.actors.serving import deployment as serving
from aip.client import Platform, connect
from aip.client.interface import Place
from aip.client.remote import RemotePlatform
from aip.errors import BudgetExceeded, NotFound, UsageError
from aip.governance.projects import DEFAULT
from aip.storage.settings import Home
from aip.storage.settings.file import FILE

pytestmark = pytest.mark.ray

FOLDER = Path(__file__).parent / "agents_service"
SLOW_START_S = 180.0  # A machine that an autoscaler fetches takes this long.


def test_a_service_answers_in_the_name_of_its_run_also_after_it_has_slept(platform: Platform) -> None:
    """R13."""
    run = platform.submit(FOLDER / "desk.yaml", {})
    *_, view = platform.watch(run)
    assert (view["state"], view["serves"]) == ("serving", ["desk.clerk", "desk.colleague"])

    def ask(key: str, prompt: str) -> list[object]:
        answer: list[object] = platform.call(f"desk.clerk/{key}", "ask", {"prompt": prompt})
        return answer[:2]

    assert ask("ada", "hello") == [1, "HELLO"]
    assert ask("ada", "again") == [2, "AGAIN"]
    assert ask("bob", "hello") == [1, "HELLO"]
    assert platform.call("desk.clerk/ada", "colour", on_question=lambda _: "blue") == "blue"
    with pytest.raises(UsageError, match=f"runs already: {run}"):
        platform.submit(FOLDER / "desk.yaml", {})

    pools = {agent["address"].partition("/")[0].partition("@")[2] for agent in platform.agents(run)}
    own = (f"run-{run}", *(f"cell-{pool}-" for pool in pools))
    until(lambda: not [name for name in pids(platform) if name.startswith(own)])
    assert platform.run(run)["state"] == "serving"
    assert platform.run(run)["spend"]["spent"]["tokens"] == 30

    reader = platform.deploy(FOLDER, "agents:Reader")
    address = next(one["type"] for one in platform.types() if one["type"].startswith("desk.clerk@"))
    assert platform.call(reader, "read", {"address": f"{address}/ada"})[:2] == [3, "FROM AN AGENT"]
    with pytest.raises(BudgetExceeded) as spent:
        ask("ada", "too much")
    assert f"aip resume {run} --budget" in spent.value.hint
    platform.resume(run, {"tokens": 100})
    assert ask("bob", "more") == [2, "MORE"]

    platform.cancel(run)
    until(lambda: platform.run(run)["state"] == "cancelled")
    until(lambda: not [one for one in platform.types() if one["type"].startswith("desk.clerk@")])
    with pytest.raises(NotFound):
        ask("ada", "anybody?")


@pytest.mark.nightly
def test_a_service_starts_anew_as_soon_as_it_shows_as_cancelled(platform: Platform, tmp_path: Path) -> None:
    (tmp_path / "again.py").write_text(AGAIN)
    plan = tmp_path / "plan.yaml"
    plan.write_text(
        "{apiVersion: aip/v3, kind: Plan, metadata: {name: again}, agents: {echo: {use: 'again:Echo'}}}"
    )
    runs = []
    for update in (False, False, True):
        runs.append(platform.submit(plan, {}, update=update))
        assert platform.call("again.echo/ada", "echo", {"word": "hello"}) == "hello"
        platform.cancel(runs[-1])
        until(lambda: platform.run(runs[-1])["state"] == "cancelled")
    assert len(set(runs)) == 3


AGAIN = """
import aip


class Echo(aip.Agent):
    @aip.capability
    async def echo(self, word: str) -> str:
        return word
"""

CLOSED = """
apiVersion: aip/v3
kind: Plan
metadata: {name: closed}
agents: {colleague: {use: "agents:Colleague", isolation: container}}
"""
# A program that takes all slots for agents, and gives them back some minutes later.
FULL = """
import ray, sys, time
ray.init(address=sys.argv[1], namespace="aip", log_to_driver=False)

@ray.remote(num_cpus=0, resources={"agent_slots": ray.available_resources()["agent_slots"]})
class Others:
    def work(self):
        return "at work"

others = Others.remote()
print(ray.get(others.work.remote()), flush=True)
time.sleep(float(sys.argv[2]))
"""


@pytest.mark.apart
@pytest.mark.nightly
@pytest.mark.timeout(900)
@contained
def test_a_call_over_http_wakes_a_sandbox_that_takes_three_minutes_to_start(tmp_path: Path) -> None:
    home, port = Home(tmp_path / "home"), free_port()
    home.root.mkdir()
    (home.root / FILE).write_text("limits: {idle_run_s: 1, idle_pool_s: 1}")
    (tmp_path / "agents.py").write_text((FOLDER / "agents.py").read_text())
    (tmp_path / "closed.yaml").write_text(CLOSED)
    with connect(home, start=True, idle_stop_s=0) as platform:
        place = {"host": "127.0.0.1", "port": port}
        serving.up(home, serving.Deployment("aip.gateway.app:replica", (place,)))
        run = platform.submit(tmp_path / "closed.yaml", {})
        until(lambda: platform.run(run)["state"] == "serving")
        until(lambda: not [name for name in pids(platform) if name.startswith((f"run-{run}", "cell-"))])
        command = [sys.executable, "-c", FULL, platform.record.address, str(SLOW_START_S)]
        environment = {**os.environ, **record.connect_environment(platform.record)}
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as others:
            assert others.stdout is not None
            assert others.stdout.readline() == "at work\n"
            there = RemotePlatform(Place(f"http://127.0.0.1:{port}", new_key(home, DEFAULT, "user:eve")[1]))
            asked = there.call("closed.colleague/ada", "answer", {"prompt": "hello"}, timeout_s=600.0)
            assert asked == "HELLO"
            assert others.poll() is not None or others.wait(5.0) == 0, "it was answered when there was room"
            there.close()
    assert launcher.stop(home).left == ()
