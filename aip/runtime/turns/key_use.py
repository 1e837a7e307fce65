"""Describes a turn's lasting key to the shard, which holds it if it may be an earlier key in another form (`key_names.py`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from ...base.ids import (
    ACROSS_RUNS,
    ANY,
    CALLER,
    CLIENT_CALL,
    ONCE,
    TOOLS_ONCE_PER,
    call_root,
    capability_name,
    is_standing,
    key_as_written,
    name_in_plan,
    plain_type,
    served_parts,
)
from ...errors import AIPError, EffectInDoubt, NotFound, PlatformUnavailable
from .. import codec
from ..guard.conversations import conversation_owner
from ..new_message import SCHEDULED_AT
from ..ports import Claim, KeyName, KeyUse, PlanKeys
from ..state.key_names import OF_AGENT, OF_PLAN, effect_of
from ..state.repeat_table import KEYLESS, id_of, is_shared
from ..terms import OF_FUNCTIONS
from ..waits import how_to_resolve
from .claimed_acts import change
from .planned_tools import TOOL_SERVER
from .turn import CellTurn


def agent_key(turn: CellTurn) -> str:
    """Return the agent's key, which is compared like an argument. All conversations of one person count as one agent."""
    key = conversation_owner(turn.agent) or key_as_written(turn.agent)
    return "" if key == ANY else key


def root_of(turn: CellTurn) -> str:
    """Return the id of the message, the task's item or the client's call that has led to the turn."""
    labels = turn.labels
    attempt = labels.get("attempt") or labels.get(CALLER, "").partition(" ")[2]
    of_call = labels.get(CLIENT_CALL, "").partition(" ")[2] or call_root(turn.idempotency_key)
    return attempt.rpartition(".")[0] or labels.get("message") or of_call


def reach(turn: CellTurn, effect: str, key: str) -> tuple[str, str]:
    """Note that the attempt has come to an effect. Return the name and the scope of its key, which are empty unless it lasts."""
    name, scope = f"{plain_type(turn.agent)}.{effect}", ""
    if key.startswith(ONCE):
        name = key.removeprefix(ONCE).partition("/")[0] or name
    elif key.startswith(ACROSS_RUNS):
        scope = OF_PLAN
    elif is_shared(turn.idempotency_key, key) and KEYLESS not in key and _outlasts_runs(turn.agent):
        scope = OF_AGENT
    else:
        return "", ""
    turn.whole.keys.lasting[name, scope] = effect
    return name, scope


def _outlasts_runs(agent: str) -> bool:
    return is_standing(agent) or bool(served_parts(agent)[0])


async def use_of(
    turn: CellTurn,
    name: str,
    by: tuple[str, ...] = (),
    effect: str = "",
    arguments: bytes | None = None,
    scope: str = "",
    **more: Any,
) -> KeyUse:
    """Describe a request under the key `name`, which is empty if the turn's capability or its `effect` has no key.

    `arguments` is the digest of the effect's arguments, or None if the act is the whole call.
    """
    kind, keys, (plan, planned) = turn.activation.kind, turn.whole.keys, await _plan_of(turn)
    server = str(kind.config["name"]) if kind.entry == TOOL_SERVER else ""
    where = plain_type(turn.agent), server, plan, turn.envelope.capability
    # An older key's record belongs to the plan's agent, and so its name has that agent.
    agent = name_in_plan(turn.agent) or "key"
    owners = {"": "", OF_AGENT: f"@{agent}", OF_PLAN: f"@{plan}/{agent}"}

    def key_name(name: str, by: tuple[str, ...], effect: str, scope: str) -> KeyName:
        name += owners[scope]
        return KeyName(name, *where, by, "" if name.rpartition(".")[2] == effect else effect, scope)

    beside = [
        key_name(other[0], (), its, other[1]) for other, its in keys.lasting.items() if other != (name, scope)
    ]
    # A run keeps its plan under an application's new code, so the class itself says what it declares.
    declared = [(key.name, key.by) for key in planned.declared if (key.kind, key.server) != where[:2]]
    if by and turn.idempotency_key.startswith(ACROSS_RUNS):  # The older key is kept beside `once_per`.
        declared += [
            (key.name, ())
            for key in turn.activation.keys
            if key.name.endswith(owners[OF_PLAN]) and key.capability == turn.envelope.capability
        ]
    call = id_of(agent_key(turn), codec.identity(turn.envelope.payload), turn.labels.get(SCHEDULED_AT, ""))
    branch = " unpatched" * keys.is_unpatched
    return KeyUse(
        (kind.release or kind.name) + branch,
        key_name(name, by, effect, scope),
        tuple(beside),
        (*declared, *_declared(turn, server)),
        planned.release and planned.release + branch,
        call=call,
        request="" if by else call if arguments is None else id_of(call, arguments),
        root=root_of(turn),
        is_step=turn.whole.recorder is not None,
        **more,
    )


