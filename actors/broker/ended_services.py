"""Withdraws the backlog and the timers of a cancelled run or an ended service, and runs a service's clean-ups (semantics W13).

    an open message that                     is withdrawn
    is addressed to the run's agents         always
    is a timer of the run's agents           always
    a run with tasks has sent                unless it is a queued effect, or for a queue or a topic
    is addressed to a twin of the service    unless its work has begun, which the twin may finish

Durable work that may have begun gets a clean-up.
A timer ends as `cancelled`. Any other message ends as `refused`, and so stays listed for a person to retry or dismiss. What a
service's agents have sent to others stays: it follows from work that has finished, and the other agents' backlog is theirs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import batched

from aip.base.ids import BEGAN_IN, is_channel, type_of
from aip.errors import AIPError, Cancelled
from aip.messaging.messages import Messages
from aip.messaging.states import ENDED, Message, MessageProgress, State, kind_of
from aip.runtime.settlement import Ending, Fate, Open, settle
from aip.runtime.transcripts.lifetime import ServiceEnded
from aip.storage.settings import Home

from ..base.process import check_sender
from ..clients.broker import BrokerClient
from ..clients.run import run_process
from ..ipc.request import handles
from ..records.pool import service_pool_name
from ..records.run_spec import RunSpec, read_spec
from .requests import WAIT_S
from .store import MessageStore

AT_ONCE = 1_000  # After this many withdrawals, the broker turns to other requests.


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

        def is_meant(message: Message, progress: MessageProgress) -> bool:
            if progress.state in ENDED or message.cancels or message.keep_s:
                return False
            is_own = _is_for(message, spec)
            if message.accepted_at > until_s:
                return with_begun and is_own and messages.needs_clean_up(message.id)
            if messages.is_set(message.id) and message.timer:
                # The repeating timer of another agent is that agent's to cancel.
                return message.run == spec.run or (is_own and not message.timer.repeats)
            if is_own or not spec.serves:
                return is_own or (message.run == spec.run and not is_channel(message.recipient))
            has_begun = progress.state is State.WORKING or messages.needs_clean_up(message.id)
            return not has_begun and _is_public(public(message.recipient), spec)

        # The newest come first, so that no queue advances to a message that is about to end.
        found = [entry for entry in messages.listed() if is_meant(*entry)]
        for batch in batched(
            settle(Ending.CANCELLATION, found, _kind_of)[Fate.WITHDRAW], AT_ONCE, strict=False
        ):
            for id in (message.id for message, _ in batch):
                if id not in messages or not is_meant(*messages.get(id)):
                    continue
                if messages.is_set(id) and messages.get(id)[0].run == spec.run:
                    project.delivery.cancel(id)
                else:
                    project.delivery.refuse(id, _withdrawn(spec))
            await project.journal.durable()
            await asyncio.sleep(0)
        await project.journal.durable()  # A repeated request may find only what is not on disk yet.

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


def _withdrawn(spec: RunSpec) -> AIPError:
    if spec.serves:
        return ServiceEnded(
            f"the service {spec.plan} was cancelled, or has ended otherwise, before this message had ended",
            hint="if it is still wanted, submit the plan again, and then `aip messages retry`",
            **{BEGAN_IN: spec.run},
        )
    return Cancelled(
        f"run {spec.run} has sent this message, and was cancelled before the message had ended",
        hint="if it is still wanted, `aip messages retry` sends it",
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
