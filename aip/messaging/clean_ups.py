"""Decides which stopped messages need a clean-up, and builds that message. `messages.py` journals and queues it.

A message is stopped when it is cancelled, when it expires, or when its recipient's service ends. Its durable work may already
have begun, and the work's `finally` blocks must then still run. So the journal record that stops the message also creates a
*clean-up*. That is another message for the same work, labelled `aip.cancel`. A clean-up waits, fails and is retried like any
message. It is done when the work ends in `Cancelled`. It takes the stopped message's position in the queue, or joins at the end
if that message was not queued. The clean-up of a chat turn goes to the front, and leaves the queue during backoff.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ..errors import ApprovalNeeded
from .message_waits import is_of_durable_work
from .states import WAITING, Cancels, Message, MessageProgress, State


def may_have_begun(
    message: Message, progress: MessageProgress, may_be_durable: Callable[[Message], bool]
) -> bool:
    """Return whether an unfinished message may have started durable work, which must be cleaned up if it stops."""
    if message.cancels or message.keep_s or not message.line[0]:
        return False
    errors = [wait.error for wait in progress.waits] or list(filter(None, [progress.error]))
    if progress.state in WAITING and any(map(is_of_durable_work, errors)):
        return True
    has_waited = progress.since is not None or bool(progress.answers)
    if progress.state is State.HELD:
        has_begun = has_waited or any(error.code != ApprovalNeeded.code for error in errors)
    else:
        was_tried = progress.failures > 0 or progress.stalls > 0
        has_begun = has_waited or was_tried or progress.state in (State.WORKING, State.ASKING)
    return has_begun and may_be_durable(message)


def clean_up_for(message: Message, id: str, now: float, *, is_turn: bool) -> Message:
    """Return the clean-up, with the id `id`, of a message that stops at `now`."""
    return msgspec.structs.replace(
        message,
        id=id,
        accepted_at=now,
        key="",
        work=message.work or message.id,
        said=(),
        timer=None,
        cancels=Cancels(message.id, message.first_due_at, is_turn),
        attempts=0,
        within_s=0.0,
        event="",
        causes=message.as_cause,
        held_s=0.0,
        scheduled_at=message.planned,
    )
