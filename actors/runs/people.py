"""Determines on whose behalf a run sends its messages, and who may decide the run's approvals.

A person at the command line can open the data directory anyway. So their runs need no credential, and have the owner's rights
in the default project.

If a person submits a run through the gateway, the run's specification names that person. Each attempt looks up the person's
role in the project, so a revoked role takes effect. With an access key, the key's own role applies instead, since the key's
holder need not be a project member.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from aip.base.principals import application_of, is_of_other_application, spelled_in
from aip.errors import NotFound
from aip.governance.policy.approval import ROLE
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.runtime.guard import approvers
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

from ..records.run_spec import RunSpec, requester_of, submitter_of

Members = Callable[[], Mapping[str, Sequence[str]]]  # Returns each person's roles in the active policy.


class RunPeople:
    def __init__(
        self, home: Home, spec: RunSpec, credentials: Credentials, members: Members, epoch: Callable[[], int]
    ) -> None:
        """`epoch` returns the sequence number of the newest kill order.

        Each new credential carries that number. A later kill order can then revoke all credentials that were issued before it.
        """
        self._book = ProjectStore(home)
        self._project = spec.project
        self._submitter = submitter_of(home, spec)
        self._credentials = credentials
        self._members = members
        self._epoch = epoch
        try:
            self.requester = requester_of(home, spec)
        except NotFound:  # An ancestor of this child run has been removed.
            self.requester = self.person

    @property
    def person(self) -> str:
        """The person on whose behalf the run works."""
        return self._credentials.owner if self._submitter is None else self._submitter.person

    def credential(self, deadline: float, may: Sequence[str] = ()) -> str:
        """Issue the credential for a message with this deadline, limited to the capabilities in `may`.

        Returns "" if the run works for the owner without any limit.
        """
        submitter, conditions = self._submitter, []
        if may:
            conditions.append(condition(MAY, may))
        if submitter is not None and submitter.may:
            conditions.append(condition(CALL, submitter.may))
        if submitter is None and not conditions:
            return ""
        person = Claims(self._credentials.owner, (OWNER_ROLE,))
        if submitter is not None:
            roles = _in_project(_members_of(self._book, self._project), submitter.person, submitter.role)
            person = Claims(submitter.person, roles, attributes_of(submitter.attributes))
        claims = msgspec.structs.replace(
            person, project=self._project, epoch=self._epoch(), expires_at=end_after(deadline)
        )
        return self._credentials.issue(claims, conditions)

    def for_caller(self, credential: str, deadline: float) -> str:
        """Return the credential for a call that the run forwards. It is the caller's `credential` plus the run's restrictions.

        The caller's access key may be limited to certain capabilities. The new credential drops that limit, which was checked
        when the call arrived. The limit refers to the agent's public name, so it would not match the forwarded call.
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
        caller = self._credentials.verify(credential)
        if not caller.call and not limits:
            return credential
        limits += [condition(MAY, sorted(patterns)) for patterns in caller.may]
        return self._credentials.issue(caller.claims, limits)

    def roles_of(self, person: str, role: str = "", of_call: Sequence[str] = ()) -> frozenset[str]:
        """Return a person's roles for this run. See the module's function `roles_of`."""
        owner = self._credentials.owner
        return roles_of(
            self._book, self._project, owner, self._members(), person, role, of_call, self.requester
        )

    def is_owner(self, person: str, role: str) -> bool:
        return approvers.is_owner(self._credentials.owner, person, role)

    def has_anybody(self, role: str) -> bool:
        """Return whether any known person has this role."""
        return role in _held_roles(self._book, self._project, self._members())

    @property
    def owner_stands_in(self) -> bool:
        """Whether the platform's owner may approve a call that requires a role which no person has."""
        return not self._project


def roles_of(
    book: ProjectStore,
    project: str,
    owner: str,
    members: Mapping[str, Sequence[str]],
    person: str,
    role: str = "",
    of_call: Sequence[str] = (),
    requester: str = "",
) -> frozenset[str]:
    """Return the roles that `person` has from the project and from the policy's `members`, for a request of `requester`.

    `role` is the role of the person's access key, or "" if they use none. An application's approver is none for the users of
    another application.

    `of_call` lists the approvers that a capability declares in `approval=`. It may name a role that nobody has. In the default
    project, the owner then gets that role. The owner must be using the command line or an admin key, as the console does.
    """
    is_owner = not project and person == owner and role not in (str(Role.USER), str(Role.APPROVER))
    is_stranger = role == str(Role.APPROVER) and is_of_other_application(person, requester)
    roles = {
        *(() if is_stranger else _in_project(_members_of(book, project), person, role)),
        *members.get(spelled_in(members, person), ()),
    }
    # An application may name any of its users an approver, so its operators gain no right by accident.
    if application_of(person) and role in (str(Role.OPERATOR), str(Role.ADMIN)):
        roles.add(str(Role.APPROVER))
    if is_owner:
        roles.add(OWNER_ROLE)
    if is_owner and of_call and role in ("", str(Role.ADMIN)):
        wanted = {approver.removeprefix(ROLE) for approver in of_call if approver.startswith(ROLE)}
        roles |= wanted - _held_roles(book, project, members)
    return frozenset(roles)


def _held_roles(book: ProjectStore, project: str, members: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the roles that some known person has. People with access keys are unknown until they make a request."""
    held = {role for roles in members.values() for role in roles}
    held.update(name for role in _members_of(book, project).values() for name in role.included)
    return held if project else held | {OWNER_ROLE}


def _in_project(members: Mapping[str, Role], person: str, role: str) -> tuple[str, ...]:
    held = Role.named(role) if role else members.get(spelled_in(members, person))
    return held.included if held is not None else ()


def _members_of(book: ProjectStore, project: str) -> Mapping[str, Role]:
    """Return a project's members, or an empty mapping if the project was removed."""
    entry = book.page().projects.get(project or DEFAULT)
    return {} if entry is None else entry.members
