"""Decides what happens to every request for an effect. This is the place to learn what an effect is.

An *effect* is an act that changes the world outside AIP, such as a payment. It cannot be rolled back, and the process that
performs it may die at any moment. So AIP writes down that it is about to act, then acts, and then writes down the outcome:

    await ctx.effect("pay", pay, invoice, key=ctx.key(invoice.id))

The *key* names the act. Its *record* in the agent's ledger says how far the act has come. Whoever asks under that key again, be
it a retry, a replica or another person, is answered from the record with one of four steps:

    act       Nothing has happened yet, so perform the effect.
    replay    It has happened, so return its result. A replay uses no approval, and counts in no sum.
    refuse    It has happened with other arguments or for another requester, so its result would be a false receipt.
    doubt     It may have happened, so wait until a person has looked at the outside system (`doubt.py`).

`STEPS` gives the step for each record and request. `ENDINGS` gives the record and the audit entry for each outcome:

                  act                   RETURNED
        NEW ─────────────► OPEN ─────────────────────► DONE
         ▲                 │ │ │   a person: happened
         │ FAILED, REFUSED │ │ └─────────────────────► ENTERED
         └─────────────────┘ │        RAISED
      a person: not happened └───────────────────────► SUSPECT

A crash or the outcome UNKNOWN leaves the record OPEN. A SUSPECT record is final, and the next try gets a key of its own.
An effect's `verify=` function may give the person's verdict (`turns/verify.py`). No verdict frees a try that is still running.
`repeat_table.py` chooses the keys, and judges an act that comes again under a new one.

A *road* is a way to act: a function, a capability with `effect=True`, an MCP tool, a connector, or a framework's tool. A road
prepares the act, performs it, and says which `Outcome` an error means. It decides nothing. The cell (`turns/own_effect.py`) and
the effect gateway (`governance/effects/gateway.py`) drive these tables in the same order:

    kill orders → look-up → rules and approvals → intent → audit → kill orders and policy again → action → record

A business key (`business_keys.py`) is claimed before the look-up, and keeps the record for good.

Each has its own driver, since the gateway's last check and its action must be one step. tests/acts tries each road against
each check. This module does no I/O.

Source: Gray and Reuter, "Transaction Processing" (1993), 11.3, on "real" actions.
"""

from __future__ import annotations

import hashlib
import re
from enum import Enum, auto
from typing import Any, NamedTuple

import msgspec

from ...base.principals import folded
from ...errors import MAY_HAVE_ACTED, AIPError, AlreadyDone, UsageError
from .. import codec, marks
from ..guard.credential import is_outsider, owner_digest, person_of
from ..ports import EffectGrant, EffectRequest
from ..transcripts.transcript import StepsDiverged
from . import effect_record
from .doubt import Doubt, Verdict, check_result, still_running
from .effect_record import Record as Record, State as State, new_doubt as new_doubt, opened as opened
from .shared_keys import BUSINESS, OF_PEOPLE


class Step(Enum):
    ACT = auto()
    REPLAY = auto()
    REFUSE = auto()
    DOUBT = auto()


class Asks(Enum):
    """The facts about a request that can change its step. A request may have several."""

    FOREIGN = auto()  # The record is another requester's, whose result this one must not get (`foreign`).
    IDEMPOTENT = auto()  # The author has declared that the act may be repeated.
    EQUAL = auto()  # The arguments are those on record, or one side has no digest of them.
    CLEARED = auto()  # A person was asked about this try, and has said that it has not happened.
    RESTART = auto()  # The work that has asked before starts again, and has no steps to keep its arguments.
    ANYTHING = auto()


# The first entry of a state that fits the request gives its step.
STEPS = {
    State.NEW: {
        Asks.ANYTHING: Step.ACT,
    },
    State.OPEN: {
        Asks.FOREIGN: Step.REFUSE,
        Asks.IDEMPOTENT: Step.ACT,
        Asks.ANYTHING: Step.DOUBT,
    },
    State.SUSPECT: {
        Asks.IDEMPOTENT: Step.ACT,
        Asks.CLEARED: Step.ACT,
        Asks.ANYTHING: Step.DOUBT,
    },
    State.DONE: {
        Asks.FOREIGN: Step.REFUSE,
        Asks.EQUAL: Step.REPLAY,
        Asks.ANYTHING: Step.REFUSE,
    },
    State.ENTERED: {
        Asks.FOREIGN: Step.REFUSE,
        Asks.EQUAL: Step.REPLAY,
        Asks.RESTART: Step.REPLAY,
        Asks.ANYTHING: Step.REFUSE,
    },
}

