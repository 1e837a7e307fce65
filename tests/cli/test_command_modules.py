"""What short commands import. `tests/ray/test_ray_command_modules.py` has those that need a platform."""

from __future__ import annotations

from pathlib import Path

import pytest
from command_modules import check_imports, imported_by

from aip.cli.framework.command import SHORT_HELP_CHARS_MAX, Root
from aip.cli.main import aip

COMPLETION = {"_AIP_COMPLETE": "bash_complete", "COMP_WORDS": "aip ru", "COMP_CWORD": "1"}


HELLO = Path(__file__).parents[2] / "examples" / "hello" / "plan.yaml"


@pytest.mark.parametrize(
    ("command", "words", "environment"), [("aip --help", ["--help"], {}), ("completion", [], COMPLETION)]
)
def test_help_and_completion_import_no_command(
    command: str, words: list[str], environment: dict[str, str], tmp_path: Path
) -> None:
    imported = imported_by(words, tmp_path / "home", tmp_path, environment)
    check_imports(command, imported)
    assert not {"asyncio", "rich", "ssl"} & imported


def test_the_check_of_a_plan_imports_only_what_it_uses(tmp_path: Path) -> None:
    imported = imported_by(["plan", "check", str(HELLO)], tmp_path / "home", tmp_path)
    check_imports("aip plan check", imported, ["yaml"])


def test_the_command_list_matches_each_commands_short_help() -> None:
    assert isinstance(aip, Root)
    for section in aip.sections.values():
        for name, listed in section.items():
            command = aip.commands[name]
            assert command.name == name
            assert command.get_short_help_str(SHORT_HELP_CHARS_MAX) == listed.help
            assert not command.hidden
