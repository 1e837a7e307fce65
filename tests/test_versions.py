"""The table of behaviours is the only place that gives an `apiVersion` its meaning, and stored data keeps its version."""

import ast
import dataclasses
import functools
import re
from pathlib import Path
from typing import get_args

import msgspec
import pytest

from aip.base.versions import VERSIONS, ApiVersion, Behaviours
from aip.client.deployment import build
from aip.errors import Corrupt, PlanInvalid
from aip.orchestration.parse import parse
from aip.orchestration.parse.plan_schema import plan_schema
from aip.orchestration.parse.plan_upgrade import upgraded
from aip.runtime.transcripts.transcript import Attempt, Recording, decode_entry, encode_entry

ROOT = Path(__file__).parent.parent
TABLE, PARSER = "aip/base/versions.py", "aip/orchestration/parse/"
ROWS = {row.name: row.metadata["doc"] for row in dataclasses.fields(Behaviours) if row.name != "version"}
# An operand that is a version's name or a part of it, a constant that holds one, or the name or whole of a column.
VERSION = re.compile(
    r"'aip/v\d*'|\b(UNSTATED|(FORMER_)?API_VERSION)\b|\bVERSIONS\[|[bB]ehaviours(\.version)?$"
)
PLAN = """apiVersion: {}
kind: Plan
metadata: {{name: shop}}
models: {{small: {{base_url: "http://127.0.0.1:9/v1", model: m}}}}
tools: {{bank: {{command: [bank], allow: ["*"], session: shared}}}}
agents:
  till: {{use: "till:Till"}}
  friend: {{use: "aip.models:LLMAgent", config: {{model: small}}}}
"""


@functools.cache
def modules() -> dict[str, ast.Module]:
    paths = (path for top in ("aip", "actors") for path in (ROOT / top).rglob("*.py"))
    return {str(path.relative_to(ROOT)): ast.parse(path.read_text()) for path in paths}


def version_tests(tree: ast.AST) -> list[int]:
    """Return the lines that decide by a version's name."""
    lines = []
    for node in ast.walk(tree):
        match node:
            case ast.Compare(left, _, others):
                operands = [left, *others]
            case ast.MatchValue(value) | ast.Subscript(ast.Name("VERSIONS"), ast.Constant() as value):
                operands = [value]
            case ast.Call(ast.Attribute(value, "startswith" | "endswith")):
                operands = [value]
            case _:
                continue
        if any(VERSION.search(ast.unparse(operand)) for operand in operands):
            lines.append(node.lineno)
    return lines


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        ('manifest.get("api_version") == "aip/v2"', True),
        ('stated in ("aip/v2", "aip/v3")', True),
        ("turn.behaviours is UNSTATED", True),
        ("turn.behaviours.version >= newer", True),
        ('turn.behaviours.version.endswith("3")', True),
        ('VERSIONS["aip/v2"].logs_acts', True),
        ('match stated:\n case "aip/v1": pass', True),
        ("stated in VERSIONS and turn.behaviours.logs_acts", False),
    ],
)
def test_the_search_finds_each_way_to_test_a_version(code, is_found):
    assert bool(version_tests(ast.parse(code))) == is_found


def test_only_the_table_and_the_parser_compare_versions():
    others = {path: tree for path, tree in modules().items() if not path.startswith((TABLE, PARSER))}
    found = [f"{path}:{line}" for path, tree in others.items() for line in version_tests(tree)]
    assert found == [], f"ask for a row of {TABLE} instead"


def test_each_row_is_read():
    nodes = (node for path, tree in modules().items() if path != TABLE for node in ast.walk(tree))
    read = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    assert ROWS.keys() - read == set()


def test_each_row_changes_once_and_stays_so():
    assert tuple(VERSIONS) == get_args(ApiVersion)
    for row in ROWS:
        values = [getattr(column, row) for column in VERSIONS.values()]
        assert values[0] != values[-1], row
        assert values == sorted(values, reverse=values[0]), row


