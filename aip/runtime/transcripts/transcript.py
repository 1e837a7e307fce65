"""The transcript of a piece of work: the entries that its attempts wrote, and the steps built from those entries.

This module does no I/O.

    entry            meaning
    Attempt          An attempt begins.
    StepBegun        A model, a tool or an effect is called. A step with side effects gets this entry before it runs.
    StepEnded        A step has returned or failed. This is written before the work continues.
    StepCancelled    The agent's code has cancelled a step, possibly after the step ended.
    StepSeen         The code receives the outcome of a step that ended earlier.
    TimerFired       A sleep or a timeout in the code has expired, or the work is cancelled.
    Spacer           Nothing has happened. An earlier release stored other data here, and later entries keep their places.
    Ungoverned       The code has made a request that bypasses the guard, or tried to. Replays ignore this entry.
    Outcome          The attempt has ended. This entry is missing after a crash.
    Redo             Between two attempts, a person has had reads forgotten, or has corrected a result (`durable/redo.py`).

Entries are only appended. Each entry has a *place*, which is normally its index in the transcript. A replay gives the agent's
code the outcomes of steps in the order of their places. Edited code may add a step between two recorded steps. The new step
then gets a fractional place, such as 3.5 between 3 and 4. A later attempt may repeat a step. That step keeps its number, and
has several entries.

A model request is stored as a delta to an earlier request. So storage grows linearly with the number of requests, not
quadratically.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, Protocol

import msgspec

from ...base.ids import as_written, name_in_plan, plain_type
from ...errors import (
    MAY_HAVE_ACTED,
    AgentLost,
    AIPError,
    ApprovalNeeded,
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
from ...migrations.attempts import is_former_attempt, upgraded_attempt
from .. import codec
from ..envelope import Envelope
from ..waits import WAITS
from .sealed_secrets import masked

# `model` and `memory` are calls to a model or a memory; `step` and `update` come from `ctx.step` and `ctx.update`; `call` is a
# call of any other capability, including the agent's own.
StepKind = Literal["model", "memory", "step", "call", "tell", "effect", "update"]
# Work is `waiting` for a person, a time or a budget. It is `interrupted` by a crash, a kill order, a deadline or its caller.
State = Literal["running", "waiting", "interrupted", "succeeded", "failed"]
# Steps of these kinds (*acts*) may have side effects, so they must never run under two different keys.
ACTS = ("call", "tell", "effect", "update")
AGAIN = (
    # AIP derives an idempotency key for each call that has none. The derived key contains this marker if the call equals an
    # earlier call (`state/repeat_table.py`).
    ".aip-again-"
)
EMBED = "embed"  # The capability of an embedding request, which is not part of a model conversation.
CANCELLED = "cancelled"  # The name of the `TimerFired` at which the work was cancelled.
# The label name that marks a rehearsal's turn, and the `Work.capability` of its result.
REHEARSAL = "aip.rehearsal"
ID_CHARS = 32  # The length of a work's id: 128 bits in hex.
BRANCH_DEPTH_MAX = 32  # Tasks that are nested deeper share the path of their parent.
WHERE_CHARS_MAX = 120
SHOWN_BYTES_MAX = 2**16  # Larger arguments are still compared, but are omitted from the transcript.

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


class StepTimedOut(Undelivered):
    """A `ctx.step` has not returned within its `step_timeout`. The next attempt runs that step again."""

    code = "undelivered.step_timeout"
    retryable = True
    default_hint = (
        "give the step's connection a time-out of its own; if the step needs longer, raise the capability's "
        "`step_timeout_s` or the plan's `step_timeout`"
    )


# After one of these errors, a step's outcome is unknown. The agent must not continue, since it might repeat the step under a
# new idempotency key.
CUT_OFF = (
    AgentLost,
    Fenced,
    PlatformUnavailable,
    Superseded,
    StepsLost,
    StepsDiverged,
    StepTimedOut,
    TooManySteps,
)
# These errors are never shown to a model. Durable code receives one only if it has a handler for that error (semantics W15).
ENDS_THE_ATTEMPT = (*WAITS, *CUT_OFF, Killed, Cancelled)

_Path = Annotated[tuple[int, ...], msgspec.Meta(max_length=BRANCH_DEPTH_MAX)]
_Digest = Annotated[bytes, msgspec.Meta(max_length=16)]
_Spare = Annotated[bytes, msgspec.Meta(max_length=96)]


# A replay that has diverged from its records may still make a call, but forbids that call to have effects. Such a call has this
# marker in `Values.parted`.
PARTED = b"\0"


class Values(msgspec.Struct, frozen=True, array_like=True):
    """The source line that requested a step, and the digest of its arguments. Stored records have the spare positions too."""

    where: Annotated[str, msgspec.Meta(max_length=WHERE_CHARS_MAX)] = ""
    spare_1: _Spare = b""
    given: _Digest = b""  # Digest of the arguments passed through `ctx.step` or `ctx.effect`.
    spare_3: _Spare = b""
    spare_4: _Spare = b""
    parted: _Digest = b""  # `PARTED`, if the step was made after its replay had diverged.


class AttemptStart(msgspec.Struct, frozen=True, array_like=True):
    """Tells the process that runs the agent's code which work it does, and where the records of earlier attempts end."""

    work: str
    first_new_place: int


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """Describes where the agent's code requested a step (`branches.py`). Its size is bounded, since a sandbox sends it."""

    serial: int = 0  # The sequence number of this step or timer within the attempt.
    parent: int = 0  # The serial of the enclosing step, or 0.
    branch: _Path = ()
    # When each asyncio task on the path `branch` started. Each value is the `serial` of the latest step at that moment.
    born: _Path = ()
    # The codes of the errors that the code around the step handles.
    handles: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=128)], ...], msgspec.Meta(max_length=32)
    ] = ()
    fingerprint: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    is_numbered: bool = False  # True if the step's idempotency key is derived from its start order.
    is_alone: bool = True  # True if the agent's code has no other asyncio task and no timer in progress.
    # The paths of the asyncio tasks that have failed, and that the agent's code has not awaited yet.
    unread: Annotated[tuple[_Path, ...], msgspec.Meta(max_length=16)] = ()
    values: Values | None = None  # None for the steps that AIP itself makes.
    arguments: Annotated[bytes, msgspec.Meta(max_length=SHOWN_BYTES_MAX)] = (
        b"\xc0"  # The encoded arguments of the step's function.
    )
    # An error message and a hint. If they are set, the step must have a record to replay; otherwise it raises `StepsDiverged`
    # with them.
    refusal: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=1_024)], ...], msgspec.Meta(max_length=2)
    ] = ()
    group: int = 0  # Tools, nodes and callbacks with the same number run one at a time; 0 means no group.


