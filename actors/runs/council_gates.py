"""Handles the approval gates of a run that are decided by a council, which is a group of voting members.

The run sends the question to the council's clerk process. It accepts a decision only with f + 1 signatures, where f is the
number of faulty members that the council tolerates.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine
from typing import Any, Protocol

import msgspec

from aip.base.ids import COUNCIL, council_of
from aip.consensus.council.agenda import Question
from aip.consensus.council.messages import decode
from aip.consensus.council.proofs import Decision
from aip.consensus.council.store import CouncilStore
from aip.errors import AIPError, PlatformUnavailable
from aip.governance.audit.feed import AuditFeed
from aip.governance.projects import DEFAULT
from aip.orchestration.machine import run_messages as msg
from aip.orchestration.machine.run_driver import RunDriver
from aip.orchestration.machine.run_lifecycle import TaskState
from aip.runtime.guard import transitions

from ..clients.orchestrator import OrchestratorClient
from ..clients.run import RunClient
from ..ipc.paths import NodePaths
from ..ipc.peers import Peers
from ..ipc.request import handles

ASK_AGAIN_S = 1.0


class GatedRun(Protocol):
    """The part of `ActiveRun` that council gates use."""

    site: NodePaths
    peers: Peers
    feed: AuditFeed

    def task(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]: ...


class CouncilGates:
    def __init__(self, run: GatedRun, driver: RunDriver, tenant: str) -> None:
        self._run = run
        self._driver = driver
        self._project = tenant or DEFAULT
        # The run must not be passivated before these tasks have delivered their questions.
        self.asking: set[asyncio.Task[None]] = set()

    def open(self, gate: msg.OpenGate) -> None:
        """If a gate's approver is a council, send it the gate's question. Sending it again after a restart is harmless."""
        if (council := council_of(gate.approvers)) and (question := self._question(council, gate.task)):
            task = self._run.task(self._ask(council, question))
            self.asking.add(task)
            task.add_done_callback(self.asking.discard)

    def _question(self, council: str, name: str) -> Question | None:
        """Return the approval question that the task `name` is waiting for `council` to decide, if any."""
        run = self._driver.machine.run
        task = run.tasks.get(name)
        if task is None or task.state is not TaskState.WAITING or task.gate is None or task.spec.gate is None:
            return None
        if council_of(task.spec.gate.approvers) != council:
            return None
        return Question(self._project, run.id, name, task.generation, task.gate.question)

    async def _ask(self, council: str, question: Question) -> None:
        # Sync first, so that a power cut cannot lose the approval gate after its question was sent.
        await self._driver.durable()
        while self._question(council, question.task) == question:
            try:
                await OrchestratorClient(self._run.peers).council_ask(council, question)
            except AIPError as error:
                if error.retryable:
                    await asyncio.sleep(ASK_AGAIN_S)
                    continue
                self._decide(council, question, "deny", "aip", f"{error.message}; {error.hint}")
            return

    @handles(RunClient.council_decided)
    async def _decided(self, payload: bytes) -> None:
        decision = decode(payload, Decision)
        decision.verify(CouncilStore(self._run.site.home).council(decision.council))
        council, outcome, by = decision.council, decision.outcome, f"{COUNCIL}{decision.council}"
        question = outcome.question
        if self._question(council, question.task) == question:
            await self._run.feed.record(
                "council.decided", f"run/{question.run}", msgspec.to_builtins(decision)
            )
            if self._driver.over or self._driver.closed:
                raise PlatformUnavailable(
                    f"cannot apply the council's decision, since the process of {question.run} is ending"
                )
            votes = (
                f"{member} {'approves' if vote.approve else 'denies'}"
                for member, vote in outcome.votes.items()
            )
            self._decide(
                council, question, outcome.decision, by, f"question {outcome.number}: {', '.join(votes)}"
            )
        await self._driver.durable()

    def _decide(self, council: str, question: Question, decision: str, by: str, note: str) -> None:
        if self._question(council, question.task) == question:
            act = msg.Decide(
                question.task,
                transitions.Decision(decision == "approve", note),
                transitions.Decider(by, council=council),
            )
            step = self._driver.machine.handle(act, time.time())
            self._driver.apply(step)
            detail = {"by": by, "task": question.task, "approve": decision == "approve", "comment": note}
            if step.refusals:  # The gate has expired.
                detail |= {"act": "decide", "code": step.refusals[0].error.code}
            self._run.feed.note("run.refused" if step.refusals else "run.decide", question.run, detail)
