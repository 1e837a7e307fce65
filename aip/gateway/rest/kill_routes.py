"""The kill switch over HTTP (`/v1/kill`).

Only admins of the default project may use it, since a kill order can target any project.

When the gateway responds, the new kill order is on disk and in force. The audit log records the order under the caller's name,
as it does for a local command.

To lift an order, operators sign a reset document. Their signing keys stay with them: the gateway returns the unsigned document,
and accepts it back with the signatures.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Literal

from pydantic import Field
from starlette.requests import Request
from starlette.responses import Response

from aip.actors.kill.service import KillService

from ...client.kill_switch import kill_switch
from ...governance.kill.reset import (
    DOCUMENT_BYTES_MAX as RESET_BYTES_MAX,
    LIFE_DEFAULT_S,
    LIFE_MAX_S,
    decode_reset,
)
from ...governance.projects import DEFAULT, Role
from ..access.auth import NotAllowed
from ..requests import RequestBody, caller_of, json_response, read_body, service_of
from ..transport.body import read_bytes
from ..transport.openapi import ANY_OBJECT, Operation

# Lifting a kill order needs operators' signatures. If one signature is enough, the gateway itself signs under this operator
# name. The caller's name is recorded too.
OPERATOR = "gateway"

KILL_BYTES_MAX = 16 * 2**10

Target = Annotated[str, Field(max_length=300)]

Reason = Annotated[str, Field(max_length=2_000)]


class KillBody(RequestBody):
    target: Target
    reason: Reason = ""
    level: Literal["throttle", "pause", "quarantine", "drain", "terminate", "revoke", "lockdown"] = (
        "terminate"
    )
    rate: float = 0.0


class LiftBody(RequestBody):
    target: Target
    reason: Reason = "lifted"


class ResetBody(RequestBody):
    target: Target
    reason: Reason = ""
    life_s: Annotated[int, Field(ge=1, le=LIFE_MAX_S)] = LIFE_DEFAULT_S
    level: Literal["throttle", "pause", "quarantine", "drain", "terminate", "revoke"] | None = None
    rate: Annotated[int, Field(ge=0)] = 0


def kill_switch_for(request: Request, role: Role = Role.ADMIN) -> KillService:
    """Return a `KillService` that acts in the caller's name. Raises `Denied`."""
    caller = caller_of(request, "kill", role)
    if caller.project.name != DEFAULT:
        raise NotAllowed(
            f"only members of the project '{DEFAULT}' may see or give kill orders",
            hint="to end a run of yours: aip cancel RUN",
        )
    return kill_switch(service_of(request).home, caller.person)


async def standing_orders(request: Request) -> Response:
    """List the kill orders in force. The role `viewer` is enough, so other platforms can poll them without an admin key."""
    return json_response({"orders": await asyncio.to_thread(kill_switch_for(request, Role.VIEWER).orders)})


async def kill_status(request: Request) -> Response:
    return json_response(await asyncio.to_thread(kill_switch_for(request).kill_status))


async def kill(request: Request) -> Response:
    switch, body = kill_switch_for(request), await read_body(request, KillBody, KILL_BYTES_MAX)
    # Avoid the thread pool of `Service`, where an order could queue behind run listings.
    return json_response(
        await asyncio.to_thread(switch.kill, body.target, body.reason, body.level, body.rate), 201
    )


async def lift(request: Request) -> Response:
    switch, body = kill_switch_for(request), await read_body(request, LiftBody, KILL_BYTES_MAX)
    return json_response(await asyncio.to_thread(switch.lift, body.target, body.reason, OPERATOR))


async def reset(request: Request) -> Response:
    switch, body = kill_switch_for(request), await read_body(request, ResetBody, KILL_BYTES_MAX)
    return json_response(await asyncio.to_thread(switch.reset_of, **body.model_dump()))


async def submit_reset(request: Request) -> Response:
    switch, data = kill_switch_for(request), await read_bytes(request, RESET_BYTES_MAX)
    return json_response(await asyncio.to_thread(switch.submit_reset, decode_reset(data)))


KILL_ROUTES = [
    Operation("/kill", kill_status, "Kill orders in force"),
    Operation("/kill/orders", standing_orders, "Kill orders in force, for the platform's sites"),
    Operation("/kill", kill, "Raise a kill order", body=KillBody, status=201),
    Operation("/kill/lift", lift, "Lift an order that takes one signature", body=LiftBody),
    Operation("/kill/reset", reset, "Make a reset to sign", body=ResetBody),
    Operation("/kill/reset/submit", submit_reset, "Submit a signed reset", body=ANY_OBJECT),
]
