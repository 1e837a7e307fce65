"""Aliases from docker, gh, kubectl and ray."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from click.testing import Result
from platform_double import one_json

from aip import __version__
from aip.cli.framework import command
from aip.cli.main import aip

Type = Callable[..., Result]

MEANT = {
    "ps": "run list",
    "ls -n 5": "run list -n 5",
    "list": "run list",
    "runs ls": "run list",
    "runs": "run",
    "agent get greeter/ada": "agents show greeter/ada",
    "get runs": "run list",
    "get runs --state failed": "run list --state failed",
    "get run last": "run show last",
    "list agents": "agents list",
    "describe run last": "run show last",
    "show last": "run show last",
    "inspect last": "run show last",
    "delete schedule daily": "schedule rm daily",
    "run plan.yaml -i name=Ada": "submit plan.yaml -i name=Ada",
    "log last -f": "logs last -f",
    "help": "--help",
    "help run show": "run show --help",
    "help ps": "run list --help",
    "effects describe http -": "effects describe http -",  # A command's own name wins.
    "kill ls": "kill ls",  # A target, as whatever else stands there.
}


@pytest.mark.parametrize(("typed", "meant"), MEANT.items())
def test_aliases_from_other_clis_are_resolved(typed: str, meant: str) -> None:
    words = command.resolve_aliases(aip.commands, typed.split())
    group = getattr(aip.commands.get(words[0]), "commands", {})
    if len(words) > 1 and words[0] != "kill":
        words = [words[0], *command.resolve_verb(group, words[1:])]
    assert words == meant.split()


@pytest.mark.parametrize("word", command.SUGGESTIONS)
def test_a_misleading_word_gets_a_suggestion(word: str, typed: Type) -> None:
    result = typed(word)
    assert result.exit_code == 2
    assert result.stderr.splitlines()[0].startswith(f"error: there is no command `aip {word}`")
    assert "next  `aip " in result.stderr


def test_every_alias_leads_to_a_command_and_hides_none() -> None:
    assert set(command.NOUNS.values()) <= set(aip.commands)
    assert not {*command.NOUNS, *command.VERBS, *command.SUGGESTIONS} & set(aip.commands)


@pytest.mark.parametrize("word", ["--version", "-V", "--version -o json", "version"])
def test_every_form_of_the_version_option_works(word: str, typed: Type) -> None:
    result = typed(word)
    assert result.exit_code == 0
    if "json" in word:
        assert one_json(result.stdout)["aip"] == __version__
    else:
        assert result.stdout.startswith(f"aip {__version__}\n")


def test_help_is_a_command_too(typed: Type) -> None:
    assert typed("help").stdout == typed("--help").stdout
    assert typed("help run show").stdout == typed("run show --help").stdout
    assert typed("help frob").exit_code == 2


def test_the_format_yaml_gets_a_hint_to_json(typed: Type) -> None:
    assert "use -o json: JSON is valid YAML" in typed("run list -o yaml").stderr
