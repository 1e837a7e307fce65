"""HTTP routes for spending and budgets (`aip/runtime/spending.py`). Admins see the whole project, members only themselves."""

from __future__ import annotations

import asyncio
import time

from starlette.requests import Request
from starlette.responses import Response

from aip.actors.records.stored_ledger import stored_ledger

from ...client.api.caller import NotAllowed
from ...governance.projects import Role
from ...runtime.spending import DAYS, DAYS_MAX
from ..requests import caller_of, int_parameter, json_response, service_of
from ..transport.openapi import Operation, Parameter


async def spending(request: Request) -> Response:
    caller, days = caller_of(request, "status", Role.VIEWER), int_parameter(request, "days", DAYS)
    person, model = request.query_params.get("person"), request.query_params.get("model")
    if caller.role is not Role.ADMIN:
        if person not in (None, caller.person):
            raise NotAllowed("the spending of other people needs the role admin", hint="leave out `person`")
        person = caller.person
    tenant, now = caller.project.tenant, time.time()
    ledger = await asyncio.to_thread(stored_ledger, service_of(request).home)
    report = await asyncio.to_thread(ledger.spending.report, tenant, now, days, person, model)
    budgets = [*ledger.budgets(now, tenant)] if caller.role is Role.ADMIN else []
    return json_response({"person": person, "model": model, **report, "budgets": budgets})


SPENDING_ROUTES = [
    Operation(
        "/spending",
        spending,
        "Spending by day, person and model. Only admins see that of others, and the budgets",
        parameters=[
            Parameter(
                "days", f"So many days (UTC) until today, up to {DAYS_MAX}; {DAYS} without it", "integer"
            ),
            Parameter("person", "Only that of this person, such as user:ada"),
            Parameter("model", "Only that of this model"),
        ],
    )
]
