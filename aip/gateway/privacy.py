"""Decides what a caller may see of other people's conversations (`aip/runtime/guard/conversations.py`).

    the owner             sees the agent, the messages to and from it, and its log lines
    an admin              sees that the agent and its messages exist, and can cancel these; never their content
    other members         see nothing: they get the same response as for an unknown name

The guard refuses calls; this module filters reads. `Service` and `CallersMessages` apply it to all that they read for a caller.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ..governance.projects import Role
from ..results.messages import MessageView
from ..runtime.failure_selection import Selection
from ..runtime.guard.conversations import conversation_owner, is_of_another, owner_name
from .auth import Caller


def sees_agent(caller: Caller, address: str) -> bool:
    return caller.role is Role.ADMIN or not is_of_another(address, caller.person)


def sees_message(caller: Caller, message: Mapping[str, Any]) -> bool:
    return caller.role is Role.ADMIN or reads_message(caller, message)


def reads_message(caller: Caller, message: Mapping[str, Any]) -> bool:
    return not any(is_of_another(message[end], caller.person) for end in ("sender", "recipient"))


def own_failures(caller: Caller, chosen: Selection) -> Selection:
    """Return the filter for failed messages `chosen`, narrowed to the messages that the caller may list and retry."""
    return msgspec.structs.replace(chosen, person=caller.person, is_admin=caller.role is Role.ADMIN)


def without_content(message: MessageView) -> MessageView:
    return {
        **message,
        "arguments": None,
        "said": [],
        "answer": None,
        "error": None,
        "approval": None,
        "waits": [],
    }


def reads_line(caller: Caller, line: Mapping[str, Any]) -> bool:
    """Return whether the caller may read a line of a run's log. Lines logged for a conversation name its `owner`."""
    owner = line.get("owner") or conversation_owner(line.get("agent", ""))
    return not owner or owner == owner_name(caller.person)
