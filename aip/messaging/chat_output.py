"""The parts of `ask_stream` as the output of a turn. Pure.

    "…" or {"delta": "…"}                             text
    {"call": {"id", "name", "arguments"}}             a tool call begins
    {"tool": NAME, "result": "…", "id"}               its result
    {"spent": {"tokens", "usd_micro", …}}             the usage so far
    {"answer": …, "usage", "extra"}                   the answer

Any agent can stream anything, so parts of another form are left out.
"""

from __future__ import annotations

from typing import Any

import msgspec

from ..errors import InvalidPayload
from ..runtime import codec
from .chats import Output
from .turn_log import TurnLog

UNITS = ("input_tokens", "output_tokens", "tokens", "usd_micro", "requests")
OUTPUT_BYTES_MAX = 4 * 2**20  # Of the events of one turn, and of its answer.
RESULT_CHARS_MAX = 16_000  # Are shown of a tool's result. The transcript has all of it.
NAME_CHARS_MAX = 200


class Answering:
    """One attempt at a turn, after those that have left `before`."""

    def __init__(self, before: Output) -> None:
        self.log = TurnLog(before.events)
        self._usage = dict(before.usage)
        self._answer = self._extra = b""
        self._has_text = False

    def output(self) -> Output:
        return Output(self.log.events(), dict(self._usage), self._answer, self._extra)

    def add(self, part: Any) -> None:
        """Raises `InvalidPayload` at the limit."""
        match part:
            case str(text) | {"delta": str(text)}:
                self._has_text |= bool(text)
                self.log.add_text(text)
            case {"call": {"id": str(id), "name": str(name), "arguments": arguments}}:
                self.log.add_call(id[:NAME_CHARS_MAX], name[:NAME_CHARS_MAX], _json(arguments))
            case {"tool": str(name), "result": result}:
                id = str(part.get("id") or "")[:NAME_CHARS_MAX]
                self.log.add_result(id, name[:NAME_CHARS_MAX], _cut(_text(result)))
            case {"answer": answer}:
                self._count(part.get("usage"))
                self._answer = codec.encode(answer)
                extra = part.get("extra")
                self._extra = codec.encode(extra) if extra and isinstance(extra, dict) else b""
                if not self._has_text and answer is not None:
                    self.add(_text(answer))
            case {"spent": usage}:
                self._count(usage)
        if max(self.log.size_bytes, len(self._answer) + len(self._extra)) > OUTPUT_BYTES_MAX:
            self._answer = self._extra = b""
            raise InvalidPayload(
                f"the answer exceeds the limit of {OUTPUT_BYTES_MAX} bytes", hint="write files instead"
            )

    def _count(self, usage: Any) -> None:
        """A repeated attempt counts its recorded answers again, from nought."""
        for unit in UNITS if isinstance(usage, dict) else ():
            if type(amount := usage.get(unit)) is int and amount < 2**48:
                self._usage[unit] = max(amount, self._usage.get(unit, 0))


def _json(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _text(value: Any) -> str:
    return value if isinstance(value, str) else _json(value)


def _cut(text: str) -> str:
    more = len(text) - RESULT_CHARS_MAX
    return text if more <= 0 else f"{text[:RESULT_CHARS_MAX]}\n[cut: {more} more characters]"
