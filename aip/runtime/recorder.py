"""Durable work: records the steps of an attempt, and gives a repeated attempt the answers of those before it (semantics W1-W6).

A repeated attempt runs the capability from its beginning. A step is known by its name (scope, agent and capability) and the
digest of its arguments, not by its place, so that concurrent steps may start in another order.

    the step has                                     then
    a record with an answer                          gets it: nothing is sent or paid; kill orders hold, labels come back
    a record without one                             is made again, with the same replica and the same idempotency key
    no record                                        is made and recorded
    no record, beside an unused one of its name      a model's or a memory's: is made, and the attempt says where it parted
                                                     one that can act: `StepsDiverged`, since it would act under a second key

The one call of a `single` scope, such as an `LLMAgent`'s third request to its model, is known by its name alone: other
instructions or a longer conversation do not make the model say something else than what the tools have acted on.

A step that can act is on record before it starts. All others are recorded with their answers, in one write.

Sources: DBOS, Restate and Temporal know steps by their place; the table of effects (`checkpoint.py`) by their keys.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from ..errors import (
    AgentLost,
    AIPError,
    ApprovalNeeded,
    BudgetExceeded,
    Cancelled,
    DeadlineExceeded,
    EffectInDoubt,
    Fenced,
    InputNeeded,
    InvalidPayload,
    Killed,
    PlatformUnavailable,
    Sleeping,
    Undelivered,
    from_record,
    to_record,
)
from ..ids import is_well_known, name_in_plan, plain_type
from .conversations import conversation_owner
from .ports import Clock, Steps
from .step_log import StepsLost, Superseded
from .transcript import (
    ACTS,
    EMBED,
    Attempt,
    Entry,
    Outcome,
    Request,
    State,
    Step,
    StepBegun,
    StepEnded,
    StepKind,
    Transcript,
    Work,
    decode_entry,
    encode_entry,
    party,
    work_id,
)
from .turn_keys import Scope

if TYPE_CHECKING:
    from .turn import CellTurn

STEPS_MAX = 10_000  # Of one piece of work: each attempt reads them all.
STEP_BYTES_MAX = 10 * 2**20  # Of one entry. Above the largest message; a stream is recorded whole.
WORK_BYTES_MAX = 256 * 2**20  # Of all entries of a piece of work, which a repeated attempt has in memory.
# A step waits so long for concurrent ones to use their records, before it takes itself for a changed one of them.
DIVERGED_AFTER_S = 2.0
DIVERGED_LOOK_S = 0.01
DIGEST_BYTES = 16
MODEL_CAPABILITIES = ("chat", "chat_stream", EMBED)

_log = logging.getLogger("aip.agent")  # The logger of `ctx.log`.
_encode = msgspec.msgpack.Encoder().encode
_parts = msgspec.msgpack.Decoder(list[msgspec.Raw])


class StepsDiverged(AIPError):
    """A repeated attempt would act differently from its recorded steps. The step was not performed."""

    code = "steps.diverged"
    default_hint = "read the time, random numbers and other things that change in `ctx.step`; `aip retry` starts the work afresh"


class TooManySteps(AIPError):
    """A piece of work has reached the limit of its steps, or of their bytes."""

    code = "steps.limit"
    default_hint = "divide the work among several calls or tasks, and pass large values as files"


WAITS = (ApprovalNeeded, InputNeeded, Sleeping, BudgetExceeded)
# These say nothing of the step itself. An agent that went on after one might make the step again under another key.
CUT_OFF = (AgentLost, Fenced, PlatformUnavailable, Superseded, StepsLost, StepsDiverged, TooManySteps)
# A model never reads these, and no later attempt gets them from a record.
ENDS_THE_ATTEMPT = (*WAITS, *CUT_OFF, Killed, Cancelled, EffectInDoubt)
# The exception: an MCP server is down. Its effects end in doubt instead, so the work can go on with this error.
SERVER_LOST = "tool.server_lost"


@dataclass(slots=True)
class Asked:
    """A step as the agent asks for it. `is_exact`: only AIP's own errors, which a record has whole, can end it."""

    kind: StepKind
    scope: Scope
    name: str
    payload: bytes = b"\xc0"
    target: str = ""
    capability: str = ""
    key: str = ""
    is_exact: bool = True


