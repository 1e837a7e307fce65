"""Each model is sent what it takes, and is charged what its vendor states."""

import json
from typing import get_args

import jsonschema
import pytest
from anthropic.types import Model
from api_fakes import FAKES, sse
from genai_prices.data import providers
from hypothesis import given, strategies as st
from model_kit import model
from pydantic_ai.profiles.anthropic import anthropic_model_profile
from scripted_server import USAGE, Raw, Reply, Say, Status, scripted
from vendors import events

from aip.client.deployment.model_settings import unbounded_models, with_prices
from aip.models import meter
from aip.models.chat import Request, StreamedAnswer, text_of
from aip.models.config import ModelConfig
from aip.models.profiles.traits import traits_of
from aip.models.tool_forms import NOT_ON_TOP, with_plain_tools
from aip.orchestration.parse import parse
from aip.testing import platform

WRITER = "models.writer/any"
HELLO = [{"role": "user", "content": "hello"}]
TOOLS = [{"type": "function", "function": {"name": name}} for name in ("a", "b")]
CALL = Say(calls=(("b", {}),))


def test_the_table_agrees_with_pydantic_ai_on_every_claude():
    for name in (one.id for provider in providers if provider.id == "anthropic" for one in provider.models):
        ours, theirs = traits_of(name), anthropic_model_profile(name)
        if name.endswith("-5-6") and theirs["supports_forced_tool_choice"]:
            continue  # The price list may know these models before pydantic-ai does.
        assert {
            "anthropic_max_output_tokens": ours.output_tokens_max,
            "supports_forced_tool_choice": ours.forced_tool == "always",
            "thinking_always_enabled": ours.thinking_off is None,
            "anthropic_disables_thinking_with_between_tools": ours.thinking_off == "between_tools",
            "anthropic_disallows_budget_thinking": ours.reasoning_as == "effort",
            "anthropic_disallows_sampling_settings": not ours.takes_sampling,
        }.items() <= theirs.items(), name


def test_the_table_knows_the_limit_of_every_claude_in_the_locked_sdk():
    names = get_args(get_args(Model)[0])
    assert names
    assert [name for name in names if traits_of(name).output_tokens_max is None] == []


def test_a_model_is_known_by_each_of_its_names_and_its_successor_is_not():
    for name in (
        "anthropic/claude-opus-5.5",
        "us.anthropic.claude-opus-5-5-v1:0",
        "claude-opus-5-5@20261001",
    ):
        assert traits_of(name) == traits_of("claude-opus-5-5")
    for name in ("gpt-6.9", "gpt-7", "claude-opus-5-9", "gpt-4-1106-preview"):
        assert traits_of(name).output_tokens_max is None


async def test_sonnet_gets_its_forced_tool_in_the_prompt_and_one_reminder():
    fake = FAKES["messages"](Say("Gladly."), CALL)
    with scripted(fake) as server:
        async with platform(model(server, model="claude-sonnet-5-5", api="messages", reasoning="none")) as p:
            answer = await p.call(WRITER, "chat", messages=HELLO, tools=TOOLS, tool_choice=TOOLS[1])
    assert (answer["tool_calls"][0]["name"], answer["usage"]["requests"], fake.refused) == ("b", 2, [])
    for sent in server.requests:
        assert (sent["tool_choice"], sent["thinking"]) == ({"type": "auto"}, {"type": "between_tools"})
        assert [tool["name"] for tool in sent["tools"]] == ["b"]
        assert "the tool b" in sent["system"][0]["text"]


async def test_another_model_has_to_refuse_a_forced_tool_only_once():
    with scripted(Status(400, message="Thinking mode does not support this tool_choice"), CALL) as server:
        async with platform(model(server)) as p:
            for _ in range(2):
                await p.call(WRITER, "chat", messages=HELLO, tools=TOOLS, tool_choice="required")
    assert [one["tool_choice"] for one in server.requests] == ["required", "auto", "auto"]


async def test_a_description_that_is_refused_for_its_length_moves_into_the_system_text():
    doc = "A column. " * 150
    tools = [{**TOOLS[0], "function": {**TOOLS[0]["function"], "description": doc}}]
    refusal = (
        "Invalid 'tools[0].function.description': string too long. Expected a string with maximum length 1024"
    )
    with scripted(Status(400, message=refusal), CALL) as server:  # As in OpenHands/OpenHands 4838.
        async with platform(model(server)) as p:
            await p.call(WRITER, "chat", messages=HELLO, tools=tools)
    assert doc in server.requests[1]["messages"][0]["content"]
    assert doc not in str(server.requests[1]["tools"])


async def test_a_field_that_its_own_vendor_refuses_is_not_sent_back():
    first = events([{"channel": "analysis", "reasoning": "Hm.", "mood": "calm"}, {"content": "Yes."}], "stop")
    with scripted(
        first, Status(400, message="'messages.1' : property 'mood' is unsupported"), Say("No.")
    ) as server:
        async with platform(model(server)) as p:
            *_, answer = [part async for part in p.stream(WRITER, "chat_stream", messages=HELLO)]
            for _ in range(2):
                await p.call(WRITER, "chat", messages=[*HELLO, answer["message"], *HELLO])
    extra = [one["messages"][1].keys() - {"role", "content"} for one in server.requests[1:]]
    assert extra == [{"reasoning", "mood"}, {"reasoning"}, {"reasoning"}]


