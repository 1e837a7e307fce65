"""Accepted messages under kill orders: they wait for the lift (semantics K12).

    an attempt meets an order, and the message                                        then
    is of a run that has ended, or the order is an agent's own                        it ends as `refused`
    is one that a person waits for in a conversation, and has not waited before       it ends as `refused`
    is any other                                                                      it waits

A message waits as sleeping work does: outside its line, where it neither expires nor holds up others. Its error names
the order's target. It is tried again when that order changes, and each `AGAIN_S`, since its run may have ended.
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
        self._epochs: dict[ProjectMessages, int] = {}  # Of the orders, when its messages were last released.

    def outcome(self, messages: Messages, message: Message, error: Killed | DeadlineExceeded) -> AIPError:
        """The error in which an attempt ends: its own, or a sleep."""
        standing, progress = self._check.orders.standing, messages.get(message.id)[1]
        if message.run and self._has_ended(message.run):
            return error
        if isinstance(error, DeadlineExceeded):
            pauses = [one for one in standing.values() if LEVEL_RULES[one.level].waiting is Treatment.WAITS]
            # A pause has kept it in some mailbox for its whole time: that is no failure.
            is_held = self._clock() - progress.at >= ATTEMPT_S
            return self._sleep(pauses[0], 0.0) if pauses and is_held else error
        order = standing.get(str(error.details.get("target")))
        is_awaited = message.id in messages.chats or person_waits(message)
        may_wait = not is_awaited or progress.since is not None or bool(progress.answers)
        if (
            order is None
        ):  # Another node hears of a lift a moment later. What an order has made void stays so.
            return PlatformUnavailable(error.message, may_last=True) if may_wait else error
        is_of_agent = (
            not order.by.startswith(MAY_STOP_ANYTHING) and "/" in order.by
        )  # `ctx.stop` is for good.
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
        """Let the messages whose order has changed join their lines, in the order in which they left them."""
        orders, messages = self._check.orders, project.messages
        if self._epochs.get(project, 0) == orders.epoch:
            return
        in_force, released = {order.epoch for order in orders.standing.values()}, []
        for message, progress in map(messages.get, messages.scheduled):
            epoch = progress.error.details.get("order") if progress.error else None
            if isinstance(epoch, int) and epoch not in in_force:
                released.append(message)
        if released:
            project.delivery.write(*(messages.resume(one.id, self._clock()) for one in released))
            project.delivery.serve(*(one.line for one in released))
        self._epochs[project] = orders.epoch
