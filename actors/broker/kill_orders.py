"""Decides what happens to an accepted message when a kill order blocks it (semantics K12).

The message normally waits until the kill order is lifted. It ends as `refused` instead in these cases:

  - The message's run has ended.
  - An agent issued the kill order.
  - A person is waiting for the answer in a conversation, and the message has not had to wait before.

A waiting message leaves its ordering queue, as sleeping work does. So it neither expires nor blocks other messages. Its error
names the target of the kill order. The message is retried when that kill order changes. It is also retried every `AGAIN_S`, in
case its run has ended.
"""

from __future__ import annotations

from collections.abc import Callable

from aip.errors import AIPError, DeadlineExceeded, Killed, PlatformUnavailable, Sleeping
from aip.governance.kill import LEVEL_RULES, KillCheck, KillOrder, Treatment
from aip.governance.kill.check import refusal
from aip.governance.kill.orders import MAY_STOP_ANYTHING
from aip.messaging import Message, Messages
from aip.messaging.retries import person_waits

from .guard import ATTEMPT_S
from .project import ProjectMessages

AGAIN_S = 3_600.0


class OrderWaits:
    def __init__(
        self, check: KillCheck, clock: Callable[[], float], has_ended: Callable[[str], bool]
    ) -> None:
        self._check = check
        self._clock = clock
        self._has_ended = has_ended
        # For each project, the kill order epoch at the last call of `release`.
        self._epochs: dict[ProjectMessages, int] = {}

    def outcome(self, messages: Messages, message: Message, error: Killed | DeadlineExceeded) -> AIPError:
        """Return the error to record for a failed attempt.

        If the message should wait for a kill order to end, this is an error that schedules a retry. Otherwise it is `error`.
        """
        standing, progress = self._check.orders.standing, messages.get(message.id)[1]
        if message.run and self._has_ended(message.run):
            return error
        if isinstance(error, DeadlineExceeded):
            pauses = [
                order for order in standing.values() if LEVEL_RULES[order.level].waiting is Treatment.WAITS
            ]
            # If an attempt used up its time while a kill order paused delivery, the timeout does not count as a failure.
            is_held = self._clock() - progress.at >= ATTEMPT_S
            return self._sleep(pauses[0], 0.0) if pauses and is_held else error
        order = standing.get(str(error.details.get("target")))
        is_awaited = message.id in messages.chats or person_waits(message)
        may_wait = not is_awaited or progress.since is not None or bool(progress.answers)
        # The kill order is no longer in force, so retry. Such a refusal has two possible causes. The refusing node may not know
        # yet that the order was lifted. Or the order revoked the attempt's credential, which stays invalid afterwards.
        if order is None:
            return PlatformUnavailable(error.message, may_last=True) if may_wait else error
        # An order that an agent issued with `ctx.stop` ends the message instead of making it wait.
        is_of_agent = not order.by.startswith(MAY_STOP_ANYTHING) and "/" in order.by
        if not is_of_agent and (may_wait or message.accepted_at <= order.at <= progress.at):
            return self._sleep(order, AGAIN_S)
        return error

    def _sleep(self, order: KillOrder, for_s: float) -> Sleeping:
        return Sleeping(
            f"it waits for the lift of a kill order: {refusal(order).message}",
            hint=f"aip kill --lift {order.target}; or end it: aip messages cancel",
            until_s=self._clock() + for_s,
            target=order.target,
            order=order.epoch,
        )

    def release(self, project: ProjectMessages) -> None:
        """Requeue the messages whose kill order has changed, in their original order."""
        orders, messages = self._check.orders, project.messages
        if self._epochs.get(project, 0) == orders.epoch:
            return
        in_force, released = {order.epoch for order in orders.standing.values()}, []
        for message, progress in map(messages.get, messages.scheduled):
            epoch = progress.error.details.get("order") if progress.error else None
            if isinstance(epoch, int) and epoch not in in_force:
                released.append(message)
        if released:
            project.delivery.write(*(messages.resume(message.id, self._clock()) for message in released))
            project.delivery.serve(*(message.line for message in released))
        self._epochs[project] = orders.epoch
