"""A turn's small requests to its agent's effect ledger, and the facts by which the ledger knows the turn's call."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec

from ...base.ids import ACROSS_RUNS, is_standing, key_as_written, name_in_plan, name_of_key, plain_type
from ...errors import AlreadyDone
from .. import codec, marks
from ..durable.arguments import digest_of
from ..durable.key_spellings import rival_keys
from ..guard.conversations import conversation_key, conversation_owner
from ..guard.credential import NO_PERSON, owner_digest, person_of
from ..ports import EffectGrant, EffectRequest
from ..state import effect_table
from ..state.business_keys import BY_RIVAL
from ..state.repeat_table import KEYLESS, id_of, is_shared
from ..state.shared_keys import BUSINESS, OF_PEOPLE, SHARED, is_further_replica
from ..transcripts.transcript import party
from .turn import CellTurn

RIVALS = "aip:rivals"  # The label with the rivals of the digests in a key, in JSON.


async def count(turn: CellTurn, key: str, at_least: int, *, syncs: bool = True) -> int:
    """Increase a counter in the agent's effect ledger to `at_least`, and return it. Pass 0 to only read it."""
    counting = turn.cell.checkpoints.count_tries(
        turn.agent, turn.activation.incarnation, key, at_least, syncs
    )
    return await turn.unless_fenced(counting)


async def find(turn: CellTurn, key: str, default: bytes = b"", *, syncs: bool = False) -> EffectGrant:
    """Return the agent's record of `key`, which becomes `default` if there is none (`Checkpoints.find_effect`)."""
    finding = turn.cell.checkpoints.find_effect(turn.agent, turn.activation.incarnation, key, default, syncs)
    return await turn.unless_fenced(finding)


async def sharing(turn: CellTurn, key: str) -> str:
    """Return the mark that ends the ledger's key of an effect which other instances share (`state/shared_keys.py`), or ""."""
    if BUSINESS in key:  # Such a key has its mark.
        return ""
    if key.startswith(ACROSS_RUNS) and not is_standing(turn.agent):
        return SHARED + await turn.cell.services.plan_name(turn.agent.partition("/")[2].partition(".")[0])
    if _is_of_people(turn, key):
        return OF_PEOPLE
    # Each replica starts and stops by itself, so the effects of `on_start` and `on_stop` are its own.
    return SHARED if is_further_replica(turn.agent) and not turn.is_lifecycle else ""


def _is_of_people(turn: CellTurn, key: str | None) -> bool:
    """Return whether `key` is the code's own text, at an agent that stands in for `TYPE/any` (`unnamed_agent` of the gateway).

    The caller has named no agent, so the author's key holds for the type. A conversation has always been one person's.
    """
    owner, instance = conversation_owner(turn.agent), turn.activation.instance
    if not owner or (instance and instance.keeps_conversation) or not is_shared(turn.idempotency_key, key):
        return False
    people = name_of_key(owner), person_of(turn.envelope.credential)
    return turn.agent.replace("=2E", ".").endswith(tuple(conversation_key(person, "") for person in people))


async def check_rivals(
    turn: CellTurn, name: str, key: str, is_used: Callable[[str], Awaitable[bool]] | None = None
) -> None:
    """Raise `AlreadyDone` if a shared key is new, and a rival of it has acted. `is_used` asks another store than the ledger."""

    async def has_record(key: str) -> bool:
        return (await find(turn, f"{name}:{key}{await sharing(turn, key)}")).status != "go"

    # Within one piece of work a time has one spelling, so only the work's own key counts in a key that is derived from it.
    own = turn.idempotency_key
    shared = own if key.startswith(own) and not key.startswith(ACROSS_RUNS) else key
    is_used = is_used or has_record
    for rival in () if BUSINESS in key else rival_keys(shared, hidden_rivals(turn)):
        if await is_used(rival + key[len(shared) :]) and not await is_used(key):
            why, what, hint = BY_RIVAL
            raise AlreadyDone(
                f"{name} happens once under this key: an earlier request {what}", hint=hint, why=why
            )


