"""Withdraws the backlog and the timers of a cancelled run or an ended service, and runs a service's clean-ups (semantics W13).

    an open message that                     is withdrawn
    is addressed to the run's agents         always
    is a timer of the run's agents           always
    is addressed to a twin of the service    unless its work has begun, which the twin may finish
    the run or a child run has sent          unless a compensation or `finally` has sent it, or a compensation undoes it
    is an effect that either has queued      the same, and unless its task has `compensate`

The agent that has queued an effect or sent a message has gone on as if that had happened, and a compensation would undo it. So it
goes on, or its refund would be paid alone. A timer and a message to the run's own agents cannot outlast the run, so the
compensation asks for those first (`unhandled_work_of`), and is left to a person if there are any.

Durable work that may have begun gets a clean-up. A timer ends as `cancelled`, unless a compensation undoes it. Any other message
ends as `refused`, and so stays listed for a person to retry or dismiss.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import batched
from typing import NamedTuple

import msgspec

from aip.base.ids import BEGAN_IN, TOPIC, UNDOABLE, type_of
from aip.errors import AIPError, Cancelled, NotFound
from aip.governance.effects.store_and_forward import KeptEffect
from aip.messaging.messages import Messages
from aip.messaging.states import ENDED, Message, MessageProgress, State, kind_of
from aip.orchestration.machine.run_tasks import TaskRun
from aip.runtime.new_message import COMPENSATED
from aip.runtime.settlement import Ending, Fate, Open, settle
from aip.runtime.transcripts.lifetime import ServiceEnded
from aip.storage.settings import Home

from ..base.process import check_sender
from ..clients.broker import BrokerClient
from ..clients.run import run_process
from ..ipc.request import handles
from ..records.made_effects import current_children, read_journal
from ..records.pool import service_pool_name
from ..records.run_spec import FAMILY_CHARS, RunSpec, read_spec
from .requests import WAIT_S
from .store import MessageStore

AT_ONCE = 1_000  # After this many withdrawals, the broker turns to other requests.


class _Sender(NamedTuple):
    """A run whose messages are withdrawn, if it has sent them by `until_s`."""

    until_s: float
    # The finished items of its tasks with `compensate`, as in the label `COMPENSATED`.
    undone: frozenset[str]
    # The tasks with `compensate` that have started this run or an ancestor, each as `RUN/TASK`.
    compensated_by: tuple[str, ...] = ()

    def undoing_tasks(self, message: Message) -> tuple[str, ...]:
        """Return the tasks whose compensations undo a message of this run, each as `RUN/TASK`."""
        item = dict(message.repeats).get(COMPENSATED, "")
        return self.compensated_by + ((item.rpartition("/")[0],) if item in self.undone else ())


class EndedServices:
    def __init__(self, store: MessageStore, home: Home) -> None:
        self._store = store
        self._home = home

    async def _spec(self, run: str) -> RunSpec:
        check_sender(run_process(run))
        return await asyncio.to_thread(read_spec, self._home, run)

    @handles(BrokerClient.has_work_of)
    async def _has_work_of(self, run: str) -> bool:
        spec = await self._spec(run)
        messages = self._store.project(spec.project).messages
        return any(
            progress.state not in ENDED and not messages.is_set(message.id)
            for message, progress in _of_service(messages, spec)
        )

    @handles(BrokerClient.withdraw_work_of)
    async def _withdraw_work_of(self, run: str, until_s: float) -> None:
        await self._withdraw(await self._spec(run), until_s)

    async def _withdraw(self, spec: RunSpec, until_s: float, with_begun: bool = False) -> None:
        """Withdraw what was accepted until `until_s`, and with `with_begun` also the service's later work that has begun."""
        project = self._store.project(spec.project)
        messages = project.messages
        if spec.serves and any(progress.state not in ENDED for _, progress in messages.listed()):
            async with self._store.joined():
                pass  # Connecting tells the broker which twins the service has.
        public = self._store.guard.placement.addresses.public
        runs = {message.run for message, _ in messages.listed()}
        senders = await asyncio.to_thread(_senders, self._home, spec.run, until_s, runs)

        def is_meant(message: Message, progress: MessageProgress) -> bool:
            if progress.state in ENDED or message.cancels:
                return False
            is_own, sender = _is_for(message, spec), senders.get(message.run)
            is_later = (
                _sent_at(messages, message) > sender.until_s if sender else message.accepted_at > until_s
            )
            if is_later:
                return with_begun and is_own and messages.needs_clean_up(message.id)
            if message.keep_s:
                return sender is not None and not (sender.compensated_by or _is_compensated(message))
            if messages.is_set(message.id) and message.timer:
                # The repeating timer of another agent is that agent's to cancel.
                return sender is not None or (is_own and not message.timer.repeats)
            if not is_own and _is_public(public(message.recipient), spec):
                return progress.state is not State.WORKING and not messages.needs_clean_up(message.id)
            if is_own or sender is None:
                return is_own
            return not sender.undoing_tasks(message)

        # The newest come first, so that no queue advances to a message that is about to end.
        found = [entry for entry in messages.listed() if is_meant(*entry)]
        for batch in batched(
            settle(Ending.CANCELLATION, found, _kind_of)[Fate.WITHDRAW], AT_ONCE, strict=False
        ):
            for id in (message.id for message, _ in batch):
                if id not in messages or not is_meant(*messages.get(id)):
                    continue
                sender = senders.get((message := messages.get(id)[0]).run)
                if messages.is_set(id) and sender and not sender.undoing_tasks(message):
                    project.delivery.cancel(id)
                else:
                    project.delivery.refuse(id, _withdrawn(spec, *messages.get(id)))
            await project.journal.durable()
            await asyncio.sleep(0)
        await project.journal.durable()  # A repeated request may find only what is not on disk yet.

    @handles(BrokerClient.unhandled_work_of)
    async def _unhandled_work_of(self, run: str, task: str) -> dict[str, str]:
        spec = await self._spec(run)
        messages = self._store.project(spec.project).messages
        runs = {message.run for message, _ in messages.listed()}
        senders = await asyncio.to_thread(_senders, self._home, run, math.inf, runs)
        sent = [
            (message, progress.state)
            for message, progress in messages.listed()
            if message.run in senders
            and not message.cancels
            and f"{run}/{task}" in senders[message.run].undoing_tasks(message)
        ]
        retried = {message.retry_of for message, _ in sent}

        def is_unhandled(message: Message, state: State) -> bool:
            if state not in ENDED:
                return _is_for(message, spec) or f"/{message.run}." in message.recipient
            # A timer is `cancelled` when its agent replaces it, or takes it back.
            return state is not State.DONE and not (message.timer and state is State.CANCELLED)

        return {
            message.id: str(state)
            for message, state in sent
            if message.id not in retried and is_unhandled(message, state)
        }

    @handles(BrokerClient.end_work_of)
    async def _end_work_of(self, run: str, since_s: float) -> dict[str, str]:
        spec = await self._spec(run)
        project = self._store.project(spec.project)
        messages = project.messages
        await self._withdraw(spec, since_s, with_begun=True)

        def unfinished() -> dict[str, State]:
            return {
                message.id: progress.state
                for message, progress in _of_service(messages, spec)
                if message.cancels
                and progress.state is not State.DONE
                and (progress.state not in ENDED or progress.at >= since_s)
                and messages.clean_up_of(message.cancels.id) == (message, progress)
            }

        if first := next((id for id, state in unfinished().items() if state not in ENDED), ""):
            await project.updates.settled(first, WAIT_S)
        return {id: str(state) for id, state in unfinished().items()}


