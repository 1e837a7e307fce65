"""Makes what a capability does through `ctx` count once for its message, also if it records no steps (semantics W30).

A capability without `durable=True` starts again after each approval, question, retry and crash. Its *acts* are its updates,
sent messages, tells, effects without a key, and those calls without a key under which the callee has acted. Each is written to
the work's log (`state/act_log.py`) before it begins. A call that only reads writes nothing: it carries a label, and the callee
writes the entry when it is about to act.

    a further attempt                     gets
    asks for a logged act                 the logged result; a call or an effect is repeated under its idempotency key
    asks for one that has failed          its error while a later act is owed, since that act may have been the code's reaction
    asks for another act                  `StepsDiverged` while a logged act is owed; a call is sent, but may only read
    returns while a logged act is owed    `StepsDiverged`, or the answer of an earlier attempt that has succeeded

The log of the earlier attempts says which acts are owed.
`ctx.spend` and `ctx.spawn` are logged in durable work too. A spend is never owed.
Work without an idempotency key starts again only after a wait, so it writes its log only when it ends in an error.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Any, TypeVar

import msgspec

from ...agent.state import is_state
from ...errors import (
    MAY_HAVE_ACTED,
    AIPError,
    BudgetExceeded,
    DeadlineExceeded,
    EffectFailed,
    ErrorRecord,
    Refused,
    from_record,
    to_record,
)
from .. import codec
from ..approval_deadlines import expire_in_time
from ..durable.open_calls import OpenCall
from ..durable.state_marks import Stored, memory_of
from ..envelope import Envelope, Kind, postponed
from ..guard.approval import REDONE
from ..ports import Act, Attempted
from ..state.act_log import EarlierActs, log_key
from ..state.repeat_table import BEGIN_ANEW, KEYLESS, Fact, Repeat, Verdict, id_of, is_derived, judge
from ..transcripts import typed_values
from ..transcripts.transcript import ENDS_THE_ATTEMPT, StepsDiverged, id_of_work, party
from ..waits import OF_DURABLE_WORK, WAITS, each
from .claimed_acts import counted
from .client_call import before_act
from .effect_ledger import owner_of
from .turn import DIVERGED, CellTurn

# The beginning of the label by which a call names its entry in its caller's log. The length of the call's chain follows.
CALLER = "aip:act:"
REFUSAL = "logged_as"  # The detail of a `BudgetExceeded` that names its entry (`recorded_costs.py`).
DATA_BYTES_MAX = 2**20  # A larger answer, or a call with larger arguments, is logged without its data.
# How long a new act waits for the capability's other asyncio tasks to ask for the acts that are owed.
PATIENCE_S = 10.0
BE_DURABLE = "give the capability `durable=True`, and read what may change in `ctx.step`. "

T = TypeVar("T")
_UNLOGGED = Act("made")  # Stands for an act of work that has no log.
_encode = msgspec.msgpack.Encoder().encode
_open_call = msgspec.msgpack.Decoder(OpenCall).decode
_label = msgspec.json.Decoder(tuple[Attempted, Act])
_log = logging.getLogger("aip.agent")  # This is the logger of `ctx.log`.


class Acts:
    """The log of one piece of work, as one attempt knows and extends it."""

    def __init__(self, turn: CellTurn, is_durable: bool) -> None:
        envelope, self.work = turn.envelope, work_of(turn)
        self.is_durable = is_durable
        self.writes_ahead = bool(envelope.idempotency_key) or turn.has_failed
        self.earlier = EarlierActs((), is_durable)
        self._turn = turn
        self._log = Attempted(
            turn.agent, log_key(envelope.capability, self.work), envelope.id, 0, owner_of(turn)
        )
        self._unwritten: list[Act] = []
        self._waits: list[Act] = []  # The entries for what has had to wait in this attempt, or was cut off.
        self._open_calls: dict[
            str, OpenCall
        ] = {}  # The calls whose callees may have durable work to clean up.
        self._handed: set[str] = set()  # The ids of the calls whose waits the code has got in this attempt.
        self._failed: set[str] = set()  # The ids whose latest entry is a failure.
        # The keys of this attempt's equal calls, in their order, by the digest of callee and arguments.
        self._equal_calls: defaultdict[str, dict[str, int]] = defaultdict(dict)
        # The entries of the updates that this attempt has made, and the `State` before the first of them.
        self._updates: list[Act] = []
        self._state_before: Stored | None = None
        self._asked = itertools.count(1)
        self._counts: Counter[str] = Counter()
        self._has_moved = asyncio.Event()
        self.is_used = False
        self.counter = ""  # The counter of `repeats.py`, if an update's commit has written it.
        self.committing: asyncio.Task[None] | None = None  # The latest commit of an update (`updates.py`).
        # The budget's refusals in this attempt. They are logged only if the code goes on to wait for something else.
        self.refusals: list[Act] = []

    async def load(self) -> None:
        turn = self._turn
        entries: list[Act] = []
        # If this is the agent's only turn, then the earlier attempts have ended, although their calls may still wait in a queue.
        attempt = self._log.attempt if turn.activation.turns.keys() == {turn} else ""
        for work in (self.work, *ids_as_twin(turn, turn.sent)):  # The agent's twin may have begun the work.
            key = log_key(turn.envelope.capability, work)
            reading = turn.cell.checkpoints.read_acts(turn.agent, turn.activation.incarnation, key, attempt)
            if entries := await turn.unless_fenced(reading):
                self.work, self._log = work, msgspec.structs.replace(self._log, key=key, known=len(entries))
                break
        self.earlier = EarlierActs(entries, self.is_durable)
        self._failed = set(self.earlier.failures)
        self._open_calls = {id: _open_call(data) for id, data in self.earlier.open_calls.items()}

    @property
    def has_log(self) -> bool:
        return self._log.known > 0

    def numbered(self, *about: Any) -> str:
        """Return an id for what `about` describes. The second equal thing of an attempt gets another id than the first."""
        self._counts[digest := id_of(*about)] += 1
        return f"{digest}-{self._counts[digest]}"

    # Asking ---------------------------------------------------------------------------------------------------------

    def ask(self, id: str, what: str, data: bytes = b"") -> Act:
        """Note that the code asks for `id`, and return the entry that logs it as made."""
        place, is_concurrent = (
            (self._log.known, next(self._asked)),
            asyncio.current_task() is not self._turn.task,
        )
        asked = Act("made", id, data, what=what, place=place, is_concurrent=is_concurrent)
        if self.earlier.reach(asked) and self.is_durable:
            self._unwritten.append(Act("adopted", id))
        self._has_moved.set()
        return asked

    async def admit(self, asked: Act) -> None:
        """Return if `asked` may begin. If an act is owed, first give the other asyncio tasks time to ask for it."""
        while (owed := self.earlier.owed(asked)) is not None:
            self._has_moved.clear()
            patience_s = min(PATIENCE_S, self._turn.remaining_s() / 2)
            with suppress(TimeoutError):
                await asyncio.wait_for(
                    self._has_moved.wait(), patience_s * (asked.is_concurrent or owed.is_concurrent)
                )
                continue
            if (failure := self.earlier.failures.get(asked.id)) is None:
                raise self._turn.keys.broken(self._diverged(owed, asked))
            _log.warning("%s fails as before, since the %s has followed its error", asked.what, owed.what)
            record, packed = msgspec.msgpack.decode(failure, type=tuple[ErrorRecord, bytes | None])
            raise typed_values.unpack_error(packed) if packed else from_record(record)

    def _diverged(self, owed: Act, asked: Act | None) -> StepsDiverged:
        how = (
            "began without `durable=True`"
            if self.is_durable
            else "lacks `durable=True`, so it has started again"
        )
        instead = "ends" if asked is None else f"asks for a new {asked.what}"
        if asked is not None and asked.id in self.earlier.unwound:
            instead = (
                f"would go on after the wait of its {asked.what}, whose `except` or `finally` has acted,"
            )
        return StepsDiverged(
            f"{self._turn.envelope.capability} {how}, and now {instead} without the {owed.what} that an earlier attempt has made",
            hint=BEGIN_ANEW if self.is_durable else BE_DURABLE + BEGIN_ANEW,
        )

    @contextmanager
    def waiting(self, asked: Act, call: OpenCall | None = None) -> Iterator[None]:
        """Note it if the enclosed call, effect or question has to wait, or if the call is cut off."""
        is_in_order = self.earlier.owed(asked) is None
        is_logged = self._open_calls.pop(asked.id, None) is not None
        try:
            yield
        except (*WAITS, asyncio.CancelledError) as error:
            if self.is_durable:
                raise
            data, is_wait = b"", isinstance(error, AIPError)
            if call and (not isinstance(error, AIPError) or OF_DURABLE_WORK in error.details):
                call = self._open_calls[asked.id] = call.after(error)
                data = b"" if is_logged or len(call.payload) > DATA_BYTES_MAX else _encode(call)
            if is_wait:
                self._handed.add(asked.id)
            place = asked.place if is_wait and is_in_order else (0, 0)
            self._waits.append(msgspec.structs.replace(asked, status="waits", data=data, place=place))
            raise

    def ended(self, id: str, failure: Exception | None) -> None:
        """Note how a try has ended. The entry is written before the next act, which may be the code's reaction to it."""
        if failure is not None and not isinstance(failure, ENDS_THE_ATTEMPT) and not self.is_durable:
            packed = None if isinstance(failure, AIPError) else typed_values.pack_error(failure)
            self._unwritten.append(Act("failed", id, _encode((to_record(failure), packed))))
            self._failed.add(id)
        elif id in self._failed:
            self._unwritten.append(Act("failed", id))
            self._failed.remove(id)

    async def call(self, envelope: Envelope, is_own: bool, send: Callable[[Envelope], Awaitable[T]]) -> T:
        """Make a call by awaiting `send`. A call with a key of its own is known by that key alone, and is not logged as made."""
        turn, key, capability = self._turn, envelope.idempotency_key, envelope.capability
        id, is_keyless = id_of(capability, key), is_derived(turn.idempotency_key, key)
        if is_keyless:
            # The key covers the address as it is written, which an update of the code may change. So the log has the first key.
            equal = self._equal_calls[
                digest := id_of(party(envelope.recipient), capability, codec.identity(envelope.payload))
            ]
            id = f"{digest}-{equal.setdefault(key, len(equal))}"
            if made := self.earlier.made.get(id):
                envelope = msgspec.structs.replace(envelope, idempotency_key=(key := made.data.decode()))
        asked = self.ask(id, f"call {capability}", key.encode())
        call = OpenCall("" if is_own else envelope.recipient, capability, envelope.payload, key)
        is_sent, began = False, turn.cell.clock()
        if (is_keyless or self.earlier.has_answered(id)) and self.earlier.owed(asked) is not None:
            if judge(Repeat.OUT_OF_ORDER, {Fact.CALL: True}) is Verdict.READ:
                with suppress(StepsDiverged), self.waiting(asked, call):
                    return await send(self.labelled(envelope, asked))
            await self.admit(asked)
            is_sent = True
        if is_sent or (is_keyless and self.writes_ahead and self._unwritten):
            await self.write()
            # Other messages may have been sent meanwhile, which this one must not seem to precede. Its default time begins now.
            envelope = msgspec.structs.replace(
                postponed(envelope, turn.cell.clock() - began),
                id=turn.cell.new_id(),
                sequence=turn.activation.next_sequence(),
            )
        try:
            with self.waiting(asked, call):
                answer = await send(self.labelled(envelope, asked) if is_keyless else envelope)
        except AIPError as error:
            # A deadline cuts the callee off too.
            if isinstance(error, DeadlineExceeded) and not self.is_durable:
                self._open_calls[id] = call
            self.ended(asked.id, error)
            raise
        self.ended(asked.id, None)
        return answer

    def labelled(self, envelope: Envelope, asked: Act) -> Envelope:
        """Return a call with the label that lets its callee only read, or that has the callee log the call before it acts."""
        if (owed := self.earlier.owed(asked)) is not None:
            label = DIVERGED, self._diverged(owed, asked).message
        elif self.is_durable or asked.id in self.earlier.made:
            return envelope
        else:
            self._use()
            label = f"{CALLER}{len(envelope.chain)}", msgspec.json.encode((self._log, asked)).decode()
        return msgspec.structs.replace(envelope, labels=(label, *envelope.labels))

    # Writing --------------------------------------------------------------------------------------------------------

    def _use(self) -> None:
        activation, capability = self._turn.activation, self._turn.envelope.capability
        self.is_used = True
        if capability not in activation.logging:
            activation.logging = (*activation.logging, capability)

    async def write(self, *acts: Act, syncs: bool = False) -> None:
        """Add entries to the log. Work without an idempotency key keeps them until its attempt ends."""
        self._unwritten += acts
        if self.writes_ahead and self._unwritten:
            await self._flush(syncs)

    async def _flush(self, syncs: bool = False) -> None:
        await _add(self._turn, *self.take_unwritten([]), syncs)

    def take_unwritten(self, acts: list[Act]) -> tuple[Attempted, list[Act]]:
        """Return the log and all its unwritten entries, with `acts` last, for the caller to write."""
        self._use()
        acts, self._unwritten = [*self._unwritten, *acts], []
        return self._log, acts

    async def keep(self, id: str, result: bytes, *made: Act) -> None:
        self.earlier.results[id] = result
        await self.write(*made, Act("result", id, result))

    # The end --------------------------------------------------------------------------------------------------------

    def check_complete(self) -> None:
        """Raise `StepsDiverged` if the capability has returned while an act is owed."""
        if (owed := self.earlier.owed()) is not None:
            raise self._diverged(owed, None)

    def cancelled_calls(self) -> list[OpenCall]:
        """Return the calls that the code has cancelled, or has not taken up again."""
        return [call for id, call in self._open_calls.items() if id not in self._handed]

    async def succeeded(self, answer: bytes) -> None:
        if self.is_durable or not self.writes_ahead or self.earlier.has_succeeded:
            return
        if self.is_used or self._log.known:
            is_kept = len(answer) <= DATA_BYTES_MAX and self._turn.envelope.kind == Kind.CALL
            self._unwritten = [Act("succeeded", data=answer if is_kept else b"")]
            # Without this entry a further attempt stops where it might have answered.
            with suppress(AIPError):
                await self._flush()

    async def failed(self, error: BaseException) -> bytes:
        """End an attempt with `error`, unless it has diverged from one that succeeded. Then return that attempt's answer."""
        # A caller that was redone wants a new answer, and would take the earlier one for that.
        may_stand = self.earlier.answer and self._turn.stopped is None and REDONE not in self._turn.labels
        if isinstance(error, StepsDiverged) and may_stand:
            return self.earlier.answer
        while self.committing is not None and not (self.writes_ahead or self.committing.done()):
            await asyncio.wait([self.committing])  # The log must show whether that update was made.
        if self.writes_ahead:  # No act has followed the failures that are still unwritten.
            self._unwritten = [act for act in self._unwritten if act.status != "failed" or not act.data]
        self._note_stop(error)
        # The capability's other asyncio tasks may go on, and no later flush would write their acts.
        has_key, self.writes_ahead = self.writes_ahead, True
        if self._unwritten:
            # Work without a key must not wait without its log, since its next attempt would repeat its acts.
            with suppress(AIPError) if has_key else nullcontext():
                await self._flush(syncs=not has_key)
        raise error

    def _note_stop(self, error: BaseException) -> None:
        """Prepare the entries about the waits and refusals at which the attempt has stopped with `error`."""
        if isinstance(error, WAITS):
            self._take_back_updates()
        deadlines = expire_in_time(error, self.earlier.results, self._turn.cell.clock())
        self._unwritten += [Act("result", name, due) for name, due in deadlines.items()]
        if isinstance(error, AIPError) and REFUSAL in error.details:
            self._unwritten.append(Act("undone", error.details.pop(REFUSAL)))
        elif isinstance(end := self._turn.stopped or error, WAITS):
            is_stalled = any(isinstance(wait, BudgetExceeded) for wait in each(end))
            self._unwritten += [] if is_stalled else self.refusals
        for act in self._waits:
            # The acts after a wait of the capability's own task are in the handlers of that wait.
            is_last = isinstance(error, WAITS) and not act.is_concurrent and act.place != (0, 0)
            self._unwritten.append(msgspec.structs.replace(act, until=next(self._asked) if is_last else 0))

    def new_entries(self, asked: Act, token: str) -> list[Act]:
        """Return the entry that logs `asked` as made, unless steps record it or an earlier attempt has logged it."""
        if self.is_durable or asked.id in self.earlier.made:
            return []
        entry = msgspec.structs.replace(asked, token=token)
        if asked.what.startswith("update "):
            self.updates(entry)
        return [entry]

    async def undo(self, id: str, error: Exception, made: list[Act], is_logged: bool) -> None:
        """Take back the entries `made` of an act whose `error` shows that it has changed nothing."""
        for entry in made:
            await self.write(Act("undone", id, token=entry.token))
        if made or not is_logged:
            self.ended(id, error)

    def updates(self, entry: Act) -> None:
        """Note that this attempt is about to make an update."""
        if not self._updates:
            self._state_before = memory_of(self._turn.instance).declared
        self._updates.append(entry)

    def _take_back_updates(self) -> None:
        """Let the next attempt make this one's updates again, if the handlers of a wait have restored the `State`."""
        first_wait = min((act.place for act in self._waits if act.place != (0, 0)), default=None)
        if first_wait is None or not self._updates or self._updates[-1].place < first_wait:
            return
        if self._state_before is not None and is_state(
            self._turn.instance, self._turn.agent, self._state_before
        ):
            self._unwritten += [Act("undone", act.id, token=act.token) for act in self._updates]


