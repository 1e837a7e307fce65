"""The erasure of a person's conversations (`aip/runtime/conversations.py`), for the command line and the gateway."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..errors import PlatformUnavailable

if TYPE_CHECKING:
    from .interface import Json
    from .local import Platform


def erase_conversations(platform: Platform, person: str, tenant: str, by: str) -> Json:
    """Remove a person's conversations in a project from the disk: messages, states and transcripts. A repetition completes it.

    Messages go first, so that none of them gives an agent a new state.
    """
    platform.ask("orchestrator", "want_broker")
    messages = platform.ask("broker", "erase_conversations", person=person, tenant=tenant)
    agents, busy = platform.ask("checkpoint-0", "erase_conversations", person=person, tenant=tenant, by=by)
    transcripts = platform.ask("checkpoint-0", "erase_transcripts", person=person, tenant=tenant, by=by)
    if busy:
        raise PlatformUnavailable(
            f"the conversations of {person} are erased from the disk, but {busy} of their agents are still in a call",
            hint="repeat this when the calls have ended; `aip kill ADDRESS` ends them now",
        )
    return {"person": person, "agents": agents, "messages": messages, "transcripts": transcripts}