def hidden_rivals(turn: CellTurn) -> dict[str, Sequence[str]]:
    """Return the rivals of the digests in the keys that the turn has made, or was given."""
    given = turn.labels.get(RIVALS)
    return json.loads(given) | turn.keys.hidden_rivals if given else turn.keys.hidden_rivals


def rivals_label(turn: CellTurn, key: str) -> str:
    """Return the label `RIVALS` for a call or a message under `key`."""
    of_key = {text: rivals for text, rivals in hidden_rivals(turn).items() if text in key}
    return json.dumps(of_key) if of_key else ""


def marks_of(turn: CellTurn, arguments: Any, **options: Any) -> marks.Summary:
    """Return the `marks.summary` of a request's arguments, unless the turn's work has lost their marks."""
    return () if marks.UNMARKED in turn.labels else marks.summary(arguments, **options)


def request_of_work(turn: CellTurn) -> EffectRequest:
    """Describe a call that is new work if it has other arguments, but not if only its marks or its callers differ."""
    if not turn.envelope.chain or KEYLESS in turn.idempotency_key:
        return EffectRequest(callers=_callers(turn))
    plain = hashlib.sha256(codec.identity(turn.sent)).digest()[:8]
    return EffectRequest(marks=marks_of(turn, codec.decode_exact(turn.sent), of=plain))


def request_of_call(turn: CellTurn, key: str = "") -> EffectRequest:
    """Describe the turn's whole call as a request for an effect. `key` is the effect's key, if that is not the call's."""
    envelope, labels = turn.envelope, turn.labels
    if not envelope.idempotency_key or KEYLESS in envelope.idempotency_key:
        return EffectRequest(
            is_call=True, callers=_callers(turn), owner=owner_of(turn)
        )  # No other arguments can come under this key.
    run, _, task = (
        labels.get("attempt", "").rpartition("/")[0].partition("/")
    )  # The label is `RUN/TASK/ITEM/NUMBER`.
    request = EffectRequest(
        digest_of(codec.decode(codec.identity(turn.sent))),
        is_call=True,
        is_exact=True,
        run=run,
        task=task,
        agent=id_of(party(envelope.chain[-1])) if envelope.chain else "",
        marks=marks_of(turn, codec.decode_exact(turn.sent)),
    )
    return asked_by(turn, request, key)


def asked_by(turn: CellTurn, request: EffectRequest, key: str | None) -> EffectRequest:
    """Add the turn's person to a request under `key`, or under the turn's own key. An agent starts and stops for nobody."""
    if key and BUSINESS not in key and _is_of_people(turn, key):
        request = effect_table.asked_by(request, key + OF_PEOPLE, turn.envelope.credential, "")
        # Such an agent starts and stops for its owner.
        owner = id_of(key, conversation_owner(turn.agent))
        return msgspec.structs.replace(request, person=owner) if turn.is_lifecycle else request
    if turn.is_lifecycle:
        return msgspec.structs.replace(request, owner=NO_PERSON)
    key, offer = key or turn.envelope.idempotency_key, turn.labels.get("offer", "")
    return effect_table.asked_by(request, key, turn.envelope.credential, offer)


def owner_of(turn: CellTurn) -> str:
    """Return `EffectRequest.owner` for the records of a turn."""
    return NO_PERSON if turn.is_lifecycle else owner_digest(person_of(turn.envelope.credential)) or NO_PERSON


def _callers(turn: CellTurn) -> tuple[str, ...]:
    """Return `EffectRequest.callers`. Two agents that work under one client's key derive equal keys for their equal calls."""
    if not (chain := turn.envelope.chain) or KEYLESS not in turn.idempotency_key:
        return ()
    namings = (plain_type, name_in_plan) if all(map(name_in_plan, chain)) else (plain_type,)
    return tuple(id_of(*map(name, chain), *map(key_as_written, chain))[:16] for name in namings)
