"""`-i name=@file`: inputs from files, their limits and errors."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from platform_double import Double

from aip.cli.framework import arguments
from aip.cli.framework.arguments import collect_inputs
from aip.errors import AIPError, NotFound, UsageError

PLAN = """\
apiVersion: aip/v3
kind: Plan
metadata: {name: p}
inputs: {topic: {type: string, default: bees}, sites: {type: array, default: []}, deep: {type: boolean, default: false}}
agents: {g: {use: "agents:Greeter"}}
tasks:
  a: {agent: g, capability: greet}
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plan.yaml").write_text(PLAN)
    return tmp_path


@pytest.mark.parametrize(
    ("name", "content", "value"),
    [
        ("v.json", '{"a": [1, 2.5, null]}', {"a": [1, 2.5, None]}),
        ("v.JSON", "true", True),
        ("v.yaml", "- a\n- on\n- 012\n", ["a", "on", 12]),
        ("v.yml", "a: {b: 1}\n", {"a": {"b": 1}}),
        ("v.txt", "two\nlines\n", "two\nlines\n"),
        ("v.md", "\ufeff# notes", "# notes"),
        ("v", "[1, 2]", "[1, 2]"),
    ],
)
def test_the_extension_of_a_file_selects_its_format(
    name: str, content: str, value: Any, folder: Path
) -> None:
    (folder / name).write_text(content)
    assert collect_inputs([("x", f"@{name}")]) == {"x": value}
    assert collect_inputs([("x", f"@{folder / name}")]) == {"x": value}


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig", "utf-32"])
def test_byte_order_marks_and_line_ends_are_accepted(encoding: str, folder: Path) -> None:
    for name, value in (("v.json", ["ä"]), ("v.yaml", ["ä"]), ("v.txt", '["ä"]')):
        (folder / name).write_text('["ä"]', encoding=encoding)
        assert collect_inputs([("x", f"@{name}")]) == {"x": value}


@pytest.mark.parametrize(
    ("typed_text", "value"), [("@@handle", "@handle"), ("@@@", "@@"), ("a@b", "a@b"), ("", "")]
)
def test_a_literal_at_sign_is_written_twice(typed_text: str, value: str) -> None:
    assert collect_inputs([("x", typed_text)]) == {"x": value}


@pytest.mark.parametrize(
    ("name", "content", "kind", "message"),
    [
        ("", None, UsageError, "x=@ names no file"),
        ("missing.json", None, NotFound, "x: there is no file missing.json"),
        ("v.json", b'{"a": 1,\n}', UsageError, "x: v.json:1:8: "),
        ("v.json", b"[NaN]", UsageError, "NaN is not valid JSON"),
        ("v.json", b"[" * 100_000, UsageError, "nested too deep"),
        ("v.json", b"1" * 10_000, UsageError, "x: v.json: "),
        ("v.yaml", b"a: 1\na: 2\n", UsageError, "x: v.yaml:2:1: the key `a` is used twice"),
        ("v.yaml", b"a: !!python/object:os.system x\n", UsageError, "tags are not supported"),
        ("v.txt", b"a\n\xff", UsageError, "x: v.txt:2:1: this is not UTF-8 (byte 0xff)"),
        ("v.json", "{“a”: 1}".encode(), UsageError, "x: v.json:1:2: "),
        (".", None, UsageError, "Is a directory"),
    ],
)
def test_an_invalid_file_is_refused_with_the_input_and_position(
    name: str, content: bytes | None, kind: type[AIPError], message: str, folder: Path
) -> None:
    if content is not None:
        (folder / name).write_bytes(content)
    with pytest.raises(kind) as caught:
        collect_inputs([("x", f"@{name}")])
    assert message in str(caught.value)
    assert caught.value.details["input"] == "x"


def test_a_file_larger_than_a_message_is_refused(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arguments, "FILE_BYTES_MAX", 10)
    (folder / "v.txt").write_bytes(b"x" * 10)
    assert collect_inputs([("x", "@v.txt")]) == {"x": "x" * 10}
    (folder / "v.txt").write_bytes(b"x" * 11)
    with pytest.raises(UsageError, match="larger than 10 bytes"):
        collect_inputs([("x", "@v.txt")])


def test_submit_takes_inputs_from_files_and_checks_them_like_typed_ones(
    typed: Callable[..., Result], folder: Path, platform: Double
) -> None:
    (folder / "topic.txt").write_text("wild bees")
    (folder / "sites.yaml").write_text("- a\n- b\n")
    words = ("submit", "plan.yaml", "--detach", "-i", "topic=@topic.txt", "-i")
    result = typed(*words, "sites=@sites.yaml")
    assert result.exit_code == 0, result.output
    given = next(act for act in platform.acts if act[0] == "submit")[2]
    assert given == {"topic": "wild bees", "sites": ["a", "b"], "deep": False}
    wrong = typed(*words, "deep=@sites.yaml")
    assert wrong.exit_code == 2
    assert "deep" in wrong.stderr


def test_an_agent_is_called_with_the_content_of_a_file(
    typed: Callable[..., Result], folder: Path, platform: Double
) -> None:
    (folder / "name.json").write_text('{"first": "Ada"}')
    assert typed("agents call greeter/ada.greet -i name=@name.json").exit_code == 0
    assert ("call", "greeter/ada", "greet", {"name": {"first": "Ada"}}, 60.0) in platform.acts


@pytest.mark.parametrize("name", ["rows.json", "rows.yaml"])
@pytest.mark.parametrize("content", [b"", b" \r\n", b"\xef\xbb\xbf"])
def test_an_empty_data_file_is_reported_as_empty(tmp_path: Path, name: str, content: bytes) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(UsageError, match=f"{name} is empty") as caught:
        collect_inputs([("rows", f"@{tmp_path / name}")])
    assert "apiVersion" not in caught.value.hint
