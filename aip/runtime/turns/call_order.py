"""Keeps a rule's approval from changing the order of the calls that a framework's model has asked for.

The framework starts them in their order and knows of no wait, so `book` would pass a `cancel` that waits for a person. Each call
therefore acts only after the guard has decided on the earlier ones of its run. If one of those waits, it ends in that same wait,
without having acted, but after its own review: an approver gets all requests together.

An approval that the framework itself demands holds no other call back, as it does not without AIP.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from ...errors import ApprovalNeeded, from_record, to_record
from ..guard.approval import in_durable_work
from ..guard.question import decode_answers

if TYPE_CHECKING:
    from .turn import CellTurn

Action = Callable[[], Awaitable[Any]]


async def in_order(
    turn: CellTurn,
    group: int,
    action: Action,
    call: Callable[[Action], Awaitable[bytes]],
    *,
    holds_others: bool,
) -> bytes:
    """Make the `call` of a tool, which runs its `action` if the guard lets it."""
    undecided = turn.keys.undecided
    before = undecided.get(group)
    # It gets the wait of this call or of an earlier one, or None once they have all been decided otherwise.
    verdict = undecided[group] = asyncio.get_running_loop().create_future()

    def decide(wait: ApprovalNeeded | None = None) -> None:
        if not verdict.done():
            verdict.set_result(wait or (before.result() if before else None))

    async def act() -> Any:
        wait = await asyncio.shield(before) if before else None
        decide()
        if wait is not None:
            raise from_record(to_record(wait))
        return await action()

    try:
        return await call(act)
    except ApprovalNeeded as needed:
        is_open = isinstance(in_durable_work(needed, decode_answers(turn.envelope.answers)), ApprovalNeeded)
        if holds_others and is_open:
            decide(needed)
        raise
    finally:
        if before is None or before.done():
            decide()
        else:
            before.add_done_callback(lambda _: decide())
