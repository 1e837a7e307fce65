"""HTTP routes for councils, the groups of projects that vote on approvals: members read questions and cast votes.

The routes need the same key scope and roles as those that decide a run's approvals.
"""

from __future__ import annotations

import asyncio
import re
from typing import Annotated

import msgspec
from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from ...consensus.council.agenda import Vote
from ...consensus.council.store import CouncilStore
from ...errors import Denied, NotFound
from ...governance.projects import Role
from ..requests import RequestBody, caller_of, json_response, read_body, service_of
from ..transport.openapi import Operation

_NUMBER = re.compile(r"[0-9]{1,15}\Z")


class VoteBody(RequestBody):
    approve: bool  # There is no default, because a vote is final.
    comment: Annotated[str, Field(max_length=1_000)] = ""
    member: Annotated[str, Field(max_length=24)] = ""  # If set, the caller's key must belong to this project.


async def councils(request: Request) -> Response:
    caller = caller_of(request, "runs", Role.VIEWER)
    rows = await asyncio.to_thread(CouncilStore(service_of(request).home).all, caller.project.tenant)
    return json_response(msgspec.to_builtins(rows))


async def council(request: Request) -> Response:
    caller, name = caller_of(request, "runs", Role.VIEWER), request.path_params["council"]
    return json_response(
        await service_of(request).cell.orchestrator.council_show(name, caller.project.tenant)
    )


async def vote(request: Request) -> Response:
    service, caller = service_of(request), caller_of(request, "runs", Role.OPERATOR)
    body, member = await read_body(request, VoteBody), caller.project.name
    if body.member not in ("", member):
        raise Denied(
            f"a key of the project {member} cannot vote for {body.member}",
            hint="use a key of the project that votes",
        )
    ballot = Vote(approve=body.approve, by=caller.person, comment=body.comment)
    clerk = service.cell.orchestrator
    return json_response(await clerk.council_vote(*_question(request), member, ballot, caller.project.tenant))


async def decision(request: Request) -> Response:
    caller = caller_of(request, "runs", Role.VIEWER)
    clerk = service_of(request).cell.orchestrator
    return json_response(await clerk.council_decision(*_question(request), caller.project.tenant))


def _question(request: Request) -> tuple[str, int]:
    number = request.path_params["number"]
    if not _NUMBER.match(number):
        raise NotFound(f"there is no question {number[:40]!r}", hint="give the question's number, such as 1")
    return request.path_params["council"], int(number)


COUNCIL_ROUTES = [
    Operation("/councils", councils, "Councils of which the project is a member, with their public keys"),
    Operation("/councils/{council}", council, "The replicas, questions and votes of a council"),
    Operation(
        "/councils/{council}/questions/{number}/vote",
        vote,
        "Give the project's vote on a question",
        body=VoteBody,
    ),
    Operation("/councils/{council}/questions/{number}/decision", decision, "A decision with its signatures"),
]
