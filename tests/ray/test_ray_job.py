"""`aip submit --address`: a plan goes to a real head as a job of Ray's, from a home that has no platform of its own."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest
from ray_kit import AGENTS, CommandLine, until

from aip.actors.launch import launcher
from aip.actors.launch.ray_head import LaunchOptions
from aip.client import Platform, connect
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
HELLO = ROOT / "examples" / "hello" / "plan.yaml"
FAILING = """apiVersion: aip/v3
kind: Plan
metadata: {name: failing}
agents:
  counter: {use: "agents:Counter"}
tasks:
  marked: {agent: counter, capability: mark, with: {path: /nowhere/at/all, seconds: 0.0, text: x}}
"""


@dataclass(frozen=True, slots=True)
class Here:
    """A client's home, with the address of the cluster."""

    platform: Platform
    home: Path

    def environment(self, **more: str) -> Mapping[str, str]:
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "AIP_"))}
        token = {"RAY_AUTH_TOKEN_PATH": self.platform.record.token_path}
        return {**kept, "PYTHONPATH": str(ROOT), "AIP_HOME": str(self.home), **token, **more}

    def start(self, *words: object, **environment: str) -> subprocess.Popen[str]:
        # Ctrl-C is ignored where a shell started the tests in the background.
        awake = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler); "
        url = str(self.platform.record.dashboard_url)
        return subprocess.Popen(
            [
                sys.executable,
                "-c",
                awake + "from aip.cli.main import main; main()",
                "submit",
                *map(str, words),
                "--address",
                url,
            ],
            env=self.environment(**environment),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def submit(self, *words: object, **environment: str) -> tuple[int, str, str]:
        process = self.start(*words, **environment)
        out, err = process.communicate(timeout=240)
        return process.returncode, out, err


@pytest.fixture(scope="module")
def proxy() -> Iterator[socket.socket]:
    """A proxy on loopback that never answers. A request for another host stays in its queue of connections."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


@pytest.fixture(scope="module")
def here(proxy: socket.socket) -> Iterator[Here]:
    place = Path(tempfile.mkdtemp(prefix="aip-test-"))
    home = Home(place / "head")
    try:
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        variables = {"http_proxy": url, "https_proxy": url, "no_proxy": "127.0.0.1,localhost"}
        options = LaunchOptions(dashboard=True, start_timeout_s=180, ray_environment=variables)
        with connect(home, start=True, options=options, idle_stop_s=0) as platform:
            yield Here(platform, place / "here")
    finally:
        launcher.stop(home)
        shutil.rmtree(place, ignore_errors=True)


def test_the_dashboard_listens_on_loopback_and_contacts_no_other_host(
    here: Here, proxy: socket.socket
) -> None:
    aip = CommandLine(here.platform.home)
    url = aip.json("up", "--dashboard")["dashboard_url"]
    assert url.startswith("http://127.0.0.1:")
    with urllib.request.urlopen(url, timeout=120) as answer:
        assert answer.status == 200
    assert aip.json("status")["dashboard_url"] == url
    with pytest.raises(BlockingIOError):
        pytest.fail(f"Ray has sent a request: {proxy.accept()[0].recv(200)}")


def test_plan_runs_on_the_cluster_and_reports_to_the_local_command(here: Here) -> None:
    code, out, err = here.submit(HELLO, "-i", 'names=["Edsger"]')
    assert code == 0, err
    assert json.loads(out)["greetings"] == ["hello, Edsger"]
    assert "sign succeeded" in err
    assert here.platform.runs()[0]["state"] == "succeeded"
    assert not (here.home / "platform").exists()


@pytest.mark.nightly
def test_failed_remote_run_gives_the_same_exit_code_and_error(here: Here, tmp_path: Path) -> None:
    shutil.copy(AGENTS / "agents.py", tmp_path)
    (tmp_path / "plan.yaml").write_text(FAILING)
    code, out, err = here.submit(tmp_path / "plan.yaml")
    assert (code, out) == (1, "")
    assert "✗ marked" in err
    assert "agents.py:" in err


@pytest.mark.nightly
def test_ctrl_c_cancels_the_run_and_waits_for_its_end(here: Here, tmp_path: Path) -> None:
    process = here.start(
        AGENTS / "marks.yaml", "-i", f"path={tmp_path / 'marks'}", "-i", "seconds=600", "-o", "json"
    )
    run = until(lambda: next((one for one in here.platform.runs() if one["state"] == "running"), None), 120)
    until(lambda: here.platform.run(run["run"])["in_flight"])
    assert f"run {run['run']}\n" in process.stderr  # The command has the id, so Ctrl-C is for the run.
    time.sleep(1)  # It sets up its display.
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=120)
    assert process.returncode == 5, err
    assert json.loads(out)["state"] == "cancelled"
    assert here.platform.run(run["run"])["reason"].endswith("Ctrl-C")


@pytest.mark.nightly
def test_detached_run_finishes_without_its_submitter(here: Here) -> None:
    code, out, err = here.submit(HELLO, "--detach")
    assert code == 0, err
    until(lambda: here.platform.run(out.strip())["state"] == "succeeded")


def test_wrong_ray_token_gives_a_clear_error(here: Here, tmp_path: Path) -> None:
    other = tmp_path / "token"
    other.write_text("0" * 64)
    code, _, err = here.submit(HELLO, RAY_AUTH_TOKEN_PATH=str(other))
    assert code == 7
    assert "RAY_AUTH_TOKEN_PATH" in err
