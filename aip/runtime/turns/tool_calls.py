"""Counts each call of a tool once against a limit of `tool_calls` (semantics R4⁗).

    the tool                                          is counted by
    a capability, a team's member, a framework's tool its own turn, once its rules and approvals have let it begin
    an agent of another service                       its caller, since the service spends from a budget of its own
    a connector                                       its caller, before the request
    an MCP server or an A2A agent                     its `ctx.spend`, also when code calls it, and without a limit

The caller's lease shows whether such a limit exists, so a call without one costs no request. A counted call has an entry among
its agent's logs of acts, by which a further attempt recognises it. The count covers the first unit of `tool_calls` that the
tool spends itself, be it by its `cost`, by `ctx.spend` or by a connector.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from ...base.ids import is_standing
from ..envelope import Envelope
from ..guard.credential import NO_PERSON
from ..ports import Act, Attempted
from ..spending import TOOL_CALLS
from ..state.act_log import log_key
from ..state.repeat_table import id_of
from .acts import work_of
from .turn import CellTurn


async def is_limited(turn: CellTurn) -> bool:
    """Return whether the turn's budget limits `tool_calls`. Call this before a message, which needs the same lease."""
    services, account = turn.cell.services, turn.envelope.budget
    await services.know_budget(account)
    return services.budgets is not None and services.budgets.limits(account, TOOL_CALLS)


async def is_counted_by_callee(turn: CellTurn, target: str, capability: str, key: str) -> bool:
    """Return whether the agent `target` must count this call of a tool. The call of another service is counted here."""
    if not await is_limited(turn):
        return False
    service = turn.cell.locator.addresses.served(target, target)[0] if is_standing(target) else None
    if service is None or not service.run:
        return True
    await count_call(turn, f"{capability}:{key}")
    return False


def counted(call: Envelope, is_counted: bool) -> Envelope:
    return msgspec.structs.replace(call, is_counted=True) if is_counted else call


async def count_call(turn: CellTurn, call: str = "") -> bool:
    """Count the turn's own call, or else the `call` that it makes. Return False if an earlier attempt has counted it."""
    cell, incarnation = turn.cell, turn.activation.incarnation
    log = Attempted(
        turn.agent, log_key(f"aip.{TOOL_CALLS}", id_of(work_of(turn), call)), turn.envelope.id, 0, NO_PERSON
    )
    if await turn.unless_fenced(cell.checkpoints.read_acts(turn.agent, incarnation, log.key)):
        return False
    if due := beyond_own_call(turn, {TOOL_CALLS: 1}):
        await cell.services.spend(turn.envelope, due)
    await turn.unless_fenced(cell.checkpoints.add_acts(turn.agent, incarnation, log, [Act("result")], False))
    return True


def beyond_own_call(turn: CellTurn, amounts: Mapping[str, int]) -> Mapping[str, int]:
    """Return `amounts` without the one call that the running tool has been counted as, unless that has been deducted before."""
    whole = turn.whole
    if not (whole.counted_tools and amounts.get(TOOL_CALLS)):
        return amounts
    if (tool := turn.keys.scope().of_effects) not in whole.counted_tools:
        return amounts
    whole.counted_tools -= {tool}
    return {unit: due for unit, amount in amounts.items() if (due := amount - (unit == TOOL_CALLS))}
