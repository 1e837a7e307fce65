"""Runs over HTTP: submit them, follow their streams, and download their values."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from typing import IO, Annotated, Any, Literal

import msgspec
from pydantic import Base64Bytes, Field
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from ...base.formats.table_writers import MEDIA_TYPES
from ...client.api.operation import VIEW_RUNS
from ...client.deployment.unreplicated_data import data_warnings
from ...client.item_table import PAGE_ROWS, ItemTable
from ...client.stored_task import stored_drawing, stored_items, stored_values
from ...client.view_patches import Patch, ViewPatches
from ...compute.bundle import removed_if_refused
from ...errors import AIPError
from ...governance.projects import Role
from ...orchestration.stored_runs import admission_warnings
from ...orchestration.views.items import ItemFilter
from ...results.runs import RunView
from ...storage.settings import DEFAULT_LIMITS
from ..requests import (
    IDEMPOTENCY_KEY,
    LIMIT,
    LISTED_MAX,
    RequestBody,
    bool_parameter,
    caller_of,
    choice_parameter,
    event_stream,
    idempotency_key,
    int_parameter,
    json_response,
    read_body,
    service_of,
    session_of,
)
from ..transport.openapi import Operation, Parameter

SUBMISSION_BYTES_MAX = DEFAULT_LIMITS.plan_bytes_max + DEFAULT_LIMITS.bundle_bytes_max * 4 // 3 + 2**20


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
    # Whether an update on Ray lets begun messages that do not fit this code finish on the code that runs now.
    finish_old: bool = False


async def run_of(request: Request) -> str:
    """Return the run that the path names. Raises unless it is of the caller's project, and the caller may view it."""
    return await session_of(request, VIEW_RUNS).own_run(request.path_params["run"])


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
        run = await service.submit(
            caller, spec, update=body.update, force=body.force, finish_old=body.finish_old
        )
    warnings = [
        *data_warnings(service.home, spec),
        *await asyncio.to_thread(admission_warnings, service.home, run),
    ]
    return json_response({"run": run, **({"warnings": warnings} if warnings else {})}, 201)


async def watch(request: Request) -> Response:
    service, name = service_of(request), await run_of(request)
    if bool_parameter(request, "changes"):
        return event_stream(request, patched(service.platform.views(name)))
    return event_stream(request, service.platform.watch(name))


def patched(views: Iterator[RunView | None]) -> Iterator[Patch | None]:
    """Yield the first view of a run in full, and then only the changes."""
    patches = ViewPatches()
    return (None if view is None else patches.patch(view) for view in views)


def value_handler(name: Literal["input", "output"]) -> Callable[[Request], Awaitable[Response]]:
    """Return the handler that serves a task's complete input or output as a download, since it may be megabytes long."""

    async def handler(request: Request) -> Response:
        service, run, unit = service_of(request), await run_of(request), int_parameter(request, "unit", 0)
        values = await service.in_thread(stored_values, service.home, run, request.path_params["task"], unit)
        value = getattr(values, name)
        if isinstance(value, AIPError):
            raise value
        response = json_response(value)
        response.headers["Content-Disposition"] = "attachment"
        return response

    return handler


async def items_table(request: Request) -> Response:
    service, run, asked = service_of(request), await run_of(request), request.query_params
    format = choice_parameter(request, "format", tuple(MEDIA_TYPES)) or "csv"
    wanted = ItemFilter(*(asked.get(name, "") for name in ItemFilter._fields))

    def written() -> IO[bytes]:
        with ItemTable(format) as table, ExitStack() as stack:
            while (start := table.next) is not None:
                table.add(stored_items(service.home, run, asked.get("task", ""), wanted, start, PAGE_ROWS))
            table.write(file := stack.enter_context(tempfile.TemporaryFile()))
            stack.pop_all()
            return file

    def chunks(file: IO[bytes]) -> Iterator[bytes]:
        with file:
            file.seek(0)
            yield from iter(lambda: file.read(2**20), b"")

    headers = {"Content-Disposition": f'attachment; filename="{run}.{format}"'}
    return StreamingResponse(chunks(await service.in_thread(written)), 200, headers, MEDIA_TYPES[format])


async def graph(request: Request) -> Response:
    service = service_of(request)
    return json_response(await service.in_thread(stored_drawing, service.home, await run_of(request)))


async def events(request: Request) -> Response:
    service, name = service_of(request), await run_of(request)
    last = request.headers.get("last-event-id", "")
    after = int(last) if last.isdecimal() else int_parameter(request, "after", 0)
    if bool_parameter(request, "follow"):
        return event_stream(request, service.platform.events(name, after, True), key="index")
    journal = service.platform.events(name, after, False)
    return json_response(await service.all(journal, int_parameter(request, "limit", LISTED_MAX)))


async def logs(request: Request) -> Response:
    service, caller, name = service_of(request), request.state.caller, await run_of(request)
    task = request.query_params.get("task") or None
    if bool_parameter(request, "follow"):
        return event_stream(request, service.lines(caller, name, task, True))
    if last := int_parameter(request, "last", 0):
        return json_response(await service.last_lines(caller, name, task, min(last, LISTED_MAX)))
    lines = service.lines(caller, name, task, False)
    return json_response(await service.all(lines, int_parameter(request, "limit", LISTED_MAX)))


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
    Operation(
        "/runs/{run}/items/table",
        items_table,
        "The items of a `for_each` as a file",
        media_type="application/octet-stream",
        parameters=[
            Parameter("format", f"{', '.join(MEDIA_TYPES)}; csv without it"),
            *(Parameter(name, "As for /runs/{run}/items") for name in ("task", *ItemFilter._fields)),
        ],
        problems=["user.usage", "user.unavailable.extra"],
    ),
    Operation("/runs/{run}/graph", graph, "The run's tasks as boxes and lines, with their places"),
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
]