def kind_of(target: str, capability: str) -> StepKind:
    """The kind of step that a call is."""
    kind = plain_type(target)
    if is_well_known(target) or ("@" not in target and kind == "memory"):
        return "memory"
    is_model = kind == "model-agent" or (name_in_plan(target) or kind).startswith("models.")
    return "model" if is_model and capability in MODEL_CAPABILITIES else "call"


def state_after(error: BaseException) -> State:
    if isinstance(error, WAITS):
        return "waiting"
    is_cut_off = isinstance(error, Undelivered | Killed | EffectInDoubt | StepsLost)
    return "interrupted" if is_cut_off or not isinstance(error, Exception) else "failed"


class Recorder:
    """The records of one attempt. Made by `open`."""

    def __init__(
        self, turn: CellTurn, steps: Steps, clock: Clock, id: str, attempt: int, entries: Sequence[bytes]
    ) -> None:
        self.id = id
        self._turn = turn
        self._steps = steps
        self._clock = clock
        self._attempt = attempt
        self._count = len(entries)
        self._size_bytes = sum(map(len, entries))
        self._number = 0  # Of the last step.
        self._unused: dict[str, list[Step]] = {}  # Records by the names of their steps.
        self._request = Request()  # The last one to a model that is on record.
        self._parted = ""
        self._is_closed = False
        self._failure: BaseException | None = None  # Of the first entry that was not written.

    @classmethod
    async def open(cls, turn: CellTurn, steps: Steps, clock: Clock, person: str) -> Recorder:
        """Begin an attempt at the work of this turn."""
        envelope = turn.envelope
        labels = dict(envelope.labels)
        name = labels.get("attempt", "")
        # The item of a task belongs to it, since a plan may give one idempotency key to all voters, and to a person's retry.
        of_whom = envelope.tenant, person, turn.run, name.rpartition(".")[0]
        id = work_id(*of_whom, party(turn.agent), envelope.capability, turn.idempotency_key, envelope.payload)
        work = Work(
            id=id,
            agent=turn.agent,
            capability=envelope.capability,
            idempotency_key=turn.idempotency_key,
            run=turn.run,
            tenant=envelope.tenant,
            person=person,
            labels=labels,
            is_private=any(map(conversation_owner, (turn.agent, envelope.sender, *envelope.chain))),
        )
        attempt, entries = await steps.open(work)
        recorder = cls(turn, steps, clock, id, attempt, entries)
        before = Transcript(map(decode_entry, entries))
        last = before.outcome
        # A run that starts a further attempt after an answer has rejected that answer (R9).
        is_rejected = (
            last and last.state == "succeeded" and not envelope.chain and before.attempts[-1].name != name
        )
        is_retry = bool(is_rejected or (last and last.state == "failed"))
        begun = Attempt(
            clock(), turn.agent, envelope.id, name, None if entries else envelope.payload, is_retry
        )
        before.apply(begun)
        for number, step in sorted(before.steps.items()):
            recorder._number = number
            if not step.is_dropped:
                recorder._unused.setdefault(step.begun.name, []).append(step)
        recorder._write(begun)
        return recorder

    async def close(self, result: bytes | None, error: BaseException | None) -> None:
        """Record how the attempt has ended. If that fails, it counts as interrupted."""
        state = "succeeded" if error is None else state_after(error)
        record = to_record(error) if isinstance(error, Exception) else None
        with contextlib.suppress(AIPError):
            try:
                written = self._write(Outcome(self._clock(), state, result, record, self._parted), state)
            finally:
                self._is_closed = True
            if state != "interrupted":
                await asyncio.shield(written)

    # Steps ----------------------------------------------------------------------------------------------------------

    async def step(
        self,
        asked: Asked,
        make: Callable[[str, str], Awaitable[bytes]],
        check: Callable[[], None],
    ) -> bytes:
        """The encoded answer of a step. `make` gets its target and key; `check` raises what forbids a replay."""
        begun, ended = await self._begin(asked)
        if ended is not None:
            return self._replay(ended, check)
        try:
            result = await make(begun.target, begun.key)
        except Exception as error:
            await self._end(asked, begun, error=error)
            raise
        await self._end(asked, begun, result)
        return result

    async def stream(
        self,
        asked: Asked,
        make: Callable[[str, str], AsyncGenerator[bytes, None]],
        check: Callable[[], None],
    ) -> AsyncGenerator[bytes, None]:
        """The same for a stream, which is recorded at its end. One that was left earlier is read again."""
        begun, ended = await self._begin(asked)
        if ended is not None:
            for recorded in _parts.decode(self._replay(ended, check)):
                yield bytes(recorded)
            return
        parts, is_recorded = _Parts(asked.kind == "model"), False
        try:
            async with aclosing(make(begun.target, begun.key)) as live:
                async for part in live:
                    if parts.add(part):  # A model's answer, on which its reader may act without reading on.
                        is_recorded = True
                        await self._end(asked, begun, parts.encoded(), is_stream=True)
                    yield part
        except AIPError as error:
            if not is_recorded:
                await self._end(asked, begun, error=error)
            raise
        if not is_recorded:
            await self._end(asked, begun, parts.encoded(), is_stream=True)

    async def _begin(self, asked: Asked) -> tuple[StepBegun, StepEnded | None]:
        """The step, and its outcome if that is to be replayed."""
        # In a background task that has outlived its turn. No attempt would ask for its record.
        if self._is_closed:
            return StepBegun(0, 0.0, asked.kind, asked.name, b"", asked.target, key=asked.key), None
        if self._failure is not None:
            raise self._failure
        name = f"{asked.scope.name} {asked.name}" if asked.scope.name else asked.name
        identity = (
            b"" if asked.kind == "step" else asked.key.encode() if asked.kind == "effect" else asked.payload
        )
        digest = hashlib.sha256(identity).digest()[:DIGEST_BYTES]
        found = self._take(name, digest)
        if found is None and self._unused.get(name):
            found = await self._instead(asked, name)
        if found is None:
            if self._number >= STEPS_MAX:
                raise TooManySteps(f"this piece of work has made {STEPS_MAX} steps, the limit")
            self._number += 1
            number, target = self._number, asked.target
            key = asked.key or f"{self._turn.idempotency_key}:{self.id[-8:]}-{number}"
        elif found.is_replayed:
            if asked.kind == "model" and asked.capability != EMBED and found.begun.digest == digest:
                self._request = Request.of(found.begun.number, asked.payload)
            return found.begun, found.ended
        else:
            number, key = found.begun.number, found.begun.key
            target = _same_replica(asked.target, found.begun.target)
        request = asked.payload if found is None and asked.kind != "model" else b"\xc0"
        begun = StepBegun(
            number, self._clock(), asked.kind, name, digest, target, asked.capability, key, request
        )
        if asked.kind in ACTS:
            await asyncio.shield(self._write(begun))
        return begun, None

    def _take(self, name: str, digest: bytes) -> Step | None:
        unused = self._unused.get(name, [])
        for place, step in enumerate(unused):
            if step.begun.digest == digest:
                return unused.pop(place)
        return None

    async def _instead(self, asked: Asked, name: str) -> Step | None:
        """The record for a step that has none with its arguments, while others of its name are unused."""
        unused = self._unused[name]
        if asked.kind not in ACTS:
            if asked.scope.single:
                return unused.pop(0)
            if asked.kind == "model" and any(step.is_replayed for step in unused):
                self._part(unused[0])
            return None
        waited_s, left = 0.0, len(unused)
        while unused:
            if waited_s >= DIVERGED_AFTER_S:
                raise StepsDiverged(self._part(unused[0]), step=unused[0].begun.number, work=self.id)
            await asyncio.sleep(DIVERGED_LOOK_S)
            waited_s, left = waited_s + DIVERGED_LOOK_S if len(unused) == left else 0.0, len(unused)
        return None

    def _part(self, step: Step) -> str:
        """Say where this attempt leaves its records: the first such place, since the others follow from it."""
        how = "another key" if step.begun.kind == "effect" else "other arguments"
        here = f"step {step.begun.number} ({step.begun.name}) with {how}"
        if not self._parted:
            self._parted = f"this attempt parts from the records of {self.id} at {here}"
            _log.warning("%s", self._parted, extra={"agent": self._turn.agent, "run": self._turn.run})
            return self._parted
        return f"{self._parted}, and would make {here}"

    def _replay(self, ended: StepEnded, check: Callable[[], None]) -> bytes:
        check()
        if ended.labels:
            self._turn.seen_labels(ended.labels)
        if ended.error is not None:
            raise from_record(ended.error)
        return ended.result or b"\xc0"

    async def _end(
        self,
        asked: Asked,
        begun: StepBegun,
        result: bytes | None = None,
        *,
        error: Exception | None = None,
        is_stream: bool = False,
    ) -> None:
        if self._is_closed:
            return
        if asked.kind == "model" and asked.capability == EMBED:
            whole = Request.of(begun.number, asked.payload).added_to(Request())
            self._write(msgspec.structs.replace(begun, request=whole))
        elif asked.kind == "model":
            request = Request.of(begun.number, asked.payload)
            base = self._request if self._request.step < begun.number else Request()
            self._write(msgspec.structs.replace(begun, request=request.added_to(base)))
            if error is None:  # Another attempt may make a failed step with other arguments.
                self._request = request
        elif asked.kind not in ACTS:
            self._write(begun)
        if error is None:
            replays = asked.is_exact or asked.kind != "call" or result != b"\xc0"
        else:
            replays = (
                asked.is_exact
                and isinstance(error, AIPError)
                and (not isinstance(error, ENDS_THE_ATTEMPT) or error.code == SERVER_LOST)
            )
            if isinstance(error, DeadlineExceeded) and 0 < self._turn.envelope.deadline <= self._clock():
                replays = False  # The time of the attempt is over, which the receiver may notice first.
        labels = tuple(self._turn.seen_labels(()))
        record = None if error is None else to_record(error)
        ended = StepEnded(begun.number, self._clock(), result, record, labels, replays, is_stream)
        await asyncio.shield(self._write(ended))

    def _write(self, entry: Entry, state: State = "running") -> asyncio.Future[None]:
        """Append an entry. If it fails, so does each later one: waiting for the last is enough."""
        if self._is_closed:
            raise Cancelled("the turn that this step belongs to has ended")
        try:
            data = encode_entry(entry)
        except UnicodeEncodeError as error:
            raise InvalidPayload(f"a step cannot be recorded: {error}") from None
        if len(data) > STEP_BYTES_MAX or (
            state == "running" and self._size_bytes + len(data) > WORK_BYTES_MAX
        ):
            raise TooManySteps(
                f"a step of {len(data)} bytes cannot be recorded: the limits are {STEP_BYTES_MAX} bytes for one, "
                f"and {WORK_BYTES_MAX} for a piece of work, of which {self._size_bytes} are used"
            )
        written = self._steps.append(self.id, self._attempt, self._count, data, state)
        written.add_done_callback(self._written)
        self._count += 1
        self._size_bytes += len(data)
        return written

    def _written(self, written: asyncio.Future[None]) -> None:
        if not written.cancelled():
            failure = written.exception()
            self._failure = self._failure or failure


