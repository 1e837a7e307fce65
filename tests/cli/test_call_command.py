"""`-i` follows the schema of the capability, and parts of an answer are printed as lines."""

from __future__ import annotations

import json
from typing import Any

import pytest
from click.testing import CliRunner
from platform_double import Double

from aip.cli.framework.arguments import parse_arguments
from aip.cli.framework.question import typed_answer
from aip.cli.framework.session import Session
from aip.cli.main import aip as command

TEXT = {"type": "string"}


def typed(platform: Double, words: str) -> str:
    done = CliRunner().invoke(command, words.split(), obj=Session(client=platform))
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.parametrize(
    ("schema", "given", "value"),
    [
        (TEXT, "12345", "12345"),
        (TEXT, "null", "null"),
        ({"anyOf": [TEXT, {"type": "null"}]}, "12345", "12345"),
        ({"anyOf": [TEXT, {"type": "null"}]}, '"a"', '"a"'),
        ({"anyOf": [TEXT, {"type": "null"}]}, "null", None),
        ({"anyOf": [TEXT, {"type": "integer"}]}, "12345", 12345),
        ({"anyOf": [TEXT, {"type": "integer"}]}, "1.10", "1.10"),
        ({"anyOf": [TEXT, {"type": "array"}]}, "true", "true"),
        ({"anyOf": [TEXT, {"type": "array"}]}, "[1]", [1]),
        ({"$ref": "#/$defs/Code"}, "1", "1"),
        ({"anyOf": [{"$ref": "#/$defs/Code"}, {"type": "null"}]}, "1", "1"),
        ({"$ref": "#/$defs/Again"}, "1", "1"),
        ({"enum": ["1", "2"]}, "1", "1"),
        ({"type": "number"}, "1.10", 1.1),
        ({}, "12345", 12345),
    ],
)
def test_a_value_is_text_unless_its_parameter_takes_it_as_json(schema: Any, given: str, value: Any) -> None:
    known = {"Code": {**TEXT, "enum": ["1"]}, "Again": {"anyOf": [TEXT, {"$ref": "#/$defs/Again"}]}}
    assert parse_arguments({"x": given}, {"properties": {"x": schema}, "$defs": known}) == {"x": value}
    assert typed_answer(given, {**schema, "$defs": known}) == value


@pytest.mark.parametrize(
    "words",
    [
        "agents call greeter/ada.greet",
        "agents call greeter@3f2a9c01d2e4/ada.greet",
        "agents call greeter/user:ada greet",
        "messages send greeter/ada --capability greet",
    ],
)
def test_arguments_have_their_types_however_the_agent_is_named(words: str) -> None:
    platform = Double()
    typed(platform, f"{words} -i name=12345 -i times=2")
    assert {"name": "12345", "times": 2} in platform.acts[-2]


@pytest.mark.parametrize(("key", "warns"), [("ada.greet", True), ("ada@example.com", False)])
def test_a_message_warns_of_a_capability_at_the_end_of_its_key(key: str, warns: bool) -> None:
    words = ["messages", "send", f"greeter/{key}", "-i", "name=Ada"]
    said = CliRunner().invoke(command, words, obj=Session(client=Double())).stderr
    assert ("greeter/ada --capability greet" in said) == warns


def test_a_message_without_a_schema_keeps_its_texts() -> None:
    platform = Double()
    typed(platform, "messages send queue/orders -i order=12345")
    assert {"order": "12345"} in platform.acts[-2]


def test_each_part_of_an_answer_is_a_line() -> None:
    platform = Double()
    platform.answer = ["one", {"delta": "two"}]
    words = "agents call greeter/ada.recite"
    assert typed(platform, words) == 'one\n{"delta":"two"}\n'
    assert [
        json.loads(line) for line in typed(platform, f"{words} -o ndjson").splitlines()
    ] == platform.answer
    assert json.loads(typed(platform, f"{words} -o json")) == platform.answer
