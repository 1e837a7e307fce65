"""Effects that are kept until their receiver takes them: `keep: 7d` of a connector.

    the receiver answers                           its answer, as without `keep`
    no connection, no answer, or "not now"         kept: durable with the broker, and `ctx.effect` returns `KEPT`
    earlier effects of the agent are still kept    kept behind them, without an attempt
    the receiver of others is known to be away     the same

The broker sends kept effects again, those of one agent through one connector in order, each until it is taken, until `keep` is
over, or until a kill order, the policy or the connector refuses it. Every attempt has the same idempotency key, so that a
receiver which recognises repeats has each effect once: an attempt whose answer is lost counts as not taken.

Durable records by step, and what a crash behind it leads to:

    intent                    the next attempt of the agent begins anew under the same key
    accepted by the broker    the same, and the broker knows the key
    outcome in the ledger     the agent gets `KEPT` again
    taken by the receiver     the broker sends it once more, and the receiver knows the key

Only the broker's record is awaited on disk. The ledger's are there soon afterwards, and no answer rests on them.
"""

from __future__ import annotations

from typing import Any, Protocol, runtime_checkable

import msgspec

from ...base.formats.amounts import duration_s
from ...base.ids import id_of_number
from ...errors import InvalidPayload
from .connector import EffectFailed
from .request_auth import Stamp

KEPT = {"kept": True}  # The result of an effect that is kept.
KEEP_S_MAX = 7 * 86_400.0  # As long as the broker keeps any message.
# Part of the time left that an attempt may take, so that the effect can still be kept afterwards.
ATTEMPT_SHARE = 0.8
ID_BITS = 90  # Of a message's id.


class NotTaken(EffectFailed):
    """The receiver does not accept the effect at this moment.

    `details["away"]`: it cannot be reached, so other effects need not try. `details["retry_after_s"]` is the pause that it has
    asked for.
    """

    code = "effect.not_taken"


@runtime_checkable
class Keeping(Protocol):
    """A connector whose effects may be kept."""

    def keeps(self, wish: Any) -> bool:
        """Whether this effect may be kept, if the configuration says so (`ConnectorConfig.keep_s`)."""

    def takes(self, result: Any) -> bool:
        """Whether this answer means that the receiver has taken the effect, or never will."""


class KeptEffect(msgspec.Struct, frozen=True):
    """An effect that has passed stamp, grants and policy, as the broker keeps it."""

    says: str  # For people.
    request: msgspec.Raw
    key: str  # For the outside.
    keep_s: float
    approved: tuple[str, ...]  # The persons whose approval the policy needed.
    stamp: Stamp  # Without its MAC and its credential, which the broker keeps apart.
    not_before: float = 0.0  # The end of the pause that the receiver has asked for at the first attempt.

    @property
    def id(self) -> str:
        """The id of its message: the same for every attempt of the agent."""
        return id_of_number("e", int(self.key, 16) >> (4 * len(self.key) - ID_BITS))


class Keeper(Protocol):
    """The broker, as the effect gateway uses it."""

    async def keep_behind(self, effect: KeptEffect, credential: str) -> bool:
        """Keep an effect that has to wait behind others of its agent, or for its receiver. False: it may be sent now."""

    async def keep(self, effect: KeptEffect, credential: str, away: str) -> None:
        """Return when the effect is durable. `away`: why its receiver cannot be reached, if so.

        Raises `QueueFull`, `DiskFull`.
        """


def key_reused(stamp: Stamp) -> InvalidPayload:
    return InvalidPayload(
        f"the key {stamp.key!r} was used for another request of {stamp.connector}",
        hint="one key names one piece of work: give this request a key of its own",
    )


def check_keep(text: str) -> str:
    """For pydantic."""
    if text and not 0 < (duration_s(text) or 0.0) <= KEEP_S_MAX:
        raise ValueError("a duration of up to 7d, such as 12h")
    return text
