"""Delivers messages: one at a time for each line, each again until it has ended.

A record is journaled before its consequence. An attempt that a crash has interrupted is made again, under the same idempotency
key: delivery is at least once. Time, randomness, the journal and the way to the agents are arguments.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Container, Coroutine, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from ..errors import AIPError, Cancelled, DeadlineExceeded, PlatformUnavailable, to_record
from ..runtime.backoff import asked_in
from ..runtime.journal.records import Record
from . import approvals, retries, timers, views
from .messages import Messages, Written
from .states import ENDED, Line, Message, Progress, State
from .suspects import PoolLock, Suspects

ALARM = "alarm"  # Among the pending work: the wait for the next message that is held or scheduled.
ALARM_S_MAX = 60.0  # A clock may be set, and a machine may sleep.
DUE_AT_ONCE = 100  # Then other work has its turn.

T = TypeVar("T")


class PartlyRead(NamedTuple):
    """An answer, with what the agent's model has not got of the message's files."""

    answer: bytes
    left_out: tuple[str, ...]


# A message with the answers to its agent's questions; the agent's answer.
Send = Callable[[Message, bytes], Awaitable[bytes | PartlyRead]]


class Delivery:
    def __init__(
        self,
        messages: Messages,
        append: Callable[..., None],
        send: Send,
        *,
        clock: Callable[[], float],
        rng: random.Random,
        start_task: Callable[[Coroutine[Any, Any, None]], object] = asyncio.ensure_future,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        note: Callable[[str, str, Mapping[str, Any]], None] = lambda kind, subject, detail: None,
        has_ended: Callable[[str], bool] = lambda run: False,
        pool_lock: PoolLock | None = None,
    ) -> None:
        """`append` journals records, as `StateJournal` does. `send` raises `AIPError`. `note` writes into the audit log."""
        self._note = note
        self._has_ended = has_ended
        self._alarm_at: float | None = None  # While the alarm is on.
        self._messages = messages
        self._append = append
        self._send = send
        self._clock = clock
        self._rng = rng
        self._start_task = start_task
        self._sleep = sleep
        self._suspects = Suspects(clock, sleep, start_task, pool_lock)
        self._served: set[Line] = set()
        self._is_held = self._is_cut = False
        self._pending: dict[str, asyncio.Future[Any]] = {}  # By message: its attempt, or the pause before it.
        messages.on_clean_up = self._note_clean_up

    @property
    def is_idle(self) -> bool:
        return not self._served

    def write(self, *written: Written) -> None:
        """Journal records and apply them: `Messages` changes in no other way."""
        self._append(*written)
        for kind, payload in written:
            self._messages.apply(Record(0, 0, kind, payload))
        self.set_alarm()

    def fail(self, id: str, error: AIPError, began: Progress | None = None) -> None:
        """End an attempt, which `began` with this progress, in an error. Work that waits has not failed."""
        (message, progress), record, now = self._messages.get(id), to_record(error), self._clock()
        if message.cancels and isinstance(error, Cancelled):
            self._end_attempt(id, self._messages.done(id, b"", now))
            return
        try:
            waits = (
                None if message.keep_s else approvals.hold(self._messages, id, record, began or progress, now)
            )
        except AIPError as refusal:
            waits, error = None, refusal
        waits = waits or timers.sleep(self._messages, id, record, now)
        self._end_attempt(id, waits or self._messages.failed(id, error, now, self._rng))

    def _end_attempt(self, id: str, outcome: Written) -> None:
        message, progress = self._messages.get(id)
        self.write(outcome)
        if progress.stalls and progress.error and progress.state is State.WORKING:
            self._wake_others(id, retries.cause_of(message, progress.error))
        if progress.waits or id in self._messages.pending:
            before, after = approvals.awaited(message, progress), approvals.awaited(*self._messages.get(id))
            for digest, asked in (before | after).items():
                if (digest in before) != (digest in after):
                    kind = "approval.asked" if digest in after else "approval.withdrawn"
                    self._note(kind, id, views.audited(message, asked))

    def _wake_others(self, id: str, cause: retries.Cause) -> None:
        """Let some that have stalled for a cause follow a message that has got past it."""
        if self._messages.get(id)[1].is_stalled:
            return
        woken = 0
        for other in self._messages.stalled.longest(cause):
            if (woken := woken + self.wake(other)) == retries.WOKEN_MAX:
                return

    def wake(self, id: str, *, probes: bool = True) -> bool:
        """End the pause of a stalled message, unless its error has asked for it. Returns whether it has."""
        (message, progress), now = self._messages.get(id), self._clock()
        if not (progress.is_stalled and progress.error and progress.due_at > now):
            return False
        if now < progress.at + asked_in(progress.error.details):
            return False
        changes = {} if probes else {"probes_until": 0.0}
        if progress.state is not State.SCHEDULED:
            changes["due_at"] = 0.0
        self.write(self._messages.resume(id, now, **changes))
        if (pause := self._pending.get(id)) is not None:
            pause.cancel()
        self.serve(message.line)
        return True

    def _expire(self, id: str) -> None:
        """End a message whose written deadline has passed. It keeps the error for which it has waited."""
        error = self._messages.get(id)[1].error or to_record(
            DeadlineExceeded("the deadline of this message passed before an attempt could begin")
        )
        self._end_attempt(id, self._messages.stop(id, State.EXPIRED, self._clock(), error=error))

    def _note_clean_up(self, message: Message, progress: Progress) -> None:
        detail = {
            "id": message.id,
            "agent": message.recipient,
            "capability": message.capability,
            "run": message.run,
        }
        detail |= {"tenant": message.tenant} if message.tenant else {}
        if progress.state not in ENDED:
            self._note("clean_up.begun", message.work_of, detail)
        elif progress.state is State.DONE:
            self._note("clean_up.done", message.work_of, detail)
        else:
            code = progress.error.code if progress.error else ""
            self._note(
                "clean_up.failed", message.work_of, {**detail, "state": str(progress.state), "code": code}
            )

    def doubts(self) -> list[tuple[str, str]]:
        """The messages that wait for the outcome of an effect, each with the id of that doubt."""
        waits = (
            (id, one) for id in self._messages.by_wait["doubt"] for one in self._messages.get(id)[1].waits
        )
        return [(id, one.name) for id, one in waits if one.kind == "doubt"]

    def resolved(self, doubts: Container[str]) -> None:
        """Go on with the messages that have waited for these."""
        for id, doubt in self.doubts():
            if doubt in doubts:
                self.write(approvals.resolved(self._messages, id, doubt, self._clock()))
                self.serve(self._messages.get(id)[0].line)

    def set_alarm(self) -> None:
        """Go on with held and scheduled messages when they are due, unless that is under way."""
        if self._is_held or (first := self._messages.next_due()) is None:
            return
        if self._alarm_at is None:
            self._alarm_at = first[0]
            self._start_task(self._keep_time())
        elif first[0] < self._alarm_at and ALARM in self._pending:
            self._pending[ALARM].cancel()

    async def _keep_time(self) -> None:
        try:
            count = 0
            while not self._is_held and (first := self._messages.next_due()) is not None:
                self._alarm_at, id = first
                if (left_s := self._alarm_at - self._clock()) > 0 or count == DUE_AT_ONCE:
                    count = 0
                    await self._unless_cancelled(ALARM, self._sleep(min(max(left_s, 0.0), ALARM_S_MAX)))
                else:
                    count += 1
                    self._end_wait(id)
        finally:
            self._alarm_at = None

    def _end_wait(self, id: str) -> None:
        (message, progress), now = self._messages.get(id), self._clock()
        if now >= message.deadline:
            self._expire(id)
        elif waits := approvals.waits_of(message, progress):
            first = min(waits, key=lambda one: one.due_at)
            self.write(approvals.expire(self._messages, id, first, now))
            if asked := approvals.asked_in(first.error):
                self._note("approval.decided", id, {**views.audited(message, asked), "decision": "expired"})
        elif message.timer and message.timer.repeats and message.run and self._has_ended(message.run):
            self.cancel(id)
        else:
            self.write(*timers.go_off(self._messages, id, now, self._rng))
        self.serve(message.line)

    def cancel(self, id: str, *, cuts: bool = True, cleans_up: bool = True) -> None:
        """Without `cuts`, its attempt goes on until it ends or this is called again. Its line waits so long."""
        for written in self._messages.cancel(id, self._clock(), cleans_up=cleans_up):
            self._end_attempt(id, written)
        if cuts and (pending := self._pending.get(id)) is not None:
            pending.cancel()
        self.serve(self._messages.get(id)[0].line)  # Its clean-up, or one that has waited for it.

    def refuse(self, id: str, error: AIPError) -> None:
        """End an open message as `cancel` does, but as refused."""
        self._end_attempt(id, self._messages.stop(id, State.REFUSED, self._clock(), error=to_record(error)))
        if (pending := self._pending.get(id)) is not None:
            pending.cancel()
        self.serve(self._messages.get(id)[0].line)

    def hold(self) -> None:
        """Begin no further attempt, and record the outcomes of those in progress."""
        self._is_held = True

    def cut(self) -> None:
        """Leave the attempts in progress without an outcome: the next process makes them again, and they do not count."""
        self._is_held = self._is_cut = True
        for pending in self._pending.values():
            pending.cancel()

    async def erase(self, ids: Sequence[str]) -> None:
        """Cancel these messages, and forget them."""
        for id in ids:
            if self._messages.get(id)[1].state not in ENDED - {State.CANCELLED}:
                self.cancel(id, cleans_up=False)
        while any(id in self._pending for id in ids):  # noqa: ASYNC110 - an attempt looks at its message when it ends
            await asyncio.sleep(0.01)
        self.write(*(self._messages.forget(id) for id in ids if id in self._messages))

    def serve(self, *lines: Line) -> None:
        """Deliver the messages of these lines, unless that is under way."""
        for line in lines:
            if line[0] and line not in self._served and self._messages.head(line) is not None:
                self._served.add(line)
                self._start_task(self._serve(line))

    async def _serve(self, line: Line) -> None:
        try:
            while not self._is_held and (head := self._messages.head(line)) is not None:
                message, progress = head
                if (pause_s := progress.due_at - self._clock()) > 0:
                    await self._unless_cancelled(message.id, self._sleep(pause_s))
                else:
                    await self._attempt_in_turn(message, progress)
        finally:
            self._served.discard(line)

    async def _attempt_in_turn(self, message: Message, progress: Progress) -> None:
        try:
            if (turn := self._suspects.enter(message, progress)) is not None:
                await self._unless_cancelled(message.id, turn)
                if (
                    turn.cancelled()
                    or self._is_held
                    or self._messages.head(message.line) != (message, progress)
                ):
                    return
            await self._attempt(message, progress)
        finally:
            self._suspects.leave(message)

    async def _unless_cancelled(self, id: str, work: Awaitable[T]) -> asyncio.Future[T]:
        """Wait for the end of work on a message, which `cancel` brings about early."""
        pending = self._pending[id] = asyncio.ensure_future(work)
        try:
            await asyncio.wait({pending})
        finally:
            pending.cancel()
            del self._pending[id]
        return pending

    async def _attempt(self, message: Message, began: Progress) -> None:
        id = message.id
        if self._clock() >= message.deadline:
            self._expire(id)
            return
        if self._messages.get(id)[1].state is not State.WORKING:  # Else a crash has interrupted it.
            self.write(self._messages.begin(id, self._clock()))
        attempt = await self._unless_cancelled(id, self._send(message, began.answers))
        if self._messages.get(id)[1].state is not State.WORKING:
            if not attempt.cancelled():
                attempt.exception()  # Else asyncio logs it.
            return  # A person has cancelled it.
        if self._is_cut and attempt.cancelled():
            return
        error = PlatformUnavailable("the attempt was cut off") if attempt.cancelled() else attempt.exception()
        if error is None:
            result = attempt.result()
            answer, left_out = result if isinstance(result, PartlyRead) else (result, ())
            self._end_attempt(id, self._messages.done(id, answer, self._clock(), left_out))
            return
        known = error if isinstance(error, AIPError) else AIPError(f"{type(error).__name__}: {error}")
        self.fail(id, known, began)
