"""The transcript of a piece of work: the entries that its attempts wrote, and the steps that they add up to. Pure.

    Attempt          an attempt begins
    StepBegun        a model, a tool or an effect is asked; for a step that can act, written before it does
    StepEnded        its answer or its error, written before the work goes on
    StepCancelled    the agent's code has cancelled it, also after its end
    StepSeen         the code gets an earlier outcome at this place of the order
    TimerFired       a sleep or a time-out of the code is over, or the work is cancelled
    StateNoted       the code has read or changed attributes of its agent (`inference/state_notes.py`)
    Ungoverned       the code has made a request past the guard, or was refused one; replays ignore it
    Outcome          the attempt has ended; missing after a crash

Entries are only appended. The code gets outcomes in the order of their *places*: the index of an entry, or a fraction for one
that changed code has made between earlier ones. A step that a later attempt makes again has one number, and several entries.

A model's request is stored as what it adds to an earlier one, so that bytes grow with the length of a loop, not with its square.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, Protocol

import msgspec

from ...base.ids import name_in_plan, plain_type
from ...errors import (
    MAY_HAVE_ACTED,
    AgentLost,
    AIPError,
    Cancelled,
    Corrupt,
    EffectInDoubt,
    ErrorRecord,
    Fenced,
    Killed,
    PlatformUnavailable,
    Refused,
    Undelivered,
    from_record,
)
from .. import codec
from ..waits import WAITS

# `model`, `memory`: a call of one. `step`, `update`: those of `ctx`. `call`: of any other capability, also of the agent's own.
StepKind = Literal["model", "memory", "step", "call", "tell", "effect", "update"]
# `waiting`: for a person, a time or a budget. `interrupted`: by a crash, a kill order, a deadline or its caller.
State = Literal["running", "waiting", "interrupted", "succeeded", "failed"]
# These steps may change something, and must not be made under two keys.
ACTS = ("call", "tell", "effect", "update")
AGAIN = (
    ".aip-again-"  # This marks the key of a keyless call that equals an earlier one (`durable/keyless.py`).
)
EMBED = "embed"  # The step of a model that is no part of a conversation with it.
CANCELLED = "cancelled"  # The name of the `TimerFired` at which the work was cancelled.
REHEARSAL = "aip.rehearsal"  # The label of a rehearsed turn, and the capability of its outcome.
ID_CHARS = 32  # 128 bits in hex.
BRANCH_DEPTH_MAX = 32  # Tasks that are nested deeper share the path of their parent.
VALUE_BYTES = 6  # Of the digest of a variable.
HELD_MAX = 16  # Further variables of a function share one digest.
CALLERS_MAX = 4
WHERE_CHARS_MAX = 120
SHOWN_BYTES_MAX = 2**16  # Larger arguments of a function are compared, and left out of the transcript.

_encode = msgspec.msgpack.Encoder().encode
_fields = msgspec.msgpack.Decoder(dict[str, msgspec.Raw])
_items = msgspec.msgpack.Decoder(list[msgspec.Raw])


class StepsDiverged(AIPError):
    """A repeated attempt would act differently from its recorded steps. The step was not performed."""

    code = "steps.diverged"
    default_hint = (
        "restore the recorded steps in the code, and read values that change in `ctx.step`; then `aip messages retry` or "
        "`aip retry --code current` continues the work. With `--fresh` it starts anew, and repeats its effects"
    )


class TooManySteps(AIPError):
    """A piece of work has reached the limit of its steps, or of their bytes."""

    code = "steps.limit"
    default_hint = "divide the work among several calls or tasks, and pass large values as files"


class Superseded(Undelivered):
    """A later attempt at the same piece of work has begun, or its records were erased."""

    code = "undelivered.superseded"
    retryable = True
    default_hint = (
        "calls with the same idempotency key and arguments are one piece of work: give each its own key"
    )


class StepsLost(AIPError):
    """A step did not reach the journal, so later steps cannot be recorded."""

    code = "steps.lost"
    retryable = True


# These say nothing of the step itself. An agent that went on after one might make the step again under another key.
CUT_OFF = (AgentLost, Fenced, PlatformUnavailable, Superseded, StepsLost, StepsDiverged, TooManySteps)
# A model never reads these, and durable code only gets those that it names (semantics W15).
ENDS_THE_ATTEMPT = (*WAITS, *CUT_OFF, Killed, Cancelled)

_Path = Annotated[tuple[int, ...], msgspec.Meta(max_length=BRANCH_DEPTH_MAX)]
_Digest = Annotated[bytes, msgspec.Meta(max_length=16)]


PARTED = b"\0"  # Marks a call that was sent with the label `aip.diverged`, and so cannot have had an effect.


class Values(msgspec.Struct, frozen=True, array_like=True):
    """The line of the author's that asks for a step, and digests of what it depends on (`inference/values.py`)."""

    where: Annotated[str, msgspec.Meta(max_length=WHERE_CHARS_MAX)] = ""
    # One for each of the innermost functions that ask: an update may leave them as they are.
    code: Annotated[bytes, msgspec.Meta(max_length=CALLERS_MAX * VALUE_BYTES)] = b""
    given: _Digest = b""  # The arguments that `ctx.step` or `ctx.effect` has got for its function.
    held: Annotated[bytes, msgspec.Meta(max_length=HELD_MAX * VALUE_BYTES)] = (
        b""  # One for each of its variables.
    )
    stable: _Digest = b""  # These without the clock and fresh ids, if it has some.
    live: _Digest = b""  # The variables that the code reads after the step; or `PARTED`.
    items: _Digest = b""  # The variables of the loops around it.
    is_in_loop: bool = False
    is_fresh_used: bool = False  # Other lines use its time or its fresh id too.


