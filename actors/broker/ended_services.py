"""Ends the messages of a service that is being cancelled, and runs their clean-ups while its agents still exist."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from aip.base.ids import type_of
from aip.messaging.messages import Messages
from aip.messaging.states import ENDED, Message, MessageProgress, State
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
            progress.state not in ENDED and (message.cancels or messages.needs_clean_up(message.id))
            for message, progress in _of_service(messages, spec)
        )

    @handles(BrokerClient.end_work_of)
    async def _end_work_of(self, run: str, since_s: float) -> dict[str, str]:
        spec = await self._spec(run)
        project = self._store.project(spec.project)
        messages = project.messages
        for message, progress in list(_of_service(messages, spec)):
            if progress.state not in ENDED and messages.needs_clean_up(message.id):
                error = ServiceEnded(f"the service {spec.plan} was cancelled before this message had ended")
                project.delivery.refuse(message.id, error)
        await project.journal.durable()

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


def _of_service(messages: Messages, spec: RunSpec) -> Iterator[tuple[Message, MessageProgress]]:
    """Yield the messages addressed to this run of a service, from outside or by its own agents."""
    pool = "@" + service_pool_name(spec.project, spec.plan)
    for message, progress in messages.listed():
        is_public = type_of(message.recipient).endswith(pool) and message.first_due_at >= spec.submitted_at
        if is_public or f"/{spec.run}." in message.recipient:
            yield message, progress
