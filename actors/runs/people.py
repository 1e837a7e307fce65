"""The people of a run: for whom its messages are sent, and who may decide its gates.

A person at the command line can open the home: their runs need no credential, and have the owner's rights in the home's own
project. People at a gateway are named in the run's specification. Their role in the project is looked up for each attempt, so
that it ends when it is revoked. An access key keeps its role, since its person need not be a member.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from aip.base.principals import spelled_in
from aip.governance.policy.approval import ROLE
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.runtime.guard.credential import (
    CALL,
    MAY,
    OWNER_ROLE,
    Claims,
    Credentials,
    attributes_of,
    condition,
    end_after,
)
from aip.storage.settings import Home

from ..records.run_spec import RunSpec, submitter_of

Members = Callable[[], Mapping[str, Sequence[str]]]  # Persons with their roles in the active policy.


class RunPeople:
    def __init__(
        self, home: Home, spec: RunSpec, credentials: Credentials, members: Members, epoch: Callable[[], int]
    ) -> None:
        """`epoch` is that of the newest kill order. An order that revokes credentials voids those issued before it."""
        self._book = ProjectStore(home)
        self._project = spec.project
        self._submitter = submitter_of(home, spec)
        self._credentials = credentials
        self._members = members
        self._epoch = epoch

    @property
    def person(self) -> str:
        """For whom the run works."""
        return self._credentials.owner if self._submitter is None else self._submitter.person

    def credential(self, deadline: float, may: Sequence[str] = ()) -> str:
        """The credential for a message with this deadline, limited to the capabilities that its task `may` ask for; "" for the
        owner."""
        who, conditions = self._submitter, []
        if may:
            conditions.append(condition(MAY, may))
        if who is not None and who.may:
            conditions.append(condition(CALL, who.may))
        if who is None and not conditions:
            return ""
        person = Claims(self._credentials.owner, (OWNER_ROLE,))
        if who is not None:
            roles = _in_project(_members_of(self._book, self._project), who.person, who.role)
            person = Claims(who.person, roles, attributes_of(who.attributes))
        claims = msgspec.structs.replace(
            person, project=self._project, epoch=self._epoch(), expires_at=end_after(deadline)
        )
        return self._credentials.issue(claims, conditions)

    def for_caller(self, credential: str, deadline: float) -> str:
        """The credential for a call from outside that the run passes on: its caller's, limited as the run is.

        What the caller's key may call was checked when the call arrived, under the name that it has outside.
        """
        limits = [condition(CALL, self._submitter.may)] if self._submitter and self._submitter.may else []
        if not credential and not limits:
            return ""
        if not credential:
            claims = Claims(
                self._credentials.owner, (OWNER_ROLE,), project=self._project, epoch=self._epoch()
            )
            claims = msgspec.structs.replace(claims, expires_at=end_after(deadline))
            return self._credentials.issue(claims, limits)
        known = self._credentials.verify(credential)
        if not known.call and not limits:
            return credential
        limits += [condition(MAY, sorted(patterns)) for patterns in known.may]
        return self._credentials.issue(known.claims, limits)

    def roles_of(self, person: str, role: str = "", of_call: Sequence[str] = ()) -> frozenset[str]:
        """The roles of a person for this run: see the function `roles_of`."""
        owner = self._credentials.owner
        return roles_of(self._book, self._project, owner, self._members(), person, role, of_call)

    def has_anybody(self, role: str) -> bool:
        """Whether a known person has this role."""
        return role in _held_roles(self._book, self._project, self._members())

    @property
    def owner_stands_in(self) -> bool:
        """Whether the owner approves a call in place of a role that no person has."""
        return not self._project


def roles_of(
    book: ProjectStore,
    project: str,
    owner: str,
    members: Mapping[str, Sequence[str]],
    person: str,
    role: str = "",
    of_call: Sequence[str] = (),
) -> frozenset[str]:
    """The roles of a person, from the project and the policy's `members`. `role` is that of their access key.

    `of_call` are the approvers of a capability's own `approval=`, which needs no policy. In the home's own project the owner
    stands in for each of these roles that no person has, at the command line or with an admin's key, as the console has.
    """
    is_owner = not project and person == owner and role not in (str(Role.USER), str(Role.APPROVER))
    found = {
        *_in_project(_members_of(book, project), person, role),
        *members.get(spelled_in(members, person), ()),
    }
    if is_owner:
        found.add(OWNER_ROLE)
    if is_owner and of_call and role in ("", str(Role.ADMIN)):
        wanted = {one.removeprefix(ROLE) for one in of_call if one.startswith(ROLE)}
        found |= wanted - _held_roles(book, project, members)
    return frozenset(found)


def _held_roles(book: ProjectStore, project: str, members: Mapping[str, Sequence[str]]) -> set[str]:
    """The roles that a known person has. People with access keys are not known before they come."""
    held = {role for roles in members.values() for role in roles}
    held.update(name for role in _members_of(book, project).values() for name in role.included)
    return held if project else held | {OWNER_ROLE}


def _in_project(members: Mapping[str, Role], person: str, role: str) -> tuple[str, ...]:
    held = Role.named(role) if role else members.get(spelled_in(members, person))
    return held.included if held is not None else ()


def _members_of(book: ProjectStore, project: str) -> Mapping[str, Role]:
    """The members of a project; none if it was removed."""
    found = book.page().projects.get(project or DEFAULT)
    return {} if found is None else found.members
