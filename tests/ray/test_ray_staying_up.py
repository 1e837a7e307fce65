"""An `LLMAgent` of a plan goes on: without its first model, without a tool server, and after an update of AIP."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from scripted_server import Say, Status, scripted

from aip.client.deployment import build

pytestmark = pytest.mark.ray

STANDS_IN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: stands-in}}
limits: {{budget: {{tokens: 100000}}}}
models:
  first: {{base_url: "{first}", model: m, fallback: [second]}}
  second: {{base_url: "{second}", model: m}}
tools:
  broken: {{command: [python, -c, "pass"], allow: ["*"]}}
agents:
  helper: {{use: "aip.models:LLMAgent", config: {{model: first, tools: [tools.broken]}}}}
tasks:
  ask: {{agent: helper, capability: ask, with: {{prompt: Hello}}, retry: {{attempts: 1}}}}
  chat: {{agent: models.first, capability: chat, with: {{messages: [{{role: user, content: Hello}}]}}}}
outputs: {{answer: "${{{{ tasks.ask.output }}}}", model: "${{{{ tasks.chat.output.model }}}}"}}
"""
KEYED = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: keyed-thinker}}
inputs: {{prompt: {{type: string}}}}
models:
  small: {{base_url: "{url}", model: m}}
agents:
  friend: {{use: "aip.models:LLMAgent", key: ada, config: {{model: small, memory: {{turns_max: 7}}}}}}
tasks:
  ask: {{agent: friend, capability: ask, with: {{prompt: "${{{{ inputs.prompt }}}}"}}}}
"""


def ended(platform, plan: Path, **inputs: str) -> dict:
    *_, view = platform.watch(platform.submit(plan, inputs))
    assert view["state"] == "succeeded", view
    return view


@pytest.mark.nightly
def test_a_plan_is_answered_while_its_first_model_and_a_tool_server_are_down(
    platform, tmp_path: Path
) -> None:
    with scripted(Status(503)) as first, scripted(Say("Hi")) as second:
        (tmp_path / "plan.yaml").write_text(STANDS_IN.format(first=first.url, second=second.url))
        view = ended(platform, tmp_path / "plan.yaml")
    assert view["outputs"] == {"answer": "Hi", "model": "second"}
    assert view["spend"]["spent"]["tokens"] == 2 * 17


def test_a_keyed_agent_keeps_its_conversation_when_aip_is_updated(
    platform, tmp_path: Path, monkeypatch
) -> None:
    with scripted(Say("Noted.")) as server:
        (tmp_path / "plan.yaml").write_text(KEYED.format(url=server.url))
        ended(platform, tmp_path / "plan.yaml", prompt="one")
        monkeypatch.setattr(build, "own_code", lambda: build.Code("e" * 64, None))
        ended(platform, tmp_path / "plan.yaml", prompt="two")
        ended(platform, tmp_path / "plan.yaml", prompt="three")
    asked = [one["content"] for one in server.requests[-1]["messages"] if one["role"] == "user"]
    assert asked == ["one", "two", "three"]
