"""Outside events, for which durable work waits in `ctx.wait_for_event` (semantics W25). Pure.

An event is a message in the queue of its name, so it is stored, limited, listed and erased as one. It may come before its wait.
A wait *claims* the oldest event that has come before its deadline: the event is then done, with the id of the wait as its lease,
and a repeated attempt gets it again. Work *releases* the claim of a wait that its code has cancelled
(`aip/runtime/durable/event_claims.py`): the event is then accepted again, at its earlier place in the queue. An event that is
unclaimed after seven days expires, and is listed as failed work.
"""

from __future__ import annotations

from collections.abc import Iterator

from .messages import Messages
from .states import State


def unclaimed(messages: Messages, queue: str, until_s: float) -> Iterator[str]:
    """The ids of the events that have come by this time and that no wait has claimed, the oldest first."""
    for id in messages.in_queue(queue):
        message, progress = messages.get(id)
        if progress.state is State.ACCEPTED and message.accepted_at <= until_s:
            yield id
