"""End users: people with the role `user`, who chat with the agents that their project offers, and do nothing else.

    aip project grant acme chat:desk.support          offers an agent
    aip project key acme --for user:bob --role user   lets a person in

`AuthMiddleware` refuses them every request that `ALLOWED` does not list, so a new route or mount is closed until it is entered
here. The routes in it know only the caller's own conversations, and the agents for which `is_offered` holds.

The role `approver` is confined in the same way, to `ALLOWED_TO_APPROVERS`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol, TypeVar, cast

from starlette.routing import compile_path

from ..base.ids import base_type, plain_type
from ..governance.projects import Project, Role

Shown = TypeVar("Shown", bound=Mapping[str, Any])

_INBOX = tuple(
    ("GET", f"/v1/inbox/{path}") for path in ("files/{sha256}", "context", "history", "decision", "receipt")
)
ALLOWED_TO_APPROVERS = (
    *_INBOX,
    ("GET", "/v1/about"),
    ("GET", "/v1/approvals"),
    ("POST", "/v1/approvals/{work}/{approval}"),
    ("POST", "/v1/console/codes"),
    ("DELETE", "/v1/console/session"),
)
ALLOWED = (
    *_INBOX,
    ("GET", "/v1/about"),
    ("GET", "/v1/approvals"),
    ("POST", "/v1/approvals/{work}/{approval}"),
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
    ("GET", "/openai/v1/models"),
    ("GET", "/openai/v1/models/{agent}"),
    ("POST", "/openai/v1/chat/completions"),
    ("POST", "/ag-ui/{rest:path}"),
)
# The beginnings of the results of failed tools: AIP's, LangGraph's, and those of the Agents SDK.
_FAILED = ("error: ", "Error: ", "Error executing tool", "An error occurred while running the tool")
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
    """Whether a role reaches a route at all. The routes check the other roles themselves."""
    if role not in _PATTERNS:
        return True
    return any(method == known and pattern.fullmatch(path.rstrip("/")) for known, pattern in _PATTERNS[role])


def shown(caller: Member, value: Shown) -> Shown:
    """A conversation, a turn or an event as the caller may see it.

    An end user gets the code of a turn's error. Its text and details have the operator's code, addresses and budgets.
    So has the error of a tool.
    """
    if caller.role is not Role.USER:
        return value
    if "turns" in value:
        return cast(Shown, {**value, "turns": [shown(caller, turn) for turn in value["turns"]]})
    if "events" in value:
        value = cast(Shown, {**value, "events": [shown(caller, event) for event in value["events"]]})
    if value.get("result", "").startswith(_FAILED):
        return cast(Shown, {**value, "result": "error: the tool failed"})
    if not (error := value.get("error")):
        return value
    said = (
        "the agent may not answer now"
        if error["code"].startswith("refused")
        else "the agent could not answer"
    )
    if (budget := str((error.get("details") or {}).get("budget"))).startswith("per_person."):
        said = f"your budget for {'this month' if 'per_month' in budget else 'today'} is used up"
    return cast(
        Shown, {**value, "error": {**error, "message": said, "hint": "try again later", "details": {}}}
    )


def is_offered(caller: Member, agent: str) -> bool:
    """Whether the caller may chat with an agent of their project, given by its type or its address."""
    names = base_type(agent), plain_type(agent)
    return caller.role is not Role.USER or any(caller.project.allows(f"chat:{name}") for name in names)
