"""Stops a replay that has skipped a tool whose writes were in a transaction that nobody has committed.

A connection in the context says so by `in_transaction`, as those of `sqlite3` and `aiosqlite` do. Other drivers have a
transaction open after a mere read too, so AIP cannot know whether they hold a write.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from ..runtime.transcripts.transcript import StepsDiverged
from ..runtime.turns.object_forms import attributes_of

FIELDS_MAX = 256  # This many fields of a context are looked at.


class Transaction:
    """That of the connections in the context of one run."""

    def __init__(self, context: Any = None) -> None:
        self._context = context
        self._left_by = ""  # This call has left it open in an earlier attempt.

    def is_open(self) -> bool:
        context = self._context
        fields = context if isinstance(context, dict) else attributes_of(context)
        return any(map(_is_open, (context, *list(fields.values())[:FIELDS_MAX])))

    def skipped(self, left_by: str) -> None:
        """Note a replayed call: its name if it has left the transaction open, else ""."""
        self._left_by = (self._left_by or left_by) if left_by and not self.is_open() else ""

    def check(self) -> None:
        """Raise `StepsDiverged` if the run would go on without those writes."""
        if self._left_by:
            raise StepsDiverged(
                f"{self._left_by} has left a transaction open in an earlier attempt, and its writes may be lost",
                hint="commit within each tool; `aip messages retry --fresh` or `aip retry --fresh` starts the work anew, "
                "and repeats its tools",
            )


def _is_open(value: Any) -> bool:
    with suppress(Exception):  # The connection is closed.
        return hasattr(type(value), "in_transaction") and value.in_transaction is True
    return False
