"""The README's assistant, run by an installed wheel that has neither the checkout nor any extra."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from ray_kit import until
from scripted_server import Say, scripted
from wheel_kit import build, install

from aip.actors.launch import launcher
from aip.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

WAITS_FOR_A_PERSON = 4
Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """Runs a program of the new environment, and returns all that it printed."""
    install(build(tmp_path), tmp_path / "venv")
    with tempfile.TemporaryDirectory(prefix="aip-wheel-", ignore_cleanup_errors=True) as home:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        environment["AIP_HOME"] = home

        def run(program: str, *words: str, code: int = 0) -> str:
            command = [tmp_path / "venv" / "bin" / program, *words]
            done = subprocess.run(
                command,
                cwd=tmp_path,
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                check=False,
            )
            assert done.returncode == code, f"{words}\n{done.stdout}\n{done.stderr}"
            return done.stdout

        try:
            yield run
        finally:
            launcher.stop(Home(Path(home)))


def test_the_assistant_refunds_after_an_approval(run: Run, tmp_path: Path) -> None:
    assert run("python", "-c", "import aip.actors; print(aip.actors.__file__)").startswith(
        f"{tmp_path}/venv/"
    )
    run("python", "-c", "import openai", code=1)
    run("aip", "init", "desk", "--template", "assistant")
    plan = tmp_path / "desk" / "plan.yaml"
    with scripted(Say(calls=(("refund", {"order_id": "A17"}),)), Say("Your money is on its way.")) as model:
        local = f'writer: {{base_url: "{model.url}", model: small, prices: {{input: 1, output: 1}}}}'
        plan.write_text(re.sub(r"writer: .*", local, plan.read_text()))
        run("aip", "submit", "desk/plan.yaml")
        run("aip", "chat", "desk.support", "Refund A17", code=WAITS_FOR_A_PERSON)
        (waiting,) = until(lambda: json.loads(run("aip", "approve", "-o", "json")))
        run("aip", "approve", waiting["id"])
        run("aip", "chat", "--continue")  # Follows the turn, unless it has ended already.
    assert "refunded a lamp" in model.requests[1]["messages"][-1]["content"]
    run("aip", "down")
