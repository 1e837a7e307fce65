"""Keeps the changes to the context of an `agent_of` from one turn of a conversation to the next.

They are in the checkpoint of the conversation's agent. The state in a history is no place for them: its caller can write that,
and a context often says who the person is.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from .context_changes import ContextChanges

KEY = "context"  # In the checkpoint.


class KeptContext:
    """`state` has the changes `after` the latest turn, and those `before` it for its further attempts."""

    def __init__(self, restored: Any) -> None:
        self.state: dict[str, Any] = restored.get(KEY, {}) if isinstance(restored, dict) else {}

    def resume(
        self, context: Any, turn: str, save: Callable[[], Awaitable[None]]
    ) -> Callable[[], Awaitable[None]]:
        """Give a new context the changes of the earlier turns. Returns the function that keeps those of this one."""
        changes = ContextChanges()
        fresh = changes.begin("", [context], None)
        before = self.state.get("before" if self.state.get("turn") == turn else "after")
        if before:
            changes.restore(before, [context], "an earlier turn of this conversation")

        async def keep() -> None:
            after, known = changes.end(fresh), self.state.get("after")
            if _values(after) != _values(known):
                self.state = {"turn": turn, "before": before, "after": after}
                await save()

        return keep


def _values(record: dict[str, Any] | None) -> list[dict[str, Any]]:
    return [{**one, "object": ""} for one in record["changes"]] if record else []