class StateRecords(msgspec.Struct, frozen=True, array_like=True):
    """The records of a piece of work, as far as the view of its agent's attributes needs them (`inference/state_view.py`)."""

    work: str
    notes: list[bytes]
    places: list[float]  # Of the outcomes that the capability's own code gets again.
    first_new_place: int
    older_place: float = 0  # Code before this place has run under a release that kept no notes.
    is_retry: bool = False
    is_edited: bool = False
    has_succeeded: bool = False


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The place in the agent's code that asks for a step (`branches.py`). It is bounded, since a sandbox sends it."""

    serial: int = 0  # Counts the steps and timers of an attempt.
    parent: int = 0  # The serial of the step in whose function this is.
    branch: _Path = ()
    born: _Path = ()  # For each task on that path, the latest serial at its start.
    # The codes of the errors that an `except` around it names.
    handles: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=128)], ...], msgspec.Meta(max_length=32)
    ] = ()
    fingerprint: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    is_numbered: bool = False  # Its idempotency key comes from the order of starts.
    is_alone: bool = True  # The author's code has no other task and no timer.
    site: int = 0  # A hash of the author's lines that ask for it: the same in each round of a loop.
    unread: Annotated[
        tuple[_Path, ...], msgspec.Meta(max_length=16)
    ] = ()  # Failed tasks that were not awaited yet.
    values: Values | None = None  # None for AIP's own steps.
    arguments: Annotated[bytes, msgspec.Meta(max_length=SHOWN_BYTES_MAX)] = (
        b"\xc0"  # Of its function, encoded.
    )
    # The message and the hint of the `StepsDiverged` that stops the work here, unless this step is on record.
    refusal: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=1_024)], ...], msgspec.Meta(max_length=2)
    ] = ()
    group: int = 0  # The tools, nodes and callbacks with the same number run in turn; 0 is no group.


