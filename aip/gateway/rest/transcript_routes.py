"""HTTP routes for transcripts and rehearsals (tests on recorded conversations), limited to what the caller may read."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from ...client.deployment.rehearsal import cases_of, rehearsal_of
from ...errors import UsageError
from ...governance.projects import Role
from ...orchestration.rehearsals.reporting import KINDS, report
from ...orchestration.stored_runs.transcript_reader import (
    LISTED,
    LISTED_MAX,
    STATES,
    TranscriptReader,
    Viewer,
)
from ...orchestration.stored_runs.transcript_tree import tree
from ...orchestration.stored_runs.transcripts import transcript_reader
from ...results.rehearsals import RehearsalCase
from ..access import privacy
from ..access.auth import Caller
from ..requests import (
    WORK_PARAMETERS,
    bool_parameter,
    caller_of,
    int_parameter,
    json_response,
    read_body,
    service_of,
    work_parameters,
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


def _viewer(request: Request) -> Viewer:
    scopes = request.state.caller.scopes or ("runs", "agents")
    caller = caller_of(request, "runs" if "runs" in scopes else "agents", Role.VIEWER)
    return Viewer(
        caller.project.tenant,
        caller.person,
        is_admin=caller.role is Role.ADMIN,
        has_tasks="runs" in scopes,
        has_calls="agents" in scopes,
    )


def _counts(caller: Caller, plan: str) -> bool:
    """Return whether the caller may test new code for `plan` on recorded conversations, even without the right to read them.

    The tested code sees those conversations. So the caller needs a deploy key, which is an access key for trusted code. The
    caller's project also needs the permission `rehearse:PLAN`.
    """
    return caller.deploys and caller.project.allows(f"rehearse:{plan}")


def _reader(request: Request) -> TranscriptReader:
    viewer = replace(_viewer(request), reads_users_of=privacy.reads_users_of(request.state.caller))
    return transcript_reader(service_of(request).home, viewer)


def _audited(request: Request, read: Callable[[TranscriptReader], object]) -> Response:
    """Answer with the result of `read`, after the audit log has each conversation of another person that it has opened."""
    result, caller = read(reader := _reader(request)), request.state.caller
    if entries := [privacy.reading(caller, work.person, transcript=work.id) for work in reader.opened]:
        service_of(request).record(entries, caller.person)
    return json_response(result)


async def transcripts(request: Request) -> Response:
    reader, limit = _reader(request), int_parameter(request, "limit", LISTED)
    names = "run", "task", "message", "search", "rating"
    named: dict[str, Any] = work_parameters(request) | {
        name: request.query_params.get(name, "") for name in names
    }
    page, caller = (
        await asyncio.to_thread(lambda: reader.transcripts(limit=limit, **named)),
        request.state.caller,
    )
    if (named["search"] or named["rating"]) and privacy.reads_users_of(caller):
        await asyncio.to_thread(
            service_of(request).record, [privacy.search(caller, len(page["transcripts"]))], caller.person
        )
    return json_response(page)


async def transcript(request: Request) -> Response:
    id, whole = request.path_params["id"], bool_parameter(request, "whole")
    return await asyncio.to_thread(_audited, request, lambda reader: reader.transcript(id, whole=whole))


async def transcript_tree(request: Request) -> Response:
    return await asyncio.to_thread(_audited, request, partial(tree, id=request.path_params["id"]))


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
    counts = _counts(caller, spec.plan)
    spec = await asyncio.to_thread(rehearsal_of, service.home, spec, dict(body), _viewer(request), counts)
    return json_response({"run": await service.submit(caller, spec, update=False)}, 201)


async def cases_for(request: Request) -> list[RehearsalCase]:
    caller, service, viewer = caller_of(request, "runs", Role.VIEWER), service_of(request), _viewer(request)
    return await service.with_run(
        caller,
        request.path_params["run"],
        lambda run: list(cases_of(service.home, run, viewer, partial(_counts, caller))),
    )


async def rehearsal_cases(request: Request) -> Response:
    return json_response(await cases_for(request))


async def rehearsal_report(request: Request) -> Response:
    kind, page = request.query_params.get("kind", ""), int_parameter(request, "page", 1)
    if kind not in ("", *KINDS) or not page:
        raise UsageError(
            "invalid `kind` or `page`: unknown kind of change, or page 0",
            hint=f"the kinds are {', '.join(KINDS)}",
        )
    cases = {case["transcript"]: case for case in await cases_for(request)}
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
    Operation("/runs/{run}/rehearsal", rehearsal_cases, "The cases of a rehearsal"),
    Operation(
        "/runs/{run}/rehearsal/report",
        rehearsal_report,
        "The report of a rehearsal, and a page of its cases, changed ones first",
        parameters=[Parameter("kind", "Only cases with this change"), Parameter("page", "From 1", "integer")],
    ),
    Operation(
        "/transcripts",
        transcripts,
        "Transcripts of durable work, the latest first",
        parameters=[
            Parameter("run", "Only those of this run"),
            Parameter("task", "With `run`: only those of this task"),
            Parameter("message", "Only your own for this message, or this turn of a conversation"),
            Parameter("state", f"Only those in this state: {', '.join(STATES)}"),
            Parameter("rating", "Only turns that were rated so: good or bad"),
            Parameter("search", "Only those that you may read and that have all these words, in any case"),
            Parameter("limit", f"The most to return, up to {LISTED_MAX}; {LISTED} without it", "integer"),
            *WORK_PARAMETERS,
        ],
    ),
    Operation(
        "/transcripts/{id}",
        transcript,
        "The attempts and steps of a piece of work, with prompts, answers, approvals and costs",
        parameters=[Parameter("whole", "Each request to a model whole, not only what it adds", "boolean")],
    ),
    Operation(
        "/transcripts/{id}/tree",
        transcript_tree,
        "A transcript with the steps and costs of the agents that it has called",
    ),
]
