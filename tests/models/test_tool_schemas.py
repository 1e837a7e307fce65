"""Each vendor gets tool schemas that it accepts, and the tool still validates in full.

`public_tools.json.xz` has the input schemas of the MCP servers of GitHub, Notion, Playwright, Resend and the Model Context
Protocol project, each with its version, its authors and its licence. The vendors' rules come from the sources that
`aip/models/tool_schemas.py` names. Gemini's are checked by its own SDK.
"""

import datetime
import decimal
import enum
import functools
import json
import lzma
import random
import re
import uuid
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import jsonschema
import pytest
from google.genai.types import Schema as GeminiSchema
from hypothesis import given, settings, strategies as st
from model_kit import model
from pydantic import BaseModel, Field, TypeAdapter, create_model
from scripted_server import Say, Status, scripted

import aip
from aip.models import ModelConfig, Rejected
from aip.models.chat import Request
from aip.models.tool_forms import NOT_ON_TOP, with_basic_tools, with_plain_tools
from aip.models.tool_schemas import INLINED_CHARS_MAX
from aip.testing import platform

SERVERS = json.loads(lzma.decompress((Path(__file__).parent / "public_tools.json.xz").read_bytes()))
CLAUDE = ModelConfig(base_url="http://here", model="m", api="messages")
VALIDATOR = jsonschema.Draft202012Validator
META = VALIDATOR(VALIDATOR.META_SCHEMA)
EMAIL = r"^(?!\.)(?!.*\.\.)[a-z.]+@[a-z.]+$"


def sent(schema, config=CLAUDE):
    """Return the function of a tool in its portable form and in its basic form."""
    first = with_plain_tools(Request((), ({"function": {"name": "a", "parameters": schema}},)), config)
    return first.tools[0]["function"], with_basic_tools(first).tools[0]["function"]


def parts(schema):
    yield schema
    if isinstance(schema, dict):
        inner = [schema[name] for name in ("items", "propertyNames", "not") if name in schema]
        inner += [
            part for name in ("anyOf", "oneOf", "allOf", "prefixItems") for part in schema.get(name, ())
        ]
        inner += [part for name in ("properties", "$defs") for part in schema.get(name, {}).values()]
        inner += [rest] if isinstance(rest := schema.get("additionalProperties"), dict) else []
        for part in inner:
            yield from parts(part)


@functools.cache
def is_schema(text):
    return META.is_valid(json.loads(text))


def faults(schema):
    """Yield the vendors' rules that a schema breaks."""
    fields = [*schema.get("properties", {}).values(), *schema.get("$defs", {}).values()]
    if not all(is_schema(json.dumps(part)) for part in (schema | {"properties": {}, "$defs": {}}, *fields)):
        yield "Anthropic: draft 2020-12"
    if schema.get("type") != "object" or "properties" not in schema or schema.keys() & NOT_ON_TOP:
        yield "OpenAI, Anthropic: one object at the top"
    if not all(re.fullmatch(r"[a-zA-Z0-9_.-]{1,64}", name) for name in schema.get("properties", ())):
        yield "Anthropic: names of parameters"
    for part in parts(schema):
        if not isinstance(part, dict) or [] in (part.get("enum"), part.get("anyOf")):
            yield "xAI: a boolean, a list or an empty choice"
        elif part.keys() & {"minContains", "maxContains"}:
            yield "xAI: contains"
        elif "array" in part.get("type", ()) and "items" not in part:
            yield "OpenAI, Gemini: items"
        elif re.search(r"\(\?[=!<i]|\\[pPbB1-9]", pattern := part.get("pattern", "^$")):
            yield "OpenAI, xAI: pattern"
        elif pattern[:1] + pattern[-1:] != "^$":
            yield "llama.cpp: anchors"


def check(schema, *values):
    portable, basic = (function["parameters"] for function in sent(schema))
    assert [*faults(portable), *faults(basic)] == []
    GeminiSchema.model_validate(basic)
    for part in parts(basic):
        assert "type" in part or list(part) == ["anyOf"]
        assert set(part.get("required", ())) <= set(part.get("properties", ()))
    assert all(map(VALIDATOR(portable).is_valid, values))


@pytest.mark.parametrize("server", SERVERS)
def test_the_tools_of_public_servers_fit_every_vendor(server):
    for schema in SERVERS[server]["tools"].values():
        check(schema)
        assert all(
            form["parameters"]["properties"].keys() == schema.get("properties", {}).keys()
            for form in sent(schema)
        )


class Colour(enum.IntEnum):
    RED = 1


class Point(NamedTuple):
    x: int
    name: str


class Tree(BaseModel):
    kind: Literal["tree"] = "tree"
    twigs: list[Tree] = []


class Leaf(BaseModel):
    kind: Literal["leaf"] = "leaf"
    at: tuple[int, str] = (1, "a")


PLAIN = [
    *((type(value), value) for value in (1, 1.5, True, "a", b"a", [1], (1,), {1}, {"a": 1}, Colour.RED)),
    *(
        (type(value), value)
        for value in (datetime.date.min, decimal.Decimal(1), uuid.UUID(int=1), Point(1, "a"))
    ),
    (Any, [None]),
    (tuple[()], ()),
    (Literal[1, "a", None], 1),
    (Literal["a"], "a"),
    (Annotated[int, Field(gt=0, multiple_of=2)], 2),
    (Annotated[str, Field(pattern=re.compile(EMAIL))], "a@b"),
    (Annotated[str, Field(pattern="^https:")], "https://a"),
    (dict[Annotated[str, Field(pattern=r"^\p{L}+$")], int], {"a": 1}),
    (Annotated[Tree | Leaf, Field(discriminator="kind")], Tree(twigs=[Tree()])),
]


