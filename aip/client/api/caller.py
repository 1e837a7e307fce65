"""The person for whom a request is made, unless that is the platform's owner."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from aip.actors.records.run_spec import Submitter

from ...base.principals import is_same
from ...errors import Denied
from ...governance.projects import Project, Role
from ...governance.projects.project import user_of
from ...governance.projects.quota import USD
from ...governance.projects.sign_in import CONVERSATIONS_SCOPE


class NotAllowed(Denied):
    """The caller's role, or the scope of their key, does not allow the request."""

    code = "refused.role"


@dataclass(frozen=True, slots=True)
class Caller:
    person: str
    project: Project
    role: Role
    scopes: tuple[str, ...] = ()
    key: str = ""
    attributes: Mapping[str, Any] = field(default_factory=dict)  # The person's attributes, for policies.
    capabilities: tuple[str, ...] = ()  # The capabilities that the key is limited to; empty for no limit.
    deploys: bool = False  # Whether the caller has a deploy key.
    names_users: bool = False  # Whether the caller is an application that may act for its users (`as_user`).
    names_approvers: bool = False

    @property
    def name(self) -> str:
        """The caller's name in rate limits and the audit log: their access key's id or, without a key, their user name."""
        return self.key or self.person

    @property
    def reads_conversations(self) -> bool:
        """Whether the caller is a member of staff who may read the conversations of their application's users."""
        return CONVERSATIONS_SCOPE in self.scopes

    @property
    def submitter(self) -> Submitter:
        """The caller's identity to store with a run. Only a key's role is stored; a person's role is looked up when needed."""
        role = str(self.role) if self.key else ""
        return Submitter(self.person, role, dict(self.attributes), self.capabilities)

    def as_user(self, name: object, role: str = "", app: str = "") -> Caller:
        """Return a `Caller` for the user `name` of the calling application. Raises `NotAllowed` or `UsageError`.

        `role` defaults to the role of the application's key. If `app` is given, the key must belong to that application.
        """
        if not self.names_users:
            raise NotAllowed(
                "this key or token may not name users",
                hint="leave out AIP-User, or ask the platform's owner for `aip project key --role user --names-users`",
                person=self.person,
            )
        if app and not is_same(f"user:{app}", self.person):
            raise NotAllowed(
                f"this key acts for the users of {self.person}, and not for those of the application {app[:80]!r}",
                hint=f'write app="{self.person.removeprefix("user:")}", or use the key of that application',
            )
        wanted = Role.named(role[:80]) if role else self.role
        if wanted is not self.role and not (wanted is Role.APPROVER and self.names_approvers):
            raise NotAllowed(
                f"this key may not give a user the role {wanted}",
                hint="for users and approvers, create a key with `aip project key --role user --names-users --names-approvers`",
            )
        person = user_of(self.person, name)
        return replace(self, person=person, role=wanted, names_users=False, names_approvers=False)

    def may(self, scope: str, role: Role) -> None:
        """Raise `NotAllowed` unless the caller has this scope and at least this role."""
        if self.scopes and scope not in self.scopes:
            raise NotAllowed(f"this key is limited to {', '.join(self.scopes)}, and does not cover {scope}")
        if not self.role.covers(role):
            needed = f"{role} or operator" if role < Role.VIEWER else role
            raise NotAllowed(
                f"this needs the role {needed} in the project {self.project.name}; yours is {self.role}",
                hint="ask the platform's owner: `aip project grant` or `aip project key`",
            )

    def may_raise(self, limits: Iterable[str]) -> None:
        """Raise `NotAllowed` unless the caller may raise these limits of a run's budget."""
        has_quota = self.project.quota.usd_a_day is not None
        if has_quota and self.role < Role.ADMIN and any(limit.endswith(USD) for limit in limits):
            raise NotAllowed("raising a run's budget needs the role admin in a project with a daily quota")

    def rehearses(self, plan: str) -> bool:
        """Return whether the caller may test new code for `plan` on recorded conversations, even without the right to read them.

        The tested code sees those conversations. So the caller needs a deploy key, which is an access key for trusted code. The
        caller's project also needs the permission `rehearse:PLAN`.
        """
        return self.deploys and self.project.allows(f"rehearse:{plan}")
