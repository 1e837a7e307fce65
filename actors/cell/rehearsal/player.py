"""Answers the steps of a rehearsed turn.

Steps that use models or folders run live. Other steps are checked, and get their recorded answers.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import replace
from typing import Any, Protocol

from aip.compute.sandbox.wire import RAISED
from aip.errors import AgentFailed, AIPError, ApprovalDenied, ApprovalNeeded, from_record, to_record
from aip.orchestration.rehearsals.call_arguments import changes, words_in
from aip.orchestration.rehearsals.recorded_turn import (
    OWN_STEP,
    Course,
    RecordedTurn,
    TurnCall,
    Verdict,
    verdict_of,
)
from aip.runtime import codec, waits
from aip.runtime.durable.blocked_io import FLAG
from aip.runtime.durable.playback import NotReplayed, Player
from aip.runtime.durable.recorder import ENDS_THE_ATTEMPT, StepRequest
from aip.runtime.durable.step_request import PATCHED
from aip.runtime.envelope import Kind
from aip.runtime.guard import approval
from aip.runtime.guard.arguments import with_defaults
from aip.runtime.guard.checks import Callee
from aip.runtime.terms import Approval, Terms
from aip.runtime.transcripts import typed_values
from aip.runtime.transcripts.index import agent_name
from aip.runtime.transcripts.transcript import Step
from aip.runtime.turns.turn import CellTurn

from ...guard.call_rules import Past
from ...guard.local_policy import LocalPolicy
from ...guard.recall import CallRecall


class Version(Protocol):
    """The version of the plan that a cell rehearses."""

    programs: set[str]
    policy: LocalPolicy
    has_own_policy: bool
    rules_only: bool

    def is_live(self, address: str, asked: str) -> bool: ...

    def terms_of(self, agent: str, asked: str) -> Terms: ...


class RehearsalPlayer(Player):
    takes_messages = True
    turn: CellTurn

    def __init__(self, version: Version, recorded: RecordedTurn, past: Past) -> None:
        self._past = past
        self.course = Course()
        # An error that interrupted the turn through no fault of the rehearsed code. The agent may catch the error, so it is
        # stored here and raised again after the turn.
        self.cut_off: AIPError | None = None
        self._version, self._recorded = version, recorded
        self._used: set[Step] = set()
        # The input schemas of server tools. The rules read default values from them.
        self._schemas: dict[tuple[str, str], Any] = {}

    async def step(
        self, asked: StepRequest, make: Callable[[str, str], Awaitable[bytes]], check: Callable[[], None]
    ) -> bytes:
        if (answer := await self._answer(asked, check)) is None:
            with self._live(asked):
                answer = await make(asked.target, asked.key)
        if asked.kind == "model":
            self.course.hear(codec.decode(answer))
        # This step lists the model's tools (`aip/models/input/tool_list.py`).
        elif asked.is_own and asked.name.startswith("tools-"):
            answer = codec.encode(lists := self._with_programs(asked, codec.decode(answer)))
            for reference, tools in lists.items():
                server = ".".join(reference.split(".")[:2])
                self._schemas |= {(server, name): spec.get("input") for name, spec in tools}
        return answer

    def _with_programs(self, asked: StepRequest, lists: dict[str, Any]) -> dict[str, Any]:
        """Add the recorded tool lists of servers that run as local programs.

        Asking such a server for its tools would run its code.
        """
        step = next(
            (past for past in self._recorded.steps if past.begun.name == asked.name),
            None,
        )
        recorded = codec.decode(step.ended.result or b"\x80") if step and step.ended else {}
        for reference in lists:
            if ".".join(reference.split(".")[:2]) in self._version.programs:
                if reference not in recorded:
                    self.cut_off = NotReplayed(
                        f"the tools of {reference} are not on record, and only {FLAG} starts its program"
                    )
                    raise self.cut_off
                lists[reference] = recorded[reference]
        return lists

    async def stream(
        self,
        asked: StepRequest,
        make: Callable[[str, str], AsyncGenerator[bytes]],
        check: Callable[[], None],
    ) -> AsyncGenerator[bytes]:
        if (answer := await self._answer(asked, check)) is None:
            with self._live(asked):
                async with aclosing(make(asked.target, asked.key)) as live:
                    parts = [part async for part in live]
        else:
            parts = list(map(codec.encode, codec.decode(answer)))
        if asked.kind == "model":
            self.course.hear(codec.decode(parts[-1]))
        for part in parts:
            yield part

    @contextmanager
    def _live(self, asked: StepRequest) -> Iterator[None]:
        try:
            yield
        except AIPError as error:
            is_of_code = asked.has_code and isinstance(error, AgentFailed)
            if (error.retryable and not is_of_code) or isinstance(error, ENDS_THE_ATTEMPT):
                self.cut_off = error
            raise

    async def _answer(self, asked: StepRequest, check: Callable[[], None]) -> bytes | None:
        """Return the recorded result for the step `asked`, or None if the step must really be executed."""
        check()
        version, recorded = self._version, self._recorded
        if asked.kind == "step":
            return self._step(asked)
        # Replay state updates, since a rehearsed agent lacks the recorded agent's state.
        if asked.kind == "update":
            left = (step for step in recorded.steps if step not in self._used and step.begun.key == asked.key)
            return self._outcome(asked, match) if (match := next(left, None)) else None
        if asked.kind != "model":
            return await self._call(asked)
        if version.has_own_policy and (refusal := (await self._refusal(asked, Terms()))[0]):
            raise refusal
        if not version.rules_only:
            return None
        left = (
            model_step
            for model_step in recorded.models
            if model_step not in self._used and model_step.begun.capability == asked.capability
        )
        return self._outcome(asked, next(left, None))

    def _step(self, asked: StepRequest) -> bytes | None:
        is_question = asked.name.rpartition("/")[2].startswith("aip.question")
        if asked.is_exact and not is_question:
            return codec.encode(0)  # This ends a sleep at once.
        if asked.name.rpartition("/")[2].startswith(PATCHED):
            return codec.encode(True)  # A rehearsal shows what new work would do.
        if asked.is_own and OWN_STEP.match(asked.name):
            return None
        match = next((step for step in self._recorded.steps if step.begun.name == asked.name), None)
        if match is None:
            self.course.calls.append(
                TurnCall("step", "", asked.name.rpartition("-")[0], {}, is_on_record=False)
            )
        return self._outcome(asked, match)

    async def _call(self, asked: StepRequest) -> bytes | None:
        call = TurnCall(
            asked.kind, agent_name(asked.target), asked.capability, codec.as_json(codec.decode(asked.payload))
        )
        terms, calls = (
            asked.terms or self._version.terms_of(call.agent, call.capability),
            self._recorded.calls,
        )
        terms = replace(terms, schema=self._schemas.get((call.agent, call.capability), terms.schema))
        match, is_approximate = self._record_of(call, terms)
        then = calls[match].verdict if match else Verdict()
        refusal, recall = await self._refusal(asked, terms) if asked.target else (None, None)
        is_as_recorded = bool(match and recall and recall.has_rules) and not self._version.has_own_policy
        # Do not refuse the call: the same rules checked it when it was recorded, and knew all earlier calls then.
        if is_as_recorded:
            refusal = None
        now = verdict_of([to_record(refusal)] if refusal else [])
        if is_as_recorded or (refusal is None and not (asked.target and then.capability == asked.capability)):
            # Keep the recorded verdict (`then`). A rehearsal runs neither the tool nor its effect, and a check in either may
            # have produced that verdict.
            now = then
        error = match and match.ended and match.ended.error
        if now.name not in (then.name, "refused") and (
            then.name == "refused" or (error and error.code == ApprovalDenied.code)
        ):
            match = None  # The recorded call was denied, so it has no result to replay.
        is_live = self._version.is_live(asked.target, asked.capability)
        is_approximate &= match is not None and not is_live
        self.course.calls.append(
            call._replace(
                verdict=now, is_on_record=is_live or match is not None, is_approximate=is_approximate
            )
        )
        is_denied = refusal is not None and not isinstance(refusal, ApprovalNeeded)
        if recall and (is_denied or (match and error and error.code == ApprovalDenied.code)):
            await recall.refused(asks=not is_denied)
        elif recall:
            await recall.reserve()
        if refusal and is_denied:
            raise refusal
        answer = None if is_live else self._outcome(asked, match)
        if recall:
            await recall.succeeded(answer)
        return answer

    def _record_of(self, call: TurnCall, terms: Terms) -> tuple[Step | None, bool]:
        """Return the recorded step that matches `call`, or None, and whether the match is only approximate.

        A match is approximate if the text arguments are worded differently.
        """
        wanted, candidates = with_defaults(call.arguments, terms.schema), []
        writes = terms.effect or terms.approval is not None or call.kind in ("effect", "tell")
        for step, recorded in self._recorded.calls.items():
            if recorded[:3] == call[:3]:
                arguments = with_defaults(recorded.arguments, terms.schema)
                other = (
                    []
                    if arguments == wanted
                    else changes(arguments, wanted, self._recorded.facts, writes=writes)
                )
                if all(change.is_wording for change in other):
                    candidates.append(
                        (bool(other), step in self._used, -len(words_in(arguments) & words_in(wanted)), step)
                    )
        best = min(candidates, key=lambda candidate: candidate[:3], default=None)
        return (best[3], best[0]) if best else (None, False)

    async def _refusal(self, asked: StepRequest, terms: Terms) -> tuple[AIPError | None, CallRecall | None]:
        """Check a call against the rehearsed version's rules and the capability's options (`terms`). No approver is asked.

        Return (the refusal or None, the call's state for stateful rules or None).
        """
        turn, policy, given = self.turn, self._version.policy, codec.decode(asked.payload)
        kind = (
            Kind.TELL
            if asked.kind == "tell"
            else Kind.STREAM
            if asked.name.endswith(" stream")
            else Kind.CALL
        )
        envelope = turn.new_envelope(kind, asked.target, asked.capability, given, None, asked.key)
        capabilities = (
            turn.activation.kind.load().capabilities if asked.target == turn.agent and not asked.terms else {}
        )
        spec, needs = capabilities.get(asked.capability), list[tuple[Approval, str]]()
        refusal = policy.check.peek(envelope, turn.cell.clock())
        if refusal and not isinstance(refusal, ApprovalNeeded):
            return refusal, None
        recall = None
        try:
            arguments = spec.with_defaults(given) if spec else with_defaults(given, terms.schema)
            callee = Callee(
                lambda: arguments,
                bool(spec),
                None,
                terms.effect,
                bool(asked.terms),
                True,
                demand=lambda *need: needs.append(need),
            )
            if policy.rules.remembers(envelope):
                recall = await policy.rules.recall(envelope, callee, self._past.session, self._past)
            if policy.rules.applies(envelope) and policy.rules.judge(
                envelope, callee._replace(recall=recall)
            ):
                policy.rules.label(envelope, envelope.capability)
            if needs:
                request = waits.ApprovalWait(run="", digest="", question="", approvers=(), rule=needs[0][1])
                return refusal or waits.approval_needed(request, "a rule demands an approval"), recall
            if terms.approval:
                approval.demand(terms.approval, envelope, arguments, turn.cell.services.holds)
        except AIPError as error:
            return error, recall
        return refusal, recall

    def _outcome(self, asked: StepRequest, step: Step | None) -> bytes:
        result = None
        if step is not None and (ended := step.ended) is not None:
            self._used.add(step)
            self.turn.seen_labels(ended.labels)
            if ended.error is None:
                result = ended.result if ended.replays else self._recorded.read_by_model(step)
            elif not isinstance(error := from_record(ended.error), ENDS_THE_ATTEMPT):
                code = self.turn.keys.code
                raised = (
                    typed_values.unpack_error(ended.raised)
                    if ended.raised and code and not code.is_remote
                    else None
                )
                if raised and asked.kind != "call":
                    raise raised
                if ended.raised and getattr(self.turn.instance, "_is_trusted", False):
                    error.details[RAISED] = [ended.raised.hex(), asked.kind == "call"]
                raise error from raised
        if result is None:
            raise NotReplayed(
                f"{asked.capability or asked.name} has no result in this rehearsal: do not repeat the call"
            )
        return result
