"""The transcript of a piece of work: the entries that its attempts wrote, and the steps that they add up to. Pure.

    Attempt      an attempt begins
    StepBegun    a model, a tool or an effect is asked; for a step that can act, written before it does
    StepEnded    its answer or its error, written before the work goes on
    Outcome      the attempt has ended; missing after a crash

Entries are only appended. A step that a later attempt makes again has one number, and several pairs of entries.

A model's request is stored as what it adds to an earlier one, so that bytes grow with the length of a loop, not with its square.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import msgspec

from ..errors import Corrupt, ErrorRecord
from ..ids import name_in_plan, plain_type
from . import codec

# `model`, `memory`: a call of one. `step`: `ctx.step`. `call`: of any other capability, also of the agent's own.
StepKind = Literal["model", "memory", "step", "call", "tell", "effect"]
# `waiting`: for a person, a time or a budget. `interrupted`: by a crash, a kill order, a deadline or its caller.
State = Literal["running", "waiting", "interrupted", "succeeded", "failed"]
ACTS = ("call", "tell", "effect")  # Steps that may change something, and must not be made under two keys.
EMBED = "embed"  # The step of a model that is no part of a conversation with it.
ID_CHARS = 32  # 128 bits in hex.

_encode = msgspec.msgpack.Encoder().encode
_fields = msgspec.msgpack.Decoder(dict[str, msgspec.Raw])
_items = msgspec.msgpack.Decoder(list[msgspec.Raw])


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


class Attempt(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    at_s: float
    agent: str
    message: str  # The id of its message, as in the trace.
    name: str = ""  # The run's name for it.
    arguments: bytes | None = None  # In the first one.
    is_retry: bool = False  # The attempt before it failed, or its answer was rejected.


class StepBegun(msgspec.Struct, frozen=True, array_like=True, tag="b"):
    """`name` and `digest` identify the step among those of its work. `request` is encoded, for a model as an `Addition`."""

    number: int
    at_s: float
    kind: StepKind
    name: str
    digest: bytes
    target: str = ""
    capability: str = ""
    key: str = ""
    request: bytes = b"\xc0"


class StepEnded(msgspec.Struct, frozen=True, array_like=True, tag="e"):
    """The `result` of a stream is the list of its parts. `labels`: of the data that the work had seen by then."""

    number: int
    at_s: float
    result: bytes | None = None
    error: ErrorRecord | None = None
    labels: tuple[str, ...] = ()
    replays: bool = True  # Whether a later attempt gets this outcome, or makes the step again.
    is_stream: bool = False


class Outcome(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    """`parted` says where this attempt left the records of those before it."""

    at_s: float
    state: State
    result: bytes | None = None
    error: ErrorRecord | None = None
    parted: str = ""


Entry = Attempt | StepBegun | StepEnded | Outcome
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


@dataclass(slots=True)
class Step:
    """A step with its latest outcome. `earlier` are the outcomes before that, such as a needed approval."""

    begun: StepBegun
    ended: StepEnded | None = None
    earlier: list[StepEnded] = field(default_factory=list)
    is_replayed: bool = False  # Whether the next attempt gets `ended`.
    is_dropped: bool = False  # A retry has asked the model anew from here on.


class Transcript:
    """The attempts and steps of a piece of work."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.attempts: list[Attempt] = []
        self.outcomes: dict[int, Outcome] = {}  # By the index of their attempt.
        self.steps: dict[int, Step] = {}  # By number, in the order of their first entries.
        self._errors: list[Step] = []  # Steps that have failed since one last began.
        for entry in entries:
            self.apply(entry)

    @property
    def outcome(self) -> Outcome | None:
        """That of the latest attempt."""
        return self.outcomes.get(len(self.attempts) - 1)

    def apply(self, entry: Entry) -> None:
        match entry:
            case Attempt():
                self._forget_errors()
                if entry.is_retry:
                    self._drop_last_answers()
                self.attempts.append(entry)
            case StepBegun():
                for step in self._errors:  # The work went on with these errors, so it has to meet them again.
                    step.is_replayed = True
                self._errors.clear()
                step = self.steps.setdefault(entry.number, Step(entry))
                if entry.kind == "model":  # Its request may differ from that of a try that failed.
                    step.begun = entry
                if step.ended is not None:
                    step.earlier.append(step.ended)
                step.ended, step.is_replayed = None, False
            case StepEnded():
                step = self.steps[entry.number]
                step.ended, step.is_replayed = entry, entry.replays and entry.error is None
                if entry.replays and entry.error is not None:
                    self._errors.append(step)
            case Outcome():
                self.outcomes[len(self.attempts) - 1] = entry

    def _forget_errors(self) -> None:
        """Have steps made again whose errors ended the attempt before."""
        self._errors.clear()
        last = self.outcome and self.outcome.error
        for step in self.steps.values() if last else ():
            error = step.ended and step.ended.error
            if last and error and (error.code, error.message) == (last.code, last.message):
                step.is_replayed = False

    def _drop_last_answers(self) -> None:
        """Drop the answers of models on which nothing has acted, with the steps after them: they may be the cause."""
        steps = [step for step in self.steps.values() if not step.is_dropped]
        acted = max((place for place, step in enumerate(steps) if step.begun.kind in ACTS), default=-1)
        is_after_model = False
        for step in steps[acted + 1 :]:
            is_after_model = is_after_model or step.begun.kind == "model"
            step.is_dropped = is_after_model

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
