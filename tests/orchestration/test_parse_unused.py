"""Keys of a plan and settings that would not do what they seem to say are named with their cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from aip.errors import PlanInvalid, UsageError
from aip.orchestration.parse import check, parse, resolve_inputs
from aip.orchestration.parse.check import unused_keys
from aip.orchestration.plan import Plan
from aip.storage.settings import Home, file as settings

HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: p}\n"
TASKS = "tasks: {t: {capability: c}}\n"
UNQUOTE = "remove the quotes around it"


def plan(text: str) -> Plan:
    return parse((HEAD + text).encode(), "plan.yaml")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("tasks: {t: {gate: {question: Go, default: approve}}}", "without `expires`"),
        ("tasks: {t: {gate: {question: Go, default: approve, expires: 1h}}}", ""),
        (TASKS + "agents: {a: {use: 'm:A', isolation: process, density: 9}}", "density has no effect"),
        (TASKS + "limits: {budget: {token: 5}}", "did you mean `tokens`?"),
        ("tasks: {t: {capability: c, budget: {dollars: 5}}}", "did you mean `usd`?"),
        (TASKS + "limits: {budget: {tokens: 5, usd: 1, tool_calls: 2, credits: 1, pages: 3}}", ""),
    ],
)
def test_a_key_without_effect_is_named(text: str, said: str) -> None:
    found = [f"{one.message} {one.suggestion}" for one in unused_keys(plan(text))]
    assert [said in one for one in found] == ([True] if said else [])


@pytest.mark.parametrize(
    "text",
    [
        'limits: {concurrency: "8"}',
        "limits: {budget: {tokens: '500'}}",
        'together: "true"',
        'inputs: {n: {type: integer, default: "3"}}',
    ],
)
def test_quoted_number_in_a_plan_suggests_unquoting(text: str) -> None:
    with pytest.raises(PlanInvalid) as caught:
        plan(TASKS + text)
    assert [one["suggestion"] for one in caught.value.details["problems"]] == [UNQUOTE]


def test_quoted_number_in_arguments_or_config_suggests_unquoting() -> None:
    text = "agents: {a: {use: 'm:A', config: {n: ['1']}}}\ntasks: {t: {agent: a, capability: c, with: {n: ['2']}}}"
    schema = {"properties": {"n": {"items": {"type": "integer"}}}}
    found = check(plan(text), {"a": {"config": schema, "capabilities": {"c": {"input": schema}}}})
    assert [one.suggestion for one in found] == [UNQUOTE] * 2


def test_quoted_number_in_settings_suggests_unquoting(tmp_path: Path) -> None:
    (tmp_path / "aip.yaml").write_text('limits: {density: "200"}')
    with pytest.raises(settings.SettingsInvalid) as caught:
        settings.check(Home(tmp_path))
    assert "`limits.density` is a text, and must be a whole number (1 to 10000)" in caught.value.message
    assert caught.value.hint == UNQUOTE


def test_integer_input_allows_a_trailing_newline_and_refuses_empty_text() -> None:
    counted = plan(TASKS + "inputs: {n: {type: integer}}")
    assert resolve_inputs(counted, {"n": "12\n"}) == {"n": 12}
    with pytest.raises(UsageError, match="is empty"):
        resolve_inputs(counted, {"n": "\n"})


def test_paths_inside_an_input_are_made_absolute() -> None:
    paths = "{type: array, items: {type: string, format: path}}"
    nested = plan(TASKS + f"inputs: {{job: {{type: object, properties: {{files: {paths}}}}}}}")
    given = {"job": {"files": ["a.txt", "/b.txt"], "name": "c.txt"}}
    assert resolve_inputs(nested, given, Path("/project")) == {
        "job": {"files": ["/project/a.txt", "/b.txt"], "name": "c.txt"}
    }


def test_a_majority_counts_no_weights_and_says_so() -> None:
    assign = "{mode: vote, voters: [a, b], method: majority, weights: {a: 3}}"
    parsed = plan(
        f"agents: {{a: {{use: 'x:V'}}, b: {{use: 'x:V'}}}}\ntasks:\n  v: {{capability: vote, assign: {assign}}}"
    )
    assert parsed.tasks["v"].vote.method == "majority"
    assert ["have no effect with method: majority" in problem.message for problem in unused_keys(parsed)] == [
        True
    ]
