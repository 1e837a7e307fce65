"""Infers which token issuer a person's name belongs to, in a data directory from before issuers were recorded (`names.py`).

    the person has, or had by the audit log     possible issuers
    a membership, or a key from the owner       any issuer, since the owner did not name one
    otherwise, a key of the console             an issuer whose groups or `role` give the key's role and that names its attributes
    only conversations, spending or logins      an issuer that admits everybody to that project

The last two rows need a complete audit log, which proves that the person was never a member. An issuer that names people by
`email` has no other names. A name is assigned to an issuer only if no other issuer remains possible. A role proves nothing: a
company's own issuer may admit everybody as an end user, and have the admins too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ...base.principals import folded
from .project import Role
from .project_store import Page

UNDECIDED = "?"  # This replaces an issuer's name if the issuer cannot be inferred.


class Trusted(NamedTuple):
    """A token issuer that gateway.yaml trusts."""

    url: str
    name: str | None = None  # The issuer's configured name, or "" if its people get plain names.
    has_staff: bool = True  # This is false if the issuer is set up to admit end users.
    admits_to: str = ""  # The project that admits all of the issuer's people as end users.
    grants: frozenset[tuple[str, Role]] = frozenset()  # The projects and roles that its groups grant.
    names_by_email: bool = False
    attributes: frozenset[str] = frozenset()
    earlier_people: tuple[str, ...] = ()


class Session(NamedTuple):
    """A console access key that was issued for a token or a single sign-on."""

    person: str
    project: str
    role: Role
    attributes: frozenset[str] = frozenset()


class Evidence(NamedTuple):
    named: set[str]  # The members, and the people who got a key from the owner.
    sessions: list[Session]
    seen: list[tuple[str, str]]  # The (tenant, person) pairs that have spending or logins.
    is_whole: bool = True  # Whether the audit log has every membership and session.


def holders(issuers: Mapping[Trusted, str], evidence: Evidence) -> dict[str, str]:
    """Return the issuer's name for each case-folded person name, or `UNDECIDED` if it is ambiguous."""
    named = set(map(folded, evidence.named))
    left = {name: _possible(issuers, "@" in name) for name in named}
    for session in evidence.sessions:
        name = folded(session.person)
        candidates = left.setdefault(name, _possible(issuers, "@" in name))
        if evidence.is_whole and name not in named:
            left[name] = [issuer for issuer in candidates if _can_have_given(issuer, session)]
    return {name: _only(issuers[issuer] for issuer in candidates) for name, candidates in left.items()}


def holders_of_others(
    issuers: Mapping[Trusted, str], evidence: Evidence, page: Page
) -> dict[str, tuple[str, str]]:
    """Return, by tenant, the issuers of people not covered by `holders`, as a pair: for names without `@`, and with `@`."""

    def holder(admitting: Sequence[Trusted], has_at: bool) -> str:
        return _only(issuers[issuer] for issuer in _possible(admitting, has_at))

    return {
        project.tenant: (holder(admitting, False), holder(admitting, True))
        for project in page.all()
        if (
            admitting := [
                issuer for issuer in issuers if issuer.admits_to == project.name or not evidence.is_whole
            ]
        )
    }


def _possible(issuers: Iterable[Trusted], has_at: bool) -> list[Trusted]:
    return [issuer for issuer in issuers if has_at or not issuer.names_by_email]


def _can_have_given(issuer: Trusted, session: Session) -> bool:
    grants = {*issuer.grants, (issuer.admits_to, Role.USER)}
    return (session.project, session.role) in grants and session.attributes <= issuer.attributes


def _only(names: Iterable[str]) -> str:
    distinct = set(names)
    return distinct.pop() if len(distinct) == 1 else UNDECIDED