class _Parts:
    """The parts of a stream for its record. A model's deltas become one."""

    def __init__(self, is_model: bool) -> None:
        self._is_model = is_model
        self._parts: list[msgspec.Raw] = []
        self._deltas: list[str] = []
        self._size_bytes = 0

    def add(self, part: bytes) -> bool:
        """Keep a part, and return whether it is the answer of a model."""
        self._size_bytes += len(part)
        if self._size_bytes > STEP_BYTES_MAX:
            raise TooManySteps(f"a stream of more than {STEP_BYTES_MAX} bytes cannot be recorded")
        if self._is_model:
            value = msgspec.msgpack.decode(part)
            if isinstance(value, dict) and value.keys() == {"delta"}:
                self._deltas.append(value["delta"])
                return False
        self._parts.append(msgspec.Raw(part))
        return self._is_model

    def encoded(self) -> bytes:
        return _encode([{"delta": "".join(self._deltas)}, *self._parts] if self._deltas else self._parts)


def _same_replica(target: str, before: str) -> str:
    """The agent that an earlier attempt called, in the version of its code that `target` has: it knows its effects (E2)."""
    if plain_type(target) != plain_type(before):
        return before
    return f"{target.partition('/')[0]}/{before.partition('/')[2]}" if "/" in target else target
