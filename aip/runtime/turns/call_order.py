"""Preserves the order of the tool calls that a framework's model requested, when a rule makes one wait for approval.

The framework starts the calls in order and is unaware of approvals, so `book` could overtake a `cancel` that waits for a
person. Each call therefore acts only after the guard has decided the earlier calls of its run. If one of those waits, the later
call ends in the same wait without acting. It is still reviewed first, so that an approver gets all requests together.

An approval that the framework itself requires holds no other call back, just as without AIP.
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
    """Make a tool call: `call` passes it through the guard, and `action` runs the tool.

    `action` runs only after the guard has allowed this call and has checked the earlier calls of the same `group`. With
    `holds_others`, this call's wait for approval also holds back the later calls.
    """
    undecided = turn.keys.undecided
    before = undecided.get(group)
    # Resolves to the `ApprovalNeeded` of this or an earlier call, or to None if none of them has to wait.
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