def acts_of(turn: CellTurn) -> Acts | None:
    """Return the log of the work that `turn` does; None unless it is a user's capability, and may run again."""
    turn = turn.whole
    if turn.running is None or _is_in_on_failure(turn):
        return None
    if turn.acts is None and turn.envelope.kind != Kind.TELL and turn.is_authors:
        turn.acts = Acts(turn, turn.running.durable and turn.cell.steps is not None)
    acts: Acts | None = turn.acts
    return acts


def plain_acts_of(turn: CellTurn) -> Acts | None:
    """Return `acts_of` the turn, unless steps record the work and have done so from its beginning."""
    turn = turn.whole
    return acts_of(turn) if turn.recorder is None or (turn.acts and turn.acts.earlier.made) else None


def _was_refused(error: BaseException) -> bool:
    return isinstance(error, Refused | EffectFailed | StepsDiverged) and not error.details.get(MAY_HAVE_ACTED)


@asynccontextmanager
async def acting(
    turn: CellTurn,
    id: str,
    what: str,
    *,
    data: bytes = b"",
    is_logged: bool = True,
    has_failed: Callable[[BaseException], bool] = _was_refused,
) -> AsyncIterator[bytes | None]:
    """Enclose an act, and log it for this work and for the calls that have led to it. Yields its logged result, if it has one.

    An act that a key of its own identifies has `is_logged` false, and one that only the callers log has no `id`. `has_failed`
    tells which exceptions show that the act has changed nothing.
    """
    acts = plain_acts_of(turn) if id else None
    asked = acts.ask(id, what, data) if acts else _UNLOGGED
    await before_act(turn)
    if acts and (is_logged or acts.earlier.has_answered(id)):
        await acts.admit(asked)
        if id in acts.earlier.results:
            await acts.write()
            yield acts.earlier.results[id]
            return
    # The broker syncs a journal of its own. Any other act follows its entry in the shard's journal.
    token, syncs, callers = turn.cell.new_id(), what.startswith("send "), list(logs_of_callers(turn))
    for log, call in callers:
        await _add(turn, log, [msgspec.structs.replace(call, token=token)], syncs)
    made: list[Act] = []
    if acts and is_logged:
        await acts.write(*(made := acts.new_entries(asked, token)), syncs=syncs)
    try:
        with acts.waiting(asked) if acts else nullcontext():
            async with counted(turn, has_failed, syncs=not what.startswith(("effect ", "update "))):
                yield None
    except Exception as error:
        if has_failed(error):
            with suppress(AIPError):  # The act then stays logged, which at worst stops a further attempt.
                await _undo_for_callers(turn, callers, token)
                if acts:
                    await acts.undo(id, error, made, is_logged)
        raise
    if acts:
        acts.ended(id, None)