async def _plan_of(turn: CellTurn) -> tuple[str, PlanKeys]:
    """Return the name and the keys of the plan that the agent works for. Raises `PlatformUnavailable` if it cannot be read.

    An agent outside of runs has no plan, and a removed run has none any more. Its key is then compared with those of its class.
    """
    run, services = turn.activation.works_for, turn.cell.services
    try:
        return (await services.plan_name(run), await services.plan_keys(run)) if run else ("", PlanKeys())
    except NotFound:
        return "", PlanKeys()
    except AIPError as error:
        raise PlatformUnavailable(
            f"cannot read the plan of run {run} to check a key, so nothing has acted under that key: {error.message}",
            hint=error.hint or "try again, or see `aip doctor`",
        ) from error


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


async def check_keyless(turn: CellTurn) -> None:
    """Raise `EffectInDoubt` if the turn's capability or tool has had a business key, which it now lacks."""
    activation, capability = turn.activation, turn.envelope.capability
    if turn.cell.player_of is None and any(
        key.by and key.capability == capability for key in activation.keys
    ):
        raise_if_held(await change(turn, await use_of(turn, "")))
        activation.keys = tuple(key for key in activation.keys if not key.by or key.capability != capability)


async def check_unclaimed(
    turn: CellTurn,
    effect: str,
    key: str,
    arguments: Callable[[], bytes] | None,
    has_record: Callable[[], Awaitable[bool]],
) -> None:
    """Raise `EffectInDoubt` if an effect without a business key may repeat one that has had another key."""
    activation, whole = turn.activation, turn.whole
    name, scope = reach(turn, effect, key)
    stored, is_covered = list[KeyName](), whole.business_key or whole.keys.is_unpatched
    if activation.keys and not is_covered:
        assert activation.instance is not None
        others = type(activation.instance).capabilities.keys() - {turn.envelope.capability}
        # These keys have been used in this capability, or in one that is gone, and the attempt has not come to them.
        stored = [
            other
            for other in activation.keys
            if not (other.capability in others or other.server)
            and (f"{other.kind}.{other.effect}" if other.scope else other.name, other.scope)
            not in whole.keys.lasting
        ]
    if not (name or stored) or turn.cell.player_of is not None:
        return
    if name and await has_record():
        return
    digest = arguments() if arguments else None
    if stored:
        lost = tuple(other for other in stored if arguments and effect_of(other) == effect)
        was_whole_call = any(other.by or other.effect == other.capability for other in stored)
        of_effect = None if was_whole_call else digest
        raise_if_held(await change(turn, await use_of(turn, "", (), effect, of_effect, lost=lost)))
    if name:
        raise_if_held(await change(turn, await use_of(turn, name, (), effect, digest, scope, value=key)))


def raise_if_held(claim: Claim) -> None:
    if claim.held:
        id, why = claim.held
        raise EffectInDoubt(f"the work is held, and has not acted: {why}", hint=how_to_resolve(id), doubt=id)
