"""Finds people whose ids differ only in case, such as `user:app/shop/aB` and `user:app/shop/ab`.

An erasure across all projects cannot tell such people's transcripts, memories and audit keys apart. It would erase the data of
them all, so it needs confirmation. An erasure in one project (`conversations.py`) matches the exact id, and needs no
confirmation.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from ..base.ids import name_of_key, person_name
from ..base.principals import folded
from ..errors import Denied
from ..governance.projects import ProjectStore
from ..messaging import messages
from ..orchestration.stored_runs.index import RunIndex
from ..orchestration.stored_runs.transcript_reader import TranscriptReader
from ..runtime.journal.log import open_copy
from ..runtime.journal.state_journal import replay
from ..storage.settings import Home
from .conversations import tenants_with_messages

if TYPE_CHECKING:
    from .connection import Connection


def known_people(home: Home, platform: Connection | None) -> Iterator[str]:
    """Yield the people with a valid key, a role, a run or a conversation. Without a platform, read the broker's journals."""
    page = ProjectStore(home).page()
    yield from (key.person for key in page.keys.values() if key.state(time.time()) == "good")
    for project in page.projects.values():
        yield from project.members
    yield from (row["submitted_by"] for row in RunIndex(home).rows())
    for tenant in tenants_with_messages(home):
        if platform is not None:
            yield from platform.get(platform.broker.chat_people(tenant, math.inf))
        else:
            replay(open_copy(messages.folder(home, tenant), messages.FORM), stored := messages.Messages())
            yield from (
                name_of_key(sender.removeprefix("client/")) for sender in stored.chats.senders(math.inf)
            )


def namesakes_of(home: Home, person: str, known: Iterable[str]) -> list[str]:
    """Return the other people whose ids differ from `person` only in letter case. Erasing `person` would erase their data too.

    The search covers the ids in `known` and in stored transcripts. If it finds only one spelling, the list is empty.
    """
    names = {*known, *TranscriptReader(home.state).people_like(person)}
    alike = {_id(name) for name in names if person_name(name) == person_name(person)}
    return sorted(alike - {_id(person)}) if len(alike) > 1 else []


def refusal(shared: str, person: str, option: str = "--namesakes") -> Denied:
    """Return the error for an erasure of `person` that would also remove the data of other people with the same name.

    `shared` describes that data, such as "the transcripts of X".
    """
    return Denied(
        f"nothing was erased: {shared} are stored under one name with those of {person}, and would go too",
        hint=f"add {option} if that is acceptable, or if it is the same person",
    )


def _id(name: str) -> str:
    return folded(f"user:{name.removeprefix('user:')}")
