"""Stops a replay that skipped a tool whose database writes were never committed.

This works for connections in the context that have `in_transaction` and `total_changes`, such as those of `sqlite3` and
`aiosqlite`. Other drivers also keep a transaction open after a plain read, so AIP cannot tell whether they hold a write.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Any

from ...runtime.transcripts.transcript import StepsDiverged
from ...runtime.turns.object_forms import attributes_of

FIELDS_MAX = 256  # The maximum number of context fields to search for connections.


class Transaction:
    """Tracks uncommitted writes on the database connections in one run's context."""

    def __init__(self, context: Any = None) -> None:
        self._context = context
        self._left_by = ""  # The name of the replayed call whose uncommitted writes may be lost, or "".
        self._has_writes = False  # Whether a call of this run has written in the open transaction.

    def changes(self) -> int:
        """Return the total number of rows ever changed by the connections that have an open transaction."""
        context = self._context
        fields = context if isinstance(context, dict) else attributes_of(context)
        return sum(map(_changes, (context, *islice(fields.values(), FIELDS_MAX))))

    def left_open(self, before: int) -> int:
        """Return the value of `changes()` if this run has uncommitted database writes, or else 0.

        Call this after a tool call, with `before` set to the value of `changes()` before that call. The caller records the
        result with the tool call.
        """
        now = self.changes()
        self._has_writes = now > 0 and (self._has_writes or now != before)
        return now if self._has_writes else 0

    def skipped(self, what: str, recorded: int) -> None:
        """Note that a replay skipped the tool call `what`. `recorded` is the recorded result of `left_open` for that call.

        A result above 0 means that the call left uncommitted writes. They count as lost, unless the database connection
        survived from the earlier attempt and still has them.
        """
        self._has_writes = recorded > 0
        self._left_by = (self._left_by or what) if recorded and self.changes() < recorded else ""

    def check(self) -> None:
        """Raise `StepsDiverged` if the replay skipped a tool call whose uncommitted database writes may be lost."""
        if self._left_by:
            raise StepsDiverged(
                f"{self._left_by} has left a transaction open in an earlier attempt, and its writes may be lost",
                hint="commit within each tool; `aip messages retry --fresh` or `aip retry --fresh` starts the work anew, "
                "and repeats its tools",
            )


def _changes(value: Any) -> int:
    with suppress(Exception):  # The connection may be closed, or belong to another driver.
        if hasattr(type(value), "in_transaction") and value.in_transaction is True:
            return int(value.total_changes)
    return 0
