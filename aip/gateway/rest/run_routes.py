"""Runs over HTTP: submit, watch, inspect and steer them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Annotated, Any, Literal, TypeVar

import msgspec
from pydantic import Base64Bytes, Field
from starlette.requests import Request
from starlette.responses import Response

from ...client import Platform
from ...client.deployment.unreplicated_data import data_warnings
from ...client.stored_task import stored_drawing, stored_values
from ...client.view_patches import Patch, ViewPatches
from ...compute.bundle import removed_if_refused
from ...errors import AIPError
from ...governance.projects import Role
from ...governance.projects.quota import USD
from ...orchestration.stored_runs import admission_warnings
from ...orchestration.stored_runs.index import RunFilter
from ...results.runs import RunView
from ...storage.settings import DEFAULT_LIMITS
from ..access.auth import Caller, NotAllowed
from ..requests import (
    IDEMPOTENCY_KEY,
    LIMIT,
    LISTED_MAX,
    RequestBody,
    bool_parameter,
    caller_of,
    event_stream,
    float_parameter,
    idempotency_key,
    int_parameter,
    json_response,
    read_body,
    service_of,
)
from ..transport.openapi import Operation, Parameter

SUBMISSION_BYTES_MAX = DEFAULT_LIMITS.plan_bytes_max + DEFAULT_LIMITS.bundle_bytes_max * 4 // 3 + 2**20

T = TypeVar("T")


class PlanBody(RequestBody):
    plan: str
    file: Annotated[str, Field(pattern=r"^[A-Za-z0-9][\w.-]{0,100}\.ya?ml$")] = "plan.yaml"
    bundle: Base64Bytes = b""  # A zip archive of the files next to the plan.


class RunBody(PlanBody):
    inputs: dict[str, Any] = Field(default_factory=dict)
    rank_by: Literal["measured", "hops"] = "measured"
    # Whether to update the plan's running service with this plan and code. The service keeps its state.
    update: bool = False
    force: bool = False  # Whether to go on although stored work, states, keys or sums do not fit this code.


class RunAction(RequestBody):
    """The body of a request that changes a run."""

    def perform(self, platform: Platform, run: str, caller: Caller) -> dict[str, Any] | None:
        """Apply the action to the run. Return any extra fields for the response."""
        raise NotImplementedError


class Cancel(RunAction):
    reason: Annotated[str, Field(max_length=1_000)] = ""

    def perform(self, platform: Platform, run: str, caller: Caller) -> None:
        platform.cancel(run, self.reason, by=caller.person)


class Pause(RunAction):
    def perform(self, platform: Platform, run: str, caller: Caller) -> None:
        platform.pause(run, by=caller.person)


class Resume(RunAction):
    budget: dict[str, Annotated[int, Field(ge=0)]] = Field(default_factory=dict)

    def perform(self, platform: Platform, run: str, caller: Caller) -> None:
        if (
            any(limit.endswith(USD) for limit in self.budget)
            and caller.project.quota.usd_a_day is not None
            and caller.role < Role.ADMIN
        ):
            raise NotAllowed("raising a run's budget needs the role admin in a project with a daily quota")
        platform.resume(run, self.budget, by=caller.person)


class Retry(RunAction):
    task: str
    all: bool = False  # For a `for_each` task, also retry the finished items.
    fresh: bool = False  # Discard the task's recorded steps and start over, which repeats its effects.
    keep: bool = False  # Resume from the task's recorded steps, so that no effect runs twice.

    def perform(self, platform: Platform, run: str, caller: Caller) -> dict[str, Any]:
        effects = platform.retry(
            run, self.task, by=caller.person, all=self.all, fresh=self.fresh, keep=self.keep
        )
        return {"kept" if self.keep else "repeated": effects}


class Approve(RunAction):
    task: str
    approve: bool = True
    comment: Annotated[str, Field(max_length=10_000)] = ""
    answer: Any = None  # The answer to an agent's question.

    def perform(self, platform: Platform, run: str, caller: Caller) -> None:
        platform.decide(
            run,
            self.task,
            self.approve,
            by=caller.person,
            comment=self.comment,
            role=str(caller.role),
            answer=self.answer,
        )


async def _read(request: Request, read: Callable[[str], T]) -> T:
    """Call `read` on the run that the path names. The caller needs the role viewer."""
    caller = caller_of(request, "runs", Role.VIEWER)
    return await service_of(request).with_run(caller, request.path_params["run"], read)


async def check_plan(request: Request) -> Response:
    # Checking a plan imports its code. So the caller needs the role `operator`, even if the import runs in a sandbox.
    caller = caller_of(request, "runs", Role.OPERATOR)
    body = await read_body(request, PlanBody, SUBMISSION_BYTES_MAX)
    spec = await service_of(request).prepared(caller, body.plan.encode(), body.file, None, body.bundle)
    return json_response({"ok": True, "demand": msgspec.to_builtins(spec.demand)})


async def submit(request: Request) -> Response:
    caller = caller_of(request, "runs", Role.OPERATOR)
    body = await read_body(request, RunBody, SUBMISSION_BYTES_MAX)
    service, key = service_of(request), idempotency_key(request)
    spec = await service.prepared(
        caller, body.plan.encode(), body.file, body.inputs, body.bundle, key, body.rank_by
    )
    with removed_if_refused(service.home, spec.bundle):
        run = await service.submit(caller, spec, update=body.update, force=body.force)
    warnings = [
        *data_warnings(service.home, spec),
        *await asyncio.to_thread(admission_warnings, service.home, run),
    ]
    return json_response({"run": run, **({"warnings": warnings} if warnings else {})}, 201)


async def runs(request: Request) -> Response:
    """List the newest matching runs. The header `AIP-Total` counts all matches."""
    caller = caller_of(request, "runs", Role.VIEWER)
    query = request.query_params
    wanted = RunFilter(
        states=frozenset(filter(None, query.get("state", "").split(","))),
        search=query.get("search", ""),
        by=query.get("by", ""),
        since_s=float_parameter(request, "since_s"),
        until_s=float_parameter(request, "until_s"),
        waits=bool_parameter(request, "waits"),
    )
    limit, before = int_parameter(request, "limit", LISTED_MAX), query.get("before", "")
    page, total = await service_of(request).page_of_runs(caller, wanted, limit, before)
    response = json_response(page)
    response.headers["AIP-Total"] = str(total)
    return response


async def run(request: Request) -> Response:
    return json_response(await _read(request, service_of(request).platform.run))


async def watch(request: Request) -> Response:
    service = service_of(request)
    name = await service.owned(caller_of(request, "runs", Role.VIEWER), request.path_params["run"])
    if bool_parameter(request, "changes"):
        return event_stream(request, patched(service.platform.views(name)))
    return event_stream(request, service.platform.watch(name))


def patched(views: Iterator[RunView | None]) -> Iterator[Patch | None]:
    """Yield the first view of a run in full, and then only the changes."""
    patches = ViewPatches()
    return (None if view is None else patches.patch(view) for view in views)


async def task(request: Request) -> Response:
    caller, path = caller_of(request, "runs", Role.VIEWER), request.path_params
    unit = int_parameter(request, "unit", 0) if "unit" in request.query_params else None
    service = service_of(request)
    return json_response(
        await service.with_run(caller, path["run"], service.platform.task, path["task"], unit)
    )


async def retry_effects(request: Request) -> Response:
    caller, path = caller_of(request, "runs", Role.OPERATOR), request.path_params
    service = service_of(request)
    is_all, is_fresh = bool_parameter(request, "all"), bool_parameter(request, "fresh")
    read = partial(service.platform.retry_effects, all=is_all, fresh=is_fresh)
    return json_response(await service.with_run(caller, path["run"], read, path["task"]))


def value_handler(name: Literal["input", "output"]) -> Callable[[Request], Awaitable[Response]]:
    """Return the handler that serves a task's complete input or output as a download, since it may be megabytes long."""

    async def handler(request: Request) -> Response:
        caller, path = caller_of(request, "runs", Role.VIEWER), request.path_params
        service, unit = service_of(request), int_parameter(request, "unit", 0)
        values = await service.with_run(
            caller, path["run"], partial(stored_values, service.home), path["task"], unit
        )
        value = getattr(values, name)
        if isinstance(value, AIPError):
            raise value
        response = json_response(value)
        response.headers["Content-Disposition"] = "attachment"
        return response

    return handler


