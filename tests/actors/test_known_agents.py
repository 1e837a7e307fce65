"""From a plan to what policies are told of its agents: what people call them, and which of them are a way out."""

from __future__ import annotations

from pathlib import Path

import pytest

from aip.actors.records.pool import Pool
from aip.actors.records.run_spec import address_of
from aip.actors.root.membership import membership
from aip.client.deployment.build import Code, _pools
from aip.models.profiles.names import is_here
from aip.orchestration.parse import parse
from aip.runtime.delivery.placement import AgentFacts, Placement

RUN = "r-0123456789abcdefgh"
PLAN = b"""
apiVersion: aip/v3
kind: Plan
metadata: {name: names}
models:
  near: {base_url: "http://127.0.0.1:8000/v1", model: m}
  far: {base_url: "https://api.example.com/v1", model: m}
tools:
  git: {command: [python, -m, mcp_server_git], allow: [git_log]}
agents:
  writer: {use: "aip.models:LLMAgent", config: {model: near, instructions: write}}
  critic: {use: "aip.models:LLMAgent", config: {model: near, instructions: judge}}
  boss: {use: "agents:Planner"}
  stranger: {use: "agents:Planner", isolation: container}
tasks:
  one: {agent: boss, capability: plan}
"""
TYPES = {
    "models.near": "model-agent", "models.far": "model-agent", "tools.git": "tool-server", "writer": "llm-agent",
    "critic": "llm-agent", "boss": "planner", "stranger": "planner",
}  # fmt: skip


class Told:
    """The agents of this plan, as a cell knows them once it was submitted."""

    def __init__(self, place: Path, project: str = "") -> None:
        manifests = {
            name: {"type": kind, "capabilities": {}, "reentrant": False} for name, kind in TYPES.items()
        }
        self.types, uses = _pools(parse(PLAN, "plan.yaml"), RUN, Code("c0de", place), manifests, project)
        pools = {use.spec.pool: Pool(use.spec, 0.0) for use in uses}
        self._placement = Placement(membership(1, pools, {}))

    def known(self, name: str, called: str = "") -> AgentFacts:
        """Of the agent under this name in the plan, at an address that calls it so."""
        return self._placement.known(address_of(self.types[name], RUN, called or name, 0))


@pytest.mark.parametrize(
    ("name", "names", "outside"),
    [
        ("models.near", ("model-agent", "models.near"), False),
        ("models.far", ("model-agent", "models.far"), True),
        ("tools.git", ("tool-server", "tools.git"), True),
        ("writer", ("llm-agent", "writer"), False),
        ("critic", ("llm-agent", "critic"), False),
        ("boss", ("planner", "boss"), False),
        ("stranger", ("stranger",), False),  # What its class is called is the stranger's own word.
    ],
)
def test_an_agent_is_known_by_its_class_and_its_name_in_the_plan(
    tmp_path: Path, name: str, names: tuple[str, ...], outside: bool
) -> None:
    known = Told(tmp_path).known(name)
    assert (known.names, known.outside) == (names, outside)


def test_an_address_does_not_give_an_agent_a_policy_name(tmp_path: Path) -> None:
    assert Told(tmp_path).known("writer", called="critic").names == ("llm-agent",)


def test_agent_names_are_scoped_to_their_project(tmp_path: Path) -> None:
    assert Told(tmp_path, "acme").known("writer").names == ("llm-agent@acme", "writer@acme")


@pytest.mark.parametrize(
    ("url", "here"),
    [
        ("http://127.0.0.1:8000/v1", True),
        ("http://localhost/v1", True),
        ("http://[::1]:8000/v1", True),
        ("http://models.localhost/v1", True),
        ("https://api.example.com/v1", False),
        ("http://10.0.0.7/v1", False),
        ("http://localhost.example.com/v1", False),
        ("http://127.0.0.1.example.com/v1", False),
        ("", False),
        ("http://[::1", False),
    ],
)
def test_only_unambiguously_local_urls_count_as_local(url: str, here: bool) -> None:
    assert is_here(url) is here
