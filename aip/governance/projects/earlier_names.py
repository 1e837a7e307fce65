"""Tells from an earlier home's records which of several issuers a name belongs to (`names.py`). Pure.

    the person had, now or by the audit log     so they came from
    a membership, or a key from the owner       any issuer: the owner named nobody's
    otherwise, a key of the console             one whose groups or `role` give that key's role, and that names its attributes
    only conversations, spending or logins      one that admits everybody to that project

The last two need a whole audit log, which proves that the person was never a member. An issuer that names people by `email` has
no other names. A name goes to an issuer only if no other one is left. A role proves nothing: a company's own issuer may admit
everybody as an end user, and have the admins too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ...base.principals import folded
from .project import Role
from .project_store import Page

UNDECIDED = "?"  # In place of an issuer's name.


class Trusted(NamedTuple):
    """An issuer of gateway.yaml."""

    url: str
    name: str | None = None  # As the owner has chosen it; "" for the plain names.
    has_staff: bool = True  # False: it is set up to admit end users.
    admits_to: str = ""  # The project whose end users all its people are.
    grants: frozenset[tuple[str, Role]] = frozenset()  # The projects and roles of its groups.
    names_by_email: bool = False
    attributes: frozenset[str] = frozenset()
    earlier_people: tuple[str, ...] = ()


class Session(NamedTuple):
    """A key of the console, for a token or a single sign-on."""

    person: str
    project: str
    role: Role
    attributes: frozenset[str] = frozenset()


class Evidence(NamedTuple):
    named: set[str]  # Members, and people with a key from the owner.
    sessions: list[Session]
    seen: list[tuple[str, str]]  # Tenants and people with spending or logins.
    is_whole: bool = True  # No membership or session is missing.


def holders(issuers: Mapping[Trusted, str], evidence: Evidence) -> dict[str, str]:
    """By folded name, the name of its issuer."""
    named = set(map(folded, evidence.named))
    left = {name: _possible(issuers, "@" in name) for name in named}
    for session in evidence.sessions:
        name = folded(session.person)
        found = left.setdefault(name, _possible(issuers, "@" in name))
        if evidence.is_whole and name not in named:
            left[name] = [one for one in found if _can_have_given(one, session)]
    return {name: _only(issuers[one] for one in found) for name, found in left.items()}


def holders_of_others(
    issuers: Mapping[Trusted, str], evidence: Evidence, page: Page
) -> dict[str, tuple[str, str]]:
    """By tenant, the issuer of the people whom `holders` lacks: of names without an `@`, and of those with one."""

    def holder(admitting: Sequence[Trusted], has_at: bool) -> str:
        return _only(issuers[one] for one in _possible(admitting, has_at))

    return {
        project.tenant: (holder(admitting, False), holder(admitting, True))
        for project in page.all()
        if (admitting := [one for one in issuers if one.admits_to == project.name or not evidence.is_whole])
    }


def _possible(issuers: Iterable[Trusted], has_at: bool) -> list[Trusted]:
    return [one for one in issuers if has_at or not one.names_by_email]


def _can_have_given(issuer: Trusted, session: Session) -> bool:
    grants = {*issuer.grants, (issuer.admits_to, Role.USER)}
    return (session.project, session.role) in grants and session.attributes <= issuer.attributes


def _only(names: Iterable[str]) -> str:
    found = set(names)
    return found.pop() if len(found) == 1 else UNDECIDED
