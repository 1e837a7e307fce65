"""`ProjectStore`: the file of projects and access keys, and the audit entries for its changes.

Readers see each change of the file at once (`shared_file.py`). So every process on this machine refuses a revoked key from the
next request on, without being notified.

A change is recorded in the audit log before it is written, so the file never has a change that the log lacks. A crash in
between leaves a recorded change that was not applied; repeating the change applies it. The audit entries are derived by
comparing the file before and after, so no change can be missed. They never contain a key's secret:

    audit entry          records
    project.made         a new project's quota and weight
    project.changed      the old and new quota and weight, and changes of granted resources and offers
    project.removed      a project's removal
    role.granted         a new member, or a member's new role
    role.removed         a member's removal
    credential.issued    a new key's id, role, scopes and expiry time
    credential.revoked   a key's revocation

An entry's subject is the project, the person who has the role, or the person for whom the key acts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import msgspec

from ...errors import NotFound, UsageError
from ...storage import stores
from ...storage.settings import Home
from .project import ANYONE, DEFAULT, MEMBERS_MAX, OFFERS_MAX, USES_MAX, AccessKey, Offer, Project, check_name
from .shared_file import SharedFile

PROJECTS_MAX = 1_000
KEYS_MAX = 10_000  # Each key adds about 300 bytes to a file that is read in full.
# Writes audit entries, and returns when they are durable.
Record = Callable[["Sequence[ProjectChange]"], None]


class Page(msgspec.Struct):
    """The content of the projects file: all projects and access keys. Change it only inside `ProjectStore.changed`."""

    format: int = 2
    projects: dict[str, Project] = {}
    keys: dict[str, AccessKey] = {}

    @property
    def is_earlier(self) -> bool:
        """Whether the file was created by a version of AIP that did not record people's issuers (`names.py`)."""
        return self.format == 1

    def project(self, name: str) -> Project:
        project = self.projects.get(name)
        if project is not None:
            return project
        if name == DEFAULT:
            return Project(DEFAULT)
        raise NotFound(f"there is no project {name!r}", hint="see `aip project list`")

    def offer(self, name: str, buyer: str) -> tuple[Project, Offer]:
        """Return the selling project and the offer named PROJECT/NAME, if `buyer` may buy it.

        Raises `NotFound` or `UsageError`.
        """
        seller, _, offer_name = name.partition("/")
        project = self.projects.get(seller)
        offer = None if project is None else project.offers.get(offer_name)
        if project is None or offer is None or not offer.is_for(buyer):
            raise NotFound(
                f"there is no offer {name[:80]!r} for {buyer}", hint="write the offer's name as PROJECT/NAME"
            )
        if buyer == seller:
            raise UsageError(
                f"a project cannot buy its own offer: {name} is an offer of this project",
                hint="call the agent directly",
            )
        return project, offer

    def all(self) -> list[Project]:
        """Return all projects, the default project first."""
        return [
            self.project(DEFAULT),
            *(project for name, project in sorted(self.projects.items()) if name != DEFAULT),
        ]

    def create(self, name: str, now: float) -> Project:
        if name == ANYONE:
            raise UsageError(
                f"{ANYONE} is reserved for anonymous clients who buy offers", hint="choose another name"
            )
        if name == DEFAULT or check_name(name) in self.projects:
            raise UsageError(f"there is a project {name} already", hint=f"see `aip project show {name}`")
        if len(self.projects) >= PROJECTS_MAX:
            raise UsageError(f"limit of {PROJECTS_MAX} projects reached")
        return self.put(Project(name, now))

    def put(self, project: Project) -> Project:
        """Add or replace a project. Raises `UsageError` if its members, uses or offers grow beyond their limit."""
        before = self.projects.get(project.name) or Project(project.name)
        for field, most in (("members", MEMBERS_MAX), ("uses", USES_MAX), ("offers", OFFERS_MAX)):
            if len(getattr(project, field)) > max(most, len(getattr(before, field))):
                raise UsageError(f"limit of {most:,} {field} in a project reached", hint="remove some first")
        self.projects[project.name] = project
        return project

    def add_key(self, key: AccessKey) -> None:
        self.project(key.project)
        if len(self.keys) >= KEYS_MAX:
            raise UsageError(
                f"limit of {KEYS_MAX} keys reached", hint="remove those that are expired or revoked"
            )
        self.keys[key.id] = key


