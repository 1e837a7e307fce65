"""Derives the OpenTelemetry trace and span ids of a piece of work. Pure.

    kind of work                          trace that it belongs to
    a call from other durable work        the caller's trace, which is passed in `Envelope.trace`
    a task                                the trace of its run
    anything else, such as a chat turn    a trace of its own

The ids are hashes, so every attempt in every process computes the same ids. A later export does too
(`aip/telemetry/step_spans.py`).

A piece of work has one span, even if waits split it into several attempts. Any outcome other than a wait ends that span. Each
retry after that gets its own span, as a child of the first.
"""

from __future__ import annotations

import hashlib
import re
from typing import NamedTuple

from ...errors import ApprovalNeeded, EffectInDoubt, InputNeeded, Sleeping
from ..guard.conversations import conversation_of
from .lifetime import is_of_task
from .transcript import Work, party

LABEL = "aip.trace"  # This entry of `Work.labels` holds the `Envelope.trace` of the work's message.
SCOPE = "aip.telemetry"
# An attempt that ends with one of these codes has not failed, and is repeated.
WAIT_CODES = (ApprovalNeeded.code, InputNeeded.code, Sleeping.code, EffectInDoubt.code)

_TEXT = re.compile(r"([0-9a-f]{32})-([0-9a-f]{16})-(.*)", re.DOTALL)


class TraceContext(NamedTuple):
    trace_id: int
    parent_id: int  # The parent span's id; 0 for the root of a trace.
    conversation: str

    @classmethod
    def parse(cls, text: str) -> TraceContext | None:
        match = _TEXT.fullmatch(text)
        return cls(int(match[1], 16), int(match[2], 16), match[3]) if match else None

    @classmethod
    def of(cls, work: Work) -> TraceContext:
        if inherited := cls.parse(work.labels.get(LABEL, "")):
            return inherited
        if is_of_task(work):
            return cls(trace_id(work.run), span_id(work.run, "run"), work.run)
        keyed_agent = party(work.agent) if "/" in party(work.agent) else ""
        conversation = work.labels.get("conversation") or conversation_of(work.agent) or keyed_agent
        return cls(trace_id(work.id), 0, conversation)

    def as_text(self) -> str:
        return f"{self.trace_id:032x}-{self.parent_id:016x}-{self.conversation}"

    def attributes(self, person: str) -> dict[str, str]:
        """Return the span attributes for the conversation and its user. Phoenix and Langfuse group traces by `session.id`."""
        named = {
            "gen_ai.conversation.id": self.conversation,
            "session.id": self.conversation,
            "user.id": person,
        }
        return {name: value for name, value in named.items() if value}

    def span_ids(self, work: str, retry: int) -> tuple[int, int]:
        """Return the span id for this retry of a piece of work, and the id of its parent span."""
        return span_id(work, str(retry)), span_id(work, "0") if retry else self.parent_id


def trace_id(run: str) -> int:
    return _number(f"aip/{run}", 16)


def span_id(run: str, node: str) -> int:
    return _number(f"aip/{run}/{node}", 8)


def _number(name: str, size_bytes: int) -> int:
    """Hash a name to a nonzero id, since an id must not be all zeros (W3C Trace Context, 2.2.3)."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:size_bytes], "big") or 1
