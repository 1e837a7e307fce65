"""What short commands import on a running platform, whose processes have everything that a command does not need."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from command_modules import check_imports, imported_by

from aip.client import Platform

pytestmark = pytest.mark.ray

HELLO = Path(__file__).parents[2] / "examples" / "hello"


def test_commands_import_only_what_they_use(platform: Platform, tmp_path: Path) -> None:
    folder = shutil.copytree(HELLO, tmp_path / "hello", ignore=shutil.ignore_patterns("__pycache__"))
    for command, words, needs in (
        ("aip submit", ["submit", str(folder / "plan.yaml")], ["yaml"]),
        ("aip agents call", ["agents", "call", "guestbook/lobby.sign", "-i", 'lines=["Ada"]'], []),
        ("aip run list", ["run", "list"], ["sqlite3"]),
        ("aip status", ["status"], ["psutil", "sqlite3"]),
    ):
        check_imports(command, imported_by(words, platform.home.root, tmp_path), needs)
