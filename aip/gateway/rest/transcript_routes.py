"""HTTP routes for transcripts and rehearsals (tests on recorded conversations), limited to what the caller may read."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from ...client.api import Operations, privacy
from ...client.api.operation import VIEW_RUNS
from ...client.api.runs import VIEW_WORK, read_transcripts
from ...client.deployment.rehearsal import rehearsal_of
from ...errors import UsageError
from ...governance.projects import Role
from ...orchestration.rehearsals.reporting import KINDS, report
from ...orchestration.stored_runs.transcript_tree import tree
from ..requests import (
    caller_of,
    int_parameter,
    json_response,
    read_body,
    service_of,
    session_of,
)
from ..transport.openapi import Operation, Parameter
from .run_routes import SUBMISSION_BYTES_MAX, PlanBody

CASES_PER_PAGE = 25


class RehearsalBody(PlanBody):
    inputs: dict[str, Any] | None = None
    since_s: float = 7 * 86_400
    budget: dict[str, int | float] | None = None
    agent: str = ""
    rating: str = ""
    limit: int = 1_000
    noise: int = 20
    rules_only: bool = False
    allow_side_effects: bool = False


async def transcript_tree(request: Request) -> Response:
    read = partial(tree, id=request.path_params["id"])
    return json_response(await read_transcripts(session_of(request, VIEW_WORK), read))


async def rehearse(request: Request) -> Response:
    caller, service = caller_of(request, "runs", Role.OPERATOR), service_of(request)
    body = await read_body(request, RehearsalBody, SUBMISSION_BYTES_MAX)
    spec = await service.prepared(
        caller,
        body.plan.encode(),
        body.file,
        body.inputs,
        body.bundle,
        is_confined=not body.allow_side_effects,
    )
    viewer, counts = privacy.viewer_of(session_of(request, VIEW_WORK)), caller.rehearses(spec.plan)
    spec = await asyncio.to_thread(rehearsal_of, service.home, spec, dict(body), viewer, counts)
    return json_response({"run": await service.submit(caller, spec, update=False)}, 201)


async def rehearsal_report(request: Request) -> Response:
    kind, page = request.query_params.get("kind", ""), int_parameter(request, "page", 1)
    if kind not in ("", *KINDS) or not page:
        raise UsageError(
            "invalid `kind` or `page`: unknown kind of change, or page 0",
            hint=f"the kinds are {', '.join(KINDS)}",
        )
    rows = await session_of(request, VIEW_RUNS).perform(
        Operations.rehearsal_cases, request.path_params["run"]
    )
    cases = {case["transcript"]: case for case in rows}
    summary = await asyncio.to_thread(report, list(cases.values()))
    changed = [
        id for change in ([kind] if kind else KINDS) for id in summary["changes"][change]["transcripts"]
    ]
    ids = changed if kind else list(dict.fromkeys([*changed, *cases]))
    listed = [cases[id] for id in ids[(page - 1) * CASES_PER_PAGE : page * CASES_PER_PAGE]]
    pages = -(-len(ids) // CASES_PER_PAGE)
    return json_response({"report": summary, "cases": listed, "kind": kind, "page": page, "pages": pages})


TRANSCRIPT_ROUTES = [
    Operation(
        "/rehearsals", rehearse, "Rehearse a plan on its recorded turns", body=RehearsalBody, status=201
    ),
    Operation(
        "/runs/{run}/rehearsal/report",
        rehearsal_report,
        "The report of a rehearsal, and a page of its cases, changed ones first",
        parameters=[Parameter("kind", "Only cases with this change"), Parameter("page", "From 1", "integer")],
    ),
    Operation(
        "/transcripts/{id}/tree",
        transcript_tree,
        "A transcript with the steps and costs of the agents that it has called",
    ),
]
