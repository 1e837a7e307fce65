"""examples/ray-libraries on a Ray that somebody else has started, whose Serve also has AIP's gateway for a while."""

import shutil
import subprocess
import sys
from pathlib import Path

import httpx2
import pytest
from ray_kit import CommandLine
from test_foreign_ray import Administrator

from aip.actors.launch import launcher, ray_head
from aip.client import connect
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.nightly]

EXAMPLE = Path(__file__).parents[2] / "examples" / "ray-libraries"


@pytest.fixture
def administrator():
    yield (administrator := Administrator())
    administrator.leave()


@pytest.mark.timeout(600)
def test_a_pipeline_asks_agents_whose_model_serve_hosts(administrator, tmp_path):
    home, folder, port = (
        Home(tmp_path / "home"),
        shutil.copytree(EXAMPLE, tmp_path / "recipes"),
        ray_head.free_port(),
    )
    (plan := folder / "plan.yaml").write_text(plan.read_text().replace(":8000", f":{port}"))
    environment = administrator.environment | {
        "RAY_ADDRESS": administrator.address,
        "AIP_HOME": str(home.root),
    }

    def python(*words):
        done = subprocess.run(
            [sys.executable, *words], cwd=folder, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr[-3000:]
        return done.stdout

    def model_answers(path):
        body = {"messages": [{"content": "refund"}]}
        return httpx2.post(f"http://127.0.0.1:{port}{path}", json=body, trust_env=False, timeout=60).json()

    python("model.py", str(port))
    options, aip = ray_head.LaunchOptions(address=f"127.0.0.1:{administrator.port}"), CommandLine(home)
    try:
        with connect(home, start=True, options=options) as platform:
            aip("submit", plan)
            for _ in range(2):
                assert "{'delivery': 10, 'other': 10, 'refund': 10}" in python("pipeline.py")
            assert len(platform.transcripts()["transcripts"]) == 30
            aip("gateway", "up", "--port", ray_head.free_port())
            assert "choices" in model_answers("/v1/status")
            aip("gateway", "down")
            assert "choices" in model_answers("/v1/chat/completions")
    finally:
        launcher.stop(home)
