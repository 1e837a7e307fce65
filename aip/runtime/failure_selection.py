"""Names failed and stalled messages in requests to the broker (`aip.messaging.failures`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec


class Selection(msgspec.Struct, frozen=True, omit_defaults=True):
    """Which failed or stalled messages a request is about. Each field that is given narrows it."""

    cause: str = ""  # An error's code, or its beginning up to a dot.
    agent: str = ""  # SERVICE.AGENT, or SERVICE.
    since_s: float = 0.0  # Of a dead letter's end, and of the acceptance of a stalled message.
    until_s: float = 0.0
    # The member who asks through the gateway. Other members' work is left out, for an admin only their conversations.
    person: str = ""
    is_admin: bool = False

    def has_time(self, at: float) -> bool:
        return self.since_s <= at and (not self.until_s or at <= self.until_s)


def failure_id(row: Mapping[str, Any]) -> str:
    """The id of a `FailureRow` among the things that wait for people."""
    return f"{row['kind']}:{row['cause']}:{row['agent']}"
