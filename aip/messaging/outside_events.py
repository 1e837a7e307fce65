"""Outside events, which durable work awaits with `ctx.wait_for_event` (semantics W25).

An event is stored as a message in a queue that is named after the event. So it is limited, listed and erased like any message.
It may arrive before the work begins to wait.

Each call of `wait_for_event` is a *wait*. A wait *claims* the oldest event that arrived before the wait's deadline. The event
then becomes `done`, and records the wait's id in its `lease` field. So a retry of the work gets the same event.

If the agent's code cancels a wait, the claim is *released* (`aip/runtime/durable/event_claims.py`). The event then returns to
its earlier position in the queue. An unclaimed event expires after seven days, and is listed as failed work.
"""

from __future__ import annotations

from collections.abc import Iterator

from .messages import Messages
from .states import State


def unclaimed(messages: Messages, queue: str, until_s: float) -> Iterator[str]:
    """Yield the ids of the unclaimed events that arrived by `until_s`, oldest first."""
    for id in messages.in_queue(queue):
        message, progress = messages.get(id)
        if progress.state is State.ACCEPTED and message.accepted_at <= until_s:
            yield id
