"""Queues: messages to `queue/NAME` wait for consumers, of which each message goes to one. Pure.

    accepted     taken by a consumer, under a lease                        working
    working      settled by it, without an error                           done
                 settled with an error, or the lease has ended             accepted, up to five times; then failed: a dead letter

A queue hands out its messages in the order in which they were accepted, and does not wait for those that are taken. Only the last
lease of a message settles it.
"""

from __future__ import annotations

import random

from ..errors import AIPError, Refused
from .messages import Messages, Written
from .states import State

LEASE_S, LEASE_S_MAX = 60.0, 43_200.0
TAKEN_MAX = 100  # By one request.


class LeaseEnded(Refused):
    """The consumer has lost the message: its lease has ended, or it was settled."""

    code = "refused.taken"
    default_hint = "take messages again, and settle each within its lease"


class NotHandled(AIPError):
    """A consumer has given a message back, or has not settled it in time."""

    code = "undelivered.not_handled"
    retryable = True


def take(
    messages: Messages, queue: str, most: int, lease_s: float, now: float, rng: random.Random
) -> dict[str, Written]:
    """Lease the first messages of a queue that wait and are due: by id, the record of each."""
    found: dict[str, Written] = {}
    for id in messages.in_queue(queue):
        if len(found) >= min(most, TAKEN_MAX):
            break
        progress = messages.get(id)[1]
        if progress.state is State.ACCEPTED and progress.due_at <= now:
            lease, until = f"{rng.getrandbits(64):016x}", now + min(lease_s, LEASE_S_MAX)
            found[id] = messages.move(id, State.WORKING, now, lease=lease, due_at=until)
    return found


def settle(messages: Messages, id: str, lease: str, error: str, now: float, rng: random.Random) -> Written:
    """End a lease: the message is done, or failed with an `error`. Raises `LeaseEnded`."""
    progress = messages.get(id)[1]
    if progress.state is not State.WORKING or not lease or progress.lease != lease:
        raise LeaseEnded(f"message {id} is not taken under this lease")
    return messages.failed(id, NotHandled(error), now, rng) if error else messages.done(id, b"", now)


def overdue(messages: Messages, now: float, rng: random.Random) -> list[Written]:
    """Give messages back whose leases have ended."""
    return [
        messages.failed(id, NotHandled("its consumer has not settled it within the lease"), now, rng)
        for id in messages.taken
        if messages.get(id)[1].due_at <= now
    ]
