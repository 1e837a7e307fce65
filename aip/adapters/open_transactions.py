"""Stops a replay that skipped a tool whose database writes were never committed.

This works for connections in the context that have `in_transaction` and `total_changes`, such as those of `sqlite3` and
`aiosqlite`. Other drivers also keep a transaction open after a plain read, so AIP cannot tell whether they hold a write.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Any

from ..runtime.transcripts.transcript import StepsDiverged
from ..runtime.turns.object_forms import attributes_of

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
        """Return the database connections' count of changed rows if this run has uncommitted writes, or else 0.

        `before` is that count from before the tool call that just ended. The result is recorded with that call.
        """
        now = self.changes()
        self._has_writes = now > 0 and (self._has_writes or now != before)
        return now if self._has_writes else 0

    def skipped(self, what: str, recorded: int) -> None:
        """Note that a replay skipped the call `what`, for which `left_open` had returned `recorded`.

        The call's uncommitted writes count as lost, unless the connection still has them from the earlier attempt.
        """
        self._has_writes = recorded > 0
        self._left_by = (self._left_by or what) if recorded and self.changes() < recorded else ""

    def check(self) -> None:
        """Raise `StepsDiverged` if the run would continue without the uncommitted writes of an earlier attempt."""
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
