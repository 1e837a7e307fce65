"""A platform on a Ray that somebody else started: we come and go, and Ray and its other actors never notice."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from ray_kit import AGENTS, CommandLine, until

from aip.actors.launch import external_ray, launcher, local_nodes, ray_head
from aip.actors.records.platform import PORT_FILE, read_record
from aip.actors.records.processes import is_alive, owned_processes
from aip.cli import doctor
from aip.client import connect
from aip.errors import AgentLost, DeadlineExceeded, PlatformUnavailable
from aip.operations.cluster.node import NO_REPORTS
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

TOKEN = "a-token-of-the-administrator-0123456789"
ASKS_FOR_ITSELF = """
apiVersion: aip/v3
kind: Plan
metadata: {name: asks}
agents: {records: {use: "aip.records:Records"}}
tasks: {ask: {agent: records, capability: run.history}}
outputs: {run: "${{ tasks.ask.output.view.run }}"}
"""


class Administrator:
    """Somebody who starts a Ray as the manual says, and has an actor of his own there."""

    def __init__(self, resources: str = '{"agent_slots": 5000}', **variables: str) -> None:
        self.resources = resources
        self.folder = Path(tempfile.mkdtemp(prefix="ray-", dir="/tmp"))
        token = self.folder / "token"
        token.write_text(TOKEN)
        clean = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "AIP_"))}
        self.environment = {
            **clean,
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN_PATH": str(token),
            **NO_REPORTS,
            "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0",
            **variables,
        }
        for _ in range(3):  # Ray gives itself 30 s for a start, which on a busy machine is not enough.
            self._start()
            if until(lambda: self.is_ready or self.head.poll() is not None, 120) and self.is_ready:
                return
        raise AssertionError("the administrator's Ray does not start")

    def _start(self) -> None:
        self.port = ray_head.free_port()
        command = [sys.executable, "-m", "ray.scripts.scripts", "start", "--head", "--block", "--no-monitor"]
        command += [f"--port={self.port}", f"--temp-dir={self.folder}/{self.port}", "--num-cpus=2"]
        command += ["--include-dashboard=false", "--include-log-monitor=false"]
        command += [f"--ray-client-server-port={ray_head.free_port()}"]
        command += [f"--object-store-memory={100 * 2**20}", f"--resources={self.resources}"]
        self.head = subprocess.Popen(
            command,
            env=self.environment,
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    @property
    def is_ready(self) -> bool:
        ready = self.folder.glob(f"{self.port}/session_2*/{PORT_FILE}_*")
        return bool(self.address) and any(ready)

    @property
    def address(self) -> str:
        try:
            return external_ray.find_raylet(f"127.0.0.1:{self.port}").address
        except PlatformUnavailable:
            return ""

    def drive(self, code: str) -> str:
        program = f"import ray\nray.init(address={self.address!r}, namespace='theirs', log_to_driver=False)\n"
        done = subprocess.run(
            [sys.executable, "-c", program + textwrap.dedent(code)],
            env=self.environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def leave(self) -> None:
        self.head.terminate()
        try:
            self.head.wait(20)
        finally:
            for process in psutil.process_iter():
                if _session(process.pid) == self.head.pid:
                    os.kill(process.pid, signal.SIGKILL)
            shutil.rmtree(self.folder, ignore_errors=True)


def _session(pid: int) -> int:
    try:
        return os.getsid(pid)
    except OSError:
        return 0


@pytest.fixture(scope="module")
def administrator() -> Iterator[Administrator]:
    administrator = Administrator()
    yield administrator
    administrator.leave()


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    home = Home(tmp_path / "home")
    yield home
    launcher.stop(home)


def test_a_platform_comes_works_and_goes_and_ray_stays(
    administrator: Administrator, home: Home, tmp_path: Path
) -> None:
    theirs = administrator.drive(
        """
        @ray.remote(num_cpus=0, lifetime="detached", name="theirs")
        class Theirs:
            def pid(self):
                import os
                return os.getpid()
        print(ray.get(Theirs.remote().pid.remote()))
        """
    )
    options = ray_head.LaunchOptions(address=f"127.0.0.1:{administrator.port}")
    plan = home.root.parent / "plan" / "plan.yaml"
    plan.parent.mkdir()
    plan.write_text(ASKS_FOR_ITSELF)
    with connect(home, start=True, options=options) as platform:
        record = platform.record
        answer = platform.call(platform.deploy(AGENTS, "agents:Counter/a"), "add", {"amount": 2})
        run = platform.submit(plan, {})
        *_, view = platform.watch(run)
        status = platform.status()
        processes = owned_processes(record)
        # Two homes cannot share one Ray, and the second ends nothing of the first.
        second = Home(tmp_path / "second")
        with pytest.raises(PlatformUnavailable, match="platform of another data directory"):
            connect(second, start=True, options=options)
        launcher.stop(second)
        assert platform.answers()
    assert record.is_guest
    assert record.address == administrator.address
    assert status["idle_stop_s"] == 0, "a guest does not leave by itself"
    assert answer == 2
    assert view["outputs"] == {"run": run}, "agents of ours find AIP_HOME, of which Ray knows nothing"
    roles = {use["role"] for use in status["processes"]}
    assert {"orchestrator", "registry"} <= roles
    assert not roles & {"head", "raylet", "control store", "theirs"}
    assert doctor.gather(home).record_state == "guest"

    stopped = launcher.stop(home)

    assert "orchestrator" in stopped.ended
    assert stopped.left == ()
    assert len(processes) >= 6
    assert not any(is_alive(process) for process in processes)
    assert not Path(record.temp_dir).exists()
    assert [
        path.name for path in home.platform.iterdir() if path.suffix in {".json", ""} and path.is_file()
    ] == []
    assert administrator.head.poll() is None
    assert administrator.drive("print(ray.get(ray.get_actor('theirs').pid.remote()))") == theirs
    assert Path(administrator.environment["RAY_AUTH_TOKEN_PATH"]).read_text() == TOKEN


OFFICE = """
import asyncio, time

