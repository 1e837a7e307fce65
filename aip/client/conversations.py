"""The erasure of a person's conversations (`aip/runtime/guard/conversations.py`), for the command line and the gateway."""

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
    from .interface import Json
    from .local import Platform


def tenants_with_messages(home: Home) -> list[str]:
    """Those that the broker has a journal of. Asking it about others would start it, and make one."""
    return [one.tenant for one in ProjectStore(home).page().all() if stores.has_messages(home, one.tenant)]


def spellings_of(platform: Platform, person: str) -> list[str]:
    """The names under which a person may have data. An earlier version kept the capitals of an address."""
    if not is_address(person):
        return [person]
    page = ProjectStore(platform.home).page()
    found = {person, folded(person), *names_file(platform.home).current().spellings.get(folded(person), ())}
    if page.is_earlier:
        found.update((key.person for key in page.keys.values()), *(one.members for one in page.all()))
        for tenant in tenants_with_messages(platform.home):
            found.update(platform.get(platform.broker.chat_people(tenant, math.inf)))
    return sorted(one for one in found if is_same(one, person))


def erase_conversations(platform: Platform, person: str, tenant: str, by: str) -> Json:
    """Remove a person's conversations in a project from the disk: messages, states and transcripts. A repetition completes it."""
    done = [erase_under(platform, name, tenant, by) for name in spellings_of(platform, person)]
    return {"person": person} | {
        kind: sum(one[kind] for one in done) for kind in ("agents", "messages", "transcripts")
    }


def erase_under(platform: Platform, person: str, tenant: str, by: str) -> Json:
    """Erase the conversations under one spelling. Messages go first, so that none of them gives an agent a new state."""
    messages = platform.get(platform.broker.erase_conversations(person, tenant))
    agents, busy = platform.get(platform.shard.erase_conversations(person, tenant, by))
    transcripts = platform.get(platform.shard.erase_transcripts(person, tenant, by))
    platform.get(platform.orchestrator.erase_spender(person, tenant))
    if busy:
        raise PlatformUnavailable(
            f"the conversations of {person} are erased from the disk, but {busy} of their agents are still in a call",
            hint="repeat this when the calls have ended; `aip kill ADDRESS` ends them now",
        )
    return {"person": person, "agents": agents, "messages": messages, "transcripts": transcripts}
