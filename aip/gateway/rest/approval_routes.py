"""HTTP routes to list and decide the approvals and questions that wait for the caller (`aip/client/approvals.py`)."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, Literal

from pydantic import Field, StrictBool
from starlette.requests import Request
from starlette.responses import Response

from ...base.ids import RUN
from ...client import restored, stranded_work
from ...client.approvals import is_of_message, not_waiting, resolve
from ...governance.projects import Role
from ...results.approvals import ApprovalRow, Decided
from ...runtime.guard import transitions
from ...runtime.guard.waiting import WaitQuery
from ...runtime.waits import RESTORED
from ..access.auth import Caller
from ..requests import (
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
from ..transport.openapi import Operation, Parameter


class Decision(RequestBody):
    approve: bool  # There is no default, so that an empty body approves nothing.
    comment: Annotated[str, Field(max_length=10_000)] = ""
    answer: Any = None  # The answer to an agent's question.
    arguments: dict[str, Any] | None = None  # The call's arguments, as corrected by the approver.
    # The sums that policy rules limit, such as the amount paid today, as they were shown to the approver.
    totals: list[dict[str, Any]] | None = None


class Resolution(RequestBody):
    happened: StrictBool
    result: Any = None
    comment: Annotated[str, Field(max_length=10_000)] = ""


class HoldDecision(RequestBody):
    action: Literal["release", "resolve", "cancel"]
    ids: tuple[str, ...] = ()
    all: StrictBool = False
    comment: Annotated[str, Field(max_length=10_000)] = ""


class StrandedDecision(RequestBody):
    action: Literal["continue", "dismiss", "rollback"]


async def approvals(request: Request) -> Response:
    """List the approvals, questions and other requests that wait for a person.

    The response header `AIP-Total` counts all matches. To get the next page, pass the header `AIP-Next` as the parameter
    `after`. The role `approver` gets effects in doubt only with `kind=doubt` or by their id, and held work only with
    `kind=restored`. In an application's console, it gets both in the usual list.
    """
    params = request.query_params
    query = WaitQuery.of(
        filter(None, params.get("kind", "").split(",")),
        failed=bool_parameter(request, "failed"),
        all=bool_parameter(request, "all"),
        limit=min(int_parameter(request, "limit", LISTED_MAX), LISTED_MAX),
        **{name: params.get(name, "") for name in ("agent", "id", "after")},
    )
    page = await service_of(request).waits(_reader(request), query)
    response = json_response(page["rows"])
    response.headers["AIP-Total"] = str(page["total"])
    if page["next"]:
        response.headers["AIP-Next"] = page["next"]
    return response


def _reader(request: Request) -> Caller:
    caller = request.state.caller
    scope = "agents" if "agents" in caller.scopes or caller.role is Role.USER else "runs"
    return caller_of(request, scope, min(caller.role, Role.VIEWER))


async def decide(request: Request) -> Response:
    service, id = service_of(request), "{work}/{approval}".format(**request.path_params)
    caller = request.state.caller
    if caller.role >= Role.VIEWER:
        caller.may("agents" if is_of_message(id) else "runs", Role.OPERATOR)
    elif not await service.approvals(_reader(request), id=id):
        raise not_waiting(id)
    body = await read_body(request, Decision)
    return json_response(await service.decide(caller, id, transitions.Decision.given(**dict(body))))


async def resolve_effect(request: Request) -> Response:
    needed = Role.APPROVER if request.state.caller.role is Role.APPROVER else Role.OPERATOR
    caller, body = caller_of(request, "agents", needed), await read_body(request, Resolution)
    resolution = service_of(request).platform, request.path_params["doubt"], body.happened, body.result
    by, role, project = caller.person, str(caller.role), caller.project.tenant
    done = await asyncio.to_thread(
        resolve, *resolution, comment=body.comment, by=by, role=role, project=project
    )
    return json_response(done)


async def decide_stranded(request: Request) -> Response:
    service, id = service_of(request), request.path_params["work"]
    needed = Role.APPROVER if request.state.caller.role is Role.APPROVER else Role.OPERATOR
    reader = service.reader(
        caller_of(request, "runs" if RUN.match(id) or id.startswith("u-") else "agents", needed)
    )
    body = await read_body(request, StrandedDecision)
    return json_response(
        await asyncio.to_thread(stranded_work.decide, service.platform, reader, id, body.action)
    )


async def decide_restored(request: Request) -> Response:
    service, caller = service_of(request), caller_of(request, "agents", Role.OPERATOR)
    body = await read_body(request, HoldDecision)
    action, rows, after = restored.checked(body.action, body.ids, body.all), list[ApprovalRow](), ""
    while True:
        page = await service.waits(caller, WaitQuery.of([RESTORED], all=True, after=after))
        rows += page["rows"]
        if not (after := page["next"]):
            break
    decision = service.platform, restored.chosen(rows, body.ids), action, caller.person, body.comment
    return json_response(await asyncio.to_thread(restored.end_holds, *decision))


APPROVAL_ROUTES = [
    Operation(
        "/approvals",
        approvals,
        "Approvals, questions and effects in doubt that wait for you, the oldest first",
        answer=list[ApprovalRow],
        parameters=[
            Parameter(
                "failed",
                "`true`: at the end, a row for each cause of failed and stalled messages, and the stranded work",
                "boolean",
            ),
            Parameter("all", "`true`: after them those of others that you may read", "boolean"),
            Parameter("id", "Only the one with this id, or those of this message"),
            Parameter(
                "kind",
                "Only these, between commas: approval, question, login, event, doubt, budget, failed, stalled, restored, "
                "failed_run, abandoned, dropped, failing_update",
            ),
            Parameter("agent", "Only those of this agent"),
            Parameter("after", "The header `AIP-Next` of the page before"),
            LIMIT,
        ],
    ),
    Operation(
        "/approvals/{work}/{approval}",
        decide,
        "Approve, correct or deny what waits under this id, or answer its question",
        answer=Decided,
        body=Decision,
        problems=["refused", "refused.turn"],
    ),
    Operation(
        "/restored",
        decide_restored,
        "Release, resolve or cancel work that is held after a restore",
        body=HoldDecision,
        problems=["refused"],
    ),
    Operation(
        "/stranded/{work}",
        decide_stranded,
        "Continue or dismiss a failed run, an abandoned call or dropped times; roll back or dismiss a failing update",
        body=StrandedDecision,
        problems=["refused"],
    ),
    Operation(
        "/effects/{doubt}/resolve",
        resolve_effect,
        "Say that an effect in doubt happened, with its result, or that it did not",
        body=Resolution,
        problems=["refused"],
    ),
]