import aip, ray


class Clerk(aip.Agent):
    @aip.capability
    async def where(self, wait_s: float = 0) -> list:
        await asyncio.sleep(wait_s)
        context = ray.get_runtime_context()
        return [context.get_node_id(), context.get_assigned_resources()]

    @aip.capability
    async def block(self) -> None:
        time.sleep(600)
"""
HOLD_PROCESSORS = """
@ray.remote(num_cpus=2, lifetime="detached", name="busy")
class Busy:
    def is_up(self):
        return True
print(ray.get(Busy.remote().is_up.remote()))
"""


@pytest.fixture
def plain_ray() -> Iterator[Administrator]:
    administrator = Administrator("{}", RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0")  # This keeps Ray on loopback.
    yield administrator
    administrator.leave()


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_agents_run_on_a_ray_without_slots_and_what_they_lack_is_named(
    plain_ray: Administrator, home: Home, tmp_path: Path
) -> None:
    """N12: another program holds all processors, a cell is too large for the head, and an agent blocks its loop."""

    def serve(name: str, agent: str = "", more: str = "") -> str:
        (folder := tmp_path / name).mkdir()
        (folder / "office.py").write_text(f"{OFFICE}# {name}\n")
        head = f"apiVersion: aip/v3\nkind: Plan\nmetadata: {{name: {name}}}\n{more}\n"
        (folder / "plan.yaml").write_text(f"{head}agents: {{clerk: {{use: 'office:Clerk', {agent}}}}}")
        return platform.submit(folder / "plan.yaml", {})

    def is_named(run: str, name: str, resource: str) -> None:
        (lack,) = until(lambda: platform.status()["unplaced"])
        assert (lack["agents"], lack["resource"]) == (f"{name}.clerk", resource)
        with pytest.raises(DeadlineExceeded, match=f"Ray's resource {resource}"):
            platform.call(f"{name}.clerk/a", "where", timeout_s=2)
        assert lack["problem"] in aip("status")
        assert [finding.text for finding in doctor._placement(home)] == [lack["problem"]]
        assert "cannot place" in until(lambda: platform.run(run).get("slots"))["problem"]

    def in_rays_logs(text: str) -> bool:
        logs = plain_ray.folder.glob("*/session_2*/logs/worker-*")
        return any(text in path.read_text() for path in logs)

    home.root.mkdir(mode=0o700)
    (home.root / "aip.yaml").write_text("limits: {loop_fatal_s: 12}")
    aip = CommandLine(home)
    assert plain_ray.drive(HOLD_PROCESSORS) == "True"
    with connect(home, start=True, options=ray_head.LaunchOptions(address=plain_ray.address)) as platform:
        serve("office", more="slow_step: 1s")
        head, reserved = platform.call("office.clerk/a", "where", {"wait_s": 4}, timeout_s=120)
        assert reserved == {}
        until(lambda: in_rays_logs("has run where for"))
        assert in_rays_logs(" office.clerk\n"), "Ray has this name of the cell for its dashboard"

        is_named(serve("heavy", "resources: {cpu: 1}"), "heavy", "CPU")
        plain_ray.drive("ray.kill(ray.get_actor('busy'))")
        assert platform.call("heavy.clerk/a", "where", timeout_s=120) == [head, {"CPU": 1.0}]
        until(lambda: not platform.status()["unplaced"])

        is_named(serve("dense", "density: 5000"), "dense", "agent_slots")
        asked = "from aip.actors.root.autoscaler_hints import _standing; print([*map(list, _standing())])"
        assert until(lambda: plain_ray.drive(asked).count("CPU")) == 5, (
            "three processors beside the head's two"
        )
        (worker,) = local_nodes.start(platform.record, ray_head.LaunchOptions(num_cpus=4, slots_per_node=0))
        assert platform.call("dense.clerk/a", "where", timeout_s=120) == [worker.node_id, {}]

        serve("joint", more="together: true")
        assert platform.call("joint.clerk/a", "where", timeout_s=120) == [worker.node_id, {}]
        with pytest.raises(AgentLost, match=r"clerk blocks its cell's loop at office\.py:16"):
            platform.call("joint.clerk/a", "block", timeout_s=120)


@pytest.mark.nightly
def test_a_platform_ends_with_the_ray_that_carried_it(administrator: Administrator, home: Home) -> None:
    """The last of the module: it takes the Ray away."""
    record = launcher.start(home, ray_head.LaunchOptions(address=administrator.address))
    assert launcher.find(home) == record
    administrator.leave()
    assert launcher.find(home) is None
    with pytest.raises(PlatformUnavailable, match="no head of a Ray"):
        launcher.start(home, ray_head.LaunchOptions(address=record.address))
    assert read_record(home) is None
    assert not Path(record.temp_dir).exists()