# Build the decoder at import: msgspec crashes if two threads decode a type for the first time at once.
_decode_page = msgspec.json.Decoder(Page).decode


class ProjectStore:
    def __init__(self, home: Home) -> None:
        self._file = SharedFile(stores.PROJECTS.at(home), _decode_page, Page)

    def page(self) -> Page:
        """Return the current projects and keys. The caller must not modify them."""
        return self._file.current()

    def weight(self, name: str) -> int:
        """Return a project's weight for sharing scarce slots, or 1 if there is no such project."""
        page = self.page()
        return page.project(name).weight if name in page.projects else 1

    @contextmanager
    def changed(self, record: Record) -> Iterator[Page]:
        """Lock the projects file and yield its content to modify.

        If the block succeeds, the callback `record` gets the audit entries for the changes. The file is written after that.
        """
        with self._file.changed() as page:
            before = Page(projects=dict(page.projects), keys=dict(page.keys))
            yield page
            if entries := list(changes(before, page)):
                record(entries)


# Audit entries ----------------------------------------------------------------------------------------------------------


class ProjectChange(NamedTuple):
    kind: str
    subject: str
    detail: dict[str, Any]


def changes(before: Page, after: Page) -> Iterator[ProjectChange]:
    for name, project in after.projects.items():
        yield from _of_project(before.projects.get(name), project)
    for name in before.projects.keys() - after.projects.keys():
        yield ProjectChange("project.removed", name, _where(name))
    for name, key in after.keys.items():
        yield from _of_key(before.keys.get(name), key)
    for name in before.keys.keys() - after.keys.keys():
        key = before.keys[name]
        # The deletion of a short-lived key from a sign-in (by credential or one-time code) gets no audit entry.
        if not (key.presentation or key.code):
            yield _revoked(key)


def _of_project(old: Project | None, new: Project) -> Iterator[ProjectChange]:
    if old is None:
        yield ProjectChange("project.made", new.name, _where(new.name) | _limits(new))
        old = msgspec.structs.replace(new, members={}, uses=(), offers={})
    detail: dict[str, Any] = {}
    if _limits(old) != _limits(new):
        detail = {"was": _limits(old), "is": _limits(new)}
    if granted := [use for use in new.uses if use not in old.uses]:
        detail["granted"] = granted
    if taken := [use for use in old.uses if use not in new.uses]:
        detail["taken_back"] = taken
    if changed := {name: offer for name, offer in new.offers.items() if old.offers.get(name) != offer}:
        detail["offered"] = msgspec.to_builtins(changed)
    if withdrawn := sorted(old.offers.keys() - new.offers.keys()):
        detail["withdrawn"] = withdrawn
    if detail:
        yield ProjectChange("project.changed", new.name, _where(new.name) | detail)
    for person, role in new.members.items():
        if old.members.get(person) != role:
            yield ProjectChange("role.granted", person, _where(new.name) | {"role": str(role)})
    for person in old.members.keys() - new.members.keys():
        yield ProjectChange("role.removed", person, _where(new.name) | {"role": str(old.members[person])})


def _of_key(old: AccessKey | None, new: AccessKey) -> Iterator[ProjectChange]:
    if old == new:
        return
    if new.revoked_at:
        yield _revoked(new)
        return
    detail = {
        "credential": new.id,
        "role": str(new.role),
        "scopes": list(new.scopes),
        "may": list(new.may),
        "expires_at": new.expires_at,
        **({"budget": new.budget} if new.budget else {}),
        **({"deploys": True} if new.deploys else {}),
        **({"names_users": True} if new.names_users else {}),
        **({"names_approvers": True} if new.names_approvers else {}),
    }
    yield ProjectChange("credential.issued", new.person, _where(new.project) | detail)


def _revoked(key: AccessKey) -> ProjectChange:
    return ProjectChange("credential.revoked", key.person, _where(key.project) | {"credential": key.id})


def _limits(project: Project) -> dict[str, Any]:
    quota: dict[str, Any] = msgspec.to_builtins(project.quota)
    return {"weight": project.weight, "quota": quota}


def _where(project: str) -> dict[str, Any]:
    """Return the audit fields that name a project. `tenant` is omitted for the default project, as in its agents' entries."""
    return {"project": project} | ({"tenant": project} if project != DEFAULT else {})
