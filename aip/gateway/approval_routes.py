"""Approvals and questions over HTTP: the list of what waits for the caller, and decisions (`aip/client/approvals.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

from pydantic import Field, StrictBool
from starlette.requests import Request
from starlette.responses import Response

from ..client.approvals import is_of_message, not_waiting, resolve, waiting
from ..projects import Role
from ..runtime.guard.conversations import is_of
from .openapi import Operation, Parameter
from .requests import (
    LIMIT,
    LISTED_MAX,
    RequestBody,
    bool_parameter,
    caller_of,
    int_parameter,
    json_response,
    read_body,
    service_of,
)


class Decision(RequestBody):
    approve: bool  # Without a default, so that an empty body approves nothing.
    comment: Annotated[str, Field(max_length=10_000)] = ""
    answer: Any = None  # To a question of an agent.
    arguments: dict[str, Any] | None = None  # Of the call, as the approver has corrected them.


class Resolution(RequestBody):
    happened: StrictBool
    result: Any = None
    comment: Annotated[str, Field(max_length=10_000)] = ""


async def approvals(request: Request) -> Response:
    """`AIP-Total` counts all that fit."""
    scope = "agents" if "agents" in request.state.caller.scopes else "runs"
    if request.state.caller.role is Role.USER:
        found = await _of_end_user(request)
    elif request.state.caller.role is Role.APPROVER:
        found = await _of_approver(request)
    else:
        failed = bool_parameter(request, "failed")
        found = await service_of(request).approvals(caller_of(request, scope, Role.VIEWER), failed)
    if not bool_parameter(request, "all"):
        found = [row for row in found if row["mine"]]
    if id := request.query_params.get("id"):
        found = [row for row in found if row["id"] == id]
    response = json_response(found[: int_parameter(request, "limit", LISTED_MAX)])
    response.headers["AIP-Total"] = str(len(found))
    return response


async def decide(request: Request) -> Response:
    service, id = service_of(request), "{work}/{approval}".format(**request.path_params)
    caller = request.state.caller
    if caller.role is Role.APPROVER:
        if not any(row["id"] == id for row in await _of_approver(request)):
            raise not_waiting(id)
    elif caller.role is not Role.USER:
        caller.may("agents" if is_of_message(id) else "runs", Role.OPERATOR)
    elif not any(row["id"] == id for row in await _of_end_user(request)):
        raise not_waiting(id)
    body = await read_body(request, Decision)
    return json_response(
        await service.decide(caller, id, body.approve, body.comment, body.answer, body.arguments)
    )


async def resolve_effect(request: Request) -> Response:
    caller, body = caller_of(request, "agents", Role.OPERATOR), await read_body(request, Resolution)
    said = service_of(request).platform, request.path_params["doubt"], body.happened, body.result
    by, role, project = caller.person, str(caller.role), caller.project.tenant
    done = await asyncio.to_thread(resolve, *said, comment=body.comment, by=by, role=role, project=project)
    return json_response(done)


async def _of_end_user(request: Request) -> Sequence[Mapping[str, Any]]:
    """The approvals and questions that wait in the caller's own conversations."""
    service, caller = service_of(request), caller_of(request, "agents", Role.USER)
    who = caller.person, str(caller.role)
    held = await asyncio.to_thread(service.platform.waiting_messages, *who, caller.project.tenant)
    return waiting(service.home, (), [one for one in held if is_of(one["recipient"], caller.person)], *who)


async def _of_approver(request: Request) -> Sequence[Mapping[str, Any]]:
    """The approvals that name the caller or one of their roles. One that names no approver is for operators."""
    service, scopes = service_of(request), request.state.caller.scopes or ("runs", "agents")
    caller = caller_of(request, "agents" if "agents" in scopes else "runs", Role.APPROVER)
    who, held = (caller.person, str(caller.role)), []
    runs = await service.unfinished_runs(caller) if "runs" in scopes else []
    if "agents" in scopes:
        held = await asyncio.to_thread(service.platform.waiting_messages, *who, caller.project.tenant)
    found = await asyncio.to_thread(waiting, service.home, runs, held, *who)
    return [row for row in found if row["mine"] and row["approvers"]]


APPROVAL_ROUTES = [
    Operation(
        "/approvals",
        approvals,
        "Approvals, questions and effects in doubt that wait for you, the oldest first",
        parameters=[
            Parameter(
                "failed",
                "`true`: at the end, a row for each cause of failed and stalled messages",
                "boolean",
            ),
            Parameter("all", "`true`: after them those of others that you may read", "boolean"),
            Parameter("id", "Only the one with this id"),
            LIMIT,
        ],
    ),
    Operation(
        "/approvals/{work}/{approval}",
        decide,
        "Approve, correct or deny what waits under this id, or answer its question",
        body=Decision,
        problems=["refused", "refused.turn"],
    ),
    Operation(
        "/effects/{doubt}/resolve",
        resolve_effect,
        "Say that an effect in doubt happened, with its result, or that it did not",
        body=Resolution,
        problems=["refused"],
    ),
]
