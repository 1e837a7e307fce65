"""Store-and-forward for effects: a connector with `keep: 7d` queues an effect until its receiver accepts it.

    situation                                      result
    the receiver answers                           the agent gets its answer, as without `keep`
    no answer, or a temporary error                the broker stores the effect durably, and `ctx.effect` returns `KEPT`
    the agent has earlier effects in the queue     the effect is queued behind them, without an attempt
    the receiver is already known to be down       the effect is queued without an attempt

The broker resends queued effects in order, separately for each agent and connector. It retries an effect until the receiver
accepts it or the `keep` time expires. Retries also end if a kill order, the policy or the connector refuses the effect. If an
answer is lost, the attempt counts as not accepted. Every attempt has the same idempotency key, so a receiver that deduplicates
applies each effect once.

The gateway records each effect's start and outcome in its ledger. After a crash, an effect continues as follows:

    last step before the crash          what happens next
    the ledger recorded the start       the agent's next attempt starts over under the same key
    the broker stored the effect        the agent starts over too, and the broker recognises the key
    the ledger recorded the outcome     the agent gets `KEPT` again
    the receiver accepted the effect    the broker sends it once more, and the receiver recognises the key

When it queues an effect, the gateway waits only for the broker's copy to reach the disk. The ledger's records reach the disk
soon afterwards, and the agent's answer does not depend on them.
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
# A delivery attempt may use this share of the effect's remaining time. The rest is reserved for queueing the effect after a
# failed attempt.
ATTEMPT_SHARE = 0.8
ID_BITS = 90  # The number of bits in a message id.


class NotTaken(EffectFailed):
    """The effect's receiver cannot accept the effect at this moment.

    `details["away"]` is true if the receiver is unreachable. Other effects for that receiver can then be queued without an
    attempt. `details["retry_after_s"]` is the delay that the receiver requested.
    """

    code = "effect.not_taken"


@runtime_checkable
class Keeping(Protocol):
    """A connector whose undeliverable effects can be queued for retries."""

    def keeps(self, wish: Any) -> bool:
        """Return whether this request may be queued for retries, provided that `ConnectorConfig.keep_s` enables it."""

    def takes(self, result: Any) -> bool:
        """Return whether the receiver's response `result` is final, so that a retry is pointless.

        It may be a success or a refusal.
        """


class KeptEffect(msgspec.Struct, frozen=True):
    """An effect queued at the broker for later delivery.

    Its request was already authenticated, and both the plan and the policy allowed it.
    """

    says: str  # The effect's description for people.
    request: msgspec.Raw
    key: str  # The idempotency key for the receiver.
    keep_s: float
    approved: tuple[str, ...]  # The persons whose approval the policy needed.
    # The fields that identify the request. The MAC is removed, and the broker stores the credential separately.
    stamp: Stamp
    # The receiver may request a delay when it declines the first attempt. This is the time at which that delay ends.
    not_before: float = 0.0

    @property
    def id(self) -> str:
        """The id under which the broker stores this effect. It stays the same if the agent requests the effect again."""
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