class Work(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A piece of work: one message, in all its attempts."""

    id: str
    agent: str  # The address of its latest attempt.
    capability: str
    idempotency_key: str = ""
    run: str = ""
    tenant: str = ""
    person: str = ""
    labels: dict[str, str] = {}
    is_private: bool = False  # It is, or was asked for by, a conversation of its person.
    roles: tuple[str, ...] = ()  # With `attributes`: of its person at the time, for rehearsals.
    attributes: dict[str, Any] = {}
    is_nested: bool = False  # An agent of the same run has called for it.


class Steps(Protocol):
    """The entries of the transcripts of durable work (semantics W1)."""

    async def open(self, work: Work, first: bytes = b"") -> tuple[int, Sequence[bytes]]:
        """Begin an attempt: its number, and the entries so far.

        Work without entries may get `first` in the same request, and then has that one. Otherwise the caller appends it.
        """

    def append(self, id: str, attempt: int, number: int, entry: bytes, state: State) -> asyncio.Future[Any]:
        """Done when the entry survives `kill -9`. Entries are written in the order of these calls. Fails with `Superseded`."""


class Attempt(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    at_s: float
    agent: str
    message: str  # The id of its message, as in the trace.
    name: str = ""  # The run's name for it.
    arguments: bytes | None = None  # In the first one.
    is_retry: bool = False  # The attempt before it failed, of no outside cause, or its answer was rejected.
    is_ordered: bool = False  # False in attempts from before lanes and `Outcome.again`.
    has_notes: bool = False  # False in attempts from before `StateNoted`.
    has_frameworks: bool = (
        False  # False in attempts from before nodes, handoffs and nested agents were steps.
    )
    has_method_calls: bool = False  # False in attempts from before guarded methods were steps.
    is_explicit: bool = False  # In the first attempt: the work has the rules of `aip/v2`, to its end.


class StepBegun(msgspec.Struct, frozen=True, array_like=True, tag="b"):
    """`lane`, `family`, `branch` and `digest` identify the step. `request` is encoded, for a model as an `Addition`."""

    number: int
    at_s: float
    kind: StepKind
    name: str
    digest: bytes
    target: str = ""
    capability: str = ""
    key: str = ""
    request: bytes = b"\xc0"
    lane: str | None = None  # "#7" within the function of step 7.
    family: str = ""
    branch: tuple[int, ...] = ()
    place: float = 0
    values: Values | None = None


class StepEnded(msgspec.Struct, frozen=True, array_like=True, tag="e"):
    """The `result` of a stream is the list of its parts. `labels`: of the data that the work had seen by then."""

    number: int
    at_s: float
    result: bytes | None = None
    error: ErrorRecord | None = None
    labels: tuple[str, ...] = ()
    replays: bool = True  # Whether a later attempt gets this outcome, or makes the step again.
    is_stream: bool = False
    raised: bytes | None = None  # The exception of a function, by `typed_values.pack_error`.
    place: float = 0


class StepCancelled(msgspec.Struct, frozen=True, array_like=True, tag="c"):
    number: int
    after_s: float
    place: float = 0


class StepSeen(msgspec.Struct, frozen=True, array_like=True, tag="s"):
    number: int
    place: float = 0


class TimerFired(msgspec.Struct, frozen=True, array_like=True, tag="t"):
    lane: str
    name: str
    branch: tuple[int, ...]
    place: float = 0


class StateNoted(msgspec.Struct, frozen=True, array_like=True, tag="n"):
    note: bytes


class Ungoverned(msgspec.Struct, frozen=True, array_like=True, tag="u"):
    at_s: float
    what: str
    why: str
    is_refused: bool


class Outcome(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    """`parted` says where this attempt left the records of those before it."""

    at_s: float
    state: State
    result: bytes | None = None
    error: ErrorRecord | None = None
    parted: str = ""
    again: tuple[float, ...] = ()  # The places of the outcomes that the next attempt does not get.


Entry = (
    Attempt
    | StepBegun
    | StepEnded
    | StepCancelled
    | StepSeen
    | TimerFired
    | StateNoted
    | Ungoverned
    | Outcome
)
_entry: msgspec.msgpack.Decoder[Entry] = msgspec.msgpack.Decoder(Entry)


def encode_entry(entry: Entry) -> bytes:
    return _encode(entry)


def decode_entry(data: bytes) -> Entry:
    try:
        return _entry.decode(data)
    except msgspec.DecodeError as error:
        raise Corrupt(f"an entry of a transcript cannot be read: {error}") from None


def party(address: str) -> str:
    """An agent in any replica and any version of its code."""
    key = address.partition("/")[2]
    is_replica = bool(name_in_plan(address)) and ":" not in key
    return name_in_plan(address) if is_replica else f"{plain_type(address)}/{key}"


def work_id(*about: str | bytes) -> str:
    return "w-" + hashlib.sha256(_encode(about)).hexdigest()[:ID_CHARS]


# Requests to models -----------------------------------------------------------------------------------------------------


class Addition(msgspec.Struct, frozen=True, array_like=True):
    """A request: the first `kept` messages and the fields `same` of that of step `base`, with further messages and fields."""

    base: int
    kept: int
    same: list[str]
    messages: list[msgspec.Raw]
    fields: dict[str, msgspec.Raw]


class Request(msgspec.Struct, frozen=True):
    """The request of a step to a model, with its messages and other fields still encoded."""

    step: int = 0
    messages: list[msgspec.Raw] = []
    fields: dict[str, msgspec.Raw] = {}

    @classmethod
    def of(cls, step: int, payload: bytes) -> Request:
        fields = _fields.decode(payload)
        try:
            messages = _items.decode(fields["messages"])
        except (KeyError, msgspec.DecodeError):  # The model refuses it.
            return cls(step, [], fields)
        if messages:
            del fields["messages"]
        return cls(step, messages, fields)

    def added_to(self, base: Request) -> bytes:
        kept = 0
        for old, new in zip(base.messages, self.messages, strict=False):
            if old != new:
                break
            kept += 1
        same = [name for name, value in self.fields.items() if base.fields.get(name) == value]
        others = {name: value for name, value in self.fields.items() if name not in same}
        return _encode(Addition(base.step, kept, same, self.messages[kept:], others))


# Steps ------------------------------------------------------------------------------------------------------------------


@dataclass(slots=True, eq=False)
class Step:
    """A step with its latest outcome. `earlier` are the outcomes before that, such as a needed approval."""

    begun: StepBegun
    ended: StepEnded | None = None
    earlier: list[StepEnded] = field(default_factory=list)
    is_replayed: bool = False  # Whether the next attempt gets `ended`.
    is_dropped: bool = False  # A retry has asked the model anew from here on.
    begun_place: float = 0
    place: float = 0  # At which the code got its outcome, or cancelled it; 0 if it has not.
    cancelled_s: float | None = None
    version: str = ""  # The type of the agent that began it, with the digest of its code.
    has_notes: bool = False  # As the attempt that began it.
    inner: list[Step] = field(default_factory=list)  # The steps of its function.
    has_lost_outcome: bool = False  # It has begun again without one, or after `may_have_acted`.

    @property
    def is_open(self) -> bool:
        """Whether its latest try has not said what it has done: it was cut off, or has raised under rule 2."""
        return self.ended is None or bool(self.ended.error and self.ended.error.details.get(MAY_HAVE_ACTED))

    @property
    def was_cut_off(self) -> bool:
        """Whether a try at it has begun and not ended, and no later one has given its outcome."""
        return not self.is_replayed and (self.is_open or self.has_lost_outcome)

    @property
    def may_have_acted(self) -> bool:
        if any(one.may_have_acted for one in self.inner):
            return True
        if self.begun.kind not in ACTS or self.ended is None or self.ended.error is None:
            return self.begun.kind in ACTS
        error = from_record(self.ended.error)
        if isinstance(error, EffectInDoubt | Undelivered | Killed) or self.is_open:
            return True
        return self.begun.kind == "call" and not isinstance(error, Refused | StepsDiverged)


class Transcript:
    """The attempts and steps of a piece of work."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.attempts: list[Attempt] = []
        self.outcomes: dict[int, Outcome] = {}  # By the index of their attempt.
        self.steps: dict[int, Step] = {}  # By number, in the order of their first entries.
        self.timers: dict[float, TimerFired] = {}  # By place.
        self.notes: list[bytes] = []
        self.ungoverned: dict[tuple[str, bool], Ungoverned] = {}  # The first of each, of all attempts.
        self.starts: list[int] = []  # The index of each attempt's first entry.
        self._count = 0
        self._errors: list[Step] = []  # Steps of an older attempt that have failed since one last began.
        for entry in entries:
            self.apply(entry)

    @property
    def outcome(self) -> Outcome | None:
        """That of the latest attempt."""
        return self.outcomes.get(len(self.attempts) - 1)

    def apply(self, entry: Entry) -> None:
        place, self._count = getattr(entry, "place", 0) or self._count, self._count + 1
        match entry:
            case Attempt():
                if self.attempts and not self.attempts[-1].is_ordered:
                    self._end_older_attempt()
                if entry.is_retry:
                    self._drop_last_answers()
                self.attempts.append(entry)
                self.starts.append(int(place))
            case StateNoted():
                self.notes.append(entry.note)
            case Ungoverned():
                self.ungoverned.setdefault((entry.what, entry.is_refused), entry)
            case StepBegun():
                self._begin(entry, place)
            case StepEnded():
                step = self.steps[entry.number]
                step.ended, step.is_replayed = entry, entry.replays
                step.place = place if entry.replays else 0
                if entry.error is not None and not (self.attempts and self.attempts[-1].is_ordered):
                    is_handed_on = not isinstance(from_record(entry.error), ENDS_THE_ATTEMPT)
                    if entry.replays or (step.begun.kind in ("step", "effect") and is_handed_on):
                        step.is_replayed, step.place = True, place
                        self._errors.append(step)
            case StepCancelled() | StepSeen():
                step = self.steps[entry.number]
                step.place, step.cancelled_s = place, getattr(entry, "after_s", None)
            case TimerFired():
                self.timers[place] = entry
            case Outcome():
                self.outcomes[len(self.attempts) - 1] = entry
                self._forget(set(entry.again))

    def _begin(self, entry: StepBegun, place: float) -> None:
        self._errors.clear()  # The work went on with these errors, so it has to meet them again.
        step = self.steps.get(entry.number)
        if step is not None and step.is_open:
            step.has_lost_outcome = True
        if step is None:
            step = self.steps[entry.number] = Step(entry, begun_place=place)
            if entry.lane and entry.lane.startswith("#"):
                self.steps[int(entry.lane[1:])].inner.append(step)
        elif entry.kind == "model":  # Its request may differ from that of a try that failed.
            step.begun = entry
        else:  # So may its function.
            is_given = entry.values is not None and bool(entry.values.given)
            step.begun = entry if is_given else msgspec.structs.replace(entry, request=step.begun.request)
        if step.ended is not None:
            step.earlier.append(step.ended)
        step.ended, step.is_replayed, step.place, step.cancelled_s = None, False, 0, None
        step.version = self.attempts[-1].agent.partition("/")[0] if self.attempts else ""
        step.has_notes = bool(self.attempts) and self.attempts[-1].has_notes

    def _forget(self, places: set[float]) -> None:
        """Have the next attempt make anew what happened at these places."""
        if not places:
            return
        first, lanes = min(places), set[str]()
        for number, step in self.steps.items():  # A step stands before those of its function.
            if step.place in places or step.begun.lane in lanes:
                has_failed, was_replayed = bool(step.ended and step.ended.error), step.is_replayed
                # An answer that came too late for the code is still good.
                step.is_replayed &= (
                    step.cancelled_s is not None and not has_failed and step.begun.lane not in lanes
                )
                step.place, step.cancelled_s = 0, None
                # Its function may now get other values, for which the records of its own steps do not hold.
                follows_another = first < step.begun_place or (was_replayed and not has_failed)
                if follows_another and not step.is_replayed and not step.may_have_acted:
                    lanes.add(f"#{number}")
        self.timers = {
            place: timer
            for place, timer in self.timers.items()
            if place not in places and timer.lane not in lanes
        }

    def _end_older_attempt(self) -> None:
        """Have the steps made again whose errors have ended an attempt that did not name them itself."""
        outcome = self.outcome
        last = outcome and outcome.error
        ending = [] if outcome and outcome.state == "waiting" else list(self._errors)
        for step in self.steps.values():
            error = step.ended and step.ended.error
            if last and error and error.code == last.code and last.message.startswith(error.message):
                ending.append(step)
        self._forget({step.place for step in ending} - {0})
        self._errors.clear()

    def _drop_last_answers(self) -> None:
        """Drop the answers of models on which nothing has acted, with the steps after them: they may be the cause."""
        steps = [step for step in self.steps.values() if not step.is_dropped]
        acted = max((place for place, step in enumerate(steps) if step.begun.kind in ACTS), default=-1)
        is_after_model = False
        for step in steps[acted + 1 :]:
            is_after_model = is_after_model or step.begun.kind == "model"
            step.is_dropped = is_after_model
        first = next((step.begun_place for step in steps if step.is_dropped), self._count)
        self.timers = {place: timer for place, timer in self.timers.items() if place < first}

    def request(self, step: Step) -> Any:
        """The whole arguments of a step."""
        if step.begun.kind != "model":
            return codec.decode(step.begun.request)
        additions = [self.addition(step)]
        while additions[-1].base:
            additions.append(self.addition(self.steps[additions[-1].base]))
        messages: list[msgspec.Raw] = []
        fields: Mapping[str, msgspec.Raw] = {}
        for one in reversed(additions):
            messages[one.kept :] = one.messages
            fields = {**{name: fields[name] for name in one.same}, **one.fields}
        return codec.decode(_encode({"messages": messages, **fields} if messages else fields))

    def addition(self, step: Step) -> Addition:
        """The request of a model's step, as far as it is new."""
        return msgspec.msgpack.decode(step.begun.request, type=Addition)