class Work(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A piece of work: one message, in all its attempts."""

    id: str
    agent: str  # The address of the agent that ran the latest attempt.
    capability: str
    idempotency_key: str = ""
    run: str = ""
    tenant: str = ""
    person: str = ""
    labels: dict[str, str] = {}
    is_private: bool = False  # True if the agent of a person's conversation runs or requested the work.
    # The roles of `person` when the work ran. A rehearsal runs with the same roles and the same `attributes`.
    roles: tuple[str, ...] = ()
    attributes: dict[str, Any] = {}
    is_nested: bool = False  # True if another agent of the same run requested the work.


class Steps(Protocol):
    """The store for the transcript entries of durable work (semantics W1)."""

    async def open(self, work: Work, first: bytes = b"") -> tuple[int, Sequence[bytes]]:
        """Begin an attempt at `work`. Return the attempt's number and the work's entries so far.

        `first` is the opening entry for work without entries. To save a request, the store may append it at once, and then
        returns it among the entries. Otherwise the caller must append it.
        """

    def append(self, id: str, attempt: int, number: int, entry: bytes, state: State) -> asyncio.Future[Any]:
        """Append an entry, in call order. The future completes once it survives `kill -9`, or fails with `Superseded`."""

    async def committed(self, *, is_synced: bool = False) -> None:
        """Wait until a machine that takes the platform over would find the entries whose appends have completed.

        With `is_synced`, they also outlast a loss of power.
        """


class PlatformSteps(Steps, Protocol):
    """The store of a real platform, where a service's agent may continue its twin's work (`state/twins.py`)."""

    async def first_begun(self, ids: list[str]) -> str:
        """Return the first of these ids whose work has begun, or ""."""


class Attempt(msgspec.Struct, frozen=True, array_like=True, tag="B"):
    at_s: float
    agent: str
    message: str  # The id of the attempt's message, as it appears in the trace.
    name: str = ""  # The run's id for this attempt at a task: RUN/TASK/UNIT/GENERATION.ATTEMPT.
    arguments: bytes | None = None  # The capability's encoded arguments. Only the first attempt stores them.
    # True if the previous attempt failed, or if the run rejected that attempt's answer. An outage does not count as a failure.
    is_retry: bool = False
    # True if `ctx.memory()` is the person's own. Work that began before memories were personal keeps the shared one.
    is_personal: bool = False


class StepBegun(msgspec.Struct, frozen=True, array_like=True, tag="b"):
    """Records the start of a step.

    A replay matches a step to this entry by the fields `lane`, `family`, `branch` and `digest`. `durable/replay.py` defines
    them.

    `request` holds the encoded arguments, or an `Addition` for a model request.
    """

    number: int
    at_s: float
    kind: StepKind
    name: str
    digest: bytes  # An empty digest fits any arguments.
    target: str = ""
    capability: str = ""
    key: str = ""
    request: bytes = b"\xc0"
    # Names the code that requested the step, such as "#7" for the function of step 7.
    lane: str | None = None
    family: str = ""
    branch: tuple[int, ...] = ()
    place: float = 0
    values: Values | None = None


class StepEnded(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag="e"):
    """Records the outcome of a step.

    The `result` of a stream is the list of its parts. `labels` are the data labels that the work had seen by then.
    """

    number: int
    at_s: float
    result: bytes | None = None
    error: ErrorRecord | None = None
    labels: tuple[str, ...] = ()
    replays: bool = True  # True if later attempts get this outcome; false if they run the step again.
    is_stream: bool = False
    raised: bytes | None = None  # The function's exception, encoded by `typed_values.pack_error`.
    place: float = 0
    secrets: tuple[str, ...] = ()  # The names of the resolved secrets that the result contains.
    is_from_record: bool = (
        False  # True if other work has acted under the business key, so this step has only got its result.
    )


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
    duration_s: float | None = (
        None  # A time-out's length, by which it is known if an update has shifted the names.
    )


class Spacer(msgspec.Struct, frozen=True, array_like=True, tag="n"):
    pass


class Ungoverned(msgspec.Struct, frozen=True, array_like=True, tag="u"):
    at_s: float
    what: str
    why: str
    is_refused: bool


class Deadline(msgspec.Struct, frozen=True, array_like=True):
    """The end of an asyncio time-out that outlasts the work's suspension. `lane` and `name` are as in `TimerFired`."""

    lane: str
    name: str
    due_s: float
    duration_s: float  # The time-out's length, by which it is known if an update has shifted the names.


class Outcome(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    """Records the end of an attempt. `parted` describes where it diverged from the records of earlier attempts."""

    at_s: float
    state: State
    result: bytes | None = None
    error: ErrorRecord | None = None
    parted: str = ""
    # The transcript positions of the step outcomes that the next attempt discards.
    again: tuple[float, ...] = ()
    deadlines: tuple[Deadline, ...] = ()


class Redo(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """Makes the next attempt redo the work from the step `number`, which has the corrected `result` if there is one."""

    at_s: float
    number: int
    forgotten: tuple[int, ...] = ()
    kept: tuple[int, ...] = ()  # The steps that may have acted, and that the work must come to again.
    timers: tuple[float, ...] = ()  # The positions of the time-outs that have cut off forgotten steps.
    reads: tuple[str, ...] = ()  # The names of the calls that only read, by a person's word.
    result: bytes | None = None


Entry = (
    Attempt
    | StepBegun
    | StepEnded
    | StepCancelled
    | StepSeen
    | TimerFired
    | Spacer
    | Ungoverned
    | Outcome
    | Redo
)
_entry: msgspec.msgpack.Decoder[Entry] = msgspec.msgpack.Decoder(Entry)


def encode_entry(entry: Entry) -> bytes:
    return _encode(entry)


def decode_entry(data: bytes) -> Entry:
    try:
        return _entry.decode(upgraded_attempt(data) if is_former_attempt(data) else masked(data))
    except msgspec.DecodeError as error:
        raise Corrupt(f"an entry of a transcript cannot be read: {error}") from None


def party(address: str) -> str:
    """Return a name for an agent that is the same for all its replicas and code versions."""
    key = address.partition("/")[2]
    is_replica = bool(name_in_plan(address)) and ":" not in key
    return name_in_plan(address) if is_replica else f"{plain_type(address)}/{key}"


def work_id(*about: str | bytes) -> str:
    return "w-" + hashlib.sha256(_encode(about)).hexdigest()[:ID_CHARS]


def id_of_work(envelope: Envelope, person: str, run: str, agent: str, payload: bytes) -> str:
    """Return the id that all attempts at a message share. `payload` is the original one, before any correction."""
    # A plan may give the same idempotency key to all voters of a task, and to a manual retry. So the id also includes the label
    # `attempt` without its trailing number. That text identifies the plan's task and item.
    item = dict(envelope.labels).get("attempt", "").rpartition(".")[0]
    key = envelope.idempotency_key or envelope.id
    return work_id(
        envelope.tenant, person, run, item, party(agent), envelope.capability, key, codec.identity(payload)
    )


# Requests to models -----------------------------------------------------------------------------------------------------


class Addition(msgspec.Struct, frozen=True, array_like=True):
    """A model request as a delta to the request of step `base`.

    It keeps that request's first `kept` messages and the fields named in `same`, and adds `messages` and `fields`.
    """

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
        fields = _fields.decode(codec.identity(payload))
        try:
            messages = _items.decode(fields["messages"])
        except KeyError, msgspec.DecodeError:  # The request is malformed, and the model will refuse it.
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
    """A recorded step with its latest outcome. `earlier` holds previous outcomes, such as a request for approval."""

    begun: StepBegun
    ended: StepEnded | None = None
    earlier: list[StepEnded] = field(default_factory=list)
    is_replayed: bool = False  # Whether the next attempt replays the outcome in `ended`.
    is_dropped: bool = False  # True if a retry or a redo has discarded this step, to ask it again.
    is_kept: bool = False  # True if a redo has found that this step may have acted.
    is_corrected: bool = False  # True if a person has given the result, which no retry discards.
    begun_place: float = 0
    # The position at which the code got the outcome or cancelled the step; 0 if it did neither.
    place: float = 0
    cancelled_s: float | None = None
    version: str = ""  # The type of the agent that began the step, including the digest of its code.
    inner: list[Step] = field(default_factory=list)  # The steps made inside this step's function.
    has_lost_outcome: bool = False  # True if the step was restarted while it was still open (`is_open`).
    # The key under which the step was last held in doubt, if its later tries have only waited for an approval.
    doubt_key: str = ""

    @property
    def is_open(self) -> bool:
        """Whether the step's latest try has an unknown result.

        That is so if the try was interrupted. It is also so if the try raised an error but may have had side effects.
        """
        return self.ended is None or bool(self.ended.error and self.ended.error.details.get(MAY_HAVE_ACTED))

    @property
    def was_cut_off(self) -> bool:
        """Whether this step was interrupted in some attempt, and still has no outcome that a replay can use."""
        return not self.is_replayed and (self.is_open or self.has_lost_outcome)

    @property
    def may_have_acted(self) -> bool:
        if self.is_kept or any(step.may_have_acted for step in self.inner):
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
        self.outcomes: dict[int, Outcome] = {}  # Keyed by the index of the attempt.
        self.steps: dict[int, Step] = {}  # By number, in the order of their first entries.
        self.timers: dict[float, TimerFired] = {}  # Keyed by position.
        self.deadlines: dict[tuple[str, str], Deadline] = {}  # Keyed by the time-out's lane and name.
        # The first report of each ungoverned request over all attempts, keyed by (what was requested, whether it was refused).
        self.ungoverned: dict[tuple[str, bool], Ungoverned] = {}
        self.redos: list[Redo] = []
        self._is_redo_due = False  # True if no attempt has followed the latest redo.
        self.starts: list[int] = []  # The index of each attempt's first entry.
        # How long the work had been outside of any step when it was stopped, or infinity if that is not known.
        self.outside_s = math.inf
        self._left_step_s = -math.inf
        self._is_cancelled = False
        self._count = 0
        for entry in entries:
            self.apply(entry)

    @property
    def outcome(self) -> Outcome | None:
        """The outcome of the latest attempt; None if that attempt has not ended."""
        return self.outcomes.get(len(self.attempts) - 1)

    def first_version(self) -> str:
        """Return the type that `ctx.agent` has in this work: that of its first attempt, unless its steps show another.

        Earlier releases have given each attempt its own address.
        """
        addresses = dict.fromkeys(as_written(attempt.agent) for attempt in self.attempts)
        steps = self.steps.values() if len(addresses) > 1 else ()
        shown = (own for own in addresses if any(own.encode() in step.begun.request for step in steps))
        return next(shown, self.attempts[0].agent).partition("/")[0]

    def apply(self, entry: Entry) -> None:
        place, self._count = getattr(entry, "place", 0) or self._count, self._count + 1
        self._follow_time_outside(entry)
        match entry:
            case Attempt():
                if entry.is_retry and not self._is_redo_due:
                    self._drop_last_answers()
                self._is_redo_due = False
                self.attempts.append(entry)
                self.starts.append(int(place))
            case Ungoverned():
                self.ungoverned.setdefault((entry.what, entry.is_refused), entry)
            case StepBegun():
                self._begin(entry, place)
            case StepEnded():
                step = self.steps[entry.number]
                step.ended, step.is_replayed = entry, entry.replays
                step.place = place if entry.replays else 0
                if entry.error and entry.error.code == EffectInDoubt.code:
                    step.doubt_key = str(entry.error.details.get("key", ""))
                elif step.is_open or not entry.error or entry.error.code != ApprovalNeeded.code:
                    step.doubt_key = ""
            case StepCancelled() | StepSeen():
                step = self.steps[entry.number]
                step.place, step.cancelled_s = place, getattr(entry, "after_s", None)
            case TimerFired():
                self.timers[place] = entry
            case Outcome():
                self.outcomes[len(self.attempts) - 1] = entry
                self.deadlines |= {(kept.lane, kept.name): kept for kept in entry.deadlines}
                self._forget(set(entry.again))
            case Redo():
                self._redo(entry)

    def _redo(self, entry: Redo) -> None:
        self.redos.append(entry)
        self._is_redo_due = True
        for number in entry.forgotten:
            self.steps[number].is_dropped = True
        for number in entry.kept:
            self.steps[number].is_kept = True
        self._forget_timers([place for place in entry.timers if place in self.timers])
        if entry.result is not None and (ended := (step := self.steps[entry.number]).ended):
            step.earlier.append(ended)
            step.ended = StepEnded(entry.number, entry.at_s, entry.result, labels=ended.labels)
            step.is_dropped, step.is_replayed, step.is_corrected = False, True, True

    def _follow_time_outside(self, entry: Entry) -> None:
        """Keep `outside_s` up to date. A clean-up leaves it as it is, so that all its attempts cancel the code alike."""
        if self._is_cancelled and not isinstance(entry, Outcome):
            return
        match entry:
            case TimerFired():
                self._is_cancelled = entry.name == CANCELLED
            case Attempt() | StepEnded(replays=True):
                self._left_step_s = entry.at_s
            case StepBegun() | StepEnded():
                self.outside_s, self._left_step_s = math.inf, -math.inf
            case Outcome() if self._is_cancelled:
                self._is_cancelled = not any(
                    timer.name == CANCELLED and place in entry.again for place, timer in self.timers.items()
                )
            case Outcome():
                self.outside_s = math.inf if entry.state == "waiting" else entry.at_s - self._left_step_s

    def _begin(self, entry: StepBegun, place: float) -> None:
        step = self.steps.get(entry.number)
        if step is not None and step.is_open:
            step.has_lost_outcome = True
        if step is None:
            step = self.steps[entry.number] = Step(entry, begun_place=place)
            if entry.lane and entry.lane.startswith("#"):
                self.steps[int(entry.lane[1:])].inner.append(step)
        elif entry.kind == "model":  # A retry may send the model another request, so keep the new record.
            step.begun = entry
        else:  # Any other step is being retried, possibly with a changed function.
            is_given = entry.values is not None and bool(entry.values.given)
            step.begun = entry if is_given else msgspec.structs.replace(entry, request=step.begun.request)
        if step.ended is not None:
            step.earlier.append(step.ended)
        else:
            step.doubt_key = ""
        step.ended, step.is_replayed, step.place, step.cancelled_s = None, False, 0, None
        step.version = self.attempts[-1].agent.partition("/")[0] if self.attempts else ""

    def _forget(self, places: set[float]) -> None:
        """Discard the outcomes at these positions, so that the next attempt runs those steps again."""
        if not places:
            return
        first, lanes = min(places), set[str]()
        for number, step in self.steps.items():  # A step always precedes its inner steps.
            if (step.place in places or step.begun.lane in lanes) and not step.is_corrected:
                has_failed, was_replayed = bool(step.ended and step.ended.error), step.is_replayed
                # Keep a successful result that arrived after the agent's code cancelled the step: it is still valid.
                step.is_replayed &= (
                    step.cancelled_s is not None and not has_failed and step.begun.lane not in lanes
                )
                step.place, step.cancelled_s = 0, None
                # A step that runs again may see other values than before. This can happen if it had succeeded, or if an earlier
                # step runs again too. The outcomes of its nested steps may then be out of date, so discard them as well.
                follows_another = first < step.begun_place or (was_replayed and not has_failed)
                if follows_another and not step.is_replayed and not step.may_have_acted:
                    lanes.add(f"#{number}")
        self._forget_timers(
            [place for place, timer in self.timers.items() if place in places or timer.lane in lanes]
        )

    def _forget_timers(self, places: list[float]) -> None:
        for timer in map(self.timers.pop, places):
            self.deadlines.pop((timer.lane, timer.name), None)

    def _drop_last_answers(self) -> None:
        """Drop the latest model answers before a retry, since they may have caused the failure.

        Find the first model call after the last step with side effects. Drop that call and all later steps.
        """
        steps = [step for step in self.steps.values() if not step.is_dropped]
        if self.redos:  # The steps that a redo has asked again lie before the acts that it has kept.
            steps.sort(key=lambda step: step.begun_place)
        stays = (step.begun.kind in ACTS or step.is_kept or step.is_corrected for step in steps)
        acted = max((place for place, is_staying in enumerate(stays) if is_staying), default=-1)
        is_after_model = False
        for step in steps[acted + 1 :]:
            is_after_model = is_after_model or step.begun.kind == "model"
            step.is_dropped = is_after_model
        first = next((step.begun_place for step in steps if step.is_dropped), self._count)
        self._forget_timers([place for place in self.timers if place >= first])

    def request(self, step: Step) -> Any:
        """Return the complete decoded arguments of a step, resolving the deltas of a model request."""
        if step.begun.kind != "model":
            return codec.decode(step.begun.request)
        additions = [self.addition(step)]
        while additions[-1].base:
            additions.append(self.addition(self.steps[additions[-1].base]))
        messages: list[msgspec.Raw] = []
        fields: Mapping[str, msgspec.Raw] = {}
        for addition in reversed(additions):
            messages[addition.kept :] = addition.messages
            fields = {**{name: fields[name] for name in addition.same}, **addition.fields}
        return codec.decode(_encode({"messages": messages, **fields} if messages else fields))

    def addition(self, step: Step) -> Addition:
        """Return the recorded delta of a model step's request."""
        return msgspec.msgpack.decode(step.begun.request, type=Addition)