# A suspect record is final, so a person's verdict lands on the next try's intent, and "not happened" leaves no record there. A
# counter under this prefix and that try's key tells such a try from one about which nobody has been asked.
ASKED = "asked "


class Outcome(Enum):
    """How an act has ended, as its road classifies that."""

    RETURNED = auto()
    REFUSED = auto()  # A kill order or a new policy has come between the intent and the action.
    FAILED = auto()  # The error proves that nothing has changed, as `EffectFailed` does.
    RAISED = auto()  # The error may have come after the change.
    REPEATABLE = auto()  # The same holds, but the author or the plan allows another try.
    UNKNOWN = auto()  # The act was cut off, its answer was lost, or its result could not be recorded.


class Ending(NamedTuple):
    state: State
    audited_as: str
    may_have_acted: bool = False  # The act then stays in its sums, and has used its approvals.

    @property
    def detail(self) -> dict[str, bool]:
        """The fields that the audit entry needs beyond its kind."""
        return {MAY_HAVE_ACTED: True} if self.may_have_acted else {}


ENDINGS = {
    Outcome.RETURNED: Ending(State.DONE, "effect.done"),
    Outcome.REFUSED: Ending(State.NEW, "effect.refused"),
    Outcome.FAILED: Ending(State.NEW, "effect.failed"),
    Outcome.RAISED: Ending(State.SUSPECT, "effect.failed", may_have_acted=True),
    Outcome.REPEATABLE: Ending(State.NEW, "effect.failed", may_have_acted=True),
    Outcome.UNKNOWN: Ending(State.OPEN, "effect.unknown"),
}


class Decision(NamedTuple):
    step: Step
    because: Asks

    @property
    def is_final(self) -> bool:
        """Whether the record alone answers the request, now and at any later time."""
        return self.step in (Step.REPLAY, Step.REFUSE)


def decide(
    record: Record, request: EffectRequest, idempotent: bool = False, was_asked: bool = False
) -> Decision:
    """Return the next step for a request under the key of `record`. `was_asked` is the counter `ASKED`."""
    first = record.request
    holds = {
        Asks.FOREIGN: foreign(record, request) is not None,
        # A try from before its function became a transaction has left no receipt. One from before people's agents
        # shared their keys may have left it under another id.
        Asks.IDEMPOTENT: idempotent
        and not (
            request.has_receipt
            and first.arguments
            and (not first.has_receipt or request.is_personal > first.is_personal)
        ),
        Asks.EQUAL: first.is_call != request.is_call
        or (
            (not (first.arguments and request.arguments) or first.arguments == request.arguments)
            and not marks.differ(first.marks, request.marks)
        ),
        Asks.CLEARED: was_asked,
        Asks.RESTART: bool(request.work) and request.work == first.work,
        Asks.ANYTHING: True,
    }
    return next(Decision(step, asks) for asks, step in STEPS[record.state].items() if holds[asks])


def foreign(record: Record, request: EffectRequest, name: str = "") -> AIPError | None:
    """Return the refusal of a request for the effect `name`, if `record` belongs to another requester."""
    first = record.request
    # A class may be renamed in a plan, and an agent may move into one. So names in plans count if both sides have them.
    if (callers := list(zip(first.callers, request.callers, strict=False))) and len({*callers[-1]}) > 1:
        return StepsDiverged(
            f"{name} was asked for by two agents that work under one idempotency key",
            hint="repeat a call at the same agent; for two acts, give the two calls two keys",
        )
    if request.is_personal and first.person not in (None, request.person):
        return AlreadyDone(
            f"{name} happens once under this key, and another person's request has had it",
            hint="if it is to happen for each person, put `ctx.principal.id` into the key; "
            "if all people are to share one agent and its results, set `shared_by_all = True` in the class",
            why="other_person",
        )
    has_result = record.state is State.OPEN or record.result != codec.NIL
    if request.is_outsider and has_result and first.person not in (None, request.person):
        return AlreadyDone(
            f"{name} happens once under this key, and another request has had it", why="other_person"
        )
    return None


def asked_by(request: EffectRequest, key: str, credential: str, offer: str) -> EffectRequest:
    """Add its person to a request under `key`. A buyer counts as another person at each `offer`."""
    if BUSINESS in key:  # The key's claim knows its person.
        return request
    person = person_of(credential)
    return msgspec.structs.replace(
        request,
        person=_requester(key.removesuffix(OF_PEOPLE), person, offer),
        is_personal=key.endswith(OF_PEOPLE),
        is_outsider=is_outsider(credential),
        owner=owner_digest(person),
    )


def _requester(key: str, person: str, offer: str = "") -> str:
    return hashlib.sha256(f"{key} {folded(person)} {offer}".encode(errors="surrogatepass")).hexdigest()[:16]


