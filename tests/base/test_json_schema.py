"""Schemas and patterns that others wrote: whatever they hold, the loop goes on."""

from __future__ import annotations

import json
import lzma
import random
from functools import partial
from math import inf, nan
from pathlib import Path
from typing import Any

import pytest

from aip.base.formats import json_schema
from aip.base.formats.json_schema import SchemaUnusable, UntrustedSchema
from aip.base.formats.pattern import STATES_MAX, PatternUnusable, pattern, states

TOO_LONG = "takes too long to check"


def costly_cases() -> list[tuple[dict[str, Any], Any, str]]:
    """Return schemas, values and problems. As globals, these would slow each search for lasting objects in this process."""
    objects = [{"a": number} for number in range(20_000)]
    names = [f"key-{number}" for number in range(5_000)]
    rows = [dict.fromkeys(names, 1)] * 20_000
    big = [[[number] for number in range(100)]] * 50
    return [
        ({"uniqueItems": True}, objects, ""),
        ({"$schema": "http://json-schema.org/draft-04/schema#", "enum": objects[:5_000]}, 1, "not one of"),
        ({"items": {"required": names}}, rows, TOO_LONG),
        ({"allOf": [{"items": {}}] * 5_000}, [0] * 200_000, "75011 bytes"),
        ({"items": {"enum": [*big[:1], *big[:1]]}}, big[:1] * 200_000, TOO_LONG),
        ({"anyOf": [{"type": "string"}] * 3_000}, objects, "not string"),
        ({"$defs": {"a": {"allOf": [{"$ref": "#/$defs/a"}] * 2}}, "$ref": "#/$defs/a"}, 1, TOO_LONG),
        ({"pattern": "^(a+)+$"}, "a" * 5_000 + "!", "does not match the pattern"),
        ({"pattern": "(?:[a-z]{0,90}[ab]){0,90}[^ab]"}, "ab" * 200_000, TOO_LONG),
        ({"patternProperties": {"^(a+)+$": False}, "additionalProperties": True}, {"a" * 5_000 + "!": 1}, ""),
        ({"pattern": "(" * 5_000 + ")" * 5_000}, "x", "10000 characters"),
        (
            {"$defs": {"a": {"allOf": [True] * 8_000}}, "items": {"$ref": "#/$defs/a"}},
            [0] * 200_000,
            TOO_LONG,
        ),
        ({"allOf": [{"contains": True}] * 3_000}, [0] * 200_000, TOO_LONG),
        ({"items": {"properties": {"a": True}}}, rows, TOO_LONG),
        ({"items": {"type": ["string"] * 5_000}}, [0] * 200_000, "not a type of JSON"),
    ]


@pytest.mark.parametrize("number", range(len(costly_cases())))
def test_no_schema_blocks_the_event_loop(number: int) -> None:
    """Without its bound each of these takes minutes, or for ever."""
    schema, value, said = costly_cases()[number]
    try:
        problems = UntrustedSchema(schema, patterns=True).problems(value)
    except SchemaUnusable as error:
        problems = [str(error)]
    assert len(problems) == bool(said)
    assert said in "".join(problems)


def test_a_large_value_is_validated_completely() -> None:
    row = {
        "type": "object",
        "required": ["id"],
        "properties": {"id": {"type": "integer"}, "tag": {"enum": ["a", "b"]}},
    }
    table = UntrustedSchema({"type": "array", "items": row})
    rows: list[dict[str, Any]] = [{"id": number, "tag": "a"} for number in range(10_000)]
    assert table.problems(rows) == []
    rows[-1]["id"] = "x"
    assert table.problems(rows) == ["$[9999].id: is a text, not integer"]


def test_a_recursive_reference_may_lead_to_a_part_of_the_schema() -> None:
    part = {"$recursiveAnchor": True, "type": "string"}
    schema = {"$schema": DRAFTS["draft2019-09"], "$defs": {"a": part}, "$recursiveRef": "#/$defs/a"}
    assert UntrustedSchema(schema).problems(1) == ["$: is an integer, not string"]


@pytest.mark.parametrize(("value", "fits"), [(10**400, True), (0.75, False), (nan, False), (inf, False)])
def test_any_number_can_be_checked_for_multiples(value: float, fits: bool) -> None:
    assert (UntrustedSchema({"multipleOf": 0.5}).problems(value) == []) is fits


@pytest.mark.parametrize(
    ("items", "unique"),
    [
        ([1, 2, "1", True, [1], {"a": 1}], True),
        ([1, 1.0], False),
        ([{"a": 1, "b": [2]}, {"b": [2.0], "a": 1}], False),
        ([True, 1], True),
        ([[0], [False]], True),
    ],
)
def test_unique_items_uses_json_equality(items: list[Any], unique: bool) -> None:
    assert (UntrustedSchema({"uniqueItems": True}).problems(items) == []) is unique


