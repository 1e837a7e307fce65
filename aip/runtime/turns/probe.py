"""Checks before a retry whether an outage is over, so that user code does not rerun in vain (semantics Q17).

Some code restarts from its beginning in each attempt, and repeats its side effects. This applies to a non-durable capability, a
framework's tool and a step's function. When such code fails for an external cause, AIP adds the failed call to the error's
details. The retry's message carries these details in a label (`messaging/retries.py`). Before any user code runs, the retry
tests the cause with a *probe*:

    the error came from            the probe
    a spent budget                 reserves the amount that the budget refused, and releases it
    a call to a model              sends a two-word request to that model, or to its fallbacks
    any other call                 asks the called agent for its description; a tool server has to connect to answer

The retried agent sends the probe as its own call, so the probe passes the guard and is billed. If the probe fails because of an
outage or a kill order, the attempt ends. Otherwise the user code starts.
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