def outcome_of_status(status: int) -> Outcome:
    """Classify the HTTP status that has answered a write. A proxy may send 408 or 5xx after the service has acted."""
    if status == 429:
        return Outcome.FAILED
    return Outcome.UNKNOWN if status >= 500 or status in (408, 499) else Outcome.RETURNED


# Records ----------------------------------------------------------------------------------------------------------------


def read(grant: EffectGrant, *, is_of_connector: bool = False) -> Record:
    """Return the record that a request finds, given the ledger's answer."""
    if grant.status == "go":
        return Record(State.NEW, begun_by=(grant.result or b"").decode())
    if grant.status == "doubt":
        return opened(grant.result)
    return effect_record.of_ended(grant.result, is_of_connector)


def is_suspect(stored: bytes | None) -> bool:
    return effect_record.of_ended(stored, False).state is State.SUSPECT


def is_empty(stored: bytes | None) -> bool:
    """Return whether an ended record has no result, and so nothing that could expire or be erased."""
    return effect_record.of_ended(stored, False).result == codec.NIL


def suspected(why: str) -> Record:
    """Return the record of an act that another journal shows as begun, such as the steps of durable work."""
    return Record(State.SUSPECT, why=why)


def intent(request: EffectRequest, begun_by: str = "", is_repeat: bool = False) -> bytes | None:
    """Return the stored record of an act that is about to begin, or None if its status says it all."""
    record = Record(State.OPEN, request, begun_by=begun_by, is_repeat=is_repeat)
    return None if record == opened(None) else effect_record.encode(record)


def ended(request: EffectRequest, outcome: Outcome, result: bytes = codec.NIL, why: str = "") -> bytes | None:
    """Return the stored record of an outcome that is known. None frees the key for another try.

    The record keeps only the class of the error `why`. Its text may quote a person, and is in the audit log, which erases it.
    """
    state = ENDINGS[outcome].state
    return (
        None if state is State.NEW else effect_record.encode(Record(state, request, result, _class_in(why)))
    )


def _class_in(why: str) -> str:
    kind = re.match(r"[A-Z]\w{0,99}(?=:|$)", why)
    return kind[0] if kind else why and "an error"


def erased(key: str, stored: bytes, person: str | None) -> bytes:
    """Return an ended record without its result if that is `person`'s, or whoever's if `person` is None.

    Its state and its request stay, so a repeat still does not act. An earlier release has stored the text of an error, with no
    sign of its person. Every such text is cut down to its class.
    """
    record = effect_record.of_ended(stored, False)
    request, parts = record.request, key.partition("~try")[0].split(":")
    if record.result is stored:  # Counters and marks lie among the records.
        return stored
    if person is None or request.owner or not request.person:
        is_theirs = person is None or request.owner == owner_digest(person)
    else:  # An earlier release has stored only this digest. The effect's name and its own key may both have colons.
        is_theirs = any(
            request.person == _requester(":".join(parts[at:]), person) for at in range(len(parts))
        )
    left = msgspec.structs.replace(
        record, result=codec.NIL if is_theirs else record.result, why=_class_in(record.why)
    )
    return stored if left == record else effect_record.encode(left)


def result_in(stored: bytes) -> bytes:
    return effect_record.of_ended(stored, False).result


def outlasts_failure(begun: bytes | None) -> bool:
    """Return whether an open record stays open after a try that has changed nothing, since an earlier one may have.

    A transaction has read its receipt, and so its failure speaks for all tries.
    """
    return (record := opened(begun)).is_repeat and not record.request.has_receipt


def moved(begun: bytes | None, address: str) -> bytes | None:
    """Return the stored record of an open act, whose agent leaves `address` for that of a newer version."""
    record = opened(begun)
    return intent(record.request, record.begun_by or address)


def resolved(doubt: Doubt, begun: bytes | None, happened: bool, result: Any) -> bytes | None:
    """Return the stored record of a verdict on the act `begun`. Raises `UsageError` and `InvalidPayload`.

    `result` is what a person has entered, or else a `Verdict`, which its cell has checked.
    """
    is_verified = isinstance(result, Verdict)
    if not happened:
        if result is not None and not is_verified:
            raise UsageError("an effect that did not happen has no result", hint="leave out the result")
        if doubt.is_running:
            raise still_running(doubt)
        return None
    if not is_verified:
        check_result(doubt, result)
    first = opened(begun).request
    request = doubt.asked or (
        first if doubt.request in (b"", first.arguments) else EffectRequest(doubt.request)
    )
    return effect_record.encode(
        Record(State.ENTERED, request, result.result if is_verified else codec.encode(result))
    )