WORD = st.text("ab ", max_size=3)
PART = WORD.map(lambda text: {"type": "text", "text": text}) | st.just({"type": "thinking", "thinking": []})


@given(st.lists(WORD | st.lists(PART, max_size=2)))
def test_all_text_of_a_stream_goes_back_whether_it_came_in_parts_or_not(contents):
    stream = StreamedAnswer()
    said = "".join(stream.feed(events([{"content": one} for one in contents], "stop").body))
    assert text_of(stream.whole().as_message()["content"]) == said == "".join(map(text_of, contents))


def plain(schema):
    tool = {"type": "function", "function": {"name": "a", "parameters": schema}}
    return with_plain_tools(Request((), (tool,))).tools[0]["function"]["parameters"]


def test_alternatives_at_the_top_of_a_schema_become_one_object():
    page = {"properties": {"kind": {"const": "page"}, "id": {"type": "integer"}}, "required": ["kind", "id"]}
    file = {
        "properties": {"kind": {"const": "file"}, "in": {"$ref": "#/oneOf/0/properties/id"}},
        "required": ["kind"],
    }
    fits = jsonschema.Draft202012Validator(
        plain({"oneOf": [page, {"$ref": "#/$defs/F"}], "$defs": {"F": file}})
    ).is_valid
    assert all(map(fits, [{"kind": "page", "id": 1}, {"kind": "file", "in": 1}]))
    assert not any(map(fits, [{}, {"kind": "other"}, {"kind": "file", "in": "1"}]))
    assert (
        plain({"$ref": "#/$defs/A", "$defs": {"A": {"anyOf": [{"$ref": "#/$defs/A"}] * 2}}})["properties"]
        == {}
    )


KEYS = st.sampled_from([*NOT_ON_TOP, "properties", "required", "type", "$defs", "#/$defs", "#/anyOf/0"])
VALUES = st.recursive(
    KEYS | st.none(), lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner), max_leaves=8
)


@given(st.dictionaries(KEYS, VALUES, min_size=1, max_size=3))
def test_any_schema_is_sent_as_an_object(schema):
    sent = plain(schema)
    assert sent["type"] == "object"
    assert sent.keys().isdisjoint(NOT_ON_TOP)


@pytest.mark.parametrize(
    ("stated", "usd_micro"),
    [
        ({"cost_in_usd_ticks": 6_881_000}, 689),
        ({"cost": 0.000005, "is_byok": False}, 5),
        ({"cost": 0.000005, "is_byok": True, "cost_details": {"upstream_inference_cost": 0.0001}}, 105),
        ({"cost": {"total_cost": 0.005}}, 5_000),
        ({"cost": 0, "is_byok": True}, 17),
        *(({"cost": wrong}, 17) for wrong in (0, -1, "1", True, float("nan"), 1e300)),
    ],
)
def test_plausible_vendor_stated_cost_overrides_the_prices(stated, usd_micro):
    config = ModelConfig(base_url="http://here", model="m", prices={"input": 10**6, "output": 10**6})
    assert meter.measured(USAGE | stated, meter.Bound(99, 99, 198, 198), config).usd_micro == usd_micro


@pytest.mark.parametrize("api", FAKES)
async def test_a_stated_cost_is_charged_in_each_api_also_without_prices(api):
    fake = FAKES[api]()
    document = fake.document(Say("Yes."))
    document["usage"]["cost"] = 0.5
    with scripted(Reply(document), Raw(sse(list(fake.events(document))), "text/event-stream")) as server:
        async with platform(model(server, api=api, prices=None), budget={"tokens": 10**6}) as p:
            await p.call(WRITER, "chat", messages=HELLO)
            _ = [part async for part in p.stream(WRITER, "chat_stream", messages=HELLO)]
            assert p.spent["usd_micro"] == 10**6


@pytest.mark.parametrize(
    ("name", "reasoning", "said"),
    [
        ("anthropic:claude-sonnet-5-5", "none", ""),
        ("anthropic:claude-opus-5-5", "none", "always thinks"),
        ("anthropic:claude-sonnet-5-6", "none", "always thinks"),
        ("anthropic:claude-sonnet-5-5", 2_000, "no number of tokens"),
        ("anthropic:claude-haiku-4-5", "low", "no effort"),
        ("xai:grok-4.3", "low", "can pass a budget"),
        ("xai:grok-4.3", "none", ""),
    ],
)
def test_a_plan_is_told_what_its_model_cannot_do(name, reasoning, said):
    settings = {"model": name, "reasoning": reasoning, "prices": {"input": 1, "output": 1}}
    written = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "p"}, "models": {"m": settings}}
    plan = parse(json.dumps(written | {"agents": {"a": {"use": "a:A"}}}).encode(), "plan.yaml")
    problems = [*with_prices(plan, 0, {})[1], *unbounded_models(plan)]
    assert [said in one.message for one in problems] == [True] * bool(said)
    config = ModelConfig(**settings)
    assert (meter.bound(Request(tuple(HELLO)), config).output_tokens > config.max_output_tokens) == (
        "budget" in said
    )
