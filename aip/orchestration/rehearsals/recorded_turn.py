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

# The steps of AIP's own agents. They run again, unlike those of authors.
OWN_STEP = re.compile(
    r"(.*/)?(tools|window|aip\.(window|models)|conversation|(child-|needs_approval\.)[0-9a-f]+|aip\.(node|callback)\.[^/]*)-[0-9]+\Z"
)
DENIALS = Denied.code, PolicyDenied.code, CredentialInvalid.code


class Verdict(NamedTuple):
    name: Literal["allowed", "approval", "refused"] = "allowed"
    rule: str = ""
    capability: str = ""  # That it is about, which may be a call within a tool.


class Call(NamedTuple):
    kind: str
    agent: str
    capability: str
    arguments: Any
    verdict: Verdict = Verdict()
    is_on_record: bool = True
    is_approximate: bool = False


class Course(msgspec.Struct):
    """One course of a turn."""

    answer: Any = None
    error: dict[str, str] | None = None
    usage: dict[str, int] = msgspec.field(default_factory=lambda: {"tokens": 0, "usd_micro": 0})
    calls: list[Call] = []
    blocked: list[str] = []

    def hear(self, said: Any) -> None:
        """Count a model's answer. The last one stands for that of a stream, whose parts are not on record."""
        if isinstance(said, dict) and "usage" in said:
            self.usage = {unit: used + said["usage"].get(unit, 0) for unit, used in self.usage.items()}
            if "text" in said:
                self.answer = said["text"] or "".join(one["arguments"] for one in said["tool_calls"])

    def end(self, result: bytes | None, error: ErrorRecord | None) -> None:
        if error is not None:
            self.answer, self.error = None, {"code": error.code, "message": error.message}
        elif result is not None:
            self.answer = codec.as_json(codec.decode(result))


def verdict_of(errors: Iterable[ErrorRecord]) -> Verdict:
    """The verdict on a call whose tries have met these errors."""
    found = Verdict()
    for error in errors:
        details = error.details
        if error.code == ApprovalNeeded.code and found.name == "allowed":
            asked = approval_in(error)
            found = Verdict("approval", asked.rule, asked.capability) if asked else Verdict("approval")
        elif error.code != ApprovalDenied.code and error.code.startswith(DENIALS):
            rule = next((one["rule"] for one in details.get("reasons", ()) if isinstance(one, dict)), "")
            found = Verdict("refused", rule, details.get("input", {}).get("capability", ""))
    return found._replace(rule=found.rule.removeprefix("rules."))


class RecordedTurn:
    def __init__(self, log: Log) -> None:
        self.work = log.work
        self.transcript = Transcript(map(decode_entry, log.entries))
        self.arguments = codec.decode(self.transcript.attempts[0].arguments or b"\x80")
        steps = self.transcript.steps.values()
        within: set[Step] = set()
        for one in steps:  # A step has a lower number than those within it.
            within.update(one.inner if one in within or not OWN_STEP.match(one.begun.name) else ())
        self.steps = [one for one in steps if not one.is_dropped and one not in within]
        self.models = [one for one in self.steps if one.begun.kind == "model" and one.ended]
        self.calls = {
            step: _call(step) for step in self.steps if step.begun.kind not in ("model", "step", "update")
        }

    def missing(self) -> str:
        """Why its history cannot be had, if so."""
        history = self.arguments.get("history")
        if history and history[0].get("content") == GONE:
            return "its conversation has expired"
        is_kept = history is None and any(one.begun.name == "conversation-1" for one in self.steps)
        sent = self.transcript.request(self.models[0]).get("messages", ()) if is_kept and self.models else ()
        return "its earlier turns were in the agent's checkpoint" * any(
            one["role"] == "assistant" for one in sent
        )

    @cached_property
    def facts(self) -> set[str]:
        """The ids, numbers and names in its calls that are also in its instructions, its prompts or the results of its tools."""
        sent = (self.transcript.request(one).get("messages", ()) for one in self.models[-1:])
        told = [one.get("content") for messages in sent for one in messages if one["role"] != "assistant"]
        return facts_in([one.arguments for one in self.calls.values()]) & words_in(
            [self.arguments.get("prompt"), told]
        )

    def course(self) -> Course:
        course = Course(calls=list(self.calls.values()))
        for step in self.models:
            course.hear(step.ended and result_of(step.begun, step.ended))
        if outcome := self.transcript.outcome:
            course.end(outcome.result if self.work.capability == "ask" else None, outcome.error)
        return course

    def read_by_model(self, step: Step) -> bytes | None:
        """The result of a framework's tool that is not on record, from the next request to the model."""
        call, ids, found = self.calls[step], set[str](), None
        after = next((one for one in self.models if one.begun.number > step.begun.number), None)
        for message in self.transcript.request(after).get("messages", ()) if after else ():
            if message.get("tool_calls"):
                ids = set()
            for one in message.get("tool_calls") or ():
                with suppress(msgspec.DecodeError):
                    name, given = one["function"]["name"], msgspec.json.decode(one["function"]["arguments"])
                    if (capability_name(name), given) == (call.capability, call.arguments):
                        ids.add(one["id"])
            if message.get("tool_call_id") in ids:
                found = codec.encode([message["content"]])
        return found


def _call(step: Step) -> Call:
    begun, errors = step.begun, [one.error for one in (*step.earlier, step.ended) if one and one.error]
    arguments = codec.as_json(codec.decode(begun.request))
    return Call(begun.kind, agent_name(begun.target), begun.capability, arguments, verdict_of(errors))
