"""What `aip mcp` publishes is true and the author's: schemas, descriptions and names."""

import abc
import datetime
import json
from typing import Annotated, Any, Literal

import jsonschema
import pytest
from hypothesis import given, strategies as st
from mcp_types import CallToolResult
from pydantic import BaseModel, ConfigDict, Field, PlainSerializer
from pydantic.alias_generators import to_camel

import aip
from aip.agent import manifest
from aip.base.formats.json_texts import read_texts
from aip.base.formats.spelling import PUBLISHED_CHARS_MAX, shortened
from aip.models import LLMAgent
from aip.models.input.model_tools import TOOLS_MAX
from aip.protocols.mcp import long_runs
from aip.protocols.mcp.prompts import AgentPrompts
from aip.protocols.mcp.schemas import Output, published
from aip.protocols.mcp.tools import AgentTools, MappedCall, answer
from aip.runtime import codec

NAN = float("nan")


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)


class Parcel(Camel):
    kind: Literal["parcel"] = "parcel"
    weight_kg: int
    inner_parcels: list[Parcel] = []


class Letter(BaseModel):
    kind: Literal["letter"] = "letter"
    weight_kg: int = Field(serialization_alias="kg")


class Written(Camel):
    model_config = ConfigDict(serialize_by_alias=True)
    first_parcel: Parcel


class Slot(BaseModel):
    at: datetime.datetime
    opens: datetime.time
    lasts: datetime.timedelta
    format: datetime.date


def called(gives: Any, value: Any) -> tuple[Any, CallToolResult]:
    """The published schema of a capability that returns `value`, and the result that a client gets."""

    async def work() -> Any: ...

    work.__annotations__["return"] = gives
    tools = AgentTools({"desk": manifest(aip.agent.agent_of(work))})
    call = tools.understand("work", {})
    assert isinstance(call, MappedCall)
    return tools.tools[0].output_schema, answer(codec.decode(codec.encode(value)), call.wraps, call.output)


PARCEL = {"kind": "parcel", "weightKg": 1, "innerParcels": []}


@pytest.mark.parametrize(
    ("gives", "value", "expected"),
    [
        (
            list[Parcel | Letter],
            [Letter(weight_kg=2), Parcel(weight_kg=3, inner_parcels=[Parcel(weight_kg=1)])],
            {"result": [{"kind": "letter", "kg": 2}, {**PARCEL, "weightKg": 3, "innerParcels": [PARCEL]}]},
        ),
        (dict[str, Parcel | None], {"weight_kg": Parcel(weight_kg=1)}, {"weight_kg": PARCEL}),
        (tuple[int, Parcel] | int, (1, Parcel(weight_kg=1)), {"result": [1, PARCEL]}),
        (Written, Written(first_parcel=Parcel(weight_kg=1)), {"firstParcel": PARCEL}),
        (list[float | None], [1.5, NAN], {"result": [1.5, None]}),
    ],
)
def test_an_answer_fits_the_schema_that_was_published(gives: Any, value: Any, expected: Any) -> None:
    schema, result = called(gives, value)
    assert result.structured_content == expected
    assert json.loads(result.content[0].text) == expected.get("result", expected)
    jsonschema.validate(expected, schema)


def test_schema_omits_formats_that_naive_times_would_break() -> None:
    at = datetime.datetime(2026, 3, 1, 9, 30)
    schema, result = called(
        Slot, Slot(at=at, opens=at.time(), lasts=datetime.timedelta(seconds=0.5), format=at.date())
    )
    assert result.structured_content["at"] == "2026-03-01T09:30:00"
    formats = {name: one.get("format") for name, one in schema["properties"].items()}
    assert formats == {"at": None, "opens": None, "lasts": None, "format": "date"}


@pytest.mark.parametrize(
    ("gives", "value"),
    [(float, NAN), (list[float], [float("inf")]), (list[Annotated[str, PlainSerializer(len, int)]], ["a"])],
)
def test_an_answer_that_cannot_fit_is_an_error_which_says_that_the_tool_ran(gives: Any, value: Any) -> None:
    _, result = called(gives, value)
    assert result.is_error
    assert result.structured_content is None
    assert "the tool has run, but its answer does not fit" in result.content[0].text


class Shop(aip.Agent, abc.ABC):
    @aip.capability
    async def ship(
        self,
        parcels: list[Parcel] | None = None,
        sizes: dict[str, list[int]] | None = None,
        note: str | list[str] = "",
        tags: tuple[str, ...] = (),
        anything: Any = None,
    ) -> None: ...

    @aip.capability(prompt=True)
    async def compare(self, names: list[str]) -> str: ...


