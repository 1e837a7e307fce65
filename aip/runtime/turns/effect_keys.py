"""Decides under which idempotency key a turn works, and which instances of its agent share the keys of its effects (E2, E13)."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING
from urllib.parse import unquote

import msgspec

from ...base.ids import ACROSS_RUNS, ONCE
from ..durable.keyless import KEYLESS, PLACED, is_derived
from ..envelope import Envelope
from ..new_message import GIVEN_KEY
from ..ports import EffectRequest
from ..state import effect_table
from ..state.shared_keys import SHARED
from . import once
from .acts import acting, id_of
from .declared_kind import note_kind
from .effect_ledger import count, find, sharing
from .repeated_acts import unless_repeated
from .rules import capability_of
from .turn import CellTurn

if TYPE_CHECKING:
    from ...agent import Capability


async def under_given_key(turn: CellTurn, spec: Capability | None) -> Envelope:
    """Return the turn's durable message under the idempotency key that its sender has chosen, which a call may have had too.

    A message is otherwise handled under its id. That still holds if another person's message has had the key at this agent,
    since the broker promises each person keys of their own.
    """
    envelope, labels = turn.envelope, turn.labels
    key, sender = labels[GIVEN_KEY], labels.get("sender", "")
    envelope = msgspec.structs.replace(
        envelope, labels=tuple(label for label in envelope.labels if label[0] != GIVEN_KEY)
    )
    # A capability that cannot act needs no such key, unless an earlier declaration of it has acted (`declared_kind.py`).
    has_acted = any(name.startswith(f"{envelope.capability} ") for name in turn.activation.logging)
    if spec is not None and spec.context_parameter is None and not (spec.terms.effect or has_acted):
        return envelope
    if sender.startswith("client/") and not await _is_first_sender(turn, key, sender):
        return envelope
    return msgspec.structs.replace(envelope, idempotency_key=key)


async def _is_first_sender(turn: CellTurn, key: str, sender: str) -> bool:
    own = hashlib.sha256(sender.encode()).hexdigest()[:14]
    standing = await find(
        turn, f"aip.sender:{key}", effect_table.claim(EffectRequest(person=own)), syncs=True
    )
    return effect_table.claimant(standing) in (own, None)  # An erasure leaves no claimant.


@asynccontextmanager
async def keyed_effect(
    turn: CellTurn,
    name: str,
    key: str | None,
    arguments: Callable[[], bytes] = bytes,
    only_reads: bool = False,
) -> AsyncIterator[str | None]:
    """Enclose an effect, and yield its key in the ledger. Raises `StepsDiverged` if the turn may not perform it.

    A key from `ctx.once` is claimed first. `arguments` then gives the digest of the effect's arguments.
    """
    request = once.of_effect(turn, name, key, arguments()) if key and key.startswith(ONCE) else None
    if request is None:
        once.check_key(key or "")
    if request is None or (key := await _key_instead(turn, name, request)):
        # A business key answers a repeat by itself.
        may_repeat = only_reads or request is not None or bool(turn.whole.business_key)
        async with (
            _keyed_effect(turn, name, key) as own_key,
            nullcontext()
            if may_repeat
            else unless_repeated(turn, name, own_key or turn.idempotency_key, arguments),
        ):
            yield own_key
        return
    turn.check_in_order()
    async with once.claimed(turn, request) as taken:
        if taken.refusal is not None:
            raise taken.refusal
        async with _keyed_effect(turn, name, taken.key) as own_key:
            yield own_key


async def _key_instead(turn: CellTurn, name: str, request: once.Request) -> str:
    """Return the idempotency key under which an effect with `ctx.once` runs without a claim, or "" if it needs one.

    The capability's own `once_per` may cover it. Or earlier code has begun it, under a key that was made of the same value.
    """
    if turn.whole.business_key.startswith((f"{request.key} ", f"{request.key}#")):
        return f"{turn.idempotency_key}:{request.key}"
    value = request.value
    for older in (ACROSS_RUNS + value, unquote(value), f"{turn.idempotency_key}:key:{value}"):
        if (
            SHARED not in older
            and (await find(turn, f"{name}:{older}{await sharing(turn, older)}")).status != "go"
        ):
            return older
    return ""


@asynccontextmanager
async def _keyed_effect(turn: CellTurn, name: str, key: str | None) -> AsyncIterator[str | None]:
    is_keyless = bool(key) and is_derived(turn.idempotency_key, (key or "").rpartition("#")[0] or key or "")
    await turn.stand_for_twin(turn.agent)
    key = await _ledger_key(turn, name, key)
    turn.check_may_act(name, key or turn.idempotency_key)
    async with acting(turn, id_of(name, key) if key else "", f"effect {name}", is_logged=is_keyless):
        await note_kind(turn)
        yield key


async def _ledger_key(turn: CellTurn, name: str, key: str | None) -> str | None:
    """Return the key under which the effect ledger records an effect.

    The result is `key`, with one exception: non-durable work passed no key, so AIP derived `key` from the arguments.

    Such an effect is recorded under its sequence number instead. A retry with other arguments then finds the same record, and
    stops. The ledger also remembers which number belongs to which arguments. So a retry finds the right record even if the
    effects run in another order.
    """
    if not key or KEYLESS not in key or (placed := PLACED.fullmatch(key)) is None:
        return key
    # Effects with the same name are numbered from 1. The running capability may itself be an effect with this name. It then
    # takes number 1, and the effects inside it start at 2.
    is_namesake = name == turn.envelope.capability and capability_of(turn)[1].effect
    counter = f"{name}:{key.rpartition('#')[0]}"
    number = await count(turn, counter, 0) or await count(turn, counter, int(placed[2]) + is_namesake)
    return placed[1] if number == 1 else f"{placed[1]}#{number}"
