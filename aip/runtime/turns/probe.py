"""Keeps code without a record from starting again at each attempt of an outage (semantics Q17).

A capability that is not durable, a framework's tool and a step begin anew in each attempt, with all their side effects. An error
with an outside cause that has left such code says so, and names the call that has failed. The next attempts of its message get
that in a label (`messaging/retries.py`), and probe the cause before any of the author's code runs:

    the error was                  the probe
    a spent budget                 reserves the amount that was lacking, and releases it
    that of a model's call         is a request of two words to that model, or to its fallbacks
    that of another call           asks for that agent's description, for which a tool server connects

A probe is a call of the message's agent, which passes the guard and is paid for like any other. If it ends in anything but an
outside cause or a kill order, the code starts.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import msgspec

from ...errors import AIPError, Killed
from ..durable.asked import kind_of
from ..outages import CALLEE, PROBED, RESTARTS, outside_cause
from ..transcripts.transcript import EMBED
from .actions import Actions

if TYPE_CHECKING:
    from .turn import CellTurn

PROMPT = "Say OK."


class _Cause(msgspec.Struct):
    """The details of an error, which may come from an author's code."""

    restarts: str
    callee: tuple[str, str] | None = None
    unit: str = ""
    wanted: int = 0


async def check_cause(turn: CellTurn) -> None:
    """Take the first label off the turn's message, and raise the error of its probe."""
    (_, label), *labels = turn.envelope.labels
    turn.envelope = msgspec.structs.replace(turn.envelope, labels=tuple(labels))
    try:
        cause = msgspec.convert(json.loads(label), _Cause)
    except ValueError:
        return
    if cause.restarts != turn.activation.kind.name:  # Other code may make other calls.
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
