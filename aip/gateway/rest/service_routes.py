"""HTTP routes for a project's services and their agents. A service is a run without tasks, which keeps agents available."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

from starlette.requests import Request
from starlette.responses import Response

from aip.actors.records.run_spec import RunSpec, read_spec

from ...client.monitoring import Monitor
from ...errors import NotFound
from ...governance.projects import Role
from ...orchestration.machine.run_lifecycle import ENDED
from ...orchestration.stored_runs.service_activity import PERIOD, PERIODS, Json, activity, health
from ...results.runs import RunRow
from ...storage.settings import Home
from ..requests import bool_parameter, caller_of, json_response, service_of
from ..transport.openapi import Operation, Parameter
from .run_routes import run_of

# The maximum number of services in a listing that get a health report, since one report reads up to 200 files.
HEALTHS_MAX = 50
NO_BACKLOG: Json = {"ready": 0, "oldest_s": 0.0, "running": 0, "waiting": 0, "agents": {}}


async def services(request: Request) -> Response:
    service, caller = service_of(request), caller_of(request, "runs", Role.VIEWER)
    runs = await service.unfinished_runs(caller)
    rows = await asyncio.to_thread(lambda: list(_services(service.home, runs)))
    for row in rows[:HEALTHS_MAX] if bool_parameter(request, "health") else ():
        row["health"] = await asyncio.to_thread(health, service.home, row["run"], time.time())
    if bool_parameter(request, "backlog"):
        backlogs = await asyncio.to_thread(Monitor(service.platform).backlog, caller.project.tenant)
        by_name = {backlog["service"]: backlog for backlog in backlogs or ()}
        rows = [
            {**row, "backlog": None if backlogs is None else by_name.get(row["plan"], NO_BACKLOG)}
            for row in rows
        ]
    return json_response(rows)


async def service_activity(request: Request) -> Response:
    service, period = service_of(request), request.query_params.get("period", PERIOD)

    def figures(run: str) -> Json:
        now = time.time()
        return {**activity(service.home, run, now, period), "health": health(service.home, run, now)}

    return json_response(await service.in_thread(figures, await run_of(request)))


def _services(home: Home, runs: list[RunRow]) -> Iterator[Json]:
    for row in sorted(runs, key=lambda row: row["plan"]):
        if row["tasks"] or row["state"] in (*ENDED, "unreadable"):
            continue
        try:
            spec = read_spec(home, row["run"])
        except NotFound:  # The run was removed meanwhile.
            continue
        if spec.serves:
            yield {**row, "agents": _agents(spec), "models": spec.models()}


def _agents(spec: RunSpec) -> list[Json]:
    manifests = spec.manifests()
    return [
        {
            "name": f"{spec.plan}.{name}",
            "type": manifests[name].get("type", ""),
            "doc": manifests[name].get("doc", ""),
            "capabilities": list(manifests[name].get("capabilities", {})),
        }
        for name in spec.serves
    ]


SERVICE_ROUTES = [
    Operation(
        "/services",
        services,
        "Services that have not ended, with their agents and models",
        parameters=[
            Parameter(
                "health", f"With the failures among the latest turns of the first {HEALTHS_MAX}", "boolean"
            ),
            Parameter(
                "backlog",
                "With the counts of open messages, or null if the broker does not answer",
                "boolean",
            ),
        ],
    ),
    Operation(
        "/runs/{run}/activity",
        service_activity,
        "Turns, failures, latency and cost of a service over time",
        parameters=[Parameter("period", f"One of {', '.join(PERIODS)}; {PERIOD} without it")],
    ),
]