async def graph(request: Request) -> Response:
    return json_response(await _read(request, partial(stored_drawing, service_of(request).home)))


async def events(request: Request) -> Response:
    service = service_of(request)
    name = await service.owned(caller_of(request, "runs", Role.VIEWER), request.path_params["run"])
    last = request.headers.get("last-event-id", "")
    after = int(last) if last.isdecimal() else int_parameter(request, "after", 0)
    if bool_parameter(request, "follow"):
        return event_stream(request, service.platform.events(name, after, True), key="index")
    journal = service.platform.events(name, after, False)
    return json_response(await service.all(journal, int_parameter(request, "limit", LISTED_MAX)))


async def logs(request: Request) -> Response:
    service, caller = service_of(request), caller_of(request, "runs", Role.VIEWER)
    name = await service.owned(caller, request.path_params["run"])
    task = request.query_params.get("task") or None
    if bool_parameter(request, "follow"):
        return event_stream(request, service.lines(caller, name, task, True))
    if last := int_parameter(request, "last", 0):
        return json_response(await service.last_lines(caller, name, task, min(last, LISTED_MAX)))
    lines = service.lines(caller, name, task, False)
    return json_response(await service.all(lines, int_parameter(request, "limit", LISTED_MAX)))


async def files(request: Request) -> Response:
    return json_response(await _read(request, service_of(request).platform.files))


