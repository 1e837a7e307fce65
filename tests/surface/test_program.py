"""A program and a plan work in a folder of their own, and all imports of the manual and the examples resolve."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PROGRAM = """
import asyncio

import agent_infrastructure_platform
import aip
import aip.secret
import aip.testing
from aip.adapters import current_context, langgraph, openai_agents, pydantic_ai
from aip.errors import AgentFailed, Denied, InvalidPayload, NotFound, Refused, Unavailable, UsageError
from aip.models import LLMAgent
from aip.records import Records


class Book(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.lines: list[str] = ctx.restored or []

    @aip.capability("book.sign", cost={"tool_calls": 1}, timeout_s=30)
    async def sign(self, line: str, ctx: aip.Context) -> int:
        self.lines.append(line)
        await ctx.checkpoint(self.lines)
        return len(self.lines)

    @aip.capability
    async def read(self):
        for line in self.lines:
            yield line

    @aip.capability
    def lose(self, what: str) -> str:
        raise NotFound(f"there is no {what}")


def double(number: int) -> int:
    return 2 * number


async def main() -> None:
    async with aip.testing.platform(Book, double, cells=2, budget={"tool_calls": 5}) as p:
        assert await p.call("book/any", "book.sign", line="me") == 1
        assert await p.call("book/any", "book.sign", line="too") == 2
        assert [line async for line in p.stream("book/any", "read")] == ["me", "too"]
        assert await p.call("double/any", "double", number=21) == 42
        assert p.spent == {"tool_calls": 2}
        try:
            await p.call("book/any", "lose", what="pen")
        except NotFound as error:
            assert (error.code, error.message) == ("user.not_found", "there is no pen")
        p.kill("book")
        try:
            await p.call("book/any", "book.sign", line="late")
        except Refused as error:
            assert error.code == "refused.killed"
        p.lift("book")
        assert await p.call("book/any", "book.sign", line="again") == 3
    assert agent_infrastructure_platform.Orchestrator is aip.Orchestrator
    assert issubclass(Records, aip.Agent) and issubclass(LLMAgent, aip.Agent) and aip.LLMAgent is LLMAgent
    print("well")


asyncio.run(main())
"""


def test_a_program_runs_in_a_folder_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "program.py"], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout) == (0, "well\n"), done.stderr


PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: letters}
inputs: {names: {type: array, items: {type: string}, default: [Ada]}}
agents: {clerk: {use: "office:Clerk"}}
tasks:
  write: {for_each: "${{ inputs.names }}", agent: clerk, capability: write, with: {name: "${{ item }}"}}
  send: {agent: clerk, capability: send, with: {letters: "${{ tasks.write.outputs }}"}}
"""
OFFICE = """
import aip

class Clerk(aip.Agent):
    @aip.capability
    async def write(self, name: str) -> str:
        return f"Dear {name}"

    @aip.capability
    def send(self, letters: list[str]) -> int:
        return len(letters)
"""


def test_a_plan_with_agents_beside_it_is_valid(tmp_path: Path) -> None:
    (tmp_path / "plan.yaml").write_text(PLAN)
    (tmp_path / "office.py").write_text(OFFICE)
    command = [
        sys.executable,
        "-P",
        "-m",
        "aip.cli",
        "plan",
        "check",
        "plan.yaml",
        "--home",
        str(tmp_path / "home"),
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    (tmp_path / "office.py").write_text(OFFICE.replace("letters", "papers"))
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, "letters" in done.stderr) == (3, True)


def imports(text: str) -> Iterator[str]:
    for line in re.findall(r"^\s*((?:from|import) (?:aip|agent_infrastructure_platform)\b.*)$", text, re.M):
        try:
            ast.parse(line)
        except SyntaxError:
            continue  # A sentence that begins with the word `from`, or an import of several lines.
        yield line


@pytest.mark.parametrize(
    "path",
    sorted([*ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py"), ROOT / "README.md"]),
    ids=lambda p: p.name,
)
def test_what_documents_and_examples_import_is_there(path: Path) -> None:
    for line in imports(path.read_text(encoding="utf-8")):
        exec(line, {})
