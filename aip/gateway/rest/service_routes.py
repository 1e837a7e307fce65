"""HTTP routes for a project's services and their agents. A service is a run without tasks, which keeps agents available."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

from starlette.requests import Request
from starlette.responses import Response

from aip.actors.records.run_spec import RunSpec, read_spec

from ...base.ids import served_key
from ...client.api.agents import concerns
from ...client.kill_switch import kill_switch
from ...client.monitoring import Monitor
from ...errors import NotFound
from ...governance.kill.orders import PLAN, PLATFORM, capability_targets, names_of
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


async def orders(request: Request) -> Response:
    service, caller = service_of(request), caller_of(request, "runs", Role.VIEWER)
    standing = await asyncio.to_thread(lambda: kill_switch(service.home, caller.person).orders())
    runs, project = await service.unfinished_runs(caller) if standing else [], caller.project.name
    specs = await asyncio.to_thread(lambda: [spec for _, spec in _specs(service.home, runs)])
    rows: list[Json] = [
        {**order, "services": [found for spec in specs if (found := covered(spec, project, order["target"]))]}
        for order in standing
    ]
    sees_all = not caller.project.tenant and caller.role is Role.ADMIN
    return json_response(
        [row for row in rows if sees_all or row["services"] or concerns(row["target"], project)]
    )


def covered(spec: RunSpec, project: str, target: str) -> Json | None:
    """Return the part of a service that a kill order on `target` names, or None (`aip/governance/kill/orders.py`).

    The order covers all of the `agents`, and one key or capability of those that are `in_part`.
    """
    agents, in_part, manifests = list[str](), list[str](), spec.manifests()
    of_service = {PLATFORM, f"tenant:{project}", f"run/{spec.run}", PLAN + spec.plan}
    for name, kind in spec.types.items():
        public, address = f"{spec.plan}.{name}", f"{kind}/{served_key(spec.run, name, 'any')}"
        pools = (f"pool:{use.spec.pool}" for use in spec.pools if kind in use.spec.types)
        names = {public, *pools, *(known for known in names_of(address) if "/" not in known)}
        of_capabilities = (
            known
            for capability in manifests[name].get("capabilities", ())
            for called in (kind, public)
            for known in capability_targets(called, capability, name)
        )
        if target in of_service or target in names:
            agents.append(public)
        elif target.partition("/")[0] in names or target in of_capabilities:
            in_part.append(public)
    is_whole = all(f"{spec.plan}.{name}" in agents for name in spec.serves)
    found = {"run": spec.run, "plan": spec.plan, "agents": agents, "in_part": in_part, "is_whole": is_whole}
    return found if agents or in_part else None


def _services(home: Home, runs: list[RunRow]) -> Iterator[Json]:
    for row, spec in _specs(home, runs):
        yield {**row, "agents": _agents(spec), "models": spec.models(), "release": _release(spec)}


def _specs(home: Home, runs: list[RunRow]) -> Iterator[tuple[RunRow, RunSpec]]:
    for row in sorted(runs, key=lambda row: row["plan"]):
        if row["tasks"] or row["state"] in (*ENDED, "unreadable"):
            continue
        try:
            spec = read_spec(home, row["run"])
        except NotFound:  # The run was removed meanwhile.
            continue
        if spec.serves:
            yield row, spec


def _release(spec: RunSpec) -> Json:
    return {
        "id": spec.release or spec.bundle,
        "since_s": spec.changed_s[1] if spec.changed_s else spec.submitted_at,
        "by": spec.updated_by or spec.submitted_by,
    }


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
        "/project/orders",
        orders,
        "The kill orders in force for the project, each with the services and agents that it names",
    ),
    Operation(
        "/services",
        services,
        "Services that have not ended, with their agents, models and release",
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
