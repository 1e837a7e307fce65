"""Maps token subjects and email addresses to the platform's stored user names (`aip/governance/projects/names.py`)."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from aip.actors.records.stored_ledger import stored_ledger

from ...base.principals import APP, folded, is_address, issuer_of, kind_of
from ...base.system import user_name
from ...client.conversations import tenants_with_messages
from ...errors import AIPError, PlatformUnavailable
from ...governance.audit import log_path
from ...governance.audit.lookup import lines_of_kinds
from ...governance.audit.segments import lines
from ...governance.projects import DEFAULT, ProjectStore, Role
from ...governance.projects.bindings import Account
from ...governance.projects.earlier_names import Evidence, Session, Trusted
from ...governance.projects.names import Names, names_file
from ...governance.projects.project_store import Page
from ...storage.settings import Home
from ..settings import Issuer

if TYPE_CHECKING:
    from aip.actors.clients.broker import BrokerClient

# The kinds of audit entry that show who has used the platform: a role was granted, a key issued, or a person logged in.
GRANTED, ISSUED, LOGGED_IN = KINDS = "role.granted", "credential.issued", "login.granted"


class People:
    def __init__(self, home: Home, issuers: Sequence[Issuer], broker: Callable[[], BrokerClient]) -> None:
        self._home, self._file, self._broker = home, names_file(home), broker
        self._listing = asyncio.Lock()
        page = ProjectStore(home).page()
        with self._file.changed() as names:
            names.settle([*map(_trusted, issuers)], page, lambda: _evidence(home, page), time.time())

    async def spelled(self, person: str) -> str:
        """Return `person` in its canonical capitalization. For an email address, that is the first one seen, which is stored."""

        def record() -> None:
            with self._file.changed() as names:
                names.record(person)

        # Store the first capitalization only for an email address, since other names are case-sensitive. Also skip the users of
        # an application: `user_of` has already lower-cased their addresses.
        if not is_address(person) or issuer_of(person).startswith(f"{APP}/"):
            return folded(person)
        if (await self._names(True)).is_new(person):
            await asyncio.to_thread(record)
        return self._file.current().spelled(person)

    def name_of(self, url: str, account: Account) -> str:
        """Return the user name for `account` at the token issuer `url`.

        Return "" if `account` has no stored name yet and `account.name` belongs to another account.
        """
        return self._file.current().bindings(url, account).name_of(account) if account.id else account.name

    def recorded(self, url: str, subject: str) -> str:
        """Return the recorded name of a person who was admitted before."""
        return self._file.current().person(url, subject)

    async def bind(self, url: str, account: Account) -> bool:
        """Store that `account.name` belongs to `account` at the token issuer `url`, unless the account already has a name.

        Return False if another account has the name.
        """

        def record() -> None:
            with self._file.changed() as names:
                names.bound[url] = names.bindings(url, account)
                names.bound[url].bind(account)

        if account.id and self._file.current().bindings(url, account).is_new(account):
            await asyncio.to_thread(record)
        return bool(self.name_of(url, account))

    async def of_issuer(self, url: str, subject: str) -> str:
        """Return the platform's user name for the person whom the token issuer `url` calls `subject`.

        Earlier AIP versions stored names without their issuer. Return "" if such a name may or may not mean this person.
        """

        def presume() -> None:
            with self._file.changed() as names:
                names.presume(url, subject)

        names = await self._names(bool(self._file.current().sharing))
        if url not in names.issuers:
            raise PlatformUnavailable(
                f"the name of the issuer {url} is no longer recorded",
                hint="restart the gateway to record it again: `aip gateway down`, then `aip gateway up`",
            )
        if names.changes_presumption(url, subject):
            await asyncio.to_thread(presume)
            names = self._file.current()
        return names.person(url, subject)

    async def _names(self, needs_earlier: bool) -> Names:
        def enter(found: Sequence[tuple[str, str]]) -> None:
            with self._file.changed() as names:
                names.list_earlier(found)

        if needs_earlier and self._file.current().unlisted is not None:
            async with self._listing:
                if (names := self._file.current()).unlisted is not None:
                    people: list[tuple[str, str]] = []
                    for tenant in tenants_with_messages(self._home):
                        people += [
                            (tenant, person)
                            for person in await self._broker().chat_people(tenant, names.began_at)
                        ]
                    await asyncio.to_thread(enter, people)
        return self._file.current()


def _trusted(issuer: Issuer) -> Trusted:
    usual = issuer.project or DEFAULT
    grants = (grant.rpartition("/") for grant in (issuer.console.groups.values() if issuer.console else ()))
    return Trusted(
        issuer.issuer,
        issuer.name,
        issuer.has_staff,
        admits_to=usual if issuer.role else "",
        grants=frozenset((project or usual, Role.named(role)) for project, _, role in grants),
        names_by_email=issuer.person == "email",
        attributes=frozenset(issuer.attributes),
        earlier_people=issuer.earlier_people,
    )


def _evidence(home: Home, page: Page) -> Evidence:
    """Collect the stored members, keys and logins as evidence of which token issuer each person comes from.

    Earlier AIP versions did not record the issuer. `page` holds the current projects and keys. Past memberships and keys come
    from the audit log.
    """
    members = {person for project in page.all() for person in project.members}
    named = {f"user:{user_name()}", *(key.person for key in page.keys.values() if not key.code)}
    sessions = [
        Session(key.person, key.project, key.role, frozenset(key.attributes))
        for key in page.keys.values()
        if key.code
    ]
    path, granted, seen = log_path(home.audit), set[str](), set[tuple[str, str]]()
    try:
        for line in lines_of_kinds(path, KINDS) if path.exists() else ():
            is_wanted = line.endswith(b"\n") and any(kind.encode() in line for kind in KINDS)
            entry = json.loads(line) if is_wanted else {}
            if (kind := entry.get("kind")) not in KINDS:
                continue
            person, detail = entry["subject"], entry["detail"]
            project = detail.get("project") or DEFAULT
            if kind == LOGGED_IN:
                seen.add(("" if project == DEFAULT else project, person))
            elif kind == GRANTED:
                granted.add(person)
            elif kind_of(person) != "person":
                named.add(person)
            # Assume that this key came from a console login, although the platform's owner may have issued it to themselves. A
            # wrong guess is harmless: the owner is in `named`, and `holders` draws no conclusions from such people's logins.
            elif "role" in detail:
                sessions.append(Session(person, project, Role.named(detail["role"])))
        # A complete audit log begins at index 0, but so does the replacement for a lost log. So also require that the log
        # records a role grant for every current member.
        is_complete = (
            path.exists() and members <= granted and json.loads(next(lines(path), b"{}")).get("index") == 0
        )
    except AIPError, OSError, ValueError:
        is_complete = False
    with suppress(AIPError, OSError):  # Skip unreadable spending records; `aip doctor` reports the damage.
        days = stored_ledger(home).spending.days.values()
        seen.update((tenant, person) for rows in days for tenant, person, _ in rows if person)
    return Evidence(named | members | granted, sessions, sorted(seen), is_complete)
