"""The text of an error lists its problems, wherever the error is raised or received."""

import pickle
import re

import pytest
from click.testing import CliRunner

import aip
import aip.testing
from aip.cli.framework.output import error_as_text
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import (
    PROBLEMS_SHOWN_MAX,
    AgentFailed,
    Corrupt,
    InvalidPayload,
    PlanInvalid,
    UsageError,
    from_record,
    to_record,
)
from aip.orchestration.parse import parse

CODE = """
import aip

class Teller(aip.Agent):
    @aip.capability(effect=True)
    async def refund(self, usd: int) -> None: ...
"""
PLAN = """apiVersion: aip/v3
kind: Plan
metadata: {name: branch}
agents: {teller: {use: 'teller_of_problems:Teller'}}
rules:
  - {capability: refund, total: {of: args.usd, per: day}, when: total > 500, then: deny}
"""
LINE = "total: {of: args.usd, per: day, by: project}"


@pytest.fixture
def plan(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code/teller_of_problems.py").write_text(CODE)
    (path := tmp_path / "code/plan.yaml").write_text(PLAN)
    return path


async def test_a_total_without_by_shows_a_line_that_mends_the_plan(plan):
    with pytest.raises(PlanInvalid, match=r"plan.yaml:6: `by` is missing") as raised:
        async with aip.testing.platform(plan=plan):
            pass
    (line,) = re.findall("`(total: .*?)`", str(raised.value))
    plan.write_text(re.sub("total: {.*?}", line, PLAN))
    async with aip.testing.platform(plan=plan) as p:
        await p.call("teller/any", "refund", usd=300)
        with pytest.raises(aip.errors.Denied):
            await p.call("teller/other", "refund", usd=300)


def test_an_embedded_platform_names_the_problem(plan, tmp_path):
    with pytest.raises(PlanInvalid, match=re.escape(LINE)), aip.embed(plan, home=tmp_path / "home"):
        pass


def test_the_command_line_prints_a_problem_once(plan, tmp_path):
    arguments = ["plan", "check", "--no-code", str(plan)]
    result = CliRunner().invoke(command_line, arguments, obj=Session(home=tmp_path / "home"))
    assert (result.exit_code, result.output.count("`by` is missing")) == (3, 1)
    assert error_as_text(PlanInvalid("bad", problems=["the cause"])).plain.count("the cause") == 1


def test_each_problem_of_a_file_is_listed_once_also_after_crossing_a_process():
    with pytest.raises(PlanInvalid) as raised:
        parse((PLAN + "colour: red\nshape: round\n").encode(), "plan.yaml")
    error = raised.value
    assert [str(error).count(f"plan.yaml:{line}:") for line in (7, 8)] == [1, 1]
    assert str(from_record(to_record(error))) == str(pickle.loads(pickle.dumps(error))) == str(error)
    assert "shape" not in error.message


@pytest.mark.parametrize("kind", [UsageError, Corrupt])
def test_other_errors_list_their_problems_up_to_a_limit(kind):
    problems = [f"entry {number}." for number in range(PROBLEMS_SHOWN_MAX + 3)]
    lines = str(kind("not valid", problems=problems)).splitlines()
    assert lines == ["not valid", *(f"  - {problem}" for problem in problems[:-3]), "  and 3 more"]


@pytest.mark.parametrize("kind", [InvalidPayload, AgentFailed])
def test_texts_that_agents_pass_to_models_are_unchanged(kind):
    assert str(kind("wrong", problems=["another"])) == "wrong"
