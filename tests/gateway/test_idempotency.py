"""An idempotency key: the same submission is the same run, another one is refused.

Source: draft-ietf-httpapi-idempotency-key-header-07, 2.4 and 2.7.
"""

import re
from pathlib import Path

import msgspec
import pytest

from aip.actors.records.run_spec import RunSpec, write_spec
from aip.client.deployment.build import prepare
from aip.client.deployment.idempotency import KeyReused, first_run
from aip.gateway.transport.problem import status_of
from aip.storage.settings import Home

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: greeting}
inputs: {name: {type: string}, times: {type: integer, default: 1}}
agents: {greeter: {use: "people:Greeter"}}
tasks: {greet: {agent: greeter, capability: greet, with: {name: "${{ inputs.name }}"}}}
"""
CODE = """
import aip

class Greeter(aip.Agent):
    @aip.capability
    async def greet(self, name: str) -> str:
        return f"hello, {name}"
"""


class Submitter:
    """Sends a plan from its folder, and answers with the first run under the key, as the root does."""

    def __init__(self, place: Path) -> None:
        self.home, self.folder = Home(place / "home"), place / "plan"
        self.folder.mkdir()
        (self.folder / "people.py").write_text(CODE)
        self.first = ""

    def prepared(self, plan: str = PLAN, **inputs: object) -> RunSpec:
        return prepare(self.home, plan.encode(), "plan.yaml", self.folder, inputs, idempotency_key="once")

    def __call__(self, plan: str = PLAN, **inputs: object) -> str:
        spec = self.prepared(plan, **inputs)
        if not self.first:
            write_spec(self.home, spec)
            self.first = spec.run
        return first_run(self.home, spec, self.first)


@pytest.fixture
def submit(tmp_path: Path) -> Submitter:
    return Submitter(tmp_path)


def test_identical_submission_returns_the_first_run(submit: Submitter) -> None:
    run = submit(name="Ada")
    (submit.folder / "report.txt").write_text("what the first run wrote")
    assert submit(name="Ada") == submit(name="Ada", times=1) == run


def test_another_submission_is_refused_and_told_what_differs(submit: Submitter) -> None:
    submit(name="Ada")
    with pytest.raises(KeyReused, match=r"another input name, input times$") as refusal:
        submit(name="Eve", times=2)
    assert status_of(refusal.value.code) == 422
    assert refusal.value.details == {"run": submit.first}
    with pytest.raises(KeyReused, match=r"another plan$"):
        submit(PLAN.replace("greeting", "farewell"), name="Ada")
    (submit.folder / "people.py").write_text(CODE.replace("hello", "good day"))
    with pytest.raises(KeyReused, match=re.escape("another people.py")):
        submit(name="Ada")


def test_a_run_that_was_given_newer_code_keeps_its_key(submit: Submitter) -> None:
    run = submit(name="Ada")
    (submit.folder / "people.py").write_text(CODE.replace("hello", "good day"))
    newer = submit.prepared(name="Ada")
    write_spec(
        submit.home, msgspec.structs.replace(newer, run=run, predecessors={"greeter@1": ["greeter@0"]})
    )
    (submit.folder / "people.py").write_text(CODE)
    assert submit(name="Ada") == run