@pytest.mark.parametrize(
    ("sent", "read"),
    [
        ({"parcels": '[{"weightKg": 1}]'}, {"parcels": [{"weightKg": 1}]}),
        ({"parcels": ['{"weightKg": 1}']}, {"parcels": [{"weightKg": 1}]}),
        ({"parcels": "null"}, {"parcels": None}),
        ({"sizes": {"a": "[1, 2]"}}, {"sizes": {"a": [1, 2]}}),
        ({"tags": '["[1]", "2"]'}, {"tags": ["[1]", "2"]}),
        *(
            (same, same)
            for same in ({"note": '["a"]'}, {"anything": "[1]"}, {"parcels": "[1"}, {"parcels": "{}"})
        ),
    ],
)
def test_json_in_a_text_is_read_only_where_no_text_can_be_meant(sent: Any, read: Any) -> None:
    assert AgentTools({"shop": manifest(Shop)}).understand("ship", sent) == MappedCall(
        "shop/any", "ship", read
    )


def test_prompts_and_searches_read_json_texts_too() -> None:
    assert AgentPrompts({"shop": manifest(Shop)}).understand("compare", {"names": '["a"]'}).arguments == {
        "names": ["a"]
    }
    tools = AgentTools({f"shop{n}": manifest(Shop) for n in range(TOOLS_MAX + 1)})
    sent = {"agent": "shop1", "capability": "ship", "arguments": json.dumps({"tags": '["a"]'})}
    assert tools.understand("call_agent", sent) == MappedCall("shop1/any", "ship", {"tags": ["a"]})


KEYWORDS = (
    "type",
    "anyOf",
    "$ref",
    "properties",
    "items",
    "prefixItems",
    "required",
    "const",
    "enum",
    "format",
    "a",
)
ODD = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(0, 2)
    | st.sampled_from(["#", "object", "array", "[1]", '{"a": "[]"}', "a"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(KEYWORDS), inner, max_size=4),
    max_leaves=12,
)
OBJECTS = st.dictionaries(st.sampled_from(KEYWORDS), ODD, max_size=4)


@given(OBJECTS, OBJECTS, OBJECTS)
def test_schema_helpers_never_raise_on_any_schema_or_value(schema: Any, by_field: Any, value: Any) -> None:
    assert read_texts(value, schema).keys() == value.keys()
    assert published(published(schema)) == published(schema)
    output = Output(schema, by_field)
    assert isinstance(output.problems(output.aliased(value)), list)


def test_descriptions_come_from_the_agents_docstrings() -> None:
    class Support(LLMAgent):
        """Answers questions about orders."""

    class NightSupport(Support): ...

    class Mute(LLMAgent): ...

    def described(kind: type[aip.Agent]) -> list[str | None]:
        return [
            manifest(kind)["doc"],
            *(tool.description for tool in AgentTools({"a": manifest(kind)}).tools),
        ]

    assert described(Shop) == ["", "ship"]
    assert described(Support) == described(NightSupport) == ["Answers questions about orders."] * 2
    assert described(Mute)[0] == ""


def test_long_names_leave_room_for_the_name_of_the_server() -> None:
    stem = "summarise_the_quarterly_reports_of_every_branch"
    names = [
        f"{stem}_office",
        f"{stem}_officer",
        f"{stem}.in_the_northern_region_a",
        f"{stem}.in_the_northern_region_b",
    ]
    tools = AgentTools({"desk": {"capabilities": {name: {} for name in names}}})
    assert all(len(tool.name) <= PUBLISHED_CHARS_MAX for tool in tools.tools)
    assert sorted(tools.understand(tool.name, {}).capability for tool in tools.tools) == sorted(names)
    for called_as in (shortened(names[0]), names[0]):
        assert tools.understand(called_as, {}).capability == names[0]


def test_a_published_plan_can_be_waited_for_again() -> None:
    takes = {"type": "object", "properties": {"name": {"type": "string"}}}
    said = {"input": takes, "output": {"type": "object", "properties": {"text": {}}, "required": ["text"]}}
    tools = AgentTools({"report": {"published": {}, "capabilities": {"report": said}}})
    assert list(tools.tools[0].input_schema["properties"]) == ["name", "wait_for_run"]
    call = tools.understand("report", {"name": "Ada", "wait_for_run": "r-1"})
    assert call.arguments == {"name": "Ada", long_runs.WAIT: {"seconds": long_runs.WAIT_S, "run": "r-1"}}
    result = answer({long_runs.WAIT: "r-1"}, call.wraps, call.output)
    assert result.is_error
    assert '"wait_for_run": "r-1"' in result.content[0].text
