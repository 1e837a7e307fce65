"""Holds an act for a person if it repeats one under a new key, which no record can answer.

That happens in two ways. A model calls a tool again with equal arguments in one turn. Or LangGraph runs a node again from its
first line, in the new work that answers the node's interrupt.

Such a call has an `Occasion`: a name that it shares with its repeats, and a name of its own. The label `OCCASIONS` carries both
to the agent that acts, however many calls lie between. The first act claims the shared name in that agent's ledger, and any
other then needs an approval. So a call that only reads costs no record, and no idempotency key changes. An act that has
certainly failed gives its claim up.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import msgspec

from ...errors import EffectFailed, Refused
from .. import codec
from ..agent_error import may_have_acted
from ..durable.arguments import digest_of
from ..envelope import Envelope
from ..guard import approval
from ..ports import EffectRequest
from ..state import effect_table
from ..terms import Approval
from ..unknown_outcome import UNKNOWN
from ..waits import WAITS
from .effect_ledger import count, find, sharing
from .rules import capability_of
from .turn import CellTurn

OCCASIONS = "aip:occasions"
QUESTION = "This repeats an act of the same turn or graph node. Is it meant to happen again?"
APPROVERS = ("role:operator",)  # The same default as for a rule that names no approvers.


class Occasion(NamedTuple):
    shared: str
    own: str


def _name(*parts: Any) -> str:
    return hashlib.sha256(msgspec.msgpack.encode(parts)).hexdigest()[:24]


def _of_node(turn: CellTurn, name: str, arguments: Callable[[], bytes]) -> list[Occasion]:
    """Return the occasions of an act in a graph's node. A graph within that node may get new task ids in each run."""
    tasks = turn.keys.graph_tasks()
    shared = [_name(tasks, name), _name(tasks[0], name, arguments())] if tasks else []
    return [Occasion(name, _name(turn.idempotency_key)) for name in shared]


def _carried(envelope: Envelope) -> list[Occasion]:
    text = next((value for name, value in envelope.labels if name == OCCASIONS), "")
    return [Occasion(*word.partition("=")[::2]) for word in text.split()]


def with_occasions(turn: CellTurn, call: Envelope, is_tool: bool = False) -> Envelope:
    """Return a call of `turn` with its occasions. `is_tool` says that it runs a framework's tool."""
    if not call.idempotency_key:
        return call

    def arguments() -> bytes:
        return digest_of(codec.decode(codec.identity(call.payload)))

    occasions = _of_node(turn, call.capability, arguments)
    if is_tool or call.for_model:
        shared = _name(turn.idempotency_key, call.capability, arguments())
        occasions.append(Occasion(shared, _name(call.idempotency_key)))
    text = " ".join(map("=".join, (*_carried(call), *occasions)))
    return approval.with_label(call, OCCASIONS, text) if occasions else call


async def hold(turn: CellTurn, name: str, in_node: Sequence[Occasion] = ()) -> dict[str, int]:
    """Raise `ApprovalNeeded` if the act `name` is a repeat that nobody has approved. Return its claims, for `release`."""
    claims, repeated = {}, []
    for occasion in (*_carried(turn.envelope), *in_node):
        mark = await sharing(turn, "")
        counter = f"aip.occasion:{name}:{occasion.shared}"
        number = await count(turn, counter + mark, 0)
        own = effect_table.claim(EffectRequest(person=occasion.own))
        if effect_table.claimant(await find(turn, f"{counter}#{number}{mark}", own)) == occasion.own:
            claims[counter + mark] = number
        else:
            repeated.append(occasion)
    if repeated:
        _demand(turn, name, repeated[0], repeated[0] in in_node)
    return claims


def _demand(turn: CellTurn, name: str, occasion: Occasion, is_of_node: bool) -> None:
    """One approval covers all acts of the occasion, since an effect cannot wait for another that it contains."""
    call, mark = (
        turn.envelope,
        hashlib.sha256("=".join(occasion).encode()).hexdigest()[: approval.DIGEST_CHARS],
    )
    if not approval.Grants.of(call).approvers(mark):
        spec, terms = capability_of(turn)
        # The arguments of a graph's turn are a conversation's prompt, which an approver must not see.
        given = {} if is_of_node else codec.decode(call.payload)
        approval.demand(
            Approval(*(terms.approval.approvers if terms.approval else APPROVERS), question=QUESTION),
            msgspec.structs.replace(call, capability=name) if is_of_node else call,
            spec.with_defaults(given) if spec and not is_of_node else given,
            None,
            mark=mark,
        )
    if turn.review is not None:
        turn.review.note_used(mark)


async def release(turn: CellTurn, claims: dict[str, int]) -> None:
    for counter, number in claims.items():
        await count(turn, counter, number + 1)


def has_not_acted(error: BaseException) -> bool:
    """Return whether an act has ended for good without any change. One that waits keeps its claims."""
    is_certain = (
        isinstance(error, EffectFailed | Refused) or getattr(error, "details", {}).get(UNKNOWN) is False
    )
    return is_certain and not isinstance(error, WAITS) and not may_have_acted(error)


@asynccontextmanager
async def unless_repeated(
    turn: CellTurn, name: str, key: str, arguments: Callable[[], bytes]
) -> AsyncIterator[None]:
    """Enclose an effect. One whose `key` has a record needs no hold, since that record decides."""
    in_node = _of_node(turn, name, arguments)
    is_new = (
        (in_node or _carried(turn.envelope))
        and not capability_of(turn)[1].may_repeat
        and (await find(turn, f"{name}:{key}{await sharing(turn, key)}")).status == "go"
    )
    claims = await hold(turn, name, in_node) if is_new else {}
    try:
        yield
    except Exception as error:
        if has_not_acted(error):
            await release(turn, claims)
        raise