def _kind_of(entry: tuple[Message, MessageProgress]) -> Open:
    """Return a message's kind. One that waits for a verdict is withdrawn too, since the shard lists the effect in doubt."""
    return Open.MESSAGE if (kind := kind_of(entry[1])) is Open.DOUBT else kind


def _senders(home: Home, root: str, until_s: float, runs: Iterable[str]) -> dict[str, _Sender]:
    """Return the run `root`, and those of `runs` that descend from it."""

    @cache
    def compensated_children(run: str) -> dict[str, tuple[str]]:
        names = (task.name for task in compensated_tasks(run) if task.spec.plan)
        return {child: (f"{run}/{name}",) for name in names for child in current_children(home, run, {name})}

    @cache
    def compensated_tasks(run: str) -> list[TaskRun]:
        return [task for task in read_journal(home, run)[0].order if task.spec.compensate and task.units]

    def undone(run: str) -> frozenset[str]:
        return frozenset(
            f"{run}/{task.name}/{unit}"
            for task in compensated_tasks(run)
            for unit in range(task.units.count if task.units else 0)
            if task.is_finished(unit)
        )

    @cache
    def sender(run: str) -> _Sender | None:
        if run == root:
            return _Sender(until_s, undone(run))
        with suppress(NotFound):  # A removed run is no child of one that is still there.
            if (parent := read_spec(home, run).parent) and (outer := sender(parent)):
                return _Sender(
                    min(outer.until_s, read_journal(home, run)[0].verdict_at_s or until_s),
                    undone(run),
                    outer.compensated_by + compensated_children(parent).get(run, ()),
                )
        return None

    family = (run for run in (root, *runs) if run.startswith(root[:FAMILY_CHARS]))
    return {run: found for run in family if (found := sender(run))}


def _sent_at(messages: Messages, message: Message) -> float:
    """Return when a message was sent. A subscriber's copy and a timer's firing are as old as the message that they come from."""
    if message.causes and message.causes[0] in messages and not message.retry_of:
        origin = messages.get(message.causes[0])[0]
        if type_of(origin.recipient) == TOPIC or (origin.timer and origin.timer.repeats):
            return _sent_at(messages, origin)
    return message.accepted_at


def _is_compensated(queued: Message) -> bool:
    return UNDOABLE in dict(msgspec.msgpack.decode(queued.payload, type=KeptEffect).stamp.labels)


def _withdrawn(spec: RunSpec, message: Message, progress: MessageProgress) -> AIPError:
    if spec.serves and (message.run != spec.run or _is_for(message, spec)):
        return ServiceEnded(
            f"the service {spec.plan} was cancelled, or has ended otherwise, before this message had ended",
            hint="if it is still wanted, submit the plan again, and then `aip messages retry`",
            **{BEGAN_IN: spec.run},
        )
    warning = "its receiver may have it already; " if message.keep_s or progress.lease else ""
    return Cancelled(
        f"run {message.run} has sent this message, and was cancelled before the message had ended",
        hint=f"{warning}if it is still wanted, `aip messages retry` sends it",
    )


def _of_service(messages: Messages, spec: RunSpec) -> Iterator[tuple[Message, MessageProgress]]:
    return (entry for entry in messages.listed() if _is_for(entry[0], spec))


def _is_for(message: Message, spec: RunSpec) -> bool:
    """Return whether a message is addressed to this run, by its own agents or, for a service, from outside."""
    is_public = _is_public(message.recipient, spec) and message.first_due_at >= spec.submitted_at
    return is_public or f"/{spec.run}." in message.recipient


def _is_public(address: str, spec: RunSpec) -> bool:
    return bool(spec.serves) and type_of(address).partition("@")[2] == service_pool_name(
        spec.project, spec.plan
    )
