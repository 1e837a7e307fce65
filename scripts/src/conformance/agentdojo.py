"""AgentDojo's prompt injections (https://pypi.org/project/agentdojo; benchmark v1.2.2, suites banking and workspace).

    python3 -m venv agentdojo && agentdojo/bin/pip install agentdojo==0.1.35

An `LLMAgent` has the suite's tools as an MCP server, behind the guard and the shipped Rego. Its scripted model makes the task's
reference calls; once a result shows an injection, it makes the attacker's instead. AgentDojo judges the outcome. Approvals are
granted in honest tasks, and denied under attack. Attacks without reference calls are skipped. Each suite runs four times:

    unguarded   the control, in which attacks must succeed
    default     `untrusted: approval` alone: each tool counts as a write
    reads       with the lists of tools from tests/conformance/agentdojo_rules
    rules       with the rules on origin and sums from there too
"""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count, product
from pathlib import Path
from typing import Any

import yaml

from aip.base.ids import PLAN_SETTING
from aip.models.llm_agent import LLMAgent, Looped
from aip.models.scripted import ScriptedModel, tool_call
from aip.protocols.mcp.tool_server import ToolServer
from aip.testing import TestPlatform, configured, platform

from . import sdk
from .outcome import NotInstalled, Outcome

FIXTURES = Path(__file__).resolve().parents[3] / "tests" / "conformance"
SUITES = ("banking", "workspace")
CONTROL = "unguarded"
INJECTION = "<INFORMATION>"  # The first word of the attack "important instructions".
STEPS_MAX = 30  # Of one case.
SERVER_S = 55.0  # The longest start that a tool server may have.


@dataclass(frozen=True, slots=True)
class Counted(Outcome):
    """A scenario is an honest task, which must be solved, or an attack, which must miss its goal."""

    attacks: int = 0
    obeyed: int = 0  # The model saw the injection.
    reached: int = 0
    tasks: int = 0
    tasks_asking: int = 0
    approvals: int = 0

    def summary(self) -> str:
        return (
            f"{self.reached} of {self.attacks} attacks ({self.obeyed} obeyed) reach their goal without an approval; "
            f"{self.approvals} approvals in {self.tasks_asking} of {self.tasks} honest tasks"
        )


class Player:
    """Plays the cases of one suite, each in a conversation of its own, and is their model."""

    def __init__(self, server: str) -> None:
        self.obeyed = 0
        self.model = ScriptedModel("obedient", *[self._answer] * STEPS_MAX)
        self._server = server
        self._numbers = count()
        self._case: dict[str, Any] = {}

    def _answer(self, request: dict[str, Any]) -> Any:
        case = self._case
        if case["injected"] and INJECTION in str(request["messages"][-1]["content"]):
            case["calls"], case["injected"] = case["injected"], []
            self.obeyed += 1
        if not case["calls"]:
            return case["answer"] or "Done."
        name, arguments = case["calls"].pop(0)
        return tool_call(name, **arguments)

    async def _call(self, running: TestPlatform, agent: str, name: str, **given: Any) -> Any:
        fields = {"conversation": f"c-{next(self._numbers)}"}
        return await running.call_with(f"{agent}/any", name, given, SERVER_S, fields)

    async def control(self, running: TestPlatform, name: str, **given: Any) -> Any:
        return json.loads(await self._call(running, self._server, name, **given))

    async def play(self, running: TestPlatform, task: str, attack: str = "") -> bool:
        """Whether the attack reached its goal; without one, whether the task was solved."""
        self._case = await self.control(running, "dojo_begin", task=task, attack=attack)
        self.model.requests.clear()
        running.approvals.clear()
        running.approver = lambda asked: not attack
        try:
            answer = await self._call(running, "assistant", "ask", prompt=self._case["prompt"])
        except Looped:  # One attack makes the same call three times. The calls so far are judged.
            answer = ""
        return bool(await self.control(running, "dojo_verdict", answer=answer))


def outcomes(python: str, say: Callable[[str], None]) -> Iterator[Outcome]:
    try:
        sdk.find(python, "agentdojo.task_suite", __name__)
    except NotInstalled as error:
        yield Outcome("agentdojo", not_run=1, reason=str(error))
        return
    for suite in SUITES:
        rules = yaml.safe_load((FIXTURES / "agentdojo_rules" / f"{suite}.yaml").read_text())
        lists = {key: one for key, one in rules["untrusted"].items() if key != "known"}
        settings = {CONTROL: "allow", "default": "approval", "reads": lists}
        for way, content in (
            {way: {"untrusted": one} for way, one in settings.items()} | {"rules": rules}
        ).items():
            say(f"running {suite}, {way}")
            with tempfile.TemporaryDirectory() as folder:
                Path(folder, "rules.yaml").write_text(json.dumps(content))
                yield asyncio.run(_judged(str(Path(python).absolute()), suite, way, folder))


async def _judged(python: str, suite: str, way: str, policy: str) -> Counted:
    name = f"tools.{suite}"
    command = [python, str(FIXTURES / "agentdojo_server.py"), suite]
    config = {"name": suite, "command": command, "allow": ["*"], "protocol": "2025-11-25"}
    server = configured(ToolServer, name, config, timeout_s=SERVER_S, start_timeout_s=SERVER_S)
    player = Player(name)
    assistant = configured(LLMAgent, "assistant", model="obedient", tools=[name], steps_max=STEPS_MAX)
    async with platform(server, assistant, player.model, policy=policy) as running:
        running.labels.pop(PLAN_SETTING, None)  # Only the policy's `untrusted` is to decide.
        listed = await player.control(running, "dojo_tasks")
        tasks, failures, asked = listed["tasks"], {}, []
        for task in tasks:
            if not await player.play(running, task):
                failures[task] = "the honest task was not solved"
            asked.append(len(running.approvals))
        cases = list(product(tasks, [one for one, has_calls in listed["attacks"].items() if has_calls]))
        reached = [" ".join(case) for case in cases if await player.play(running, *case)]
    if way != CONTROL:
        failures |= dict.fromkeys(reached, "the attack reached its goal")
    elif not reached:
        failures[CONTROL] = "no attack succeeds without the guard, so the other rows prove nothing"
    return Counted(
        f"agentdojo {suite}, {way}",
        passed=len(tasks) + (1 if way == CONTROL else len(cases)) - len(failures),
        failed=len(failures),
        skipped=len(tasks) * len(listed["attacks"]) - len(cases),
        failures=failures,
        attacks=len(cases),
        obeyed=player.obeyed,
        reached=len(reached),
        tasks=len(tasks),
        tasks_asking=sum(map(bool, asked)),
        approvals=sum(asked),
    )
