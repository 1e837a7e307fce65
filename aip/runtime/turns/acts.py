"""Makes what a capability does through `ctx` count once for its message, also if it records no steps (`aip/v2`, semantics W30).

A capability without `durable=True` starts again after each approval, question, retry and crash. Its *acts* are its updates,
sent messages, tells, effects without a key, and those calls without a key under which the callee has acted. Each is written to
the work's log (`state/act_log.py`) before it begins. A call that only reads writes nothing: it carries a label, and the callee
writes the entry when it is about to act.

    a further attempt                     gets
    asks for a logged act                 the logged result; a call or an effect is repeated under its idempotency key
    asks for another act                  `StepsDiverged` while a logged act is owed; a call is sent, but may only read
    returns while a logged act is owed    `StepsDiverged`, or the answer of an earlier attempt that has succeeded

An act is *owed* until the attempt asks for it, or for something that an earlier attempt has asked for after it. So code may
skip what it knows to be done, if it then comes to the same wait.

`ctx.spend` and `ctx.spawn` are logged too, also in durable work, but are never owed. Work without an idempotency key starts
again only after a wait, so it writes its log only when it ends in an error.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Any, TypeVar

import msgspec

from ...errors import MAY_HAVE_ACTED, AIPError, Cancelled, EffectFailed, Fenced, Refused
from ..durable.keyless import is_derived
from ..durable.open_calls import OpenCall
from ..envelope import Envelope, Kind
from ..ports import Act, Attempted
from ..state.act_log import log_key
from ..transcripts.transcript import StepsDiverged, id_of_work
from ..waits import OF_DURABLE_WORK, WAITS
from .turn import DIVERGED, CellTurn, PartTurn

# The beginning of the label by which a call names its entry in its caller's log. The caller's place in the chain follows.
CALLER = "aip:act:"
DATA_BYTES_MAX = 2**20  # A larger answer, or a call with larger arguments, is logged without its data.
PATIENCE_S = 10.0  # How long a new act waits for the capability's other asyncio tasks to ask for the acts that are owed.
BE_DURABLE = (
    "give the capability `durable=True`, and read what may change in `ctx.step`. `aip messages retry --fresh` or "
    "`aip retry --fresh` starts the work anew, and repeats what it has done"
)

T = TypeVar("T")
_label = msgspec.json.Decoder(tuple[Attempted, Act])


class Acts:
    """The log of one piece of work, as one attempt knows it."""

    def __init__(self, turn: CellTurn, is_durable: bool) -> None:
        envelope = turn.envelope
        self._turn, self.is_durable = turn, is_durable
        self.work = id_of_work(
            envelope, turn.cell.services.acting_for(envelope), turn.run, turn.agent, turn.sent
        )
        self._log = Attempted(turn.agent, log_key(envelope.capability, self.work), envelope.id, 0)
        self.writes_ahead = bool(envelope.idempotency_key)
        self.results: dict[str, bytes] = {}
        self.proposals: dict[str, bytes] = {}  # The data with which earlier attempts have begun their acts.
        self.open_calls: dict[
            str, OpenCall
        ] = {}  # The calls whose callees may have durable work to clean up.
        self.handed: set[str] = set()  # The ids of the calls whose waits the code has got in this attempt.
        self._made: set[str] = set()  # The ids of the acts of earlier attempts.
        self._unreached: dict[
            str, Act
        ] = {}  # Those acts that this attempt has not asked for, in their order.
        self._places: dict[str, tuple[int, int]] = {}
        self._passed = (0, 0)  # The latest place in earlier attempts that this attempt has come to.
        self._answer: bytes | None = None
        self._has_succeeded = False
        self._unwritten: list[Act] = []
        self._asked = itertools.count(1)
        self._counts: Counter[str] = Counter()
        self._reached = asyncio.Event()
        self._is_used = False

    async def load(self) -> None:
        turn = self._turn
        entries = await _fenced(
            turn, turn.cell.checkpoints.read_acts(turn.agent, turn.activation.incarnation, self._log.key)
        )
        self._log = msgspec.structs.replace(self._log, known=len(entries))
        undone = {(act.id, act.token) for act in entries if act.status == "undone"}
        for act in entries:
            if act.status == "made" and (act.id, act.token) not in undone:
                self._made.add(act.id)
                self._places.setdefault(act.id, act.place)
                self.proposals.setdefault(act.id, act.data)
                if act.what.startswith("tell "):  # A tell is delivered at most once.
                    self.results[act.id] = b""
                # Durable work identifies its messages by their keys alone.
                if not (self.is_durable and act.what.startswith(("send ", "tell "))):
                    self._unreached.setdefault(act.id, act)
            elif act.status == "adopted":
                self._unreached.pop(act.id, None)
            elif act.status == "result":
                self.results[act.id] = act.data
            elif act.status == "waits":
                self._places.setdefault(act.id, act.place)
                if act.data:
                    self.open_calls[act.id] = msgspec.msgpack.decode(act.data, type=OpenCall)
            elif act.status == "succeeded":
                self._has_succeeded, self._answer = True, act.data or self._answer
                self.open_calls.clear()

    def numbered(self, *about: Any) -> str:
        """Return an id for what `about` describes. The second equal thing of an attempt gets another id than the first."""
        digest = hashlib.sha256(msgspec.msgpack.encode(about)).hexdigest()[:24]
        self._counts[digest] += 1
        return f"{digest}-{self._counts[digest]}"

    # Asking ---------------------------------------------------------------------------------------------------------

    def ask(self, id: str, what: str) -> Act:
        """Note that the code asks for `id`, and return the entry that logs it as made."""
        self._passed = max(self._passed, self._places.get(id, (0, 0)))
        if self._unreached.pop(id, None) and self.is_durable:
            self._unwritten.append(Act("adopted", id))
        self._reached.set()
        place, is_concurrent = (
            (self._log.known, next(self._asked)),
            asyncio.current_task() is not self._turn.task,
        )
        return Act("made", id, what=what, place=place, is_concurrent=is_concurrent)

    def owed(self, asked: Act | None = None) -> Act | None:
        """Return an act of an earlier attempt in whose place `asked`, or the end of the capability, might be."""
        if asked is not None and asked.id in self._places:
            return None
        # Concurrent acts have no order, so a later one does not show that the code has skipped an earlier one of its kind.
        owed = (
            act
            for act in self._unreached.values()
            if act.place > self._passed
            or (act.is_concurrent and asked is not None and act.what == asked.what)
        )
        return next(owed, None)

    async def admit(self, asked: Act) -> None:
        """Raise `StepsDiverged` if `asked` is new, and an act is still owed once the other asyncio tasks have had their time."""
        while (owed := self.owed(asked)) is not None:
            self._reached.clear()
            patience_s = (
                min(PATIENCE_S, self._turn.remaining_s() / 2)
                if asked.is_concurrent or owed.is_concurrent
                else 0
            )
            try:
                await asyncio.wait_for(self._reached.wait(), patience_s)
            except TimeoutError:
                raise self._turn.keys.broken(self._diverged(owed, f"asks for a new {asked.what}")) from None

    def _diverged(self, owed: Act, instead: str) -> StepsDiverged:
        capability = self._turn.envelope.capability
        how = (
            "began without `durable=True`"
            if self.is_durable
            else "lacks `durable=True`, so it has started again"
        )
        return StepsDiverged(
            f"{capability} {how}, and now {instead} without the {owed.what} that an earlier attempt has made",
            hint=BE_DURABLE.partition(". ")[2] if self.is_durable else BE_DURABLE,
        )

    @contextmanager
    def waiting(self, asked: Act, call: OpenCall | None = None) -> Iterator[None]:
        """Log it if the enclosed call, effect or question has to wait, or if the call is cut off."""
        is_in_order = self.owed(asked) is None
        is_logged = self.open_calls.pop(asked.id, None) is not None
        try:
            yield
        except (*WAITS, asyncio.CancelledError) as error:
            left = call.after(error) if call and not self.is_durable and _may_be_durable(error) else None
            if left is not None:
                self.open_calls[asked.id] = left
            if isinstance(error, AIPError):
                self.handed.add(asked.id)
            data = msgspec.msgpack.encode(left) if left and not is_logged else b""
            if is_in_order and not self.is_durable and (data or asked.id not in self._places):
                self._unwritten.append(
                    Act("waits", asked.id, data if len(data) <= DATA_BYTES_MAX else b"", place=asked.place)
                )
            raise

    async def call(self, envelope: Envelope, is_own: bool, send: Callable[[Envelope], Awaitable[T]]) -> T:
        """Make a call by awaiting `send`. A call with a key of its own is known by that key alone, and is never refused."""
        key, capability = envelope.idempotency_key, envelope.capability
        asked = self.ask(_short(key, capability), f"call {capability}")
        call = OpenCall("" if is_own else envelope.recipient, capability, envelope.payload, key)
        if not is_derived(self._turn.idempotency_key, key):
            with self.waiting(asked, call):
                return await send(envelope)
        if self.owed(asked) is not None:
            try:
                with self.waiting(asked, call):
                    return await send(self.labelled(envelope, asked))
            except StepsDiverged:
                await self.admit(asked)
            envelope = msgspec.structs.replace(
                envelope, id=self._turn.cell.new_id(), sequence=self._turn.activation.next_sequence()
            )
        if self.is_durable:
            await self.write()
        with self.waiting(asked, call):
            return await send(self.labelled(envelope, asked))

    def labelled(self, envelope: Envelope, asked: Act) -> Envelope:
        """Return a call with the label that lets its callee only read, or that has the callee log the call before it acts."""
        if (owed := self.owed(asked)) is not None:
            label = DIVERGED, self._diverged(owed, f"asks for a new {asked.what}").message
        elif self.is_durable or asked.id in self._made:
            return envelope
        else:
            self._use()
            label = f"{CALLER}{len(envelope.chain)}", msgspec.json.encode((self._log, asked)).decode()
        return msgspec.structs.replace(envelope, labels=(label, *envelope.labels))

    # Writing --------------------------------------------------------------------------------------------------------

    def _use(self) -> None:
        activation, capability = self._turn.activation, self._turn.envelope.capability
        self._is_used = True
        if capability not in activation.logging:
            activation.logging = (*activation.logging, capability)

    async def write(self, *acts: Act, syncs: bool = False) -> None:
        """Add entries to the log. Work without an idempotency key keeps them until its attempt ends."""
        self._unwritten += acts
        if self.writes_ahead and self._unwritten:
            await self._flush(syncs)

    async def _flush(self, syncs: bool = False) -> None:
        self._use()
        acts, self._unwritten = self._unwritten, []
        await _add(self._turn, self._log, acts, syncs)

    async def keep(self, id: str, result: bytes) -> None:
        self.results[id] = result
        await self.write(Act("result", id, result))

    def check_complete(self) -> None:
        """Raise `StepsDiverged` if the capability has returned while an act is owed."""
        if (owed := self.owed()) is not None:
            raise self._diverged(owed, "ends")

    async def succeeded(self, answer: bytes) -> None:
        if (
            self.writes_ahead
            and not self.is_durable
            and (self._is_used or self._log.known)
            and not self._has_succeeded
        ):
            is_kept = len(answer) <= DATA_BYTES_MAX and self._turn.envelope.kind == Kind.CALL
            self._unwritten.append(Act("succeeded", data=answer if is_kept else b""))
            with suppress(
                AIPError
            ):  # Without this entry a further attempt stops where it might have answered.
                await self._flush()

    async def failed(self, error: BaseException) -> bytes:
        """End an attempt with `error`, unless it has diverged from one that succeeded. Then return that attempt's answer."""
        if isinstance(error, StepsDiverged) and self._answer is not None and self._turn.stopped is None:
            return self._answer
        if self._unwritten:
            # An unkeyed call must not wait without its log, since its next attempt would repeat its acts.
            with suppress(AIPError if self.writes_ahead else Cancelled):
                await self._flush(syncs=not self.writes_ahead)
        raise error


