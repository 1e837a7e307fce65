"""Gives the gateway's callers their names (`aip/projects/names.py`)."""

from __future__ import annotations

import asyncio
import getpass
import json
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from ..client.conversations import tenants_with_messages
from ..errors import AIPError, PlatformUnavailable
from ..governance.audit import log_path
from ..governance.audit.lookup import lines_of_kinds
from ..governance.audit.segments import lines
from ..principals import is_address
from ..projects import DEFAULT, ProjectStore, Role
from ..projects.earlier_names import Admission, Evidence, Trusted
from ..projects.names import Names, names_file
from ..projects.project_store import Page
from ..settings import Home
from .settings import Issuer

if TYPE_CHECKING:
    from aip.actors.clients.broker import BrokerClient

ADMITTED = ("role.granted", "credential.issued")  # Kinds of audit entries.


class People:
    def __init__(self, home: Home, issuers: Sequence[Issuer], broker: Callable[[], BrokerClient]) -> None:
        self._home, self._file, self._broker = home, names_file(home), broker
        self._listing = asyncio.Lock()
        page = ProjectStore(home).page()
        with self._file.changed() as names:
            names.settle([*map(_trusted, issuers)], page, lambda: _evidence(home, page), time.time())

    async def spelled(self, person: str) -> str:
        """The name of a key's or a certificate's person."""
        return (await self._names(True)).spelled(person) if is_address(person) else person

    async def of_issuer(self, url: str, subject: str) -> str:
        names = await self._names("@" in subject or bool(self._file.current().sharing))
        if url not in names.issuers:
            raise PlatformUnavailable(
                f"the name of the issuer {url} is no longer recorded",
                hint="aip gateway down, then aip gateway up",
            )
        return names.person(url, subject)

    async def _names(self, needs_earlier: bool) -> Names:
        def enter(found: Sequence[tuple[str, str]]) -> None:
            with self._file.changed() as names:
                names.list_earlier(found)

        if needs_earlier and self._file.current().unlisted is not None:
            async with self._listing:
                if (names := self._file.current()).unlisted is not None:
                    found: list[tuple[str, str]] = []
                    for tenant in tenants_with_messages(self._home):
                        found += [
                            (tenant, one) for one in await self._broker().chat_people(tenant, names.began_at)
                        ]
                    await asyncio.to_thread(enter, found)
        return self._file.current()


def _trusted(one: Issuer) -> Trusted:
    return Trusted(
        one.issuer,
        one.name,
        one.has_staff,
        admits_to=(one.project or DEFAULT) if one.role else "",
        has_console=one.console is not None,
        has_user_groups=any(
            grant.endswith("user") for grant in (one.console.groups.values() if one.console else ())
        ),
        names_by_email=one.person == "email",
        attributes=frozenset(one.attributes),
        earlier_people=one.earlier_people,
    )


def _evidence(home: Home, page: Page) -> Evidence:
    """The memberships and keys of an earlier home. Those that have ended are only in its audit log."""
    owner = f"user:{getpass.getuser()}"
    found = [Admission(person, role, one.name) for one in page.all() for person, role in one.members.items()]
    with_own_keys = {owner, *(key.person for key in page.keys.values() if not key.code or key.parent)}

    def of_key(person: str, role: Role, attributes: Iterable[str]) -> Admission:
        return Admission(person, role, "", None if person in with_own_keys else frozenset(attributes))

    found += (of_key(key.person, key.role, key.attributes) for key in page.keys.values())
    found.append(Admission(owner, Role.ADMIN))
    if not (path := log_path(home.audit)).exists():
        return Evidence(found)
    try:
        for line in lines_of_kinds(path, ADMITTED):
            is_wanted = line.endswith(b"\n") and any(kind.encode() in line for kind in ADMITTED)
            entry = json.loads(line) if is_wanted else {}
            if entry.get("kind") in ADMITTED and "role" in (detail := entry["detail"]):
                person, role = entry["subject"], Role.named(detail["role"])
                if entry["kind"] == "role.granted":
                    found.append(Admission(person, role, detail.get("project", DEFAULT)))
                else:  # The keys that are no longer stored were those of consoles.
                    found.append(of_key(person, role, ()))
        return Evidence(found, json.loads(next(lines(path), b"{}")).get("index", 0) == 0)
    except (AIPError, OSError, ValueError):
        return Evidence(found, is_whole=False)
