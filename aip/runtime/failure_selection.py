"""Selects failed and stalled messages in requests to the broker (`aip.messaging.failures`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

# New code may finish a message whose error code has one of these prefixes. A refusal by the guard is not among them.
CODE_FAULTS = ("agent", "user", "payload", "capability", "model.rejected", "undelivered.agent_lost")


class Selection(msgspec.Struct, frozen=True, omit_defaults=True):
    """A filter for failed or stalled messages. Each field that is set narrows the selection."""

    cause: str = ""  # An error code, or a prefix of one that ends before a dot.
    agent: str = ""  # The recipient, as SERVICE.AGENT or just SERVICE.
    # Selects only messages from this time on. A dead letter is dated by its failure, and a stalled message by its acceptance.
    since_s: float = 0.0
    until_s: float = 0.0
    # The project member who makes the request through the gateway. Other members' work is hidden from this person. An admin
    # sees that work, except for conversations.
    person: str = ""
    is_admin: bool = False
    # The run of the service `agent`. A retry then also takes the timers and messages that use the addresses of that run.
    run: str = ""
    # When that run began. A retry then takes two kinds of message from before `since_s` too: clean-ups, also those of earlier
    # runs, and the messages of this run that have met a state which the code could not read.
    run_since_s: float = 0.0
    # A retry takes only the dead letters whose work was first sent from this time on, and wakes no stalled message.
    sent_since_s: float = 0.0

    def has_time(self, at: float) -> bool:
        return self.since_s <= at and (not self.until_s or at <= self.until_s)


class WorkSpan(msgspec.Struct, frozen=True):
    """Identifies the work of a message in the audit log."""

    ids: list[str]  # The message, followed by those whose work it continues.
    changed_s: float


def is_code_fault(cause: str) -> bool:
    return any(f"{cause}.".startswith(f"{fault}.") for fault in CODE_FAULTS)


def new_code_notice(count: int, service: str) -> str:
    """Name the `count` dead letters that a service's new code may finish, and the command that continues them."""
    return (
        f"the new code may finish {count:,} failed message{'s' * (count != 1)}: "
        f"aip inbox continue --agent {service} --new-code"
    )


def failure_id(row: Mapping[str, Any]) -> str:
    """Return the id of a group of failed or stalled messages (`FailureRow`), as shown in listings of waiting work."""
    return f"{row['kind']}:{row['cause']}:{row['agent']}"