def action_handler(kind: type[RunAction]) -> Callable[[Request], Awaitable[Response]]:
    """Return the handler for an action on a run. It responds with the updated run."""

    async def handler(request: Request) -> Response:
        service = service_of(request)
        caller = caller_of(request, "runs", Role.OPERATOR)
        run = await service.owned(caller, request.path_params["run"])
        action = await read_body(request, kind)
        if isinstance(action, Retry):
            await service.check_stored(caller)
        return json_response(await service.act(run, lambda platform: action.perform(platform, run, caller)))

    return handler


FOLLOW = Parameter("follow", "`true`: go on as Server-Sent Events until the run ends", "boolean")

UNIT = Parameter("unit", "The number of an item of a `for_each`, from 0", "integer")

VALUES: tuple[Literal["input", "output"], ...] = ("input", "output")


RUN_ROUTES = [
    Operation(
        "/plans/check",
        check_plan,
        "Check a plan: all its problems, or its requirements",
        body=PlanBody,
        problems=["plan.invalid"],
    ),
    Operation(
        "/runs",
        submit,
        "Submit a plan",
        body=RunBody,
        parameters=[IDEMPOTENCY_KEY],
        problems=["plan.invalid", "user.key_reused", "refused.quota"],
        status=201,
    ),
    Operation(
        "/runs",
        runs,
        "Runs of the project",
        parameters=[
            Parameter("state", "Only runs in this state, or in one of several: `failed,killed`"),
            Parameter("search", "Only runs with this text in their id, plan, person or error"),
            Parameter("by", "Only runs of this person"),
            Parameter("since_s", "Only runs accepted at this time or later, in seconds since 1970", "number"),
            Parameter("until_s", "Only runs accepted before this time", "number"),
            Parameter("waits", "`true`: only runs that wait for a person", "boolean"),
            Parameter("before", "The last run of the page before"),
            LIMIT,
        ],
    ),
    Operation("/runs/{run}", run, "One run"),
    Operation(
        "/runs/{run}/watch",
        watch,
        "A view of the run after each change",
        media_type="text/event-stream",
        parameters=[
            Parameter(
                "changes",
                "`true`: after the first view only changed tasks, at most four times a second, also while the run waits",
                "boolean",
            )
        ],
    ),
    Operation("/runs/{run}/graph", graph, "The run's tasks as boxes and lines, with their places"),
    Operation(
        "/runs/{run}/tasks/{task}",
        task,
        "One task: attempts, source of its error, and the beginning of an input and output",
        parameters=[UNIT],
    ),
    Operation(
        "/runs/{run}/tasks/{task}/effects",
        retry_effects,
        "The effects that a retry of a task may repeat",
        parameters=[
            Parameter("all", "`true`: for a retry of finished items too", "boolean"),
            Parameter("fresh", "`true`: for a retry that starts diverged work anew too", "boolean"),
        ],
    ),
    *(
        Operation(
            f"/runs/{{run}}/tasks/{{task}}/{name}",
            value_handler(name),
            f"The whole {name} of a task, or of one unit of it",
            parameters=[UNIT],
        )
        for name in VALUES
    ),
    Operation(
        "/runs/{run}/events",
        events,
        "The run's journal",
        parameters=[
            Parameter("after", "Only events with a higher index", "integer"),
            LIMIT,
            FOLLOW,
            Parameter("Last-Event-ID", "Where a stream that broke goes on", place="header"),
        ],
    ),
    Operation(
        "/runs/{run}/logs",
        logs,
        "Log lines of the run's agents",
        parameters=[
            Parameter("task", "Only lines of this task"),
            LIMIT,
            Parameter("last", "Only so many lines, from the end", "integer"),
            FOLLOW,
        ],
    ),
    Operation("/runs/{run}/files", files, "Files that the run's tasks returned"),
    *(
        Operation(
            f"/runs/{{run}}/{kind.__name__.lower()}",
            action_handler(kind),
            summary,
            body=kind,
            problems=problems,
        )
        for kind, summary, problems in (
            (Cancel, "Cancel a run", []),
            (Pause, "Start no more tasks of a run", []),
            (Resume, "Resume a run, also with more budget", ["refused.turn"]),
            (
                Retry,
                "Do a task again: anew, which repeats its effects, or with `keep` from its records",
                ["refused.turn", "refused.quota"],
            ),
            (Approve, "Answer a gate of a run, or a question of its agents", ["refused.turn"]),
        )
    ),
]
