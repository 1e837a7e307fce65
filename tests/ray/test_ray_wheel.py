"""The README's assistant, run through `uv run` by an installed wheel that has neither the checkout nor any extra."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from uv import find_uv_bin
from wheel_kit import build, install, limit_files, run_assistant

from aip.actors.launch import launcher
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """Runs a program of the new environment, and returns all that it printed."""
    install(build(tmp_path), tmp_path / "venv")
    (tmp_path / "venv" / "bin" / "uv").symlink_to(find_uv_bin())
    (tmp_path / "shop").mkdir()
    with tempfile.TemporaryDirectory(prefix="aip-wheel-", ignore_cleanup_errors=True) as home:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        environment["AIP_HOME"] = home

        def run(program: str, *words: str, code: int = 0) -> str:
            command = [tmp_path / "venv" / "bin" / program, *words]
            done = subprocess.run(
                command,
                cwd=tmp_path / "shop",
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                check=False,
                preexec_fn=limit_files,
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
    python = str(tmp_path / "venv" / "bin" / "python")
    aip = partial(run, "uv", "run", "--no-project", "--offline", "--python", python, "python", "-m", "aip")
    run_assistant(aip, tmp_path / "shop")
    aip("down")
