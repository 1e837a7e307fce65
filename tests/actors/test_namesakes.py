"""Agents whose classes have one name, as frameworks' agents often do: each is a type of its own, in one plan and in several."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from aip.actors.records.run_spec import RunSpec
from aip.base.ids import plain_type
from aip.client.deployment.build import Code, prepare
from aip.storage.settings import Home

# Neither has a name, so that both classes are called after the framework. LangGraph's and OpenAI's are made alike.
FRAMEWORK = """
import pydantic_ai
from aip.adapters import pydantic_ai as adapted

reader, judge = (adapted.agent_of(pydantic_ai.Agent(instructions=text)) for text in ("read", "judge"))
"""
GREETER = """
import aip

class Greeter(aip.Agent):
    @aip.capability
    async def greet(self) -> str:
        return __name__
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: p}}
agents:
{agents}
tasks: {{t: {{agent: a, capability: {does}}}}}
"""


class Deployer:
    def __init__(self, place: Path) -> None:
        self.home, self.folder = Home(place / "home"), place / "plan"
        self.folder.mkdir()
        (self.folder / "made.py").write_text(FRAMEWORK)
        for module in ("one", "two"):
            (self.folder / f"{module}.py").write_text(GREETER)

    def __call__(self, does: str = "greet", **agents: str) -> RunSpec:
        lines = "\n".join(f"  {name}: {{{fields}}}" for name, fields in agents.items())
        source = PLAN.format(agents=lines, does=does).encode()
        return prepare(self.home, source, "plan.yaml", self.folder, {})


@pytest.fixture
def deployed(tmp_path: Path) -> Deployer:
    return Deployer(tmp_path)


def classes(run: RunSpec) -> dict[str, str]:
    """The class from which cells make each agent of the plan."""
    made = {kind: entry for use in run.pools for kind, entry in use.spec.types.items()}
    return {name: made[kind] for name, kind in run.types.items()}


def test_two_agents_of_a_framework_live_in_one_plan(deployed: Deployer) -> None:
    run = deployed("ask, with: {prompt: hello}", a="use: 'made:reader'", b="use: 'made:judge'")
    assert classes(run) == {"a": "made:reader", "b": "made:judge"}
    assert run.types["a"] != run.types["b"]


def test_classes_of_one_name_and_configurations_of_one_class_are_told_apart(deployed: Deployer) -> None:
    thinks = "use: 'aip.models:LLMAgent', config: {{model: writer, instructions: {}}}".format
    run = deployed(a="use: 'one:Greeter'", b="use: 'two:Greeter'", c=thinks("read"), d=thinks("judge"))
    assert list(classes(run).values()) == ["one:Greeter", "two:Greeter", *["aip.models:LLMAgent"] * 2]
    assert len(set(run.types.values())) == 4
    assert [plain_type(kind) for kind in run.types.values()] == ["greeter"] * 2 + ["llm-agent"] * 2


def test_another_plan_of_the_folder_does_not_take_the_name(deployed: Deployer) -> None:
    one, two, again = (deployed(a=f"use: '{module}:Greeter'").types["a"] for module in ("one", "two", "one"))
    assert one == again != two
    assert one.startswith("greeter@")


def test_only_one_concurrent_claim_of_a_type_name_succeeds(tmp_path: Path) -> None:
    code = Code("c0de", tmp_path / "c0de")
    uses = [f"module{number}:Greeter" for number in range(16)]
    with ThreadPoolExecutor(16) as threads:
        kept = list(threads.map(lambda use: code.claim("greeter@1", use), uses))
    assert kept.count(True) == 1
    assert [code.claim("greeter@1", use) for use in uses] == kept
