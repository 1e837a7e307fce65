"""Continues an answer that the vendor has paused. Pure.

Anthropic ends a long search with `pause_turn`, and continues when that answer is sent back (the `anthropic` package,
`Message.stop_reason`). Each continuation is a request with its own reservation. The caller gets all pieces as one answer.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from .chat import PARTS, Answer, Request, check_extra_size
from .errors import OutputLimitReached

PAUSED = "pause_turn"
# A vendor may pause an answer during a long web search. This is the maximum number of requests to continue one answer. Each
# such request sends all earlier search results again.
CONTINUATIONS_MAX = 10


class Continuation:
    """Gathers the pieces of one answer."""

    def __init__(self) -> None:
        self._paused: Answer | None = None
        self._count = 0

    def request(self, first: Request) -> Request:
        """Return the next request to send: `first`, with the paused answer so far appended if there is one."""
        if self._paused is None:
            return first
        return replace(first, messages=(*first.messages, self._paused.as_message()))

    def add(self, piece: Answer) -> Answer | None:
        """Return the whole answer, or None while it is paused. Raises `OutputLimitReached`."""
        answer = piece if self._paused is None else _joined(self._paused, piece)
        if answer.finish != PAUSED:
            return answer
        if answer.tool_calls:  # Stop here: the answer cannot be sent back until its tool calls have results.
            return replace(answer, finish="tool_calls")
        if self._count >= CONTINUATIONS_MAX:
            raise OutputLimitReached(
                f"the answer is still paused ({PAUSED}) after {CONTINUATIONS_MAX} continuations, which is the limit",
                hint="ask a narrower question",
            )
        self._paused, self._count = answer, self._count + 1
        return None


def _joined(first: Answer, second: Answer) -> Answer:
    extra = {name: value for name, value in {**first.extra, **second.extra}.items() if name != "content"}
    if PARTS in extra:
        extra[PARTS] = [*_parts(first), *_parts(second)]
    check_extra_size(extra)
    moved = (
        citation | {index: citation[index] + len(first.text) for index in ("start_index", "end_index")}
        for citation in second.citations
    )
    return replace(
        second,
        text=first.text + second.text,
        extra=extra,
        citations=(*first.citations, *moved),
        sources=tuple(dict.fromkeys((*first.sources, *second.sources))),
    )


def _parts(piece: Answer) -> list[Any]:
    return piece.extra.get(PARTS) or [{"type": "text", "chars": len(piece.text)}]
