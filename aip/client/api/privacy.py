"""Decides what a caller may see of other people's conversations (`aip/runtime/guard/conversations.py`).

    caller                     access to a conversation
    the conversation's owner   Sees its agent, the messages to and from that agent, and the agent's log lines.
    an admin                   Sees that the agent and its messages exist, and can cancel the messages. Sees no content.
    any other member           Sees nothing, and gets the same response as for an unknown name.

The guard refuses calls to other people's conversations, and this module filters reads. The operations apply these filters to
everything that they read for a caller. The platform's owner sees everything.

Reading the conversations of others is a permission of its own, which no role includes. An application gives it to a member of its
staff, for its own users. It opens transcripts, and the conversation behind a wait. Each operation writes `reading` or `search` to
the audit log before it answers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.principals import issuer_of
from ...runtime.guard.conversations import conversation_owner, is_of_another, owner_name

if TYPE_CHECKING:
    from ...orchestration.stored_runs.transcript_reader import Viewer
    from ...results.messages import MessageView
    from ...runtime.failure_selection import Selection
    from .caller import Caller
    from .session import Session


def reads_users_of(caller: Caller) -> str:
    """Return the issuer, such as `app/shop`, whose users' conversations the caller may read, or "" if there is none."""
    return issuer_of(caller.person) if caller.reads_conversations else ""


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


def viewer_of(session: Session, *, with_users: bool = False) -> Viewer | None:
    """Return the reader of transcripts. Only a reading that is audited may be `with_users`, the conversations of others."""
    from ...orchestration.stored_runs.transcript_reader import Viewer

    if (caller := session.caller) is None:
        return None
    scopes, issuer = session.reader.scopes, reads_users_of(caller) if with_users else ""
    has_tasks = "runs" in scopes and session.role != "approver"
    return Viewer(
        session.tenant, caller.person, session.role == "admin", has_tasks, "agents" in scopes, issuer
    )


def confined_to(session: Session) -> str:
    """Return the person whose conversations alone the session finds in lists, or "" for an admin and the owner."""
    return "" if session.role in ("", "admin") else session.person


def sees_agent(session: Session, address: str) -> bool:
    return not confined_to(session) or not is_of_another(address, session.person)


def reads_message(session: Session, message: Mapping[str, Any]) -> bool:
    return not (
        session.caller and any(is_of_another(message[end], session.person) for end in ("sender", "recipient"))
    )


def own_failures(session: Session, chosen: Selection) -> Selection:
    """Narrow `chosen`, a filter for failed messages, so that it selects only what the session may list and retry."""
    if session.caller is None:
        return chosen
    return msgspec.structs.replace(chosen, person=session.person, is_admin=session.role == "admin")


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