def typed_value(rng, depth):
    if not depth or rng.random() < 0.3:
        return rng.choice(PLAIN)
    (kind, value), (other, second) = typed_value(rng, depth - 1), typed_value(rng, depth - 1)
    inner = create_model(f"M{rng.randrange(10**9)}", a=(kind, ...))
    return rng.choice(
        [
            (list[kind], [value]),
            (tuple[kind, other], (value, second)),
            (tuple[kind, ...], (value, value)),
            (dict[str, kind], {"a": value}),
            (kind | None, None),
            (kind | other, second),
            (inner, inner.model_construct(a=value)),
        ]
    )


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 20))]
)
def test_generated_signatures_fit_every_vendor_and_refuse_no_valid_call(seed):
    rng = random.Random(seed)
    for _ in range(30):
        fields = {name: typed_value(rng, 3) for name in rng.sample(["a", "title", "items", "größe"], 2)}
        takes = create_model("Takes", **{name: (kind, ...) for name, (kind, _) in fields.items()})
        call = {name: TypeAdapter(Any).dump_python(value, mode="json") for name, (_, value) in fields.items()}
        check(takes.model_json_schema(), call)


@pytest.mark.parametrize(
    ("field", "value", "said"),
    [
        ({"type": "string", "pattern": EMAIL}, "a@b", "?!"),
        ({"type": "array", "items": [{"type": "integer"}, {"type": "string"}]}, [1, "a"], "prefixItems"),
        ({"type": ["array", "null"]}, [1], ""),
        ({"type": "number", "minimum": 0, "exclusiveMinimum": True}, 1, "exclusiveMinimum"),
        ({"type": "int", "required": True, "description": None}, 1, '"int"'),
        ({"type": "string", "enum": []}, "a", "enum"),
        ({"$ref": "#/$defs/Missing"}, 1, "Missing"),
        ({"type": "array", "items": {"$ref": "#/properties/a"}}, [[[]]], "#/properties/a"),
        ({"oneOf": [{"pattern": "^a"}, {"pattern": "^b"}]}, "a", "^b"),
        ({"not": {"pattern": "^b"}}, "a", "^b"),
        (True, 1, ""),
    ],
)
def test_what_a_vendor_refuses_moves_into_the_description(field, value, said):
    check(schema := {"type": "object", "properties": {"a": field}}, {"a": value})
    for form in sent(schema):
        assert said in " ".join(part.get("description", "") for part in parts(form["parameters"]))


def test_a_schema_that_all_vendors_accept_is_sent_as_it_is():
    schema = {
        "type": "object",
        "properties": {
            "pattern": {"type": "string", "pattern": r"^(?:a|\()\d+$"},
            "b": {"$ref": "#/$defs/B"},
        },
        "$defs": {"B": {"oneOf": [{"const": 1}, {"type": "null"}], "default": {"type": "array"}}},
        "additionalProperties": False,
    }
    assert sent(schema)[0] == {"name": "a", "parameters": schema}


def test_only_claude_reads_an_odd_parameter_in_the_description():
    schema = {
        "properties": {"$top": {"type": "integer"}},
        "required": ["$top"],
        "additionalProperties": False,
    }
    check(schema, {"$top": 1})
    assert '"required": ["$top"]' in sent(schema)[0]["description"]
    assert "$top" in sent(schema, None)[0]["parameters"]["properties"]


def test_references_cannot_blow_up_a_schema():
    levels = {
        str(n): {"properties": {key: {"$ref": f"#/$defs/{n + 1}"} for key in "abcd"}} for n in range(99)
    }
    assert len(json.dumps(sent({"$ref": "#/$defs/0", "$defs": levels}))) < 20 * INLINED_CHARS_MAX


WORDS = "type items prefixItems properties required enum const anyOf oneOf allOf not $ref # array null description"
KEYS = st.sampled_from(WORDS.split())
JUNK = st.recursive(
    KEYS | st.none() | st.booleans(),
    lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner),
    max_leaves=8,
)


@settings(max_examples=40)
@given(st.dictionaries(KEYS, JUNK, max_size=4))
def test_a_malformed_schema_is_sent_in_a_valid_form(junk):
    for schema in (junk, {"properties": {"a": junk}}):
        assert [fault for form in sent(schema) for fault in faults(form["parameters"])] == []


class Weather(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def weather(self, place: tuple[float, str], leaf: Leaf | None = None) -> str:
        return "sunny"


async def test_an_endpoint_that_refuses_a_schema_gets_the_basic_form_and_the_tool_validates_in_full():
    answers = iter([Say(calls=(("weather", {"place": ["north", 1]}),)), Say("Hm.")])

    def vertex(request):
        is_refused = "$ref" in json.dumps(request["tools"])
        refusal = Status(
            400, message="Unknown name \"$ref\" at 'tools[0].function_declarations[0].parameters'"
        )
        return refusal if is_refused else next(answers)

    with scripted(vertex) as server:
        async with platform(Weather, model(server)) as p:
            assert await p.call("weather/a", "ask", prompt="Hello") == "Hm."
    assert len(server.requests) == 3
    assert "place.0: Input should be a valid number" in server.requests[-1]["messages"][-1]["content"]


@pytest.mark.parametrize(("message", "count"), [("invalid schema", 2), ("invalid temperature", 1)])
async def test_a_refusal_that_the_basic_form_does_not_cure_changes_no_later_request(message, count):
    with scripted(Status(400, message=message)) as server:
        async with platform(Weather, model(server)) as p:
            for prompt in "ab":
                with pytest.raises(Rejected, match=message):
                    await p.call("weather/a", "ask", prompt=prompt)
    assert len(server.requests) == 2 * count
    assert server.requests[count]["tools"] == server.requests[0]["tools"]
