"""Stops a replay that has skipped a tool whose writes were in a transaction that nobody has committed.

A connection in the context says so by `in_transaction` and `total_changes`, as those of `sqlite3` and `aiosqlite` do. Other
drivers have a transaction open after a mere read too, so AIP cannot know whether they hold a write.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Any

from ..runtime.transcripts.transcript import StepsDiverged
from ..runtime.turns.object_forms import attributes_of

FIELDS_MAX = 256  # This many fields of a context are looked at.


class Transaction:
    """That of the connections in the context of one run."""

    def __init__(self, context: Any = None) -> None:
        self._context = context
        self._left_by = ""  # This call has left it open in an earlier attempt.
        self._has_writes = False  # A call of this run has written in it.

    def changes(self) -> int:
        """The number of rows that the connections with an open transaction have changed in their lives."""
        context = self._context
        fields = context if isinstance(context, dict) else attributes_of(context)
        return sum(map(_changes, (context, *islice(fields.values(), FIELDS_MAX))))

    def left_open(self, before: int) -> int:
        """The `changes` after a call, for its record; 0 unless a call of this run has written and not committed."""
        now = self.changes()
        self._has_writes = now > 0 and (self._has_writes or now != before)
        return now if self._has_writes else 0

    def skipped(self, what: str, recorded: int) -> None:
        """Note a replayed call. A connection that has outlived the earlier attempt still has its changes."""
        self._has_writes = recorded > 0
        self._left_by = (self._left_by or what) if recorded and self.changes() < recorded else ""

    def check(self) -> None:
        """Raise `StepsDiverged` if the run would go on without those writes."""
        if self._left_by:
            raise StepsDiverged(
                f"{self._left_by} has left a transaction open in an earlier attempt, and its writes may be lost",
                hint="commit within each tool; `aip messages retry --fresh` or `aip retry --fresh` starts the work anew, "
                "and repeats its tools",
            )


def _changes(value: Any) -> int:
    with suppress(Exception):  # The connection is closed, or of another driver.
        if hasattr(type(value), "in_transaction") and value.in_transaction is True:
            return int(value.total_changes)
    return 0
