"""Store-and-forward for effects: a connector with `keep: 7d` queues an effect until its receiver accepts it.

    situation                                      result
    the receiver answers                           the agent gets its answer, as without `keep`
    no answer, or a temporary error                the broker stores the effect durably, and `ctx.effect` returns `KEPT`
    the agent has earlier effects in the queue     the effect is queued behind them, without an attempt
    the receiver is already known to be down       the effect is queued without an attempt

The broker resends queued effects, in order for each agent and connector. It retries an effect until the receiver accepts it,
`keep` expires, or a kill order, the policy or the connector refuses it. An attempt whose answer is lost counts as not accepted.
Every attempt has the same idempotency key, so a receiver that deduplicates applies each effect once.

Recovery from a crash:

    last step before the crash          what happens next
    the ledger recorded the intent      the agent's next attempt starts over under the same key
    the broker stored the effect        the agent starts over too, and the broker recognises the key
    the ledger recorded the outcome     the agent gets `KEPT` again
    the receiver accepted the effect    the broker sends it once more, and the receiver recognises the key

The gateway waits only for the broker's record to reach the disk. The ledger's records follow soon, and no answer depends on
them.
"""

from __future__ import annotations

from typing import Any, Protocol, runtime_checkable

import msgspec

from ...base.formats.amounts import duration_s
from ...base.ids import id_of_number
from ...errors import InvalidPayload
from .connector import EffectFailed
from .request_auth import Stamp

KEPT = {"kept": True}  # The result that an agent gets for an effect that was queued for later delivery.
KEEP_S_MAX = 7 * 86_400.0  # The broker keeps no message for longer than this.
# The share of the remaining time that a delivery attempt may use, which leaves time to queue the effect if it fails.
ATTEMPT_SHARE = 0.8
ID_BITS = 90  # The number of bits in a message id.


class NotTaken(EffectFailed):
    """The receiver does not accept the effect at this moment.

    `details["away"]` is true if the receiver is unreachable, so other effects need not try. `details["retry_after_s"]` is the
    delay that the receiver requested.
    """

    code = "effect.not_taken"


@runtime_checkable
class Keeping(Protocol):
    """A connector whose undeliverable effects can be queued for retries."""

    def keeps(self, wish: Any) -> bool:
        """Return whether this request may be queued for retries, provided that `ConnectorConfig.keep_s` enables it."""

    def takes(self, result: Any) -> bool:
        """Return whether this answer is final: the receiver has accepted the effect, or never will."""


class KeptEffect(msgspec.Struct, frozen=True):
    """An effect queued at the broker for later delivery, after it passed the stamp, grant and policy checks."""

    says: str  # The effect's description for people.
    request: msgspec.Raw
    key: str  # The idempotency key for the receiver.
    keep_s: float
    approved: tuple[str, ...]  # The persons whose approval the policy needed.
    stamp: Stamp  # The stamp without its MAC, and without its credential, which the broker stores separately.
    # The earliest time for a retry, if the receiver requested a delay at the first attempt.
    not_before: float = 0.0

    @property
    def id(self) -> str:
        """The id of the effect's message at the broker. It is the same each time the agent retries the effect."""
        return id_of_number("e", int(self.key, 16) >> (4 * len(self.key) - ID_BITS))


class Keeper(Protocol):
    """The broker's interface through which the effect gateway queues undeliverable effects."""

    async def keep_behind(self, effect: KeptEffect, credential: str) -> bool:
        """Queue the effect, but only if its agent has earlier effects queued or its receiver is down.

        Returns whether it was queued. If not, the caller may send it at once.
        """

    async def keep(self, effect: KeptEffect, credential: str, away: str) -> None:
        """Queue the effect and wait until it is durable. `away` is the reason why its receiver is unreachable, or "".

        Raises `QueueFull`, `DiskFull`.
        """


def key_reused(stamp: Stamp) -> InvalidPayload:
    return InvalidPayload(
        f"the key {stamp.key!r} was used for another request of {stamp.connector}",
        hint="one key names one piece of work: give this request a key of its own",
    )


def check_keep(text: str) -> str:
    """Validate the duration in a connector's `keep` field. Raises `ValueError`, as pydantic expects."""
    if text and not 0 < (duration_s(text) or 0.0) <= KEEP_S_MAX:
        raise ValueError("expected a duration of up to 7d, such as 12h")
    return text
