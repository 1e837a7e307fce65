"""Infers which token issuer a person's name belongs to, in a data directory from before issuers were recorded (`names.py`).

    evidence on the person, past or present         possible issuers
    a membership, or an access key from the owner   any issuer, since such grants named no issuer
    otherwise, a key from a console sign-in         those whose settings can yield the key's role and attributes
    only conversations, spending or logins          those that admit all their people to the person's project

The last two rows apply only if the audit log is complete, and so proves that the person was never a member. An issuer that
names people by `email` is ruled out for names without `@`. A name is assigned to an issuer only if no other issuer remains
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
    """Map each case-folded person name in `evidence` to the name of its token issuer, or to `UNDECIDED` if that is ambiguous."""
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
    """Infer the token issuers of end users, who have neither a project membership nor an access key.

    Returns `{tenant: (issuer of user names without "@", issuer of user names with "@")}`.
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
