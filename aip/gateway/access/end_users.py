"""End users: people with the role `user`. They can only chat, and only with the agents that their project offers.

    aip project grant acme chat:desk.support          # Offer the agent desk.support to acme's end users.
    aip project key acme --for user:bob --role user   # Issue an end user's key to Bob.

`ALLOWED` lists the routes that end users may reach, and `AuthMiddleware` refuses all others. So a new route or protocol is
closed to end users by default. The listed routes expose only the caller's own conversations, and the agents for which
`is_offered` is true.

The role `approver` is confined in the same way, to `ALLOWED_TO_APPROVERS`.
"""

from __future__ import annotations

from typing import Protocol

from starlette.routing import compile_path

from ...base.ids import base_type, plain_type
from ...client.api import Operations
from ...client.api.operation import operations_of
from ...client.end_user_view import Shown, for_end_user
from ...governance.projects import Project, Role


def _declared_for(role: str) -> list[tuple[str, str]]:
    declared = operations_of(Operations).values()
    return [
        (operation.method, f"/v1{operation.path}") for operation in declared if role in operation.right.also
    ]


_INBOX = tuple(
    ("GET", f"/v1/inbox/{path}") for path in ("files/{sha256}", "context", "history", "decision", "receipt")
)
ALLOWED_TO_APPROVERS = (
    *_declared_for("approver"),
    *_declared_for("reader"),  # These routes check the permission to read conversations.
    *_INBOX,
    ("GET", "/v1/about"),
    ("GET", "/v1/inbox/conversation"),
    ("GET", "/v1/transcripts/{id}/tree"),
    ("POST", "/v1/console/people"),
    ("GET", "/v1/console/facts"),
    ("POST", "/v1/console/names"),
    ("POST", "/v1/console/codes"),
    ("DELETE", "/v1/console/session"),
)
ALLOWED = (
    *_declared_for("user"),
    *_INBOX,
    ("GET", "/v1/about"),
    ("POST", "/v1/console/codes"),
    ("DELETE", "/v1/console/session"),
    ("GET", "/v1/logins"),
    *((method, "/v1/logins/{login}") for method in ("POST", "DELETE")),
    ("POST", "/v1/logins/{login}/code"),
    *(("DELETE", f"/v1/conversations/{name}") for name in ("{person}", "{issuer}/{person:path}")),
    ("GET", "/v1/chat/agents"),
    ("POST", "/v1/chat/turns"),
    ("POST", "/v1/chat/files"),
    ("GET", "/v1/chat/files/{sha256}"),
    ("GET", "/v1/chat/conversations"),
    *((method, "/v1/chat/conversations/{conversation}") for method in ("GET", "PATCH", "DELETE")),
    ("GET", "/v1/chat/conversations/{conversation}/turns/{turn}/events"),
    ("POST", "/v1/chat/conversations/{conversation}/turns/{turn}/rating"),
    ("POST", "/v1/chat/conversations/{conversation}/resume"),
    ("POST", "/v1/chat/conversations/{conversation}/stop"),
    ("GET", "/v1/chat/memory"),
    ("POST", "/v1/chat/memory/forget"),
    ("GET", "/openai/v1/models"),
    ("GET", "/openai/v1/models/{agent}"),
    ("POST", "/openai/v1/chat/completions"),
    ("POST", "/ag-ui/{rest:path}"),
    ("POST", "/ai-sdk/{agent}"),
    ("GET", "/ai-sdk/{agent}/{chat:path}/messages"),
    ("GET", "/ai-sdk/{agent}/{chat:path}/stream"),
)
_PATTERNS = {
    role: [(method, compile_path(path)[0]) for method, path in allowed]
    for role, allowed in ((Role.USER, ALLOWED), (Role.APPROVER, ALLOWED_TO_APPROVERS))
}


class Member(Protocol):
    """A caller with a role in a project."""

    @property
    def project(self) -> Project: ...

    @property
    def role(self) -> Role: ...


def is_allowed(method: str, path: str, role: Role = Role.USER) -> bool:
    """Return whether a role may reach a route. Roles other than user and approver pass, and are checked by the route."""
    if role not in _PATTERNS:
        return True
    return any(method == verb and pattern.fullmatch(path.rstrip("/")) for verb, pattern in _PATTERNS[role])


def shown(caller: Member, value: Shown) -> Shown:
    """Return a conversation, turn or event. If the caller is an end user, remove the details that end users may not see."""
    return for_end_user(value) if caller.role is Role.USER else value


def is_offered(caller: Member, agent: str) -> bool:
    """Return whether the caller may chat with an agent of their project. `agent` is a type or an address."""
    names = base_type(agent), plain_type(agent)
    return caller.role is not Role.USER or any(caller.project.allows(f"chat:{name}") for name in names)