def test_the_manual_has_the_table():
    lines = [f"| behaviour | meaning | {' | '.join(f'`{name}`' for name in VERSIONS)} |"]
    lines.append("|---" * (2 + len(VERSIONS)) + "|")
    for row, sentence in ROWS.items():
        values = " | ".join("yes" if getattr(column, row) else "no" for column in VERSIONS.values())
        lines.append(f"| `{row}` | {sentence} | {values} |")
    table = "\n".join(lines)
    assert f"\n\n{table}\n\n" in (ROOT / "docs/reference/aip-v1.md").read_text(), f"write:\n{table}"


# Plans


def test_a_plan_of_v3_has_the_defaults_of_v2():
    older, newer = (parse(PLAN.format(name).encode(), "plan.yaml") for name in ("aip/v2", "aip/v3"))
    assert newer.behaviours is VERSIONS["aip/v3"]
    assert dataclasses.replace(newer, behaviours=older.behaviours, digest=older.digest) == older
    assert newer.refuses_ungoverned


def test_the_schema_and_the_parser_know_the_same_versions():
    assert plan_schema()["properties"]["apiVersion"]["enum"] == list(VERSIONS)
    for unknown in ("aip/v0", "[aip/v3]"):
        with pytest.raises(PlanInvalid, match="apiVersion must be aip/v1 or aip/v2 or aip/v3"):
            parse(PLAN.format(unknown).encode(), "plan.yaml")


def test_an_upgrade_leaves_a_plan_of_v3_alone():
    text = PLAN.format("aip/v3").encode()
    assert upgraded(text, "plan.yaml") == (text, {})


# Stored data


def types_under(version: str) -> dict[str, str]:
    plan = parse(PLAN.format(version).encode(), "plan.yaml")
    manifests = {name: {"type": name.rpartition(".")[2]} for name in plan.agents}
    return build._pools(plan, "r-1", build.Code("c" * 64, Path("/code")), manifests, "")[0]


def test_addresses_are_those_of_earlier_releases(monkeypatch):
    monkeypatch.setattr(build, "own_code", lambda: build.Code("e" * 64, None))
    servers = {"models.small": "small.115c707d@73d21910adaa", "tools.bank": "bank.3a648ee6@b6000b4f484f"}
    first = {"till": "till@5aa324b05dab", "friend": "friend.a4f90668@bbe010196f07"}
    second = {"till": "till@943d77961dbf", "friend": "friend.a4f90668@56e7870e385b"}
    assert types_under("aip/v1") == servers | first
    assert types_under("aip/v2") == servers | second
    # A pool has one version, so only the servers, which have none, keep their addresses.
    assert dict(types_under("aip/v3").items() & (servers | first | second).items()) == servers


@pytest.mark.parametrize(
    ("flags", "recording", "version"),
    [
        ([], Recording.OUTCOMES, "aip/v1"),
        ([False] * 6, Recording.OUTCOMES, "aip/v1"),
        ([True], Recording.ORDER, "aip/v1"),
        ([True] * 2, Recording.NOTES, "aip/v1"),
        ([True] * 3, Recording.FRAMEWORKS, "aip/v1"),
        ([True] * 4, Recording.METHOD_CALLS, "aip/v1"),
        ([True] * 5, Recording.METHOD_CALLS, "aip/v2"),
        ([True] * 4 + [False, True], Recording.ORDER_COMPARED, "aip/v1"),
        ([True] * 6, Recording.ORDER_COMPARED, "aip/v2"),
    ],
)
def test_the_flags_of_an_older_attempt_are_converted(flags, recording, version):
    fields = 1.5, "till/a", "m-1", "n", b"\x80", True
    stored = msgspec.msgpack.encode(["a", *fields, *flags])
    assert decode_entry(stored) == Attempt(*fields, recording, version)


def test_an_attempt_names_its_version_under_a_tag_that_older_releases_refuse():
    attempt = Attempt(1.5, "till/a", "m-1", recording=Recording.ORDER_COMPARED, api_version="aip/v3")
    stored = encode_entry(attempt)
    assert stored == b"\x99\xa1A\xcb?\xf8\x00\x00\x00\x00\x00\x00\xa6till/a\xa3m-1\xa0\xc0\xc2\x05\xa6aip/v3"
    assert decode_entry(stored) == attempt
    with pytest.raises(Corrupt, match="aip/v9"):
        decode_entry(stored.replace(b"aip/v3", b"aip/v9"))
