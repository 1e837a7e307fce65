"""The rules by which a name in code finds a model of the plan."""

from __future__ import annotations

import pytest

from aip.errors import PlanInvalid
from aip.models.profiles.serving import by_name, by_pattern, clashes, own_address, served, usual_model
from aip.orchestration.parse import check, parse

CLOUD, PRIVATE = "https://api.openai.com/v1", "http://127.0.0.1:8000/v1"
MODELS = served(
    {
        "models.any": {"model": "a", "base_url": CLOUD, "serves": ["*"]},
        "models.four": {"model": "gpt-5", "base_url": CLOUD, "serves": ["gpt-4*", "anthropic:*"]},
        "models.exact": {
            "model": "Qwen/Qwen3-8B",
            "base_url": PRIVATE,
            "serves": ["openai:gpt-4o", "qwen3:8b"],
        },
        "models.writer": {"model": "gpt-5", "base_url": CLOUD, "serves": ["gpt-4o-*"]},
        "models.local": {"model": "qwen3", "provider": "ollama", "base_url": "http://localhost:11434/v1"},
        "clerk": {"model": "clerk", "serves": ["o3"]},
    }.items()
)


@pytest.mark.parametrize(
    ("name", "found"),
    [
        ("gpt-4o", "exact"),
        ("openai:gpt-4o", "exact"),
        ("litellm/azure/GPT-4o", "exact"),
        ("ollama:qwen3:8b", "exact"),
        ("gpt-4o-mini", "writer"),
        ("gpt-4.1", "four"),
        ("anthropic/claude-haiku-4-5", "four"),
        ("claude-haiku-4-5", "any"),
        ("o3", "any"),
        ("", "any"),
    ],
)
def test_the_most_specific_pattern_serves_a_name(name: str, found: str) -> None:
    assert by_pattern(MODELS, name) == by_pattern(MODELS[::-1], name) == found


@pytest.mark.parametrize(
    ("name", "url", "found"),
    [
        ("four", "", "four"),
        ("openai:gpt-5", "https://api.openai.com/v1/", "writer"),
        ("gpt-5", "https://proxy.example.com", "writer"),
        ("gpt-5", "https://api.openai.com.example.com/v1", ""),
        ("gpt-5", PRIVATE, ""),
        ("gpt-5", "model:Mine", ""),
        ("litellm/ollama/gpt-5", "", ""),
        ("Qwen/Qwen3-8B", "http://localhost:8000", "exact"),
        ("Qwen/Qwen3-8B", "http://localhost:8001/v1", ""),
        ("ollama:qwen3", "model:ollama", "local"),
        ("ollama_chat/qwen3", "", "local"),
        ("", "", ""),
    ],
)
def test_a_name_finds_its_model_only_at_its_own_address(name: str, url: str, found: str) -> None:
    address = own_address(name, url, {"OPENAI_BASE_URL": "https://proxy.example.com/v1/"})
    assert by_name(MODELS, name, address) == found


def test_embedding_model_is_never_the_default_model() -> None:
    models = served([("models.index", {"model": "text-embedding-3-small"}), ("models.main", {"model": "o3"})])
    assert usual_model(models) == models[1]
    assert usual_model(models[:1]) is None


@pytest.mark.parametrize(
    ("one", "other", "is_ambiguous"),
    [
        ("*", "*", True),
        ("gpt-4o", "openai/GPT-4o", True),
        ("gpt-*", "*-mini", True),
        ("*", "gpt-*", False),
        ("gpt-4*", "gpt-4o", False),
        ("gpt-*", "gpt-*-mini", False),
        ("gpt-*", "claude-*", False),
        ("gpt-*-nano", "gpt-*-mini", False),
    ],
)
def test_patterns_clash_unless_one_is_a_case_of_the_other(one: str, other: str, is_ambiguous: bool) -> None:
    assert bool(list(clashes([one], [other]))) == bool(list(clashes([other], [one]))) == is_ambiguous


def plan(first: str, second: str) -> bytes:
    return f"""
apiVersion: aip/v3
kind: Plan
metadata: {{name: shop}}
models:
  writer: {{model: "openai:gpt-5", serves: {first}}}
  quick: {{model: "openai:gpt-5-mini", serves: {second}}}
tasks:
  greet: {{agent: models.writer, capability: chat}}
""".encode()


def test_an_ambiguous_plan_is_refused() -> None:
    def ambiguous(second: str) -> list[str]:
        found = check(parse(plan('["gpt-*"]', second), "plan.yaml"), {})
        return [one.message for one in found if "serves" in one.message]

    assert ambiguous('["gpt-*-mini"]') == []
    (message,) = ambiguous('["*-mini"]')
    assert "models.quick.serves is ambiguous" in message
    assert "models.writer" in message


@pytest.mark.parametrize("patterns", ["gpt-4o", '["gpt-[45]"]', '["**"]', '[""]', "[a, a]"])
def test_a_wrong_pattern_is_refused(patterns: str) -> None:
    with pytest.raises(PlanInvalid, match="serves"):
        parse(plan(patterns, "[]"), "plan.yaml")
