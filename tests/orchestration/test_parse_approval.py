"""Approvals in plans: of the tools of an MCP server, and the conditions of capabilities; and the key `transcripts`."""

from typing import Any

import pytest
import yaml
from test_parse import AGENTS, HEAD
from test_parse_tools import TASK, VALIDATOR, agent_of, mistake

import aip
from aip.agent import manifest
from aip.orchestration.parse import check, parse


def tools(approval: str, allow: str = "[git_commit, git_log]") -> str:
    return f"tools:\n  git: {{command: [git], allow: {allow}, approval: {approval}}}\n"


def test_a_plan_says_which_calls_of_a_tool_need_an_approval() -> None:
    text = tools('{gitCommit: {approvers: ["role:editor"], when: "n > 5", question: "Sure?", expires: 1h}}')
    [(name, given)] = agent_of(text, "tools.git").config["approval"].items()
    wanted = aip.Approval("role:editor", when="n > 5", question="Sure?", expires="1h")
    assert (name, aip.Approval.from_json(given)) == ("gitCommit", wanted)
    assert VALIDATOR.is_valid(yaml.safe_load(HEAD + AGENTS + text + TASK))


@pytest.mark.parametrize(
    ("approval", "told"),
    [
        ("{git_comit: {approvers: [role:a]}}", "but tools.git.allow does not"),
        ("{git_log: {approvers: [role:a]}, gitLog: {approvers: [role:b]}}", "names one tool as"),
        ("{git_log: {}}", "approvers is missing"),
        ("{git_log: {approvers: []}}", "must name 1 to 64"),
        ("{git_log: {approvers: [editor]}}", "editor"),
        ("{git_log: {approvers: [council:trade]}}", "council:trade"),
        ("{git_log: {approvers: [role:a], when: 'n >'}}", "git_log.when"),
        ("{git_log: {approvers: [role:a], when: '${{ n > 1 }}'}}", "git_log.when"),
        ("{git_log: {approvers: [role:a], when: ''}}", "git_log.when"),
        ("{git_log: {approvers: [role:a], expires: 5}}", "has no unit"),
        ("{git_log: {approvers: [role:a], scope: run}}", "scope"),
        ("{git_log: yes}", "git_log"),
        ("[git_log]", "approval"),
    ],
)
def test_a_mistake_in_an_approval_is_refused(approval: str, told: str) -> None:
    assert told in mistake(HEAD + AGENTS + tools(approval) + TASK)["message"]


def problems_of_condition(when: str) -> list[Any]:
    class Shop(aip.Agent):
        @aip.capability("c", approval=aip.Approval("role:editor", when=when))
        async def refund(self, ctx: aip.Context, usd: float = 1.0, items: tuple[int, ...] = ()) -> None: ...

    return check(parse((HEAD + AGENTS + TASK).encode(), "plan.yaml"), {"a": manifest(Shop)})


@pytest.mark.parametrize("when", ["", "usd > 50", "items.exists(one, one > usd)"])
def test_a_condition_over_the_arguments_passes_the_check(when: str) -> None:
    assert problems_of_condition(when) == []


@pytest.mark.parametrize(("when", "told"), [("ust > 50", "`ust`"), ("ctx", "`ctx`"), ("usd >", "usd >")])
def test_any_other_condition_is_refused(when: str, told: str) -> None:
    [problem] = problems_of_condition(when)
    assert (problem.code, told in problem.message) == ("check.approval", True)


@pytest.mark.parametrize(
    ("given", "label"), [("off", "off"), ("false", "off"), ("1m", "60"), ("3660d", "316224000")]
)
def test_transcripts_become_a_label_of_every_message(given: str, label: str) -> None:
    text = f"{HEAD}{AGENTS}transcripts: {given}\n{TASK}"
    assert parse(text.encode(), "plan.yaml").labels["aip.transcripts"] == label
    assert VALIDATOR.is_valid(yaml.safe_load(text))


@pytest.mark.parametrize("given", ["true", "0", "30", "59s", "3661d", "ever", "[off]", "null"])
def test_transcripts_are_off_or_a_duration(given: str) -> None:
    assert mistake(f"{HEAD}{AGENTS}transcripts: {given}\n{TASK}")["code"] == "plan.value"