def acts_of(turn: CellTurn) -> Acts | None:
    """Return the log of the work that `turn` does; None unless an author's capability runs under `aip/v2`, and may run again."""
    turn = turn.whole if isinstance(turn, PartTurn) else turn
    if turn.running is None:
        return None
    if turn.acts is None and turn.is_explicit and turn.envelope.kind != Kind.TELL and turn.is_authors:
        turn.acts = Acts(turn, turn.running.durable and turn.cell.steps is not None)
    acts: Acts | None = turn.acts
    return acts


def plain_acts_of(turn: CellTurn) -> Acts | None:
    """Return `acts_of` the turn, unless steps record the work and have done so from its beginning."""
    turn = turn.whole if isinstance(turn, PartTurn) else turn
    if turn.recorder is None:
        return acts_of(turn)
    return turn.acts if turn.acts is not None and turn.acts._made and turn.running is not None else None


@asynccontextmanager
async def acting(
    turn: CellTurn,
    id: str,
    what: str,
    *,
    data: bytes = b"",
    is_logged: bool = True,
    has_failed: Callable[[BaseException], bool] | None = None,
) -> AsyncIterator[bytes | None]:
    """Enclose an act: log it for this work and for the calls that have led to it. Yields its logged result, if it has one.

    The act of a key of its own has `is_logged` false, since its key identifies it. `has_failed` tells which exceptions show
    that the act has changed nothing.
    """
    whole = turn.whole if isinstance(turn, PartTurn) else turn
    acts = plain_acts_of(whole) if is_logged or whole.acts is not None else None
    asked = acts.ask(id, what) if acts else None
    if acts and asked and is_logged:
        await acts.admit(asked)
        if id in acts.results:
            await acts.write()
            yield acts.results[id]
            return
    token = turn.cell.new_id()
    logs = [(log, msgspec.structs.replace(act, token=token)) for log, act in _callers(whole)]
    is_outside = what.startswith(
        "send "
    )  # The broker syncs its own journal. Any other act follows its entry in the shard's.
    for log, act in logs:
        await _add(turn, log, [act], is_outside)
    is_new = bool(acts and is_logged and not acts.is_durable and id not in acts._made)
    if acts and asked:
        await acts.write(
            *([msgspec.structs.replace(asked, token=token, data=data)] if is_new else ()), syncs=is_outside
        )
    try:
        with acts.waiting(asked) if acts and asked else nullcontext():
            yield None
    except Exception as error:
        if (has_failed or _was_refused)(error):
            with suppress(AIPError):  # The act then stays logged, which at worst stops a further attempt.
                for log, act in logs:
                    await _add(turn, log, [Act("undone", act.id, token=token)], False)
                if acts and is_new:
                    await acts.write(Act("undone", id, token=token))
        raise