@pytest.mark.parametrize(
    ("schema", "value", "fits"),
    [
        ({"pattern": r"^\d{4}-\d{2}$"}, "2026-12", True),
        ({"pattern": r"^\d{4}-\d{2}$"}, "2026-1", False),
        ({"pattern": "b"}, "abc", True),
        ({"pattern": "b"}, 7, True),
        ({"patternProperties": {"^n_": {"type": "integer"}}}, {"n_a": "x", "b": "x"}, False),
        ({"patternProperties": {"^n_": {}}, "additionalProperties": False}, {"n_a": 1}, True),
        (
            {"patternProperties": {"^n_": {}}, "properties": {"b": {}}, "additionalProperties": False},
            {"b": 1},
            True,
        ),
        ({"patternProperties": {"^n_": {}}, "additionalProperties": False}, {"c": 1}, False),
        ({"patternProperties": {"^n_": {}}, "additionalProperties": {"type": "null"}}, {"c": None}, True),
    ],
)
def test_patterns_are_checked_only_when_enabled(schema: dict[str, Any], value: Any, fits: bool) -> None:
    assert (UntrustedSchema(schema, patterns=True).problems(value) == []) is fits
    assert UntrustedSchema(schema).problems(value) == []


@pytest.mark.parametrize("text", ["(?=a)b", r"(a)\1", "(", "a{1000}{1000}", "x" * 5_000])
def test_an_unusable_pattern_is_refused_when_the_schema_is_loaded(text: str) -> None:
    with pytest.raises(PatternUnusable):
        pattern(text)
    with pytest.raises(SchemaUnusable, match="pattern"):
        UntrustedSchema({"properties": {"a": {"pattern": text}}}, patterns=True)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("abc", 3),
        ("a{3}", 3),
        ("(ab){2,5}c", 11),
        ("((a{9}){9}){9}", 729),
        (r"[\]{9}]{2}\{3", 4),
        ("a*|b+?", 2),
    ],
)
def test_pattern_state_count_includes_repetitions(text: str, count: int) -> None:
    assert states(text) == count
    assert count < STATES_MAX


def test_the_step_limit_applies_per_validation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_schema, "STEPS_MAX", 150)
    schema = UntrustedSchema({"items": {"type": "integer"}})
    assert [schema.problems([1] * 50) for _ in range(3)] == [[]] * 3
    assert schema.problems([1] * 100) == ["$: its schema takes too long to check"]


SUITE = json.loads(lzma.decompress((Path(__file__).parent / "json_schema_test_suite.json.xz").read_bytes()))
DRAFTS = {
    "draft4": "http://json-schema.org/draft-04/schema#",
    "draft6": "http://json-schema.org/draft-06/schema#",
    "draft7": "http://json-schema.org/draft-07/schema#",
    "draft2019-09": "https://json-schema.org/draft/2019-09/schema",
    "draft2020-12": "https://json-schema.org/draft/2020-12/schema",
}


def refused(schema: dict[str, Any]) -> str:
    try:
        UntrustedSchema(schema, patterns=True)
    except SchemaUnusable as why:
        return str(why)
    return ""


@pytest.mark.parametrize("draft", DRAFTS)
def test_the_official_test_suite_passes_but_for_other_documents(draft: str) -> None:
    passed = 0
    for group, title, schema, tests in SUITE[draft]:
        whole = schema if isinstance(schema, dict) else {"allOf": [schema]}
        if "another document" in (refusal := refused({"$schema": DRAFTS[draft], **whole})):
            continue
        assert not refusal, (group, title, refusal)
        checked = UntrustedSchema({"$schema": DRAFTS[draft], **whole}, patterns=True)
        for name, value, valid in tests:
            assert (checked.problems(value) == []) is valid, (group, title, name)
            passed += 1
    assert passed > 500


def drawn_schema(rng: random.Random, depth: int) -> Any:
    if not depth:
        return rng.choice([True, False, {"type": "integer"}, {"required": ["a"]}, {"$ref": "#/$defs/named"}])
    below = partial(drawn_schema, rng, depth - 1)
    keywords = {
        **dict.fromkeys(
            ("unevaluatedProperties", "unevaluatedItems", "additionalProperties", "items"), below
        ),
        **dict.fromkeys(("contains", "if", "then", "else", "not"), below),
        **dict.fromkeys(("allOf", "anyOf", "oneOf", "prefixItems"), lambda: [below(), below()]),
        **dict.fromkeys(
            ("properties", "patternProperties", "dependentSchemas"), lambda: {rng.choice("ab"): below()}
        ),
    }
    return {name: keywords[name]() for name in rng.sample([*keywords], 2)}


def test_the_unevaluated_keywords_agree_with_the_reference_validator() -> None:
    from jsonschema import Draft202012Validator

    closed = {"unevaluatedProperties": False, "unevaluatedItems": False}
    named = {"$defs": {"named": {"properties": {"b": True}, "prefixItems": [True]}}}
    for seed in range(600):
        schema = drawn_schema(random.Random(seed), 1 + seed % 2) | closed | named
        for value in ({}, {"a": 1}, {"b": "x"}, {"a": 1, "b": 2}, {"c": 1}, [], [1], ["x", 1], [1, 2, 3]):
            is_valid = Draft202012Validator(schema).is_valid(value)
            assert (UntrustedSchema(schema, patterns=True).problems(value) == []) is is_valid, (schema, value)
            assert not (is_valid and list(json_schema.violations(value, schema))), (schema, value)


def test_a_plans_schema_refuses_an_unevaluated_member_whose_value_is_not_known_yet() -> None:
    schema = {"if": {"properties": {"a": {"const": 1}}}, "else": {"properties": {"b": True}}}
    value = dict.fromkeys("abc", json_schema.UNKNOWN)
    found = json_schema.violations(value, schema | {"unevaluatedProperties": False})
    assert [path for path, _ in found] == [("c",)]
