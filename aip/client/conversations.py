"""Erases a person's conversations (`aip/runtime/guard/conversations.py`). Used by the command line and the gateway."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from ..base.principals import folded, is_address, is_same
from ..errors import PlatformUnavailable
from ..governance.projects import ProjectStore
from ..governance.projects.names import names_file
from ..storage import stores
from ..storage.settings import Home

if TYPE_CHECKING:
    from .connection import Connection
    from .interface import Json


def tenants_with_messages(home: Home) -> list[str]:
    """Return the tenants that have a broker journal.

    Use this to skip the other tenants, since a request for one of them would start the broker and create a journal.
    """
    return [
        project.tenant
        for project in ProjectStore(home).page().all()
        if stores.has_messages(home, project.tenant)
    ]


def spellings_of(platform: Connection, person: str) -> list[str]:
    """Return the spellings of a person's name under which they may have data.

    Older versions of AIP stored e-mail addresses without converting them to lower case.
    """
    if not is_address(person):
        return [person]
    page = ProjectStore(platform.home).page()
    names = {person, folded(person), *names_file(platform.home).current().spellings.get(folded(person), ())}
    if page.is_earlier:
        names.update((key.person for key in page.keys.values()), *(project.members for project in page.all()))
        for tenant in tenants_with_messages(platform.home):
            names.update(platform.get(platform.broker.chat_people(tenant, math.inf)))
    return sorted(name for name in names if is_same(name, person))


def erase_conversations(platform: Connection, person: str, tenant: str, by: str) -> Json:
    """Erase a person's conversations in a project: messages, states and transcripts. A retry completes a partial erasure."""
    done = [erase_under(platform, name, tenant, by) for name in spellings_of(platform, person)]
    return {"person": person} | {
        kind: sum(counts[kind] for counts in done) for kind in ("agents", "messages", "transcripts")
    }


def erase_under(platform: Connection, person: str, tenant: str, by: str) -> Json:
    """Erase the conversations stored under exactly the name `person`. Names that differ in letter case are left alone.

    Messages are erased first, because delivering a leftover message would recreate an agent's state.
    """
    messages = platform.get(platform.broker.erase_conversations(person, tenant))
    agents, busy = platform.get(platform.shard.erase_conversations(person, tenant, by))
    transcripts = platform.get(platform.shard.erase_transcripts(person, tenant, by))
    platform.get(platform.orchestrator.erase_spender(person, tenant))
    if busy:
        raise PlatformUnavailable(
            f"the erasure is incomplete: the conversations of {person} are off the disk, but {busy} agents are still in a call",
            hint="repeat the erasure when the calls have ended; `aip kill ADDRESS` ends a call now",
        )
    return {"person": person, "agents": agents, "messages": messages, "transcripts": transcripts}
