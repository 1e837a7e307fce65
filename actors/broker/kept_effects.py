"""Effects that the broker queues until their receivers accept them (`aip/governance/effects/store_and_forward.py`).

1. The effect gateway sends a `keep` request. The broker journals a message to `effects/CONNECTOR`, and replies after an fsync.
2. The broker sends the effect back in a `send_kept` request, since only the effect gateway has connectors and secrets.

A queued ("kept") effect is stored as a message from its agent. So an agent's effects on the same connector are sent in order.
People can list, cancel and resend them with `aip messages`, and a restarted broker resumes them. While a receiver is
unreachable, at most `AT_ONCE` effects keep retrying, and all others wait behind them.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable

import msgspec

from aip.errors import AIPError, ErrorRecord, Killed, PlatformUnavailable, to_record
from aip.governance.effects.connector import ConnectorBusy, KeyedSemaphore
from aip.governance.effects.request_auth import Stamp
from aip.governance.effects.store_and_forward import KeptEffect, NotTaken, key_reused
from aip.messaging import Message
from aip.runtime.backoff import Backoff
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER
from aip.telemetry.metrics import Measure

from ..base.process import Process
from ..clients.broker import BrokerClient, KeptCount, Offer
from ..clients.effects import EffectsClient
from ..ipc.request import handles
from .store import MessageStore

EFFECTS = "effects"  # Queued effects are addressed to `effects/CONNECTOR`.
# The maximum number of concurrent sends per connector, so that a recovered receiver is not flooded.
AT_ONCE = 4
BACKOFF = Backoff(initial_s=0.5, max_s=15.0)  # The backoff while a receiver is unreachable.
LOOK_EVERY_S = 1.0  # How often to check whether a kill order was relaxed. Shared memory must be polled.

_kept = msgspec.msgpack.Decoder(KeptEffect)


class KeptEffects:
    """The part of the broker that queues effects and sends them."""

    def __init__(self, broker: Process, store: MessageStore) -> None:
        self._broker = broker
        self._store = store
        self._places = KeyedSemaphore(AT_ONCE)
        self._away: dict[str, str] = {}  # Recipients that cannot be reached, and why.
        self._gateway = EffectsClient(broker.peers)

    @handles(BrokerClient.keep)
    async def _keep(self, offers: list[Offer]) -> list[bool | ErrorRecord]:
        peer = PEER.get()
        if peer is not None and peer.name != EffectsClient.process:
            raise SenderNotAllowed(f"{peer.name} may not queue effects: only the effect gateway may")
        ids: list[str] = []  # The message id of each offered effect, or "" if it is not queued.
        offered: dict[str, Message] = {}
        for offer in offers:
            message = self._message(offer)
            if offer.may_leave and not self._must_wait(message):
                ids.append("")
                continue
            if offer.away:
                self._away.setdefault(message.recipient, offer.away)
            ids.append(message.id)
            offered.setdefault(message.id, message)
        known = {id: first for id, offer in offered.items() if (first := self._known(offer)) is not None}
        fresh = [offer for id, offer in offered.items() if id not in known]
        kept = dict(zip((offer.id for offer in fresh), await self._store.keep(fresh), strict=True))
        # Already queued: the agent repeated the effect, or a crash lost the reply.
        for id, first in known.items():
            await self._store.project(first.tenant).journal.durable()
            effect = _kept.decode(offered[id].payload)
            if effect.request != _kept.decode(first.payload).request:
                kept[id] = key_reused(effect.stamp)
        refused = {id: to_record(result) for id, result in kept.items() if isinstance(result, AIPError)}
        return [refused.get(id, bool(id)) for id in ids]

    def _message(self, offer: Offer) -> Message:
        effect = _kept.decode(offer.effect)
        stamp = effect.stamp
        return Message(
            id=effect.id,
            sender=stamp.agent,
            recipient=f"{EFFECTS}/{stamp.connector}",
            capability="",
            payload=offer.effect,
            accepted_at=self._broker.clock(),
            tenant=stamp.tenant,
            credential=offer.credential,
            run=stamp.run,
            keep_s=effect.keep_s,
        )

    def _known(self, message: Message) -> Message | None:
        messages = self._store.project(message.tenant).messages
        return messages.get(message.id)[0] if message.id in messages else None

    def _must_wait(self, message: Message) -> bool:
        """Return whether an effect must wait in the queue.

        It must if it is already queued, if it would overtake other effects of its agent, or if its receiver is unreachable.
        """
        is_first = self._store.project(message.tenant).messages.head(message.line) is None
        return not is_first or self._known(message) is not None or message.recipient in self._away

    def _count(self) -> Counter[str]:
        """Return the number of queued effects for each connector."""
        counts: Counter[str] = Counter()
        for project in self._store.projects.values():
            for recipient, count in project.messages.waiting().items():
                kind, _, connector = recipient.partition("/")
                if kind == EFFECTS:
                    counts[connector] += count
        return counts

    def measures(self) -> Iterable[Measure]:
        return (Measure("aip_effects_kept", count, connector) for connector, count in self._count().items())

    @handles(BrokerClient.kept)
    async def _list(self) -> dict[str, KeptCount]:
        return {
            connector: {"kept": count, "away": self._away.get(f"{EFFECTS}/{connector}", "")}
            for connector, count in self._count().items()
        }

    async def send(self, message: Message) -> None:
        """Send a queued effect as soon as its receiver can be reached. Raises the error that ended the attempt."""
        effect, failures = _kept.decode(message.payload), 0
        pause_s = min(effect.not_before, message.kept_until) - self._broker.clock()
        if pause_s > 0:
            await asyncio.sleep(pause_s)
        await self._released(effect.stamp)
        async with self._places.acquire(message.recipient):
            while True:
                if self._broker.clock() >= message.kept_until:
                    raise NotTaken(
                        f"effect not sent: {self._away.get(message.recipient, 'its time in the queue has run out')}"
                    )
                try:
                    await self._gateway.send_kept((effect, message.credential))
                except NotTaken as error:
                    if not error.details.get("away"):
                        self._away.pop(message.recipient, None)
                        raise
                    self._away[message.recipient] = error.message
                except ConnectorBusy as error:
                    await asyncio.sleep(error.details.get("retry_after_s", LOOK_EVERY_S))
                    continue
                except Killed as refusal:
                    # A refusal without `level` means that a kill order revoked the cell's signing key. Do not retry: the key
                    # stays revoked even after the order is lifted (K10).
                    if "level" not in refusal.details:
                        raise
                    raise PlatformUnavailable("the effect was not sent: a kill order holds it back") from None
                else:
                    self._away.pop(message.recipient, None)
                    return
                failures += 1
                await asyncio.sleep(BACKOFF.pause_s(failures, self._broker.rng))

    async def _released(self, stamp: Stamp) -> None:
        """Wait while a kill order holds the effect back, as messages in a mailbox do."""
        envelope = stamp.as_envelope()
        while self._broker.kill_check.waits(envelope, self._broker.clock()):  # noqa: ASYNC110 - shared memory must be polled
            await asyncio.sleep(LOOK_EVERY_S)
