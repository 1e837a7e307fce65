"""Checks whether an outage is over before a retry, so that unrecorded code does not rerun on every attempt (semantics Q17).

A non-durable capability, a framework's tool and a step all restart in each attempt, with all their side effects. When an error
with an external cause passes through such code, the failed call is added to the error's details. Later attempts carry that
information in a label (`messaging/retries.py`), and probe the cause before any user code runs:

    the error came from            the probe
    a spent budget                 reserves the amount that was lacking, and releases it
    a call to a model              sends a two-word request to that model, or to its fallbacks
    any other call                 requests that agent's description, which makes a tool server connect

A probe is a call by the agent that handles the message, so it passes the guard and is billed like any other call. User code
then starts, unless the probe fails because of an outage or a kill order.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import msgspec

from ...errors import AIPError, Killed
from ..durable.step_request import kind_of
from ..outages import CALLEE, PROBED, RESTARTS, outside_cause
from ..transcripts.transcript import EMBED
from .actions import Actions

if TYPE_CHECKING:
    from .turn import CellTurn

PROMPT = "Say OK."


class _Cause(msgspec.Struct):
    """The error details that identify the failed call or spent budget to test. User code may set them, so they are validated."""

    restarts: str
    callee: tuple[str, str] | None = None
    unit: str = ""
    wanted: int = 0


async def check_cause(turn: CellTurn) -> None:
    """Send a test request, and raise its error if the outage that failed the last attempt is not over.

    The outage is described by the first entry of `turn.envelope.labels`, which this function removes.
    """
    (_, label), *labels = turn.envelope.labels
    turn.envelope = msgspec.structs.replace(turn.envelope, labels=tuple(labels))
    try:
        cause = msgspec.convert(json.loads(label), _Cause)
    except ValueError:
        return
    # The code has changed, and may no longer make the failed call.
    if cause.restarts != turn.activation.kind.name:
        return
    try:
        await _probe(Actions(turn), cause)
    except AIPError as error:
        turn.check_running()
        if outside_cause(error) or isinstance(error, Killed):
            error.details.update({PROBED: True, RESTARTS: cause.restarts, CALLEE: cause.callee})
            raise


async def _probe(actions: Actions, cause: _Cause) -> None:
    if cause.wanted > 0:
        await actions.hold(amounts := {cause.unit: cause.wanted})
        await actions.unhold(amounts, {})
    elif cause.callee is not None:
        target, capability = cause.callee
        request: tuple[str, dict[str, Any]] = "aip.describe", {}
        if kind_of(target, capability) == "model":
            chat = "chat", {"messages": [{"role": "user", "content": PROMPT}]}
            request = (EMBED, {"texts": [PROMPT]}) if capability == EMBED else chat
        await actions.call(target, *request, None, "")
