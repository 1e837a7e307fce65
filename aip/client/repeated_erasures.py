"""Repeats in a restored data directory the erasures that the original platform has made after the backup (semantics H7).

An erasure needs a running platform, and `aip restore` starts none. So it notes the erasures in the record of the restore, and the
first start performs them before it returns. The log has only pseudonyms of people, so each known name is tested against them.
"""

from __future__ import annotations

import logging
import math
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import batched, groupby
from operator import itemgetter
from typing import TYPE_CHECKING

from aip.actors.records.restored import rewrite_restore

from ..errors import AIPError
from ..governance.audit.content import holder
from ..governance.audit.entry_fields import text_of
from ..governance.audit.erasure import PersonKeyFolder, Vault
from ..governance.audit.segments import entries
from ..governance.projects import Role
from ..orchestration.platform_ledger import pseudonym
from ..runtime.guard.conversations import conversation_mark
from ..runtime.guard.credential import Claims
from ..runtime.guard.restore_record import Erasures, last_restore
from ..storage import stores
from .chat_client import ChatClient
from .erasure import Erasure
from .mentions import erase_records
from .namesakes import known_people

if TYPE_CHECKING:
    from aip.actors.clients.client_cell import ClientCell

    from .connection import Connection

type Joined = Callable[
    [], Awaitable[ClientCell]
]  # Returns the client's cell, which joins the platform at its first use.

REASON = "repeated after a restore"
PAGE_MAX = 1_000

_log = logging.getLogger("aip.restored")


def repeat_owed(platform: Connection, joined: Joined) -> None:
    """Perform the erasures that `aip restore` has noted. Any that fail are tried again at the next start."""
    if (owed := last_restore(platform.home).erasures) is None:
        return
    try:
        _, left = repeat(platform, joined, owed)
    except AIPError as error:
        _log.error(
            "Data that was erased after the backup is still here: %s. Run `aip restored settle OLD_LOG`.",
            error.code,
        )
        return
    rewrite_restore(platform.home, erasures=None)
    if left:
        _log.warning(
            "%d erasures from after the backup are not complete. Repeat `aip erase` for those people.", left
        )


def repeat(platform: Connection, joined: Joined, erasures: Erasures) -> tuple[Counter[str], int]:
    """Repeat these erasures. Return what was erased, and the number of people of whom some data is left."""
    home, by, done, left = platform.home, erasures.by, Counter[str](), 0
    for schedule in platform.schedules() if erasures.schedules else ():
        if schedule["name"] in erasures.schedules and schedule["state"] == "active":
            platform.pause_schedule(schedule["name"])
            done["paused schedules"] += 1
    vault = Vault(PersonKeyFolder(home), os.urandom)
    names = {*known_people(home, platform), *(text_of(entry, "person") for entry in entries(home.audit))}
    people = {pseudonym(name): name for name in sorted(filter(None, names))}
    # A person whom the restored platform does not know has no data in it.
    for erasure in (Erasure(platform, people[erased], by) for erased in erasures.people & people.keys()):
        if not erasure.namesakes:
            erasure.perform(vault, REASON)
            done["erasures"] += 1
        left += bool(erasure.namesakes or erasure.kept)
    for tenant in {tenant for tenant, _, _ in erasures.conversations} if stores.has_messages(home) else ():
        for person in platform.get(platform.broker.chat_people(tenant, math.inf)):
            whose = tenant, pseudonym(person)
            if marks := {erased[2] for erased in erasures.conversations if erased[:2] == whose}:
                done["deleted conversations"] += platform.get(
                    _delete(platform, joined, tenant, person, marks)
                )
    done["erased mentions"] += erase_records(platform, erasures.mentions, by).total()
    for memory, rows in groupby(sorted(erasures.memories), itemgetter(0)):
        for page in batched((row[1:] for row in rows), PAGE_MAX, strict=False):
            done["forgotten memories"] += platform.call(memory, "erase", {"person": "", "marks": page})
    for name in {*people.values(), *map(holder, people.values())}:
        if vault.key_id(name) in erasures.audit_keys:
            platform.get(platform.audit.erase(name, by, REASON))
            done["erased audit keys"] += 1
    return done, left


async def _delete(platform: Connection, joined: Joined, tenant: str, person: str, marks: set[str]) -> int:
    """Delete a person's conversations with these marks. An empty mark stands for all that the backup has had."""
    claims = Claims(person, Role.USER.included, project=tenant)
    chat = ChatClient(await joined(), person, str(Role.USER), person=claims, tenant=tenant)
    rows = page = await chat.conversations("", PAGE_MAX, "")
    while page:
        rows += (page := await chat.conversations("", PAGE_MAX, rows[-1]["conversation"]))
    until_s = last_restore(platform.home).restored_at_s if "" in marks else 0.0
    ids = [
        row["conversation"]
        for row in rows
        if conversation_mark(row["address"]) in marks or row["created_at_s"] < until_s
    ]
    for id in ids:
        await chat.delete(id)
    return len(ids)
