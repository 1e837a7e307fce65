"""`PROVIDER:NAME` is all that a model needs, wherever one is configured."""

from __future__ import annotations

import re
from typing import Any

import jsonschema
import pydantic
import pytest
import yaml
from genai_prices.data import providers
from scripted_server import Say, Status, scripted

from aip.client.deployment.model_settings import incomplete_prices, unnamed_keys, unused_prefixes, with_prices
from aip.errors import AIPError, PlanInvalid
from aip.gateway.access.untrusted_plan import violations
from aip.gateway.mounts.proxy_keys import upstream_of
from aip.gateway.settings import Proxy
from aip.governance.projects import Project
from aip.models import ModelAgent, ModelConfig, Prices
from aip.models.profiles.names import PROVIDERS
from aip.orchestration.egress import is_egress
from aip.orchestration.parse import parse
from aip.orchestration.parse.agents import models_of
from aip.orchestration.parse.plan_schema import plan_schema
from aip.orchestration.plan import Plan
from aip.storage.settings import Home
from aip.testing import configured, platform

NOW_S = 1_798_000_000.0  # In December 2026.
HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: p}\nlimits: {budget: {usd: 1}}\n"
TASK = "tasks: {t: {agent: models.w, capability: chat}}\n"
SCHEMA = jsonschema.Draft202012Validator(plan_schema())
FREE = "prices: {input: 0, output: 0}"


def text(entry: str) -> str:
    return f"{HEAD}models:\n  w: {entry}\n{TASK}"


def plan(entry: str) -> Plan:
    SCHEMA.validate(yaml.safe_load(text(entry)))
    return parse(text(entry).encode(), "plan.yaml")


def submitted(entry: str) -> ModelConfig:
    priced, problems = with_prices(plan(entry), NOW_S, {})
    assert problems == []
    return ModelConfig.model_validate(priced.agents["models.w"].config)


def test_one_line_gives_address_api_key_window_and_prices() -> None:
    model = submitted("anthropic:claude-haiku-4-5-20251001")
    assert (model.base_url, model.api) == ("https://api.anthropic.com/v1", "messages")
    assert (model.model, model.api_key) == ("claude-haiku-4-5-20251001", "secret:ANTHROPIC_API_KEY")
    assert model.context_tokens == 200_000
    assert model.prices == Prices(
        input=1_000_000,
        output=5_000_000,
        cached_input=100_000,
        cache_write=1_250_000,
        cache_write_1h=2_000_000,
    )


@pytest.mark.parametrize("name", sorted(name for name, one in PROVIDERS.items() if one.listed_as))
def test_the_catalogue_knows_each_provider_at_our_address_for_it(name: str) -> None:
    (listed,) = (one for one in providers if one.id == PROVIDERS[name].listed_as)
    assert re.match(listed.api_pattern, PROVIDERS[name].base_url)


def test_explicit_settings_override_the_providers_defaults() -> None:
    model = submitted(
        "{provider: openai, model: gpt-6-sol, base_url: 'http://h/v1', api: chat, api_key: none, timeout: 5s,"
        " max_output_tokens: 99, context_tokens: 9000, prices: {input: 1, output: 2}}"
    )
    assert (model.base_url, model.model, model.api, model.api_key) == ("http://h/v1", "gpt-6-sol", "chat", "")
    assert (model.timeout_s, model.max_output_tokens) == (5.0, 99)
    assert (model.context_tokens, model.is_context_approximate) == (9_000, False)
    assert model.prices == Prices(input=1_000_000, output=2_000_000)


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("llama3.2:3b", "llama3.2:3b"),
        ("mistral:7b", "mistral:7b"),
        ("mistral:latest", "mistral:latest"),
        ("ft:gpt-4o-2024-08-06:acme::1", "ft:gpt-4o-2024-08-06:acme::1"),
        ("openai:gpt-4o", "openai:gpt-4o"),
    ],
)
def test_a_name_with_a_colon_at_an_address_is_no_provider(written: str, sent: str) -> None:
    model = submitted(f"{{base_url: 'http://h/v1', model: '{written}', {FREE}}}")
    assert (model.model, model.provider, model.api_key, model.timeout_s) == (sent, "", "", 120.0)


@pytest.mark.parametrize(("name", "warnings"), [("anthropic:claude-haiku-4-5", 1), ("mistral:7b", 0)])
def test_a_providers_prefix_beside_an_address_gets_a_warning(name: str, warnings: int) -> None:
    found = unused_prefixes(plan(f"{{base_url: 'http://h/v1', model: '{name}', {FREE}}}"))
    assert ["provider: anthropic and model: claude-haiku-4-5" in one.suggestion for one in found] == [
        True
    ] * warnings


