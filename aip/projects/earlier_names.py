"""Tells from an earlier home's records which of several issuers a name belongs to (`names.py`). Pure.

    the person had, now or by the audit log     so they came from an issuer that
    a key of single sign-on                     has `console`, and names the attributes that the key has
    a role above `user`                         is not only for end users
    the role `user` as a member                 did not admit them to that project anyway
    only conversations                          admits everybody to that project, if the audit log is whole

An issuer that names people by `email` has no other names. A name goes to an issuer only if no other one is left.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from ..principals import folded
from .project import Role
from .project_store import Page

UNDECIDED = "?"  # In place of an issuer's name.


class Trusted(NamedTuple):
    """An issuer of gateway.yaml."""

    url: str
    name: str | None = None  # As the owner has chosen it; "" for the plain names.
    has_staff: bool = True  # False: it is set up to admit end users.
    admits_to: str = ""  # The project whose end users all its people are.
    has_console: bool = False
    has_user_groups: bool = False  # Its single sign-on makes end users of a group.
    names_by_email: bool = False
    attributes: frozenset[str] = frozenset()
    earlier_people: tuple[str, ...] = ()


class Admission(NamedTuple):
    """A membership or a key."""

    person: str
    role: Role
    member_of: str = ""
    signed_on_with: frozenset[str] | None = None  # The attributes of a key of single sign-on.


class Evidence(NamedTuple):
    admissions: list[Admission]
    is_whole: bool = True  # No admission is missing.


def holders(issuers: Mapping[Trusted, str], evidence: Evidence) -> dict[str, str]:
    """By folded name, the name of its issuer."""
    left: dict[str, list[Trusted]] = {}
    members = {folded(one.person) for one in evidence.admissions if one.member_of}
    for admission in evidence.admissions:
        name = folded(admission.person)
        possible = [one for one in issuers if "@" in name or not one.names_by_email]
        fitting = possible
        for said in (admission._replace(signed_on_with=None), admission):
            fitting = [one for one in fitting if _fits(one, said, name in members)] or fitting
        left[name] = [one for one in left.get(name, possible) if one in fitting]
    return {name: _only(issuers[one] for one in found) for name, found in left.items()}


def holders_of_others(issuers: Mapping[Trusted, str], evidence: Evidence, page: Page) -> dict[str, str]:
    """By tenant, the name of the issuer of those who were never admitted by name."""
    return {
        project.tenant: _only(
            name for one, name in issuers.items() if one.admits_to == project.name or not evidence.is_whole
        )
        for project in page.all()
    }


def _fits(issuer: Trusted, admission: Admission, is_member: bool) -> bool:
    attributes = admission.signed_on_with
    if attributes is not None and not (issuer.has_console and attributes <= issuer.attributes):
        return False
    if admission.role is not Role.USER:
        return issuer.has_staff
    if attributes is not None and not is_member:
        return bool(issuer.admits_to) or issuer.has_user_groups
    return not admission.member_of or issuer.admits_to != admission.member_of


def _only(names: Iterable[str]) -> str:
    found = set(names)
    return found.pop() if len(found) == 1 else UNDECIDED
