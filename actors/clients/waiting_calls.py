"""Turns a client's call into a durable message when the call must wait for a person or a time.

The broker stores that message and resumes it later.

A client may repeat the call with the same idempotency key. The repeated call goes to the agent as usual. If it has to wait at
the same point, the broker finds the existing message. The call then gets that message's outcome.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from aip.base.ids import base_type
from aip.errors import (
    AIPError,
    ApprovalNeeded,
    Cancelled,
    DeadlineExceeded,
    EffectInDoubt,
    ErrorRecord,
    NotFound,
    WorkRestored,
    from_record,
    to_record,
)
from aip.runtime import codec
from aip.runtime.envelope import Envelope
from aip.runtime.guard.authority import Authority
from aip.runtime.waits import DoubtWait, wait_in

from .broker import BrokerClient

if TYPE_CHECKING:
    from aip.results.messages import MessageView

UNDER_WAY = ("accepted", "working")
AGAIN = "the work then continues by itself, and `aip messages show {id}` has its outcome"
HINTS = {
    "held": "decide it with `aip approve {id}/{digest}`: " + AGAIN,
    "scheduled": "wait until then: " + AGAIN,
}


def message_key(sender: str, work: str, recipient: str, capability: str, payload: bytes) -> str:
    """Return the key of the message that continues a call with the idempotency key `work`.

    It includes the call's content, since several calls may share an idempotency key. It omits the recipient's version, so that it
    still matches after an upgrade.
    """
    about = work, (base_type(recipient), recipient.partition("/")[2]), capability, codec.identity(payload)
    return f"{sender}/call {hashlib.sha256(msgspec.msgpack.encode(about)).hexdigest()}"


async def outcome(broker: BrokerClient, sender: str, call: Envelope, waits: AIPError) -> Any:
    """Have the broker continue a waiting call as a durable message. Return that message's answer, or raise its error.

    `waits` is the error that interrupted the call, such as `ApprovalNeeded`.
    """
    work = call.idempotency_key or call.id
    waits.details["idempotency_key"] = work
    if isinstance(waits, ApprovalNeeded | EffectInDoubt) and wait_in(waits) is None:
        raise waits  # The error names nothing to wait for: the agent's own code raised it.
    key = message_key(sender, work, call.recipient, call.capability, call.payload)
    handed = Authority.of(call).message(sender, call.recipient, call.payload, call.capability, key, work=work)
    try:
        message = await broker.take_over(handed, to_record(waits), call.answers)
    except AIPError as refusal:
        # Raise the original `EffectInDoubt`. A caller that saw only the broker's refusal might repeat the effect.
        if isinstance(waits, EffectInDoubt):
            raise waits from refusal
        if not isinstance(refusal, NotFound):
            raise
        waits.hint = "only the work of a deployed agent can wait: this one lives in a program's own process"
        raise waits from None
    while message["state"] in UNDER_WAY and time.time() < call.deadline:
        left_s = call.deadline - time.time()
        message = await broker.settled(message["message"], call.tenant, wait_s=left_s)
    if message["state"] == "done":
        return codec.decode_exact(await broker.answer_of(message["message"], call.tenant))
    error = _error_of(message)
    error.details |= {"message_id": message["message"], "idempotency_key": work}
    raise error from None


def _error_of(message: MessageView) -> AIPError:
    id, state = message["message"], message["state"]
    if state in UNDER_WAY:
        hint = f"it continues: see `aip messages show {id}`"
        return DeadlineExceeded(f"the work of this call has not ended in time, as message {id}", hint=hint)
    if state == "cancelled" or message["error"] is None:
        return Cancelled(f"the message {id} of this call is {state}", hint="call with a new idempotency key")
    error = from_record(ErrorRecord(**message["error"]))
    if state == "held" and isinstance(wait_in(error), DoubtWait):
        error.hint += f"; {AGAIN.format(id=id)}"
    elif state in HINTS and not isinstance(error, WorkRestored):
        error.hint = HINTS[state].format(
            id=id, digest=message["approval"] and message["approval"]["approval"]
        )
    return error


def rest(answer: Any, parts: int, chars: int) -> Iterator[Any]:
    """Yield the rest of a message's answer, after the `parts` parts or `chars` characters that a stream already delivered."""
    if isinstance(answer, list):
        yield from answer[parts:]
    elif not isinstance(answer, str):
        yield answer
    elif answer[chars:]:
        yield answer[chars:]