@pytest.mark.parametrize("name", sorted(name for name, one in PROVIDERS.items() if one.key))
def test_a_providers_key_goes_to_another_host_only_if_the_plan_names_both(name: str) -> None:
    own, key = PROVIDERS[name].base_url, f"secret:{PROVIDERS[name].key}"
    host = own.split("/")[2]
    entry = f"{{provider: {name}, model: m, {FREE}, base_url: '%s'%s}}"
    assert submitted(entry % (f"https://{host}/other", "")).api_key == key
    for other in ("http://h/v1", f"http://{host}", f"https://{host}.example/v1", f"https://{host}:8443/v1"):
        assert submitted(entry % (other, "")).api_key == ""
        assert submitted(entry % (other, f", api_key: '{key}'")).api_key == key
    more = ("", ", api_key: none", f", api_key: '{key}'")
    assert [len([*unnamed_keys(plan(entry % ("http://h/v1", text)))]) for text in more] == [1, 0, 0]


async def test_the_gateways_proxy_sends_a_key_to_another_host_only_if_it_is_named(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "sk-4711")
    other = {"base_url": "http://127.0.0.1:1/v1"}
    for vendor in ({}, other | {"api_key": "secret:OPENAI_API_KEY"}):
        assert await upstream_of(Home(tmp_path), Proxy(openai=vendor), "openai").key.current(1) == "sk-4711"
    with pytest.raises(AIPError, match="names no key"):
        upstream_of(Home(tmp_path), Proxy(openai=other), "openai")


def test_an_update_drops_the_key_that_an_earlier_release_has_filled_in() -> None:
    written = plan(f"{{provider: openai, model: m, {FREE}, base_url: 'http://h/v1'}}")
    (model,) = models_of(written.agents.values())
    updated, _ = with_prices(written, 0, {model.name: {**model.config, "api_key": "secret:OPENAI_API_KEY"}})
    assert "api_key" not in updated.agents[model.name].config


async def test_another_host_gets_no_key_and_its_refusal_names_the_cure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "sk-4711")
    with scripted(Status(401)) as server:
        model = configured(ModelAgent, "models.w", provider="openai", model="gpt-6-sol", base_url=server.url)
        async with platform(model) as running:
            chat = {"messages": [{"role": "user", "content": "hi"}]}
            for capability, arguments in (("chat", chat), ("embed", {"texts": ["a"]})):
                with pytest.raises(AIPError) as refused:
                    await running.call("models.w/1", capability, **arguments)
                assert "api_key: secret:NAME" in refused.value.hint
    assert len(server.headers) == 2
    assert "sk-4711" not in str(server.headers)


def test_settings_that_a_run_has_stored_are_not_read_anew() -> None:
    stored = ModelConfig.model_validate({"base_url": "http://h/v1", "model": "openai:gpt-4o"})
    assert (stored.model, stored.api, stored.api_key, stored.prices) == ("openai:gpt-4o", "chat", "", None)


@pytest.mark.parametrize(
    ("entry", "output_tokens", "timeout_s"),
    [
        ("openai:gpt-6-sol", 16_384, 600),
        ("openrouter:anthropic/claude-sonnet-4.5", 16_384, 600),
        ("gemini:gemini-2.5-flash", 16_384, 600),
        ("openai:gpt-4-turbo", 4_096, 120),
        ("anthropic:claude-3-haiku-20240307", 4_096, 120),
        ("ollama:llama3.2:3b", 4_096, 600),
        ("{model: 'openai:gpt-6-sol', reasoning: none}", 4_096, 120),
        ("{model: 'anthropic:claude-haiku-4-5', reasoning: 20000}", 24_096, 600),
        (f"{{base_url: 'http://h/v1', model: m, reasoning: high, {FREE}}}", 16_384, 600),
    ],
)
def test_reasoning_model_gets_a_larger_output_limit_and_timeout(
    entry: str, output_tokens: int, timeout_s: int
) -> None:
    model = submitted(entry)
    assert (model.max_output_tokens, model.timeout_s) == (output_tokens, timeout_s)


def test_embeddings_cost_their_input_and_local_models_nothing() -> None:
    assert submitted("openai:text-embedding-3-small").prices == Prices(input=20_000, output=0)
    assert submitted("ollama:qwen3:8b").prices == Prices(input=0, output=0)


@pytest.mark.parametrize(
    ("entry", "says"),
    [
        ("anthropic:claude-haiky-4-5", "did you mean `claude-haiku-4-5`?"),
        ("openai:zzz", "context_tokens"),
        ("openai:whisper-1", "prices"),
        ("gemini:gemini-2.5-flash-image", "prices"),
        ("ollama:gpt-oss:120b-cloud", "prices"),
    ],
)
def test_a_model_without_known_prices_says_which_fields_to_give(entry: str, says: str) -> None:
    _, (problem,) = with_prices(plan(entry), NOW_S, {})
    assert (problem.code, problem.line) == ("plan.price", 6)
    assert entry in problem.message
    assert says in problem.suggestion
    assert "add prices: {input: USD, output: USD}" in problem.suggestion
    assert submitted(f"{{model: '{entry}', {FREE}}}").prices == Prices(input=0, output=0)


