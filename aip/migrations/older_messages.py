"""Applies the survey of `waiting_work.py` to the messages of one project, and parks those of services that await an update.

A parked message stays first in its queue, and so keeps its order. It does not expire.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from msgspec.structs import replace

from aip.actors.records.pool import run_of, service_pool_name
from aip.actors.records.unfinished import unfinished_runs

from ..base.ids import type_of
from ..errors import AIPError, InvalidPayload, UsageError, WorkRestored
from ..messaging import Delivery, Message, Messages, restored
from ..messaging.message_limits import Written
from ..messaging.states import ENDED, State, age_from, unheld
from ..runtime.addresses import AddressBook
from ..runtime.guard.restore_record import UPGRADED, Upgrade, last_restore
from ..runtime.transcripts.transcript import StepsDiverged
from ..storage.settings import Home
from .stored_code import has_v1_code, v1_types

LOOK_S = 1.0
RENEWED_AFTER_S = 86_400.0  # The age of a parked message begins anew after this time.


class OlderMessages:
    def __init__(
        self, home: Home, upgrade: Upgrade, messages: Messages, delivery: Delivery, clock: Callable[[], float]
    ) -> None:
        self._home, self._upgrade, self._messages, self._delivery, self._clock = (
            home,
            upgrade,
            messages,
            delivery,
            clock,
        )
        self._awaiting = self._services()
        delivery.is_parked, delivery.hold_for = self._is_parked, self._hold_for
        restore, held = last_restore(home), []
        for id, why in upgrade.held.items():
            if (
                id in messages
                and (progress := messages.get(id)[1]).state not in ENDED
                and progress.at <= upgrade.at_s
            ):
                warning = (
                    f"{restore.error().message} " if progress.before or restore.holds(progress.at) else ""
                )
                since = progress.waits[0].asked_at if progress.before else min(progress.at, upgrade.at_s)
                now = max(clock(), restore.released_at_s(upgrade.at_s + 0.001))
                held.append(
                    restored.held(messages, id, unheld(progress), WorkRestored(warning + why), since, now)
                )
        if held:
            delivery.write(*held)

    def _services(self) -> dict[str, set[str]]:
        """Return the pool and the types through which each service with code of `aip/v1` is reached, by its run."""
        return {
            run.run: {service_pool_name(run.project, run.plan), *v1_types(run)}
            for run in unfinished_runs(self._home)
            if run.serves and has_v1_code(run)
        }

    def _is_parked(self, message: Message) -> bool:
        if not self._awaiting or message.cancels:  # The end of a cancelled service waits for its clean-ups.
            return False
        kind = type_of(message.recipient)
        return run_of(message.recipient) in self._awaiting or any(
            kind in reached or kind.partition("@")[2] in reached for reached in self._awaiting.values()
        )

    async def await_updates(self, addresses: Callable[[], Awaitable[AddressBook]]) -> None:
        """Deliver a service's messages once its update has been stored, and has taken effect."""
        while self._awaiting:
            await asyncio.sleep(LOOK_S)
            if updated := self._awaiting.keys() - (await asyncio.to_thread(self._services)).keys():
                with suppress(AIPError):  # The orchestrator may be restarting.
                    updated -= {
                        service.run for service in (await addresses()).services if service.awaits_update
                    }
                    self.renew()
                    self._awaiting = {
                        run: reached for run, reached in self._awaiting.items() if run not in updated
                    }
                    self._delivery.serve_all()

    def renew(self) -> None:
        """Keep the parked messages from expiring."""
        now = self._clock()
        renewed = [
            self._messages.released(message.id, progress, now - message.accepted_at - message.held_s)
            for message, progress in (self._messages.listed() if self._awaiting else ())
            if progress.state in (State.ACCEPTED, State.ASKING)
            and now - age_from(message, progress) > RENEWED_AFTER_S
            and self._is_parked(message)
        ]
        if renewed:
            self._delivery.write(*renewed)

    def runs_under_own_id(self, message: Message) -> bool:
        return (message.work or message.id) in self._upgrade.under_own_id

    def check_retry(self, message: Message) -> None:
        """Raise `WorkRestored` for the retry of a dead letter that would have been held, until a person has released it."""
        is_retry = message.accepted_at > self._upgrade.at_s and not (message.held_s or message.cancels)
        if is_retry and (why := self._upgrade.held.get(message.work)):
            raise WorkRestored(why)

    def _hold_for(self, message: Message, error: AIPError) -> Written | None:
        if message.cancels or (message.work or message.id) not in self._upgrade.begun:
            return None
        if isinstance(error, StepsDiverged | UsageError | InvalidPayload):
            error = WorkRestored(f"{UPGRADED} today's rules have stopped it: {error.message}; {error.hint}.")
        elif not isinstance(error, WorkRestored):
            return None
        now, progress = self._clock(), self._messages.get(message.id)[1]
        again = replace(progress, state=State.ACCEPTED, due_at=0.0, since=now)
        return restored.held(self._messages, message.id, again, error, now, now)