def _may_be_durable(error: BaseException) -> bool:
    """Return whether durable work may have begun under a call that has ended in `error`."""
    return not isinstance(error, WAITS) or OF_DURABLE_WORK in error.details


def _was_refused(error: BaseException) -> bool:
    return isinstance(error, Refused | EffectFailed | StepsDiverged) and not error.details.get(MAY_HAVE_ACTED)


def _callers(turn: CellTurn) -> Iterator[tuple[Attempted, Act]]:
    """Yield the log and the entry of each call in the turn's chain that its caller wants logged."""
    envelope = turn.envelope
    for name, value in envelope.labels if envelope.chain and turn.running is not None else ():
        if name.startswith(CALLER):
            log, act = _label.decode(value)
            # A tell inherits its sender's labels, but begins a chain of its own.
            if log.agent in envelope.chain:
                yield log, act


async def _add(turn: CellTurn, log: Attempted, acts: list[Act], syncs: bool) -> None:
    await _fenced(
        turn, turn.cell.checkpoints.add_acts(turn.agent, turn.activation.incarnation, log, acts, syncs)
    )


async def _fenced(turn: CellTurn, request: Awaitable[T]) -> T:
    try:
        return await request
    except Fenced as error:
        turn.cell.fence_out(turn.activation, error)
        raise


def _short(key: str, capability: str) -> str:
    return hashlib.sha256(f"{capability} {key}".encode(errors="surrogatepass")).hexdigest()[:24]
