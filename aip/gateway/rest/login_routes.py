"""The caller's own logins at MCP servers (`aip/protocols/mcp/personal_login.py`). No route names a person or returns a token."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from starlette.requests import Request
from starlette.responses import Response

from ...base.shield import shield
from ...base.system.extras import lacks
from ...client.api import Operations
from ...errors import NotFound, UsageError
from ...runtime.guard.question import LOGIN_FIELD
from ..console import CALLBACK_BYTES_MAX, Callback, callback_url, guarded
from ..requests import caller_of, json_response, read_body, service_of
from ..session import CallersSession
from ..transport.openapi import Operation

if TYPE_CHECKING:
    from ...protocols.mcp.personal_login import PersonalStorage


def _own(request: Request) -> list[PersonalStorage]:
    caller = caller_of(request, "agents", request.state.caller.role)
    if lacks("mcp"):  # No agent can have asked for a login.
        return []
    # This import is deferred because it loads the MCP SDK, which most gateway replicas never need.
    from ...protocols.mcp.personal_login import logins_of

    return logins_of(service_of(request).home, caller.person, caller.project.name)


def _named(request: Request) -> PersonalStorage:
    if matches := [login for login in _own(request) if login.id == request.path_params["login"]]:
        return matches[0]
    raise NotFound("you have no such login, and no agent has asked you for it", hint="ask the agent again")


async def logins(request: Request) -> Response:
    return json_response([login.row() for login in _own(request)])


async def begin(request: Request) -> Response:
    storage = _named(request)
    if not storage.row()["needed"] and await _resume(request, storage):
        # No new login is needed: an earlier one succeeded, but a crash left the agent waiting until now.
        return json_response({})
    return json_response(await storage.begin(callback_url(request)))


async def finish(request: Request) -> Response:
    storage, body = _named(request), await read_body(request, Callback, CALLBACK_BYTES_MAX)
    await shield(storage.finish(body.code, body.state, body.iss, service_of(request).record))
    await _resume(request, storage)
    return json_response(storage.row())


async def _resume(request: Request, storage: PersonalStorage) -> bool:
    """Resume the agents that wait for the caller to log in at the MCP server of `storage`. Return whether there were any."""
    from ...protocols.mcp.personal_login import DONE

    session = CallersSession(service_of(request), caller := request.state.caller)
    pending = [
        row["id"]
        for row in await session.perform(Operations.approvals, all=True, kinds=["login"])
        if (row["kind"], row["requested_by"]) == ("question", caller.person)
        and row["schema"].get(LOGIN_FIELD) == storage.id
    ]
    for id in pending:
        with suppress(NotFound, UsageError):  # The question was answered or cancelled meanwhile.
            await session.perform(Operations.decide_approval, id, answer=DONE)
    return bool(pending)


async def revoke(request: Request) -> Response:
    storage = _named(request)
    return json_response({"id": storage.id, "confirmed": await storage.revoke(service_of(request).record)})


LOGIN_ROUTES = [
    Operation("/logins", logins, "Your logins at MCP servers, and those that agents have asked you for"),
    Operation(
        "/logins/{login}", guarded(begin), "Begin a login: the page for your consent", methods=["POST"]
    ),
    Operation("/logins/{login}/code", guarded(finish), "Finish a login; waiting work goes on", body=Callback),
    Operation("/logins/{login}", revoke, "Revoke a login", methods=["DELETE"]),
]
