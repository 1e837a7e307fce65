"""Rebuilds the state of policy rules for a rehearsal.

Rules remember totals and earlier calls. But the rehearsed rules may not have been in force when a turn was recorded. So their
state is rebuilt from the calls that earlier turns of the same run made. The state of the platform's active rules is never
touched.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from aip.base.ids import unversioned
from aip.errors import AIPError, ApprovalDenied, ApprovalNeeded
from aip.governance.policy.rule_memory import Change, LocalMemory, Query, Recalled, RuleMemory
from aip.orchestration.rehearsals.recorded_turn import RecordedTurn
from aip.orchestration.stored_runs.transcript_reader import TranscriptReader
from aip.runtime import codec
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.checks import Callee
from aip.runtime.guard.credential import Claims, Credentials, attributes_of
from aip.runtime.guard.sessions import REPLACED
from aip.runtime.terms import Terms
from aip.runtime.transcripts.step_log import Log
from aip.runtime.transcripts.transcript import Step, Work

from ...guard.call_rules import CallRules, Past

TURNS_MAX = (
    # The maximum number of a run's turns to read, newest first. Older turns do not count toward the rules' totals.
    5_000
)
PAGE = 200
# The message labels that rules read to decide whether a person typed a prompt.
HEARD = ("sender", "attempt", "message", REPLACED)

Timed = tuple[float, Change]


class NoMemory(LocalMemory):
    """A stub for the state of policy rules. It remembers no earlier calls, and only appends requested changes to a list."""

    def __init__(self, at_s: float = 0.0, changes: list[Timed] | None = None) -> None:
        super().__init__(lambda: at_s)
        self._changes = changes

    async def recall(self, query: Query, /) -> Recalled:
        return RuleMemory().recall(query, self._clock())

    async def change_memory(self, tenant: str, changes: Sequence[Change]) -> dict[str, int]:
        if self._changes is not None:
            self._changes += [(self._clock(), change) for change in changes]
        return await LocalMemory(self._clock).change_memory(tenant, changes)


class RuleHistory:
    """Rebuilds the state of policy rules from transcripts.

    `log(id)` reads a transcript. `today(agent, capability)` looks up a recorded callee in the rehearsed version of the plan. It
    returns the callee's address and options.
    """

    def __init__(
        self,
        rules: CallRules,
        credentials: Credentials,
        reader: Callable[[], TranscriptReader],
        log: Callable[[str], Log | None],
        today: Callable[[str, str], tuple[str, Terms]],
        of_plan: tuple[tuple[str, str], ...] = (),
    ) -> None:
        self._of_plan = of_plan  # The message labels that select the rules of the rehearsed plan.
        self._rules, self._credentials, self._reader, self._log, self._today = (
            rules,
            credentials,
            reader,
            log,
            today,
        )
        # Run id -> the changes that its turns made to the rules' state, each as (transcript id, time, change).
        self._changes: dict[str, list[tuple[str, float, Change]]] = {}
        self._reading = asyncio.Lock()

    async def before(self, recorded: RecordedTurn) -> Past:
        """Return the totals, earlier calls and prompts that the rules would have known at the start of a recorded turn.

        The turn's own prompt is included.
        """
        work, at_s = recorded.work, recorded.transcript.attempts[0].at_s
        async with self._reading:
            if work.run not in self._changes:
                self._changes[work.run] = await self._of_run(work.run)
        memory = LocalMemory(lambda: at_s)
        for id, then_s, change in self._changes[work.run]:
            if then_s < at_s and id != work.id:
                memory.state.change(change, then_s)
        await self._hear(recorded, past := Past(memory, _session(work), at_s))
        return past

    async def _of_run(self, run: str) -> list[tuple[str, float, Change]]:
        history: list[tuple[str, float, Change]] = []
        for id in await asyncio.to_thread(self._ids, run):
            if (log := await asyncio.to_thread(self._log, id)) is not None and not log.work.is_nested:
                recorded, changes = RecordedTurn(log), list[Timed]()
                at_s = recorded.transcript.attempts[0].at_s
                await self._hear(
                    recorded, Past(NoMemory(at_s, changes), _session(log.work), at_s), counts=True
                )
                for step in recorded.calls:
                    with suppress(AIPError):  # The step's arguments may no longer be valid.
                        await self._count(recorded.work, step, changes)
                history += [(id, *change) for change in changes]
        return sorted(history, key=lambda entry: entry[1])

    def _ids(self, run: str) -> list[str]:
        reader, ids, before = self._reader(), list[str](), ""
        while len(ids) < TURNS_MAX:
            page = reader.transcripts(run=run, limit=PAGE, before=before)
            ids += [row["id"] for row in page["transcripts"]]
            if not (before := page["next"] or ""):
                break
        return ids

    async def _hear(self, recorded: RecordedTurn, past: Past, *, counts: bool = False) -> None:
        work = recorded.work
        if not work.is_nested:
            labels = tuple(label for label in work.labels.items() if label[0] in HEARD)
            call = self._envelope(work, work.agent, work.capability, recorded.arguments, work.id, labels)
            callee = Callee(lambda: recorded.arguments, is_call=True)
            if (recall := await self._rules.recall(call, callee, past.session, past)) and counts:
                await recall.reserve()

    async def _count(self, work: Work, step: Step, changes: list[Timed]) -> None:
        begun, error = step.begun, step.ended and step.ended.error
        if not begun.target:
            return
        given, terms = codec.decode(begun.request), self._today(begun.target, begun.capability)[1]
        # A call from an agent to itself that has no schema is a call of a plain function tool.
        is_function = begun.target == work.agent and terms.schema is None
        key = f"{work.id} {begun.number}"
        call = self._envelope(work, begun.target, begun.capability, given, key, (("sender", work.agent),))
        past = Past(NoMemory(begun.at_s, changes), _session(work), begun.at_s)
        callee = Callee(lambda: given, False, terms.schema, terms.effect, is_function, is_call=True)
        if recall := await self._rules.recall(call, callee, past.session, past):
            if error and error.code.startswith(("refused.", ApprovalDenied.code)):
                await recall.refused(asks=error.code in (ApprovalDenied.code, ApprovalNeeded.code))
            elif await recall.reserve() and step.ended and not error:
                await recall.succeeded(None if step.ended.is_stream else step.ended.result)

    def _envelope(
        self,
        work: Work,
        target: str,
        capability: str,
        arguments: Any,
        key: str,
        labels: tuple[tuple[str, str], ...],
    ) -> Envelope:
        claims = Claims(work.person, work.roles, attributes_of(work.attributes), work.tenant)
        address, credential = self._today(target, capability)[0], self._credentials.issue(claims)
        fields: dict[str, Any] = {
            "credential": credential,
            "tenant": work.tenant,
            "labels": (*labels, *self._of_plan),
        }
        return Envelope(
            key, Kind.CALL, "client/rehearsal", address, capability, codec.encode(arguments), **fields
        )


def _session(work: Work) -> str:
    """Return the id of the conversation that policy rules assign `work` to. All tasks of a run count as one conversation."""
    return work.run if "attempt" in work.labels else f"{unversioned(work.agent)} {work.person}"