TIER = "{{model: 'openai:x', prices: {{input: 1, output: 2, cache_write: 3, tiers: {}}}}}"
WHOLE = "{above: 9, input: 1, output: 1, cache_write: 1}"


@pytest.mark.parametrize(
    ("entry", "says"),
    [
        ("antropic:claude-haiku-4-5", "did you mean `anthropic`?"),
        ("gpt-4o", "PROVIDER:NAME"),
        ("'openai:'", "PROVIDER:NAME"),
        ("[openai]", "not a map"),
        (TIER.format("[{above: 9, input: 1, output: 1}]"), "tiers[0].cache_write is missing"),
        (TIER.format(f"[{WHOLE}, {WHOLE}]"), "rising order"),
        (TIER.format("[5]"), "not a map"),
        (TIER.format(WHOLE), "not a list"),
    ],
)
def test_invalid_model_entry_is_refused_with_a_hint(entry: str, says: str) -> None:
    with pytest.raises(PlanInvalid) as caught:
        parse(text(entry).encode(), "plan.yaml")
    assert says in str(caught.value.details["problems"])


def test_a_plan_writes_tiers_in_dollars() -> None:
    prices = submitted(TIER.format(f"[{WHOLE}]")).prices
    assert prices is not None
    assert [(tier.above, tier.cache_write) for tier in prices.tiers] == [(9, 1_000_000)]


@pytest.mark.parametrize(
    ("entry", "lacking"),
    [
        ("model: 'openai:gpt-6-sol'", ["cache_write and tiers"]),
        ("model: gpt-6-sol, base_url: 'https://api.openai.com/v1/'", ["cache_write and tiers"]),
        ("model: m, base_url: 'http://h/v1', api: messages", ["cache_write"]),
        ("model: 'openai:gpt-4o'", []),
        ("model: gpt-6-sol, base_url: 'http://h/v1'", []),
    ],
)
def test_written_prices_without_a_rate_that_is_billed_get_a_warning(entry: str, lacking: list[str]) -> None:
    found = incomplete_prices(plan(f"{{{entry}, prices: {{input: 2, output: 10}}}}"), NOW_S)
    assert [re.findall("lack (.*),", one.message)[0] for one in found] == lacking


@pytest.mark.parametrize(
    "section",
    [
        "models: {w: 'openai:gpt-4o'}",
        "agents: {w: {use: 'aip.models:ModelAgent', config: {model: 'openai:gpt-4o'}}}",
    ],
)
def test_a_project_needs_grants_for_the_address_and_the_key_that_one_line_implies(section: str) -> None:
    name = "models.w" if section.startswith("models") else "w"
    source = f"{HEAD}{section}\ntasks: {{t: {{agent: {name}, capability: chat}}}}\n"
    problems = violations(parse(source.encode(), "plan.yaml"), Project("acme"), has_code=False)
    grants = [problem.suggestion.split()[-1] for problem in problems]
    assert grants == ["secret:OPENAI_API_KEY", "origin:https://api.openai.com"]


@pytest.mark.parametrize(
    ("entry", "leaves"),
    [
        ("groq:x", True),
        ("ollama:qwen3:8b", False),
        ("ollama:gpt-oss:20b-cloud", True),
        ("ollama:glm-5:cloud", True),
    ],
)
def test_only_a_local_model_is_not_egress(entry: str, leaves: bool) -> None:
    spec = plan(entry).agents["models.w"]
    assert is_egress(spec.use, spec.config) is leaves


def test_model_config_accepts_provider_and_name_in_python() -> None:
    model: Any = ModelConfig.model_validate({"model": "openai:gpt-4o"})
    assert (model.api, model.model, model.prices.input) == ("responses", "gpt-4o", 2_500_000)
    with pytest.raises(pydantic.ValidationError, match="add prices"):
        ModelConfig.model_validate({"model": "openai:zzz"})


async def test_a_call_is_charged_at_the_catalogues_prices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "sk-4711")
    details = {"cache_write_tokens": 800}
    usage = {"prompt_tokens": 1_000, "completion_tokens": 10, "prompt_tokens_details": details}
    with scripted(Say("hello", usage=usage)) as server:
        writer = configured(
            ModelAgent, "models.w", provider="openai", model="gpt-6-sol", base_url=server.url, api="chat"
        )
        async with platform(writer, budget={"usd_micro": 1_000_000}) as running:
            answer = await running.call("models.w/1", "chat", messages=[{"role": "user", "content": "hi"}])
    assert server.requests[0]["model"] == "gpt-6-sol"
    assert answer["usage"]["cache_write_tokens"] == 800
    assert answer["usage"]["usd_micro"] == 200 * 2 + 800 * 2.5 + 10 * 10
