"""Describes a turn's business key to the shard, which holds it if it may be an earlier key in another form (`key_names.py`)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from ...base.ids import ONCE, TOOLS_ONCE_PER, capability_name, plain_type
from ...errors import AIPError, EffectInDoubt
from ..ports import Claim, KeyName, KeyUse
from ..state.key_names import effect_of
from ..terms import OF_FUNCTIONS
from ..waits import how_to_resolve
from .claimed_acts import change
from .planned_tools import TOOL_SERVER
from .turn import CellTurn


def name_of_effect(turn: CellTurn, effect: str, key: str) -> str:
    """Return the name of the business key `key`, which comes from `ctx.once`."""
    return key.removeprefix(ONCE).partition("/")[0] or f"{plain_type(turn.agent)}.{effect}"


async def use_of(
    turn: CellTurn, name: str, by: tuple[str, ...] = (), effect: str = "", **more: Any
) -> KeyUse:
    """Describe a request under the key `name`, which is empty if the turn's capability or its `effect` has no key."""
    kind, keys, plan, types = turn.activation.kind, turn.whole.keys, "", list[str]()
    if run := turn.activation.works_for:
        with suppress(AIPError):  # Without its plan, a key is compared with those of its class.
            plan = await turn.cell.services.plan_name(run)
            types = await turn.cell.services.plan_types(run)
    server = str(kind.config["name"]) if kind.entry == TOOL_SERVER else ""
    where = plain_type(turn.agent), server, plan, turn.envelope.capability

    def key_name(name: str, by: tuple[str, ...], effect: str) -> KeyName:
        return KeyName(name, *where, by, "" if name.rpartition(".")[2] == effect else effect)

    return KeyUse(
        (kind.release or kind.name) + " unpatched" * keys.is_unpatched,
        key_name(name, by, effect),
        tuple(
            key_name(other, (), its_effect) for other, its_effect in keys.once_names.items() if other != name
        ),
        tuple(_declared(turn, server)),
        tuple(map(plain_type, types)),
        **more,
    )


def _declared(turn: CellTurn, server: str) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the name and the arguments of the keys that the running code declares. Only those of stored keys are needed."""
    instance, stored = turn.activation.instance, turn.activation.keys
    assert instance is not None
    specs, kind = type(instance).capabilities, plain_type(turn.agent)
    for capability in {*specs, *(key.capability for key in stored if key.server == server)}:
        terms = specs[capability].terms if capability in specs else instance.terms_of(capability)
        if terms.once_per:
            yield terms.once_as or f"{kind}.{capability}", tuple(terms.once_per)
    for tool, by in getattr(instance, TOOLS_ONCE_PER, {}).items():
        yield OF_FUNCTIONS + capability_name(tool), tuple(by)
    others = (turn.planned_tools or {}).keys() - {server}  # The plan's further tool servers.
    yield from ((key.name, key.by) for key in stored if key.server in others)


async def check_keyless(turn: CellTurn) -> None:
    """Raise `EffectInDoubt` if the turn's capability or tool has had a business key, which it now lacks."""
    activation, capability = turn.activation, turn.envelope.capability
    if turn.cell.player_of is None and any(
        key.by and key.capability == capability for key in activation.keys
    ):
        raise_if_held(await change(turn, await use_of(turn, "")))
        activation.keys = tuple(key for key in activation.keys if not key.by or key.capability != capability)


async def check_keyless_effect(turn: CellTurn, effect: str) -> None:
    """Raise `EffectInDoubt` if a `ctx.effect` has had a key from `ctx.once` in this capability, or in one that is gone."""
    activation, whole = turn.activation, turn.whole
    if whole.business_key or whole.keys.is_unpatched or turn.cell.player_of is not None:
        return
    assert activation.instance is not None
    others = type(activation.instance).capabilities.keys() - {turn.envelope.capability}
    if lost := tuple(
        key for key in activation.keys if effect_of(key) == effect and key.capability not in others
    ):
        raise_if_held(await change(turn, await use_of(turn, "", effect=effect, lost=lost)))


def raise_if_held(claim: Claim) -> None:
    if claim.held:
        id, why = claim.held
        raise EffectInDoubt(f"the work is held, and has not acted: {why}", hint=how_to_resolve(id), doubt=id)
