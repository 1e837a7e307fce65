"""Work queues: each message sent to `queue/NAME` waits until one consumer takes it.

    state      event                                                 next state
    accepted   a consumer takes the message, under a lease           working
    working    the consumer reports success                          done
    working    the consumer reports an error, or the lease expires   accepted; after the fifth attempt, failed

A queue hands out messages in the order of acceptance, without waiting for leased ones to finish. Only the latest lease of a
message can settle it. A failed message becomes a dead letter.
"""

from __future__ import annotations

import random

from ..errors import AIPError, Refused
from .message_limits import Written
from .messages import Messages
from .states import State

LEASE_S, LEASE_S_MAX = 60.0, 43_200.0
TAKEN_MAX = 100  # The maximum number of messages that one request can lease.


class LeaseEnded(Refused):
    """The consumer no longer holds the message, because the lease has expired or the message was already settled."""

    code = "refused.taken"
    default_hint = "take messages again, and settle each within its lease"


class NotHandled(AIPError):
    """A consumer returned a message with an error, or did not settle it in time."""

    code = "undelivered.not_handled"
    retryable = True


def take(
    messages: Messages, queue: str, most: int, lease_s: float, now: float, rng: random.Random
) -> dict[str, Written]:
    """Lease the first due messages of a queue. Return the journal record of each, by message id."""
    leased: dict[str, Written] = {}
    for id in messages.in_queue(queue):
        if len(leased) >= min(most, TAKEN_MAX):
            break
        progress = messages.get(id)[1]
        if progress.state is State.ACCEPTED and progress.due_at <= now:
            lease, until = f"{rng.getrandbits(64):016x}", now + min(lease_s, LEASE_S_MAX)
            leased[id] = messages.move(id, State.WORKING, now, lease=lease, due_at=until)
    return leased


def settle(messages: Messages, id: str, lease: str, error: str, now: float, rng: random.Random) -> Written:
    """End a lease: the message is done, or failed with an `error`. Raises `LeaseEnded`."""
    progress = messages.get(id)[1]
    if progress.state is not State.WORKING or not lease or progress.lease != lease:
        raise LeaseEnded(f"this lease on message {id} has ended or is invalid")
    return messages.failed(id, NotHandled(error), now, rng) if error else messages.done(id, b"", now)


def overdue(messages: Messages, now: float, rng: random.Random) -> list[Written]:
    """Return the journal records that count each expired lease as a failed attempt of its message."""
    return [
        messages.failed(id, NotHandled("its consumer has not settled it within the lease"), now, rng)
        for id in messages.taken
        if messages.get(id)[1].due_at <= now
    ]
