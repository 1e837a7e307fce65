"""No request body costs much to refuse. The requests come from the gateway's own lists of routes (`hostile_bodies.py`)."""

import json
import subprocess
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pytest
from hypothesis import given, strategies as st
from pydantic import BaseModel, ConfigDict, Field, TypeAdapter, model_validator

from aip.base.formats.validation import SMALL_VALUES_MAX, validated
from aip.errors import InvalidPayload, UsageError
from aip.gateway.mounts.protocols import MOUNTS
from aip.protocols import bodies
from aip.runtime import codec

# The bodies have up to 1 MB, and the allocator keeps some of what earlier ones have used.
GROWTH_MIB_MAX = 60
MANY = 4 * SMALL_VALUES_MAX


def test_every_route_refuses_a_flood_briefly_and_with_little_memory(tmp_path):
    script = Path(__file__).with_name("hostile_bodies.py")
    done = subprocess.run(
        [sys.executable, script, tmp_path / "home"], capture_output=True, text=True, check=False
    )
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    assert done.returncode == 0, (rows[-1:], done.stderr[-3_000:])
    assert next((row for row in rows if row["mib"] > GROWTH_MIB_MAX), None) is None
    assert [row for row in rows if row["answer_bytes"] > 10_000 or row["status"] == 500] == []
    for path in ("/v1/chat/turns", "/v1/agents/", "/hooks/", *(mount.path for mount in MOUNTS)):
        assert any(row["path"].startswith(path) and "too many values" in row["text"] for row in rows), path
    reached = {row["path"].split("/")[1] for row in rows if "parcel.lines.0.names.0" in row["text"]}
    assert reached == {"v1", "mcp", "anp"}


class Strict(BaseModel):
    model_config = ConfigDict(extra="forbid")
    type: Literal["strict"] = "strict"
    default: list[int] = Field([], alias="schema")
    children: list[Strict] = []

    @model_validator(mode="after")
    def _counted(self):
        self.default = sorted(self.default)
        return self


class Loose(BaseModel):
    type: Literal["loose"]
    days: dict[date, Decimal] = {}


@dataclass
class Box:
    __pydantic_config__ = ConfigDict(extra="forbid")
    items: tuple[Annotated[Strict | Loose, Field(discriminator="type")], ...]


BOX = TypeAdapter(Box)
NAMES = dict.fromkeys((f"n{n}" for n in range(MANY)), "x")


def test_a_large_value_is_read_as_its_own_type_reads_it():
    items = [
        {"type": "strict", "schema": ["2", 1], "children": [{}]},
        {"type": "loose", "days": {"2027-01-02": "1.5"}, "x": 1},
    ]
    value = {"items": [*items * MANY, Strict()]}
    assert validated(BOX, value, "it") == BOX.validate_python(value)


@pytest.mark.parametrize(
    ("value", "place"),
    [
        ({"items": [1] * MANY}, "items.0"),
        ({"items": [], **NAMES}, ""),
        ({"items": [{"type": "loose", "days": NAMES}]}, "items.0.loose.days.n0"),
        ({"items": [{"type": "strict", "children": [NAMES] * 9}]}, "items.0.strict.children.0"),
        ({"items": [{"type": "strict", "schema": [*NAMES.values()]}]}, "items.0.strict.schema.0"),
        ({"items": [], "x" * 10**6: 1}, "x" * 80),
    ],
)
def test_a_large_value_is_refused_at_its_first_fault(value, place):
    with pytest.raises(InvalidPayload) as refused:
        validated(BOX, value, "it")
    assert {problem["where"].removesuffix(".[key]") for problem in refused.value.details["problems"]} == {
        place
    }
    assert len(str(refused.value)) < 500


def counts_of(value: Any) -> tuple[int, int]:
    if not isinstance(value, list | dict):
        return 1, 0
    counts = [counts_of(item) for item in ([*value, *value.values()] if isinstance(value, dict) else value)]
    return 1 + sum(values for values, _ in counts), 1 + sum(containers for _, containers in counts)


TEXTS = st.text('[]{},"\\é', max_size=40)
SCALARS = st.none() | st.integers(-(2**63), 2**64 - 1) | st.floats() | TEXTS | st.binary(max_size=300)
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner, max_size=20) | st.dictionaries(TEXTS, inner))


@given(value=VALUES)
def test_the_counts_agree_with_the_parsed_value(value):
    (count := bodies.ValueCount()).add(msgspec.msgpack.encode(value))
    assert (count.values, count.containers) == counts_of(value)
    structure = bodies.structure_of(msgspec.json.encode(value))
    assert structure.count(b"[") + structure.count(b"{") == count.containers


def test_values_are_counted_inside_marks_but_not_inside_texts():
    bodies.check_json(msgspec.json.encode(['[{,"' * bodies.VALUES_MAX, "[" * bodies.VALUES_MAX]))
    with pytest.raises(UsageError, match="too many values"):
        bodies.ValueCount().add(codec.encode_exact(([[]] * bodies.CONTAINERS_MAX, date.min)))
