"""The people of a run: for whom its messages are sent, and who may decide its gates.

A person at the command line can open the home: their runs need no credential, and have the owner's rights in the home's own
project. People at a gateway are named in the run's specification. Their role in the project is looked up for each attempt, so
that it ends when it is revoked. An access key keeps its role, since its person need not be a member.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import msgspec

from aip.projects import DEFAULT, ProjectStore, Role
from aip.runtime.credential import (
    CALL,
    MAY,
    OWNER_ROLE,
    Claims,
    Credentials,
    attributes_of,
    condition,
    end_after,
)
from aip.settings import Home

from .spec import RunSpec, submitter_of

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
            person = Claims(who.person, self._roles(who.person, who.role), attributes_of(who.attributes))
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

    def roles_of(self, person: str, role: str = "") -> frozenset[str]:
        """The roles of a person for this run, from the project and the policy. `role` is that of their access key."""
        own = {OWNER_ROLE} if not self._project and person == self._credentials.owner else set()
        return frozenset({*own, *self._roles(person, role), *self._members().get(person, ())})

    def has_anybody(self, role: str) -> bool:
        """Whether a known person has this role. People with access keys are not known before they come."""
        known = {self._credentials.owner, *self._in_project(), *self._members()}
        return any(role in self.roles_of(person) for person in known)

    def _roles(self, person: str, role: str) -> tuple[str, ...]:
        held = Role.named(role) if role else self._in_project().get(person)
        return held.included if held is not None else ()

    def _in_project(self) -> Mapping[str, Role]:
        """The members of the run's project; none if it was removed."""
        project = self._book.page().projects.get(self._project or DEFAULT)
        return {} if project is None else project.members
