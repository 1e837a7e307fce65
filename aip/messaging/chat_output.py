"""Builds the output of a chat turn from the parts that an agent's `ask_stream` capability yields.

    part                                             meaning
    "…" or {"delta": "…"}                            text
    {"delta": "…", "aip.live": [CELL, TICKET]}       text; more is buffered in CELL, and also comes in the next part
    {"call": {"id", "name", "arguments"}, "extra"}   a tool call; `"effect": True` forbids interrupting the call
    {"tool": NAME, "result": "…", "id"}              the result of a tool call
    {"spent": {"tokens", "usd_micro", …}}            the tokens and money used so far
    {"state": {…}}                                   state that the agent receives with the next turn
    {"keeps_order": True}                            later turns must wait for this turn (`chat_order.py`)
    {"answer": …, "usage", "extra", "left_out"}      the final answer

An agent can stream any value, so parts of any other form are ignored.

A turn's `usage` holds two counts of tokens and cost. The agent itself reports the first. The second is under the key `CHARGED`,
and comes from the budget ledger. It covers all agents that worked for the turn. Clients see the larger count. The second count
is missing for unmetered models, and for turns from earlier releases.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from ..errors import InvalidPayload
from ..models.input.model_tools import cut
from ..runtime import codec
from ..runtime.delivery.live_text import LIVE
from .chat_log import Output, squeezed
from .turn_log import Cursor, TurnLog, text_of

UNITS = ("input_tokens", "output_tokens", "tokens", "usd_micro", "requests")
ESTIMATED = "estimated_requests"  # Counts the requests for which the vendor reported no usage.
CHARGED = "charged."
AMOUNT_MAX = 2**48  # The upper limit for each usage amount, so that a conversation's total fits in 64 bits.
# The maximum size of a turn's answer plus state. The turn's events may be twice as large.
OUTPUT_BYTES_MAX = 4 * 2**20
# Once a turn's events total `OUTPUT_BYTES_MAX`, further tool results are cut to this length. Transcripts keep the results in
# full.
LATE_RESULT_CHARS = 500
NAME_CHARS_MAX = 200
LEFT_OUT_MAX, LEFT_OUT_CHARS_MAX = 100, 1_500

_CELL = re.compile(r"cell-[\w.-]{1,120}", re.ASCII)


class OpenPassage(NamedTuple):
    """Locates streamed text that is still buffered in the agent's cell (`delivery/live_text.py`).

    The text belongs at the position `start` in the turn's event log.
    """

    cell: str
    ticket: str
    start: Cursor


def with_charge(usage: Mapping[str, int], charge: Mapping[str, int]) -> dict[str, int]:
    """Return a turn's usage with one more ledger charge added."""
    added = dict(usage)
    for unit in (*UNITS, ESTIMATED):
        if charge.get(unit, 0) > 0:
            added[CHARGED + unit] = min(usage.get(CHARGED + unit, 0) + charge[unit], AMOUNT_MAX)
            added[unit] = max(usage.get(unit, 0), added[CHARGED + unit])
    return added


