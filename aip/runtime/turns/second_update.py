"""Keeps two pieces of work from each following one effect with a `ctx.update`, as when rent is charged once and booked twice.

An effect happens once for its key, but an update once for its work. The two differ if the key is not derived from the work's
own. A turn remembers such effects and calls. Its next update leaves a mark for each in the effect ledger, and the first work to
do so keeps the mark. Any other work is refused before its update.

The mark of an effect is shared like that effect. The mark of a call belongs to the project, since any agent may make the call.
Only a callee knows whether its capability is an effect, so it is asked before a refusal. A callee with `once_per` needs no
mark, since it reports that other work has made its result.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, TypeVar

from ...base.ids import ONCE, plain_type, unversioned
from ...errors import UsageError
from .. import codec
from ..envelope import Kind
from ..ports import EffectRequest
from ..state import effect_table
from ..state.shared_keys import OF_PROJECT, SHARED, shared_address
from .acts import id_of, ids_as_twin, work_of
from .effect_ledger import find, sharing
from .turn import CellTurn

T = TypeVar("T")

REMEMBERED_MAX = 16  # An update checks this many of the latest effects and calls, since each costs a request.
DESCRIBE_S_MAX = 2.0  # The longest time for which a busy callee may delay an update.


def only_reads(request: Any) -> bool:
    """Return whether a request to a connector changes nothing."""
    return isinstance(request, dict) and "url" in request and request.get("method", "GET") in ("GET", "HEAD")


def noted(turn: CellTurn, act: Awaitable[T], name: str, key: str | None, callee: str = "") -> Awaitable[T]:
    """Return the effect or call `act`. If other work can have its key, the turn remembers it once it has succeeded."""
    if not key or f"{key}:".startswith(f"{turn.idempotency_key}:"):
        return act

    async def remembered() -> T:
        result = await act
        turn.keys.shared_acts = (*turn.keys.shared_acts, (name, key, callee))[-REMEMBERED_MAX:]
        return result

    return remembered()


async def before_update(turn: CellTurn, update: str) -> None:
    """Mark the effects and calls that a new update follows, and refuse it if other work holds such a mark."""
    # Work with a business key of its own happens once as a whole.
    for name, key, callee in () if turn.whole.business_key else dict.fromkeys(turn.keys.shared_acts):
        if await _is_second(turn.whole, name, key, callee):
            # The error omits the keys of the effect and of the agent, since each may hold personal data.
            error = UsageError(
                f"the update {update!r} follows the effect {name!r}, which other work has made under the same key, "
                "so the effect has happened once and may be counted twice",
                hint=f"declare the whole capability {turn.envelope.capability!r} with durable=True and once_per=, "
                "or make an update that counts each request first",
            )
            raise turn.keys.broken(error)
    turn.keys.shared_acts = ()


async def _is_second(turn: CellTurn, name: str, key: str, callee: str) -> bool:
    return not key or (await _is_followed(turn, name, key, callee) and await _is_effect(turn, name, callee))


async def _is_followed(turn: CellTurn, name: str, key: str, callee: str) -> bool:
    """Claim the mark of an effect or call for the turn's work, and return whether other work holds it."""
    shared, work = await sharing(turn, key), work_of(turn)
    if key.startswith(ONCE):
        callee, shared = plain_type(turn.agent), SHARED + OF_PROJECT
    elif callee:
        callee, shared = unversioned(shared_address(callee, shared or SHARED)), SHARED + OF_PROJECT
    claim = effect_table.claim(EffectRequest(person=work))
    holder = effect_table.claimant(
        await find(turn, f"aip.followed:{id_of(name, key, callee)}{shared}", claim)
    )
    return holder not in (None, work, *ids_as_twin(turn, turn.sent))  # An erasure leaves no claimant.


async def _is_effect(turn: CellTurn, name: str, callee: str) -> bool:
    if callee == turn.agent and (agent := turn.activation.instance):
        return (spec.terms if (spec := agent.capabilities.get(name)) else agent.terms_of(name)).effect
    if not callee:
        return True
    asking = turn.new_envelope(Kind.CALL, callee, "aip.describe", {}, DESCRIBE_S_MAX, "")
    described = codec.decode(await turn.cell.follow(asking) or codec.NIL)
    spec = described.get("capabilities", {}).get(name, {})
    return bool(spec.get("effect") or spec.get("writes"))
