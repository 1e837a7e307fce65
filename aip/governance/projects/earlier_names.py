"""Infers which token issuer authenticated each person, for data from AIP versions that did not record issuers (`names.py`).

    evidence on the person, past or present         possible issuers
    a membership, or an access key from the owner   any issuer, since memberships and such keys named no issuer
    otherwise, a key from a console sign-in         the issuers whose settings can yield the key's role and attributes
    only conversations, spending or logins          the issuers that admit all their people to the person's project

The last two rows require a complete audit log, since only that proves that the person was never a member. Some issuers name
people by `email`; they are ruled out for names without `@`. A name is assigned to an issuer only if no other issuer remains
possible. A member's role rules out no issuer, since one issuer may authenticate both end users and admins.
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
    # The issuer's name in gateway.yaml, which prefixes its people's names. "" means no prefix, and None means not configured.
    name: str | None = None
    has_staff: bool = True  # Whether the issuer's people may have roles other than the chat-only role `user`.
    admits_to: str = ""  # The project that everyone from this issuer joins as an end user, if any.
    # The (project, role) pairs that gateway.yaml grants to this issuer's groups.
    grants: frozenset[tuple[str, Role]] = frozenset()
    names_by_email: bool = False
    attributes: frozenset[str] = frozenset()
    earlier_people: tuple[str, ...] = ()


class Session(NamedTuple):
    """The access key that a person got by signing in to the web console with a token or single sign-on."""

    person: str
    project: str
    role: Role
    attributes: frozenset[str] = frozenset()


class Evidence(NamedTuple):
    named: set[str]  # The project members, and the people who got an access key from the platform's owner.
    sessions: list[Session]
    seen: list[tuple[str, str]]  # The (tenant, person) pairs for which spending or a login was recorded.
    # Whether the audit log is complete, and so shows every past project member and console sign-in.
    is_whole: bool = True


def holders(issuers: Mapping[Trusted, str], evidence: Evidence) -> dict[str, str]:
    """Infer the token issuer of each person in `evidence`, and return `{case-folded person name: issuer name}`.

    The issuer name is `UNDECIDED` unless exactly one issuer is possible.
    """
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
    """Infer, per project, which token issuer authenticated the end users. End users have no membership and no access key.

    Returns `{project's tenant name: (issuer for names without "@", issuer for names with "@")}`.
    """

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
