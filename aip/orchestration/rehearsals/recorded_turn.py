"""A recorded turn as a rehearsal reads it: its calls with their verdicts, and its outcome. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from typing import Any, Literal, NamedTuple

import msgspec

from ...base.ids import capability_name
from ...errors import ApprovalDenied, ApprovalNeeded, Denied, ErrorRecord
from ...governance.policy.enforcement import PolicyDenied
from ...models.input.history_refs import GONE
from ...runtime import codec
from ...runtime.guard.credential import CredentialInvalid
from ...runtime.transcripts.index import agent_name
from ...runtime.transcripts.step_log import Log
from ...runtime.transcripts.transcript import Step, Transcript, decode_entry
from ...runtime.waits import approval_in
from ..stored_runs.transcript_view import result_of
from .call_arguments import facts_in, words_in

# Matches the names of the durable steps in AIP's built-in agents. A rehearsal executes these steps again. The user's own steps
# get their recorded results instead.
OWN_STEP = re.compile(
    r"(.*/)?(tools|window|aip\.(window|models)|conversation|(child-|needs_approval\.)[0-9a-f]+|aip\.(node|callback)\.[^/]*)-[0-9]+\Z"
)
DENIALS = Denied.code, PolicyDenied.code, CredentialInvalid.code


class Verdict(NamedTuple):
    name: Literal["allowed", "approval", "refused"] = "allowed"
    rule: str = ""
    # The capability that the guard checked, which may have been called from inside a tool.
    capability: str = ""


class TurnCall(NamedTuple):
    kind: str
    agent: str
    capability: str
    arguments: Any
    verdict: Verdict = Verdict()
    is_on_record: bool = True
    is_approximate: bool = False


class Course(msgspec.Struct):
    """One execution of a turn: its answer or error, its usage and its calls."""

    answer: Any = None
    error: dict[str, str] | None = None
    usage: dict[str, int] = msgspec.field(default_factory=lambda: {"tokens": 0, "usd_micro": 0})
    calls: list[TurnCall] = []
    blocked: list[str] = []

    def hear(self, said: Any) -> None:
        """Add the token usage and cost of the model response `said` to this turn's totals.

        Also store the response's text as the turn's answer. A streamed answer is not recorded anywhere else.
        """
        if isinstance(said, dict) and "usage" in said:
            self.usage = {unit: used + said["usage"].get(unit, 0) for unit, used in self.usage.items()}
            if "text" in said:
                self.answer = said["text"] or "".join(call["arguments"] for call in said["tool_calls"])

    def end(self, result: bytes | None, error: ErrorRecord | None) -> None:
        if error is not None:
            self.answer, self.error = None, {"code": error.code, "message": error.message}
        elif result is not None:
            self.answer = codec.as_json(codec.decode(result))


def verdict_of(errors: Iterable[ErrorRecord]) -> Verdict:
    """Derive the guard's verdict on a call from the errors of its attempts."""
    verdict = Verdict()
    for error in errors:
        details = error.details
        if error.code == ApprovalNeeded.code and verdict.name == "allowed":
            wait = approval_in(error)
            verdict = Verdict("approval", wait.rule, wait.capability) if wait else Verdict("approval")
        elif error.code != ApprovalDenied.code and error.code.startswith(DENIALS):
            rule = next(
                (reason["rule"] for reason in details.get("reasons", ()) if isinstance(reason, dict)), ""
            )
            verdict = Verdict("refused", rule, details.get("input", {}).get("capability", ""))
    return verdict._replace(rule=verdict.rule.removeprefix("rules."))


class RecordedTurn:
    def __init__(self, log: Log) -> None:
        self.work = log.work
        self.transcript = Transcript(map(decode_entry, log.entries))
        self.arguments = codec.decode(self.transcript.attempts[0].arguments or b"\x80")
        steps = self.transcript.steps.values()
        within: set[Step] = set()
        for current in steps:  # A step precedes the steps nested in it.
            within.update(
                current.inner if current in within or not OWN_STEP.match(current.begun.name) else ()
            )
        self.steps = [step for step in steps if not step.is_dropped and step not in within]
        self.models = [step for step in self.steps if step.begun.kind == "model" and step.ended]
        self.calls = {
            step: _call(step) for step in self.steps if step.begun.kind not in ("model", "step", "update")
        }

    def missing(self) -> str:
        """Return the reason why the turn's conversation history is unavailable, or "" if it is available."""
        history = self.arguments.get("history")
        if history and history[0].get("content") == GONE:
            return "its conversation has expired"
        is_kept = history is None and any(step.begun.name == "conversation-1" for step in self.steps)
        sent = self.transcript.request(self.models[0]).get("messages", ()) if is_kept and self.models else ()
        return "its earlier turns were in the agent's checkpoint" * any(
            message["role"] == "assistant" for message in sent
        )

    @cached_property
    def facts(self) -> set[str]:
        """The ids, numbers and names in the turn's calls that also occur in its instructions, prompts or tool results."""
        sent = (self.transcript.request(step).get("messages", ()) for step in self.models[-1:])
        inputs = [msg.get("content") for messages in sent for msg in messages if msg["role"] != "assistant"]
        return facts_in([call.arguments for call in self.calls.values()]) & words_in(
            [self.arguments.get("prompt"), inputs]
        )

    def course(self) -> Course:
        course = Course(calls=list(self.calls.values()))
        for step in self.models:
            course.hear(step.ended and result_of(step.begun, step.ended))
        if outcome := self.transcript.outcome:
            course.end(outcome.result if self.work.capability == "ask" else None, outcome.error)
        return course

    def read_by_model(self, step: Step) -> bytes | None:
        """Recover the result of the tool call `step`, or return None.

        The transcript did not record the result itself. But the next request to the model contains it, so it is read from
        there.
        """
        call, ids, result = self.calls[step], set[str](), None
        after = next((later for later in self.models if later.begun.number > step.begun.number), None)
        for message in self.transcript.request(after).get("messages", ()) if after else ():
            if message.get("tool_calls"):
                ids = set()
            for tool in message.get("tool_calls") or ():
                with suppress(msgspec.DecodeError):
                    name, arguments = (
                        tool["function"]["name"],
                        msgspec.json.decode(tool["function"]["arguments"]),
                    )
                    if (capability_name(name), arguments) == (call.capability, call.arguments):
                        ids.add(tool["id"])
            if message.get("tool_call_id") in ids:
                result = codec.encode([message["content"]])
        return result


def _call(step: Step) -> TurnCall:
    begun, errors = step.begun, [end.error for end in (*step.earlier, step.ended) if end and end.error]
    arguments = codec.as_json(codec.decode(begun.request))
    return TurnCall(begun.kind, agent_name(begun.target), begun.capability, arguments, verdict_of(errors))
