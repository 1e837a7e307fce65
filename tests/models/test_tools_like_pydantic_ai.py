"""Generated tools get the same arguments, and their models the same schemas and results, as under pydantic-ai."""

import enum
import inspect
import json
import random
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID

import pydantic_ai
import pytest
from pydantic import BaseModel, Field, HttpUrl, PlainSerializer, SecretStr, TypeAdapter, computed_field
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import aip
from aip.testing import ScriptedModel, platform, tool_call

TOOLS = 12
EVENING = "2027-01-04T18:00:00-08:00"


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


class Visit(BaseModel):
    starts_at: datetime = Field(alias="startsAt")
    price: Annotated[int, PlainSerializer(lambda cents: f"${cents / 100}", when_used="json")] = 250
    internal: str = Field("hidden", exclude=True)

    @computed_field
    def hour(self) -> int:
        return self.starts_at.hour


@dataclass
class Slot:
    at: datetime
    length: timedelta = timedelta(minutes=90)


VALUES = {
    int: [0, -7, 90, "12", 3.0, 2**60 + 1],
    float: [0.1, 3, 1e300, "2.5"],
    bool: [True, "no", 0],
    str: ["", "[1, 2]", "null", "007", "Zoë 🙂"],
    Decimal: ["1.10", 19.99, 3],
    datetime: [EVENING, "2027-01-04T18:00:00", "2027-01-04T23:59:59.000123Z"],
    date: ["2027-02-28"],
    time: ["18:00", "18:00:00+05:30"],
    timedelta: ["PT90M", -1.5],
    UUID: [str(UUID(int=7))],
    Path: ["a/b.txt"],
    HttpUrl: ["https://example.org"],
    SecretStr: ["hunter2"],
    Size: [1, 2],
    Literal["a", 1]: ["a", 1],
    int | str: [1, "1"],
    set[int]: [[1, 1, 2]],
    dict[int, bool]: [{"1": True}],
    dict[datetime, int]: [{EVENING: 1}],
    Visit: [{"startsAt": EVENING}, {"startsAt": EVENING, "price": 5}],
    Slot: [{"at": EVENING}],
    Any: [None, {"a": [1.5, "x"]}],
}


def generated_type(chance, depth=2):
    """Return a type, and a function that draws a value of JSON for it."""
    if not depth or chance.random() < 0.6:
        kind = chance.choice(list(VALUES))
        return kind, lambda: chance.choice(VALUES[kind])
    kind, draw = generated_type(chance, depth - 1)
    return chance.choice(
        [
            (list[kind], lambda: [draw() for _ in range(chance.randrange(3))]),
            (dict[str, kind], lambda: {"key": draw()}),
            (tuple[kind, int], lambda: [draw(), 1]),
            (kind | None, lambda: chance.choice([None, draw()])),
        ]
    )


def generated_parameter(chance, name):
    kind, draw = generated_type(chance)
    value = TypeAdapter(kind).validate_python(draw())
    more = {"description": f"About {name}", **({"le": 20} if kind in (int, float) else {})}
    annotation, default, key = chance.choice(
        [
            (kind, inspect.Parameter.empty, name),
            (kind, value, name),
            (kind, Field(value, **more), name),
            (Annotated[kind, Field(**more)], inspect.Parameter.empty, name),
            (kind, Field(default_factory=lambda: value), name),
            (kind, Field(value, alias="from_" + name), "from_" + name),
            (Annotated[kind, Field(**more)], value, name),
        ]
    )
    (sent,) = chance.choices([{key: draw()}, {}, {key: chance.choice([None, "x", [[]]])}], [15, 4, 1])
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation
    ), sent


def generated_tool(chance, name, got):
    # pydantic-ai spreads the fields of a model that is the only parameter, so each tool has two or more.
    parameters = [generated_parameter(chance, letter) for letter in "abc"[: chance.randint(2, 3)]]
    kind, draw = generated_type(chance)
    result = [TypeAdapter(kind).validate_python(draw())]

    async def tool(**arguments):
        bound = tool.__signature__.bind(**arguments)
        bound.apply_defaults()
        got[name] = repr(bound.arguments)
        return result

    tool.__name__, tool.__doc__ = name, "A line.\n" * chance.choice([1, 300]) + "The end."
    tool.__signature__ = inspect.Signature([parameter for parameter, _ in parameters])
    tool.__annotations__ = {parameter.name: parameter.annotation for parameter, _ in parameters}
    tool.__annotations__["return"] = chance.choice([Any, list[kind]])
    return tool, {key: value for _, sent in parameters for key, value in sent.items()}


def offer(doc, schema):
    """Leave out the titles, which pydantic-ai drops, and the defaults, of which AIP shows fewer."""
    properties = {
        name: {key: value for key, value in said.items() if key not in ("title", "default")}
        for name, said in schema["properties"].items()
    }
    return doc, properties, sorted(schema.get("required", ()))


async def under_pydantic_ai(calls, got):
    offers, results = {}, {}

    async def answer(messages, info):
        if len(messages) == 1:
            offers.update(
                {
                    tool.name: offer(tool.description, tool.parameters_json_schema)
                    for tool in info.function_tools
                }
            )
            return ModelResponse(
                [ToolCallPart(tool.__name__, json.dumps(sent)) for tool, sent in calls.items()]
            )
        results.update(
            {
                part.tool_name: json.loads(part.model_response_str())
                for part in messages[-1].parts
                if part.tool_name in got
            }
        )
        return ModelResponse([TextPart("done")])

    await pydantic_ai.Agent(FunctionModel(answer), tools=list(calls)).run("go")
    return offers, dict(got), results


async def under_aip(calls, got):
    class Clerk(aip.LLMAgent):
        model = "writer"
        tools = tuple(calls)

    model = ScriptedModel(
        "writer", [tool_call(tool.__name__, **sent) for tool, sent in calls.items()], "done"
    )
    async with platform(Clerk, model) as p:
        await p.call("clerk/1", "ask", prompt="go")
    functions = [tool["function"] for tool in model.requests[0]["tools"]]
    read = zip(calls, model.requests[1]["messages"][-TOOLS:], strict=True)
    return (
        {tool["name"]: offer(tool["description"], tool["parameters"]) for tool in functions},
        dict(got),
        {tool.__name__: json.loads(message["content"]) for tool, message in read if tool.__name__ in got},
    )


@pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 300), marks=pytest.mark.nightly)], ids=["few", "many"]
)
async def test_a_tool_and_its_model_get_what_they_get_under_pydantic_ai(seeds):
    for seed in seeds:
        chance, got = random.Random(seed), {}
        calls = dict(generated_tool(chance, f"tool_{number}", got) for number in range(TOOLS))
        expected = await under_pydantic_ai(calls, got)
        assert got
        got.clear()
        for ours, theirs in zip(await under_aip(calls, got), expected, strict=True):
            for name in ours | theirs:
                assert ours.get(name) == theirs.get(name), f"seed {seed}, {name}"
