"""Publish and subscribe: a message sent to `topic/NAME` is forwarded to each subscriber.

Subscribers are agents, queues (`queue/NAME`) and URLs. Each gets its own copy of a message, with its own state, in the order in
which the sender sent them. A subscriber receives only messages that are sent after it subscribes.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ..errors import UsageError
from ..runtime.journal.records import Record
from .addresses import unversioned

SUBSCRIPTIONS_MAX = 10_000  # The maximum number of subscribers per topic. Each gets a copy of every message.
TOPICS_MAX = 10_000  # The maximum number of topics with subscribers in one project.

Written = tuple[int, bytes]
Public = Callable[[str], str]  # Returns the one address that stands for all addresses of an agent.
SUBSCRIBED, UNSUBSCRIBED = 24, 25  # The journal record kinds for subscription changes.


class Subscription(msgspec.Struct, frozen=True, array_like=True):
    topic: str
    to: str
    capability: str = ""
    by: str = ""  # The person who created the subscription.


_encode = msgspec.msgpack.Encoder().encode
_subscription = msgspec.msgpack.Decoder(Subscription)
_names = msgspec.msgpack.Decoder(tuple[str, str])


class Topics:
    """The subscriptions of a project."""

    def __init__(self) -> None:
        self._by_topic: dict[str, dict[str, Subscription]] = {}
        # For each topic, the addresses under which each subscriber has subscribed. It is built on demand with `_public`.
        self._addresses: dict[str, dict[str, list[str]]] = {}
        self._public: Public = str

    def of(self, topic: str) -> list[Subscription]:
        return list(self._by_topic.get(topic, {}).values())

    def recipients(self, topic: str, public: Public = str) -> list[Subscription]:
        """Return one subscription for each subscriber, which may have subscribed under several of its addresses."""
        return list({unversioned(public(entry.to)): entry for entry in self.of(topic)}.values())

    def all(self) -> list[Subscription]:
        return [sub for subs in self._by_topic.values() for sub in subs.values()]

    def subscribe(self, wanted: Subscription, public: Public = str) -> list[Written]:
        """Add a subscription, replacing any for another version of the same subscriber. Raises `UsageError` at the limit."""
        subscribers = self._by_topic.get(wanted.topic, {})
        if subscribers.get(wanted.to) == wanted:
            return []
        replaced = self.unsubscribe(wanted.topic, wanted.to, public)
        if len(subscribers) - len(replaced) >= SUBSCRIPTIONS_MAX or (
            not subscribers and len(self._by_topic) >= TOPICS_MAX
        ):
            raise UsageError(
                f"limit reached: a topic can have {SUBSCRIPTIONS_MAX} subscribers at most, and a project {TOPICS_MAX} topics"
            )
        return [*replaced, (SUBSCRIBED, _encode(wanted))]

    def unsubscribe(self, topic: str, to: str, public: Public = str) -> list[Written]:
        """End the subscription, whichever version or address of the agent it names."""
        return [(UNSUBSCRIBED, _encode((topic, entry.to))) for entry in self.of_subscriber(topic, to, public)]

    def of_subscriber(self, topic: str, to: str, public: Public = str) -> list[Subscription]:
        if (subscribers := self._by_topic.get(topic)) is None:
            return []
        if public != self._public:
            self._addresses, self._public = {}, public
        if topic not in self._addresses:
            self._addresses[topic] = {}
            for entry in subscribers.values():
                self._addresses_of(topic, entry.to).append(entry.to)
        return [subscribers[address] for address in self._addresses[topic].get(unversioned(public(to)), ())]

    def _addresses_of(self, topic: str, to: str) -> list[str]:
        return self._addresses[topic].setdefault(unversioned(self._public(to)), [])

    def apply(self, record: Record) -> None:
        if record.kind == SUBSCRIBED:
            self.add(_subscription.decode(record.payload))
        elif record.kind == UNSUBSCRIBED:
            topic, to = _names.decode(record.payload)
            del self._by_topic[topic][to]
            if topic in self._addresses:
                (addresses := self._addresses_of(topic, to)).remove(to)
                if not addresses:
                    del self._addresses[topic][unversioned(self._public(to))]
            if not self._by_topic[topic]:
                del self._by_topic[topic]
                self._addresses.pop(topic, None)

    def add(self, subscription: Subscription) -> None:
        topic, to = subscription.topic, subscription.to
        if topic in self._addresses and to not in self._by_topic[topic]:
            self._addresses_of(topic, to).append(to)
        self._by_topic.setdefault(topic, {})[to] = subscription
