"""Collects the changes of a project's messages as rows for the audit log."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from .states import ENDED, Message, MessageProgress

# A crashed broker may not have written its last state changes to the audit log. So after a restart, the changes from this many
# final seconds are logged again.
TRAIL_AGAIN_S = 60.0


class AuditTrail:
    """A row is collected when a message ends, and for a message that names its origin in `Message.causes`."""

    def __init__(self) -> None:
        self._rows: dict[str, list[Any]] | None = None  # None until `begin` is called.
        # Called when the first row is collected after `take` has emptied the buffer.
        self.on_row: Callable[[], None] = lambda: None

    def begin(self, messages: Mapping[str, Message], progresses: Mapping[str, MessageProgress]) -> None:
        """Start collecting rows.

        A crash may have kept the latest changes from being logged. So the journal's last `TRAIL_AGAIN_S` seconds of changes are
        collected again.
        """
        self._rows = {}
        since = max((progress.at for progress in progresses.values()), default=0.0) - TRAIL_AGAIN_S
        for id, progress in progresses.items():
            if progress.at >= since:
                self.add(messages[id], progress)

    def take(self) -> list[list[Any]]:
        """Return and clear the collected rows.

        A row is [message id, state], followed by the message's direct cause and its acceptance time if it has a cause.
        """
        rows = list((self._rows or {}).values())
        if rows:
            self._rows = {}
        return rows

    def add(self, message: Message, progress: MessageProgress, *, is_changed: bool = False) -> None:
        if self._rows is not None and (is_changed or message.causes or progress.state in ENDED):
            if not self._rows:
                self.on_row()
            cause = (message.causes[0], message.accepted_at) if message.causes else ()
            self._rows[message.id] = [message.id, progress.state.value, *cause]
