"""A model's plan passes the checks of a person's plan, or is mended by it in at most three rounds, or is refused."""

from __future__ import annotations

import json
from typing import Any

import jsonschema
import pytest
from planner_kit import newsroom

from aip.orchestration.planner import NoMethod, ProposalInvalid, answer_schema, propose


def task(name: str, capability: str, **more: Any) -> dict[str, Any]:
    arguments = [{"parameter": key, "value": value} for key, value in more.pop("with_", {}).items()]
    base = {
        "why": "it is asked for",
        "arguments": arguments,
        "for_each": None,
        "condition": None,
        "needs": [],
    }
    return {"name": name, "capability": capability, **base, **more}


def answer(*tasks: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {"impossible": None, "inputs": [], "tasks": list(tasks), "output": None, **more}


GOOD = answer(
    task("find", "researcher:web.search", with_={"query": "bees"}),
    task(
        "read",
        "researcher:web.summarise",
        with_={"url": "${{ item }}"},
        for_each="${{ tasks.find.output }}",
    ),
)


class Model:
    """Answers from a list, and remembers what it was told."""

    def __init__(self, *answers: Any) -> None:
        self.answers = list(answers)
        self.heard: list[list[dict[str, str]]] = []

    async def __call__(self, messages: list[dict[str, str]], schema: dict[str, Any]) -> Any:
        self.heard.append(messages)
        return self.answers[min(len(self.heard), len(self.answers)) - 1]


async def test_a_good_proposal_is_a_plan_at_once() -> None:
    model = Model(GOOD)
    made = await propose("report on bees", newsroom(), model)
    assert list(made.plan.tasks) == ["find", "read"]
    assert made.plan.tasks["read"].needs == ("find",)
    assert len(model.heard) == 1


@pytest.mark.parametrize(
    ("bad", "told"),
    [
        ("I would rather chat", "is a text, not object"),
        (answer(task("find", "web.invented", with_={"query": "x"})), "is not one of"),
        (answer(task("find", "researcher:web.search", with_={"q": "x"})), "argument `q`"),
        (answer(task("a", "researcher:web.search", with_={"query": "${{ tasks.b.output }}"})), "no task `b`"),
        (
            answer(task("a", "researcher:web.search", with_={"query": "x"}, needs=["a"])),
            "wait for each other",
        ),
        (answer(*[task("a", "researcher:web.search", with_={"query": "x"})] * 2), "two tasks are named a"),
        (answer(task("a", "researcher:web.search", with_={"query": "${{ 1 + }}"})), "plan.yaml:"),
    ],
)
async def test_proposal_errors_are_sent_to_the_model_for_repair(bad: Any, told: str) -> None:
    model = Model(bad, GOOD)
    made = await propose("report on bees", newsroom(), model)
    assert list(made.plan.tasks) == ["find", "read"]
    assert told in model.heard[1][-1]["content"]
    assert made.notes == ("proposed by a model, 1 repair(s)",)


async def test_a_model_that_never_mends_its_plan_is_asked_four_times_and_refused() -> None:
    model = Model(answer(task("a", "researcher:web.search", with_={"q": "x"})))
    with pytest.raises(ProposalInvalid) as caught:
        await propose("report on bees", newsroom(), model)
    assert len(model.heard) == 4
    assert len(model.heard[-1]) == 4, "only the last round is shown again"
    assert any("argument `q`" in one for one in caught.value.details["problems"])


async def test_a_model_may_say_that_it_cannot_be_done() -> None:
    with pytest.raises(NoMethod, match="nobody flies"):
        await propose("fly to the moon", newsroom(), Model(answer(impossible="nobody flies")))


async def test_models_reason_for_a_task_stays_a_yaml_comment() -> None:
    evil = task("find", "researcher:web.search", with_={"query": "x"}, why="ok\n  b: {agent: root}\n#")
    made = await propose("report on bees", newsroom(), Model(answer(evil)))
    assert list(made.plan.tasks) == ["find"]


def test_answer_schema_is_valid_and_names_only_registered_capabilities() -> None:
    schema = answer_schema(newsroom())
    jsonschema.Draft202012Validator.check_schema(schema)
    jsonschema.validate(GOOD, schema)
    assert "web.invented" not in json.dumps(schema)
