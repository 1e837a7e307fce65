"""Decides what a caller may see of other people's conversations (`aip/runtime/guard/conversations.py`).

    caller                     access to a conversation
    the conversation's owner   Sees its agent, the messages to and from that agent, and the agent's log lines.
    an admin                   Sees that the agent and its messages exist, and can cancel the messages. Sees no content.
    any other member           Sees nothing, and gets the same response as for an unknown name.

The guard refuses calls to other people's conversations, and this module filters reads. `Service` and `CallersMessages` apply
these filters to everything that they read for a caller.

Reading the conversations of others is a permission of its own, which no role includes. An application gives it to a member of its
staff, for its own users. It opens transcripts, and the conversation behind a wait. Each route writes `reading` or `search` to
the audit log before it answers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ...base.principals import issuer_of
from ...governance.projects import Role
from ...governance.projects.sign_in import CONVERSATIONS_SCOPE
from ...results.messages import MessageView
from ...runtime.failure_selection import Selection
from ...runtime.guard.conversations import conversation_owner, is_of_another, owner_name
from .auth import Caller


def reads_users_of(caller: Caller) -> str:
    """Return the issuer, such as `app/shop`, whose users' conversations the caller may read, or "" if there is none."""
    return issuer_of(caller.person) if CONVERSATIONS_SCOPE in caller.scopes else ""


def reading(caller: Caller, person: str, **what: str) -> tuple[str, str, dict[str, Any]]:
    """Return the audit entry for reading a conversation of `person`. `what` has the id of the transcript or message."""
    return "conversation.read", person, {"credential": caller.key, **what}


def search(caller: Caller, found: int) -> tuple[str, str, dict[str, Any]]:
    """Return the audit entry for a search in conversations. It omits the words, which could never be erased from the log."""
    return (
        "conversation.searched",
        reads_users_of(caller),
        {"credential": caller.key, "found": found},
    )


def sees_agent(caller: Caller, address: str) -> bool:
    return caller.role is Role.ADMIN or not is_of_another(address, caller.person)


def sees_message(caller: Caller, message: Mapping[str, Any]) -> bool:
    return caller.role is Role.ADMIN or reads_message(caller, message)


def reads_message(caller: Caller, message: Mapping[str, Any]) -> bool:
    return not any(is_of_another(message[end], caller.person) for end in ("sender", "recipient"))


def confined_to(caller: Caller) -> str:
    """Return the person whose conversations alone the caller may find in a list of messages, or "" for an admin."""
    return "" if caller.role is Role.ADMIN else caller.person


def own_failures(caller: Caller, chosen: Selection) -> Selection:
    """Narrow `chosen`, a filter for failed messages, so that it selects only what the caller may list and retry."""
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
