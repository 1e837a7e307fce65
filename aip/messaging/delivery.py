"""Delivers messages one at a time per delivery queue (`Line`), and retries each until it reaches a final state.

Each change is journaled before it takes effect. An attempt that a crash interrupted is repeated under the same idempotency key,
so delivery is at least once. `admission.py` decides when a message for an agent may start. The clock, randomness,
the journal and the transport are injected.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import random
from collections.abc import Awaitable, Callable, Container, Coroutine, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from ..base.ids import levels_below, served_parts
from ..errors import AIPError, Cancelled, DeadlineExceeded, PlatformUnavailable, to_record
from ..runtime.backoff import asked_in
from ..runtime.journal.records import Record
from ..runtime.outages import WOKEN_MAX
from ..runtime.stranded import announce
from . import approvals, poison_messages, retries, timers, views
from .admission import Admission, Ticket
from .message_limits import Written
from .messages import Messages
from .states import ENDED, Line, Message, MessageProgress, State

# The key in `_pending` for the task that sleeps until the next held or scheduled message is due.
ALARM = "alarm"
# The maximum time to sleep at once, since the clock may be adjusted or the machine suspended.
ALARM_S_MAX = 60.0
DUE_AT_ONCE = 100  # After this many due messages, the loop yields to other tasks.

T = TypeVar("T")

_log = logging.getLogger("aip.embedded")


class PartlyRead(NamedTuple):
    """An agent's answer to a message with files, when the model received only part of those files.

    `left_out` describes the omitted content.
    """

    answer: bytes
    left_out: tuple[str, ...]


# A function that sends a message, along with any answers to the agent's questions, and returns the agent's reply.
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
        pool_lock: poison_messages.PoolLock | None = None,
        admission: Admission | None = None,
        durable: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Set up the delivery of `messages`.

        `append` writes records to the journal, as `StateJournal` does. `send` makes one delivery attempt, and raises `AIPError`
        if that fails. `note` writes an audit event. Without `admission`, each message starts as soon as it is due.

        `durable` waits for the journal. Pass it if the agents share this process, so that their crashes are counted.
        """
        self._durable, self._opened_at = durable, clock()
        self._note = note
        self._has_ended = has_ended
        # The time of the next alarm; None if the alarm task is not running.
        self._alarm_at: float | None = None
        self._messages = messages
        self._append = append
        self._send = send
        self._clock = clock
        self._rng = rng
        self._start_task = start_task
        self._sleep = sleep
        self._suspects = poison_messages.Suspects(clock, sleep, start_task, pool_lock)
        self._served: set[Line] = set()
        # The queues whose first message is in its backoff, each with the end of that pause. They have no task.
        self._resting: dict[Line, float] = {}
        self._rest_ends: list[tuple[float, Line]] = []  # A heap of those ends. It may contain stale entries.
        self._is_held = self._is_cut = False
        # Each message's running attempt, by id.
        self._pending: dict[str, asyncio.Future[Any]] = {}
        messages.on_clean_up = self._note_clean_up
        messages.on_drop = lambda timer, dropped, before: announce(timers.stranded(timer, dropped), before)
        self._admission = admission
        # Returns whether a message must not start yet. `serve_all` looks at its queue again.
        self.is_parked: Callable[[Message], bool] = lambda message: False
        # Returns the record that holds a message in place of a failure with this error, if there is one.
        self.hold_for: Callable[[Message, AIPError], Written | None] = lambda message, error: None
        if admission:
            admission.on_ticket = self._start

    @property
    def is_idle(self) -> bool:
        return not (self._served or self._resting or (self._admission and self._admission.waiting))

    def write(self, *written: Written) -> None:
        """Journal records and apply them. This is the only way in which `Messages` changes."""
        self._append(*written)
        for kind, payload in written:
            self._messages.apply(Record(0, 0, kind, payload))
        self.set_alarm()

    def fail(self, id: str, error: AIPError, began: MessageProgress | None = None) -> None:
        """Handle an attempt that raised `error`: record a failure, or suspend the message if the error requests a wait.

        `began` is the message's `MessageProgress` at the start of the attempt.
        """
        (message, progress), record, now = self._messages.get(id), to_record(error), self._clock()
        if message.cancels and isinstance(error, Cancelled):
            # A retry of the cancelled work needs the error, which names the service's run that has the records.
            self._end_attempt(id, self._messages.move(id, State.DONE, now, answer=b"", error=record))
            return
        if held := self.hold_for(message, error):
            self._end_attempt(id, held)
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
        if self._messages.owing:
            self._send_owed(message.causes[:1])
        if progress.stalls and progress.error and progress.state is State.WORKING:
            self._wake_others(id, retries.cause_of(message, progress.error))
        if progress.waits or id in self._messages.pending:
            before, after = approvals.awaited(message, progress), approvals.awaited(*self._messages.get(id))
            for digest, asked in (before | after).items():
                if (digest in before) != (digest in after):
                    kind = "approval.asked" if digest in after else "approval.withdrawn"
                    self._note(kind, id, views.audited(message, asked))

    def _wake_others(self, id: str, cause: retries.Cause) -> None:
        """If this message is no longer stalled, wake a few others that are stalled for the same cause."""
        if self._messages.get(id)[1].is_stalled:
            return
        woken = 0
        for other in self._messages.stalled.longest(cause):
            if (woken := woken + self.wake(other)) == WOKEN_MAX:
                return

    def wake(self, id: str, *, probes: bool = True) -> bool:
        """Retry the message `id` now if an outage has delayed it, and return whether it was woken.

        The message's last error may have requested a minimum delay. The message is not woken before that delay ends. If
        `probes` is false, the retry starts without first checking whether the outage is over.
        """
        (message, progress), now = self._messages.get(id), self._clock()
        if not (progress.is_stalled and progress.error and progress.due_at > now):
            return False
        if now < progress.at + asked_in(progress.error.details):
            return False
        changes = {} if probes else {"probes_until": 0.0}
        if progress.state is not State.SCHEDULED:
            changes["due_at"] = 0.0
        self.write(self._messages.resume(id, now, **changes))
        self.serve(message.line)
        return True

    def _expire(self, id: str) -> None:
        """Expire a message whose explicit deadline has passed, keeping its last error."""
        error = self._messages.get(id)[1].error or to_record(
            DeadlineExceeded("the deadline of this message passed before an attempt could begin")
        )
        self._end_attempt(id, self._messages.stop(id, State.EXPIRED, self._clock(), error=error))

    def _note_clean_up(self, message: Message, progress: MessageProgress) -> None:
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

    def doubts(self, among: Iterable[str] | None = None) -> list[tuple[str, str]]:
        """Return a (message id, effect id) pair for each effect whose unknown outcome a message is waiting for.

        `among` has the ids of the messages that count. None means all.
        """
        waiting = self._messages.by_wait["doubt"]
        ids = waiting if among is None else filter(waiting.__contains__, dict.fromkeys(among))
        waits = ((id, wait) for id in ids for wait in self._messages.get(id)[1].waits)
        return [(id, wait.name) for id, wait in waits if wait.kind == "doubt"]

    def resolved(self, doubts: Container[str], among: Iterable[str] | None = None) -> None:
        """Resume the messages that wait for the effects whose ids are in `doubts`, now that their outcomes are known."""
        for id, doubt in self.doubts(among):
            if doubt in doubts:
                self.write(approvals.resolved(self._messages, id, doubt, self._clock()))
                self.serve(self._messages.get(id)[0].line)

    def set_alarm(self) -> None:
        """Make the background task that resumes waiting messages wake up at the earliest due time. Start it if necessary."""
        if self._is_held or (first := self._next_due()) is None:
            return
        if self._alarm_at is None:
            self._alarm_at = first[0]
            self._start_task(self._keep_time())
        elif first[0] < self._alarm_at and ALARM in self._pending:
            self._pending[ALARM].cancel()

    def _next_due(self) -> tuple[float, str | Line] | None:
        """Return the earliest due time, with the id of the waiting message or with the resting queue."""
        ends, waiting = self._rest_ends, self._messages.next_due()
        while ends and self._resting.get(ends[0][1]) != ends[0][0]:
            heapq.heappop(ends)
        return ends[0] if ends and (waiting is None or ends[0][0] < waiting[0]) else waiting

    async def _keep_time(self) -> None:
        try:
            count = 0
            while not self._is_held and (first := self._next_due()) is not None:
                self._alarm_at, due = first
                if (left_s := self._alarm_at - self._clock()) > 0 or count == DUE_AT_ONCE:
                    count = 0
                    await self._unless_cancelled(ALARM, self._sleep(min(max(left_s, 0.0), ALARM_S_MAX)))
                else:
                    count += 1
                    if isinstance(due, str):
                        self._end_wait(due)
                    else:
                        self.serve(due)
        finally:
            self._alarm_at = None

    def _end_wait(self, id: str) -> None:
        (message, progress), now = self._messages.get(id), self._clock()
        if now >= message.deadline:
            self._expire(id)
        elif waits := approvals.waits_of(message, progress):
            first = min(waits, key=lambda wait: wait.due_at)
            self.write(approvals.expire(self._messages, id, first, now))
            if asked := first.approval:
                self._note("approval.decided", id, {**views.audited(message, asked), "decision": "expired"})
        elif self._ends_with_run(message) and self._has_ended(message.run):
            self.cancel(id)
        else:
            self.write(*timers.go_off(self._messages, id, now, self._rng))
        self.serve(message.line)

    def _ends_with_run(self, message: Message) -> bool:
        """Return whether a message is a timer that repeats or that a service has set, and so never fires after its run."""
        if message.timer is None or not message.run:
            return False
        is_of_service = bool(served_parts(message.sender)[0]) and levels_below(message.sender) is None
        return message.timer.repeats or (is_of_service and self._messages.is_set(message.id))

    def _send_owed(self, ids: Iterable[str]) -> None:
        """Let those of these timers that owe times send the next ones, if their earlier messages have ended."""
        for id in [id for id in ids if id in self._messages.owing and not self._is_held]:
            message, progress = self._messages.get(id)
            if progress.state is not State.SCHEDULED or (message.run and self._has_ended(message.run)):
                continue
            if written := timers.go_off(self._messages, id, self._clock(), self._rng):
                self.write(*written)
                self.serve(message.line)

    def cancel(self, id: str, *, cuts: bool = True, cleans_up: bool = True) -> None:
        """Cancel the message `id`, and abort its running attempt if `cuts` is true.

        Otherwise the attempt keeps running, and blocks the later messages in its delivery queue. Call this method again to
        abort it.
        """
        for written in self._messages.cancel(id, self._clock(), cleans_up=cleans_up):
            self._end_attempt(id, written)
        if cuts and (pending := self._pending.get(id)) is not None:
            pending.cancel()
        # Deliver the next message in this queue. That may be a clean-up message, which runs the `finally` blocks of the
        # cancelled work.
        self.serve(self._messages.get(id)[0].line)

    def refuse(self, id: str, error: AIPError) -> None:
        """End an open message like `cancel`, but in the state `refused`."""
        self._end_attempt(id, self._messages.stop(id, State.REFUSED, self._clock(), error=to_record(error)))
        if (pending := self._pending.get(id)) is not None:
            pending.cancel()
        self.serve(self._messages.get(id)[0].line)

    def hold(self) -> None:
        """Stop starting attempts, but still record the outcomes of running ones."""
        self._is_held = True
        if self._admission:
            self._admission.is_held = True

    def cut(self) -> None:
        """Abort the running attempts without recording an outcome.

        After a restart they are repeated, and no failure is counted.
        """
        self.hold()
        self._is_cut = True
        for pending in self._pending.values():
            pending.cancel()

    async def erase(self, ids: Sequence[str]) -> None:
        """Cancel these messages, and delete them."""
        for id in ids:
            if self._messages.get(id)[1].state not in ENDED - {State.CANCELLED}:
                self.cancel(id, cleans_up=False)
        while any(id in self._pending for id in ids):  # noqa: ASYNC110 - an attempt still reads its message when it ends
            await asyncio.sleep(0.01)
        self.write(*(self._messages.forget(id) for id in ids if id in self._messages))

    def serve(self, *lines: Line) -> None:
        """Start delivering each of these queues that has a message, unless it is being delivered."""
        for line in lines:
            if line[0] and line not in self._served and self._startable(line):
                self._start(line)

    def serve_all(self) -> None:
        """Start delivering the queues that a restart or a full disk has interrupted."""
        self._send_owed(self._messages.owing)
        waiting = self._admission.waiting if self._admission else ()
        lines = self._messages.lines()
        self.serve(*(line for line in lines if line not in waiting and line not in self._resting))

    def _startable(self, line: Line) -> tuple[Message, MessageProgress] | None:
        """Return a queue's first message if it may start now. Otherwise make it wait for its time or for a ticket."""
        rested_until, head = self._resting.pop(line, None), self._messages.head(line)
        if head is None or self.is_parked(head[0]):
            return None
        if (due_at := head[1].due_at) <= self._clock():
            return None if self._admission and self._admission.queues(head[0]) else head
        if self._admission:
            self._admission.waiting.pop(line, None)
        self._resting[line] = due_at
        if due_at != rested_until:
            heapq.heappush(self._rest_ends, (due_at, line))
            self.set_alarm()
        return None

    def _start(self, line: Line, ticket: Ticket | None = None) -> None:
        self._served.add(line)
        self._start_task(self._serve(line, ticket))

    async def _serve(self, line: Line, ticket: Ticket | None) -> None:
        try:
            if ticket and self._admission:
                try:
                    head = self._messages.head(line)
                    if head and head[0].id == ticket.id and not self._is_held:
                        await self._attempt_in_turn(*head)
                finally:
                    self._admission.leave(ticket)
            while not self._is_held and (head := self._startable(line)):
                await self._attempt_in_turn(*head)
        finally:
            self._served.discard(line)

    async def _attempt_in_turn(self, message: Message, progress: MessageProgress) -> None:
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
            self._suspects.leave(message, progress)

    async def _unless_cancelled(self, id: str, work: Awaitable[T]) -> asyncio.Future[T]:
        """Wait for an attempt or a sleep, which `cancel` can end early, and return its future."""
        pending = self._pending[id] = asyncio.ensure_future(work)
        try:
            await asyncio.wait({pending})
        finally:
            pending.cancel()
            del self._pending[id]
        return pending

    async def _attempt(self, message: Message, began: MessageProgress) -> None:
        id = message.id
        if self._clock() >= message.deadline:
            self._expire(id)
            return
        # A message that is already `working` was interrupted by a crash.
        if self._messages.get(id)[1].state is not State.WORKING:
            self.write(self._messages.begin(id, self._clock()))
        elif self._durable and not self._count_interruption(message, began):
            return
        # A message from an earlier process may have crashed that process, so its start must outlast another crash.
        is_old = self._durable and message.accepted_at < self._opened_at
        attempt = await self._unless_cancelled(
            id, (self._send_durably if is_old else self._send)(message, began.answers)
        )
        if self._admission:
            self._admission.started(id)
        if self._messages.get(id)[1].state is not State.WORKING:
            if not attempt.cancelled():
                attempt.exception()  # Retrieve the exception, or asyncio would log it.
            return  # The message was cancelled during the attempt.
        if self._is_cut and attempt.cancelled():
            if poison_messages.interruptions(progress := self._messages.get(id)[1]):
                self.write(self._messages.continued(id, replace(progress, error=None)))
            return
        error = PlatformUnavailable("the attempt was cut off") if attempt.cancelled() else attempt.exception()
        if error is None:
            result = attempt.result()
            answer, left_out = result if isinstance(result, PartlyRead) else (result, ())
            self._end_attempt(id, self._messages.done(id, answer, self._clock(), left_out))
            return
        failure = error if isinstance(error, AIPError) else AIPError(f"{type(error).__name__}: {error}")
        self.fail(id, failure, began)

    def _count_interruption(self, message: Message, progress: MessageProgress) -> bool:
        """Record that the last attempt has ended with its process, and return whether another one may begin."""
        id, count = message.id, poison_messages.interruptions(progress) + 1
        error = poison_messages.interrupted(message, count)
        # The first interruption may have been a clean stop.
        if count > 1:
            _log.error("%s\n  %s", error, error.hint)
        if count < poison_messages.INTERRUPTIONS_MAX:
            self.write(self._messages.continued(id, replace(progress, error=to_record(error))))
            return True
        self._end_attempt(id, self._messages.move(id, State.FAILED, self._clock(), error=to_record(error)))
        return False

    async def _send_durably(self, message: Message, answers: bytes) -> bytes | PartlyRead:
        assert self._durable
        await self._durable()
        return await self._send(message, answers)
