"""The README and the tutorial show the code that is run. tests/ray/test_ray_tutorial.py types their commands."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from aip.cli.framework.session import Session
from aip.cli.init import MODELS
from aip.cli.main import aip
from aip.storage.settings import Home

ROOT = Path(__file__).parents[2]
STEPS = sorted((ROOT / "examples" / "tutorial").glob("[0-9]-*"))


def shown_files(page: Path) -> dict[str, str]:
    """The code blocks that follow a file's name and a colon."""
    text = page.read_text(encoding="utf-8")
    return dict(re.findall(r"`([\w/-]+\.\w+)`:\n\n```\w+\n(.*?)^```", text, re.MULTILINE | re.DOTALL))


def files_of(folder: Path) -> dict[str, str]:
    return {file.name: file.read_text(encoding="utf-8") for file in folder.iterdir() if file.is_file()}


@pytest.mark.parametrize("step", STEPS, ids=lambda step: step.name)
def test_a_page_shows_each_file_of_its_step_that_is_new(step: Path) -> None:
    earlier = {text for one in STEPS[: STEPS.index(step)] for text in files_of(one).values()}
    new = {name: text for name, text in files_of(step).items() if text not in earlier}
    assert new
    assert shown_files(ROOT / "docs" / "tutorial" / f"{step.name.partition('-')[2]}.md") == new


def test_the_readme_shows_the_assistant_that_init_writes(tmp_path: Path) -> None:
    words = ["init", str(tmp_path / "desk"), "--template", "assistant", "--model", MODELS[0]]
    assert CliRunner().invoke(aip, words, obj=Session(home=Home(tmp_path / "home"))).exit_code == 0
    written = {f"desk/{name}": files_of(tmp_path / "desk")[name] for name in ("agents.py", "plan.yaml")}
    assert shown_files(ROOT / "README.md") == written