async def _undo_for_callers(turn: CellTurn, callers: list[tuple[Attempted, Act]], token: str) -> None:
    for log, call in callers:
        await _add(turn, log, [Act("undone", call.id, token=token)], False)


def work_of(turn: CellTurn) -> str:
    """Return the id that all attempts at the turn's work share."""
    envelope = turn.envelope
    work = id_of_work(envelope, turn.cell.services.acting_for(envelope), turn.run, turn.agent, turn.sent)
    # Two callers under one key derive equal keys for their calls.
    return id_of(work, *map(party, envelope.chain)) if KEYLESS in envelope.idempotency_key else work


def ids_as_twin(turn: CellTurn, sent: bytes) -> list[str]:
    """Return the ids under which the agent's twin may have begun the turn's work. `sent` is the original payload."""
    forms, payload = turn.as_twin(), sent or turn.envelope.payload
    person = turn.cell.services.acting_for(turn.envelope) if forms else ""
    return [id_of_work(form, person, form.run, form.recipient, payload) for form in forms]


def is_repeated_by_caller(turn: CellTurn) -> bool:
    """Return whether the turn's call is logged by work without steps, which makes it again at each restart."""
    return any(logs_of_callers(turn))


def _is_in_on_failure(turn: CellTurn) -> bool:
    """Return whether `on_failure` is the caller, and not an asyncio task that has outlived the failed capability."""
    return turn.has_failed and asyncio.current_task() is turn.task


def logs_of_callers(turn: CellTurn) -> Iterator[tuple[Attempted, Act]]:
    """Yield the log and the entry of each call in the turn's chain that its caller wants logged."""
    turn = turn.whole
    envelope = turn.envelope
    for name, value in (
        envelope.labels if envelope.chain and turn.running is not None and not _is_in_on_failure(turn) else ()
    ):
        if name.startswith(CALLER):
            log, act = _label.decode(value)
            # A tell inherits its sender's labels, but begins a chain of its own.
            if log.agent in envelope.chain:
                yield log, act


async def _add(turn: CellTurn, log: Attempted, acts: list[Act], syncs: bool) -> None:
    adding = turn.cell.checkpoints.add_acts(turn.agent, turn.activation.incarnation, log, acts, syncs)
    await turn.unless_fenced(adding)