class Answering:
    """Collects the output of one attempt at a turn.

    `before` is the output of this turn's earlier attempts. `state` is the encoded agent state that the previous turns left.
    """

    def __init__(self, before: Output, state: bytes = b"") -> None:
        self.log = TurnLog(before.events)
        self._taken = self.log.end
        self._usage = dict(before.usage)
        self._answer = self._extra = b""
        self._state = self._taken_state = before.state
        self._earlier_state = state
        self._has_text = False
        self._keeps_order = before.keeps_order
        self._left_out: tuple[str, ...] = ()
        self.effects: set[str] = set()  # The ids of effect calls that have no result yet.
        self.passage: OpenPassage | None = None

    def output(self) -> Output:
        return Output(
            self.log.events(),
            dict(self._usage),
            self._answer,
            self._extra,
            self._state,
            self._left_out,
            self._keeps_order,
        )

    def charge(self, usage: Mapping[str, int]) -> None:
        self._usage = with_charge(self._usage, usage)

    def saved(self) -> None:
        self._taken, self._taken_state = self.log.end, self._state

    def unsaved(self) -> tuple[Output, bool]:
        """Return the output to journal, and whether it is only the increment since the last call of `saved`."""
        added, state = self.log.after(self._taken), b"" if self._state == self._taken_state else self._state
        if added is None:
            return self.output(), False
        return Output(
            tuple(event for event, _ in added),
            dict(self._usage),
            self._answer,
            self._extra,
            state,
            self._left_out,
            self._keeps_order,
        ), True

    def add(self, part: Any) -> bool:
        """Add a streamed part, and return whether it added a call or result. Raises `InvalidPayload` at the size limit."""
        end, passage, self.passage = None, self.passage, None
        match part:
            case str(text) | {"delta": str(text)}:
                self._has_text |= bool(text)
                # `catch_up` may already have fetched the start of this text directly from the agent's cell. Do not log that
                # text twice.
                self.log.add_text(text[self.log.end.position - passage.start.position :] if passage else text)
                self.passage = self._passage_of(part)
            case {"call": {"id": str(id), "name": str(name), "arguments": arguments}}:
                end, is_effect = self.log.end, bool(part.get("effect"))
                self.effects |= {id[:NAME_CHARS_MAX]} if is_effect else set()
                self.log.add_call(
                    id[:NAME_CHARS_MAX], name[:NAME_CHARS_MAX], _json(arguments), _extra(part), is_effect
                )
            case {"tool": str(name), "result": result}:
                id, end = str(part.get("id") or "")[:NAME_CHARS_MAX], self.log.end
                chars = max(LATE_RESULT_CHARS, (OUTPUT_BYTES_MAX - self.log.size_bytes) // 4)
                self.effects.discard(id)
                self.log.add_result(id, name[:NAME_CHARS_MAX], cut(_text(result), chars))
            case {"answer": answer}:
                self._count(part.get("usage"))
                self._answer = codec.encode(answer)
                extra = part.get("extra")
                self._extra = codec.encode(extra) if extra and isinstance(extra, dict) else b""
                gaps = part["left_out"] if isinstance(part.get("left_out"), list) else []
                if len(gaps) > LEFT_OUT_MAX:
                    gaps = [*gaps[: LEFT_OUT_MAX - 1], f"{len(gaps) - LEFT_OUT_MAX + 1} more are not listed."]
                self._left_out = tuple(cut(_text(gap), LEFT_OUT_CHARS_MAX) for gap in gaps)
                self._show(answer)
            case {"keeps_order": True}:
                self._keeps_order = True
            case {"spent": usage}:
                self._count(usage)
            case {"state": dict(state)}:
                if (encoded := codec.encode(state)) != (self._state or self._earlier_state):
                    self._state = encoded
        if (
            max(self.log.size_bytes // 2, len(self._answer) + len(self._extra) + len(self._state))
            > OUTPUT_BYTES_MAX
        ):
            self._answer, self._extra, self._state = b"", b"", self._taken_state
            raise InvalidPayload(
                f"the answer exceeds the limit of {OUTPUT_BYTES_MAX} bytes", hint="write files instead"
            )
        return end is not None and end != self.log.end

    def catch_up(self, passage: OpenPassage, text: str) -> None:
        """Append `text`, the continuation of the partly streamed `passage`, which was fetched directly from the agent's cell.

        Do nothing if the agent's own stream has meanwhile delivered the rest of `passage`.
        """
        if passage is self.passage:
            self.add(text)
            self.passage = passage

    def _passage_of(self, part: Any) -> OpenPassage | None:
        match part.get(LIVE) if isinstance(part, dict) else None:
            case [str(cell), str(ticket)] if ticket and _CELL.fullmatch(cell) and not self.log.is_repeating:
                return OpenPassage(cell, ticket, self.log.end)
        return None

    def _show(self, answer: Any) -> None:
        """Append the answer to the streamed text if it is missing there, since most clients show only that text."""
        if not self._has_text and answer is not None:
            self.add(_text(answer))
        elif isinstance(answer, str):
            self.log.finish()
            if squeezed(answer) not in squeezed(text_of(self.log.events())):
                self.add(f"\n\n{answer}")

    def _count(self, usage: Any) -> None:
        """Record the usage that the agent reports, keeping the highest amount of each unit.

        A retry counts from zero again, and includes the model answers that it replays. Adding the reports would count those
        twice.
        """
        for unit in UNITS if isinstance(usage, dict) else ():
            if type(amount := usage.get(unit)) is int and amount < AMOUNT_MAX:
                self._usage[unit] = max(amount, self._usage.get(unit, 0))


def _json(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _text(value: Any) -> str:
    return value if isinstance(value, str) else _json(value)


def _extra(part: dict[str, Any]) -> bytes:
    match part.get("extra"):
        case dict(extra):
            message, call = extra.get("message", {}), extra.get("call", {})
            if (
                isinstance(message, dict)
                and isinstance(call, dict)
                and isinstance(call.get("function", {}), dict)
            ):
                return codec.encode({"message": message, "call": call}) if message or call else b""
    return b""
