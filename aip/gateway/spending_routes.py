"""The cost of models, over HTTP (`aip/runtime/spending.py`). Admins see their project's, other members their own."""

from __future__ import annotations

import asyncio
import time

from starlette.requests import Request
from starlette.responses import Response

from ..projects import Role
from ..runtime.spending import DAYS, DAYS_MAX
from ..runtime.transcript_reader import TranscriptReader
from .auth import NotAllowed
from .openapi import Operation, Parameter
from .requests import caller_of, int_parameter, json_response, service_of


async def spending(request: Request) -> Response:
    caller, days = caller_of(request, "status", Role.VIEWER), int_parameter(request, "days", DAYS)
    person, model = request.query_params.get("person"), request.query_params.get("model")
    if caller.role is not Role.ADMIN:
        if person not in (None, caller.person):
            raise NotAllowed("the spending of other people needs the role admin", hint="leave out `person`")
        person = caller.person
    reader = TranscriptReader(service_of(request).home.state)
    found = await asyncio.to_thread(
        lambda: reader.spending().report(caller.project.tenant, time.time(), days, person, model)
    )
    return json_response({"person": person, "model": model, **found})


SPENDING_ROUTES = [
    Operation(
        "/spending",
        spending,
        "What models have cost in durable work, by day, person and model. Only admins see that of others",
        parameters=[
            Parameter(
                "days", f"So many days (UTC) until today, up to {DAYS_MAX}; {DAYS} without it", "integer"
            ),
            Parameter("person", "Only that of this person, such as user:ada"),
            Parameter("model", "Only that of this model"),
        ],
    )
]
