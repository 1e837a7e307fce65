"""Keeps a framework's tool calls in order when a rule makes one of them wait for approval.

Suppose that a model requests the tools `cancel` and then `book`, and `cancel` needs approval. The framework is unaware of
approvals, so `book` could run first. To prevent that, a tool runs only after the guard has decided the earlier calls of the
same framework run. If an earlier call has to wait, the later call raises the same `ApprovalNeeded`, and its tool does not run.
The guard still checks the later call, so that an approver gets all requests together.

A framework may also require an approval itself. Such an approval delays no other call, just as without AIP.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from ...base.shield import shield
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
    """Make a tool call, keeping its order among the calls of the same `group`.

    `action` runs the tool. `call` checks the call with the guard, and then runs the action that it is given. The tool runs only
    after the guard has also checked the group's earlier calls. If `holds_others` is true and this call waits for approval, the
    group's later calls wait too.
    """
    undecided = turn.keys.undecided
    before = undecided.get(group)
    # The next call of the group awaits this future. Its result is an `ApprovalNeeded` if this call or an earlier one must wait,
    # and otherwise None.
    verdict = undecided[group] = asyncio.get_running_loop().create_future()

    def decide(wait: ApprovalNeeded | None = None) -> None:
        if not verdict.done():
            verdict.set_result(wait or (before.result() if before else None))

    async def act() -> Any:
        wait = await shield(before) if before else None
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
