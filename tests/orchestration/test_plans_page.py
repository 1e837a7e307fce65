"""docs/reference/plans.md is the reference of plan.yaml: its examples are plans, and it explains no key that is refused."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from generators.plan_keys_page import tables

from aip.orchestration.parse import parse
from aip.orchestration.parse.vocabulary import NOT_YET

PAGE = (Path(__file__).parents[2] / "docs" / "reference" / "plans.md").read_text()
EXAMPLES = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
REST = {  # What an example leaves out, since it is about something else.
    "apiVersion": "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: example}\n",
    "agents": "agents:\n  worker: {use: 'my_agents:Worker'}\n",
    "tasks": "tasks:\n  work: {agent: worker, capability: work}\n",
}


def whole(example: str) -> str:
    said = set(re.findall(r"^(\w+):", example, re.MULTILINE))
    rest = "".join(
        text for key, text in REST.items() if key not in said and (key != "tasks" or "tasks" not in said)
    )
    if "agents" in said and "worker" not in example:
        rest = rest.replace("worker", re.findall(r"^  (\w+):", example, re.MULTILINE)[0])
    return rest + example


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda text: text.split("\n")[0])
def test_every_example_is_a_plan(example: str) -> None:
    parse(whole(example).encode(), "plan.yaml")


def test_no_key_that_is_refused_is_explained() -> None:
    explained = set(re.findall(r"^\| `(\w+)`", PAGE, re.MULTILINE))
    refused = set().union(*NOT_YET.values()) - {key for keys in tables().values() for key in keys}
    assert explained & refused == set()
