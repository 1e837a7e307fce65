"""`aip plan check` shows a plan's models with their prices; it and `aip submit` name keys that are missing."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import Result

from aip import secret
from aip.storage.settings import Home

Type = Callable[..., Result]

PLAN = """\
apiVersion: aip/v3
kind: Plan
metadata: {name: p}
models:
  writer: openai:gpt-6-sol
  local: ollama:qwen3:8b
  own: {base_url: "http://h/v1", model: m, prices: {input: 0.15, output: 0.6, request: 0.012}}
tasks: {t: {agent: models.writer, capability: chat}}
"""
CHECK = "plan check plan.yaml --no-code"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)
    monkeypatch.setattr(secret, "from_keyring", lambda _: "")
    (tmp_path / "plan.yaml").write_text(PLAN)
    return tmp_path


def test_check_shows_prices_with_their_tiers(typed: Type) -> None:
    shown = typed(CHECK).stdout
    assert "model writer: gpt-6-sol at https://api.openai.com/v1 (responses)" in shown
    assert "\n    prompts above 272,000 tokens: input $4.00, output $15.00" in shown
    assert "input $0.15, output $0.60, each request $0.012" in shown


def test_prices_in_json_are_written_as_in_a_plan(typed: Type) -> None:
    models = json.loads(typed(f"{CHECK} -o json").stdout)["models"]
    assert models["own"]["prices"] == {"input": 0.15, "output": 0.6, "request": 0.012}
    assert models["writer"]["prices"]["tiers"][0]["above"] == 272_000
    assert [one["prices_from"].split()[0] for one in models.values()] == ["genai-prices", "free", "plan"]


def test_a_missing_key_is_a_warning_with_a_hint(typed: Type, home: Home) -> None:
    result = typed(CHECK)
    assert (result.exit_code, "aip secret set OPENAI_API_KEY" in result.stderr) == (0, True)
    assert "aip secret set OPENAI_API_KEY" in typed("submit plan.yaml --detach").stderr
    secret.keep_in_file("OPENAI_API_KEY", "sk-4711", home)
    result = typed(CHECK)
    assert result.stdout.endswith("no problem found\n")
    assert "sk-4711" not in result.output


def test_an_unknown_model_fails_the_check_at_its_line(typed: Type, folder: Path) -> None:
    (folder / "plan.yaml").write_text(PLAN.replace("gpt-6-sol", "gpt-6-soll"))
    result = typed(CHECK)
    assert result.exit_code == 3
    assert "plan.yaml:5:3" in result.stderr
    assert "did you mean `gpt-6-sol`?" in result.stderr


def test_a_setting_that_changes_token_prices_fails_the_check(typed: Type, folder: Path) -> None:
    entry = "{model: 'openai:gpt-6-sol', extra_body: {service_tier: priority}}"
    (folder / "plan.yaml").write_text(PLAN.replace("openai:gpt-6-sol", entry))
    result = typed(CHECK)
    assert result.exit_code == 3
    assert "models.writer: extra_body: service_tier changes the price of a token" in result.stderr


@pytest.mark.parametrize(
    "tier",
    [
        "extra_body: {service_tier: priority}",
        "extra_body: {speed: fast}",
        "headers: {X-Amzn-Bedrock-Service-Tier: priority}",
    ],
)
@pytest.mark.parametrize("model", ["model: 'openai:gpt-6-sol'", "model: m, base_url: 'http://h/v1'"])
def test_a_dearer_tier_needs_written_prices_and_is_charged_by_them(
    typed: Type, folder: Path, model: str, tier: str
) -> None:
    (folder / "plan.yaml").write_text(PLAN.replace("openai:gpt-6-sol", f"{{{model}, {tier}}}"))
    assert "write the rates of that tier as the model's `prices`" in typed(CHECK).stderr
    entry = f"{{{model}, {tier}, prices: {{input: 7, output: 70}}}}"
    (folder / "plan.yaml").write_text(PLAN.replace("openai:gpt-6-sol", entry))
    result = typed(CHECK)
    assert result.exit_code == 0
    assert "input $7.00, output $70.00" in result.stdout


def test_check_refuses_a_memory_without_a_key_as_submit_does(typed: Type, folder: Path) -> None:
    (folder / "plan.yaml").write_text(PLAN + 'agents: {memory: {use: "aip.memory:Memory"}}\n')
    result = typed("plan check plan.yaml")
    assert result.exit_code == 3
    assert "agents.memory lacks its key" in result.output
