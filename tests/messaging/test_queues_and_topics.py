"""Queues hand each message to one consumer at a time, and each message ends once, whatever consumers do."""

from __future__ import annotations

import random
from collections import Counter
from unittest.mock import Mock

import pytest

from aip.base.ids import event_queue, new_id
from aip.errors import UsageError
from aip.messaging import ENDED, Message, Messages, State, queues, topics
from aip.messaging.message_limits import KEPT_S
from aip.messaging.outside_events import unclaimed
from aip.messaging.queues import LeaseEnded
from aip.messaging.retries import FAILURES_MAX
from aip.messaging.topics import Subscription, Topics
from aip.runtime.journal.records import Record

QUEUE = "queue/orders"


class Desk:
    """A queue with its journal."""

    def __init__(self, seed: int = 0) -> None:
        self.rng = random.Random(seed)
        self.messages = Messages()
        self.journal: list[tuple[int, bytes]] = []
        self.ends: Counter[str] = Counter()

    def write(self, *written: tuple[int, bytes]) -> None:
        before = {id: progress.state for (one, progress) in self.messages.listed() if (id := one.id)}
        for kind, payload in written:
            self.journal.append((kind, payload))
            self.messages.apply(Record(0, 0, kind, payload))
        for message, progress in self.messages.listed():
            if progress.state in ENDED and before.get(message.id) not in ENDED:
                self.ends[message.id] += 1

    def send(self, now: float = 0.0) -> str:
        id = new_id("m", now, self.rng)
        self.write(*self.messages.accept(Message(id, f"a/{self.rng.randrange(3)}", QUEUE, "", b"", now)))
        return id

    def take(self, most: int = 1, lease_s: float = 60.0, now: float = 0.0) -> list[tuple[str, str]]:
        self.write(*queues.overdue(self.messages, now, self.rng))
        taken = queues.take(self.messages, QUEUE, most, lease_s, now, self.rng)
        self.write(*taken.values())
        return [(id, self.messages.get(id)[1].lease) for id in taken]

    def settle(self, id: str, lease: str, error: str = "", now: float = 0.0) -> None:
        self.write(queues.settle(self.messages, id, lease, error, now, self.rng))


def test_each_consumer_gets_other_messages_in_the_order_of_the_queue() -> None:
    desk = Desk()
    sent = [desk.send() for _ in range(5)]
    first, second = desk.take(2), desk.take(9)
    assert [id for id, _ in (*first, *second)] == sent
    assert desk.take() == []
    desk.settle(*first[1])
    assert desk.messages.get(sent[1])[1].state == "done"


def test_a_lease_that_has_ended_settles_nothing() -> None:
    """Q8."""
    desk = Desk()
    id = desk.send()
    ((_, old),) = desk.take(lease_s=10.0)
    assert desk.take(now=9.0) == []
    with pytest.raises(LeaseEnded):
        desk.settle(id, "")
    assert desk.take(now=10.0) == [], "it is given back, and due after a pause"
    with pytest.raises(LeaseEnded):
        desk.settle(id, old, now=10.0)
    ((_, new),) = desk.take(now=12.0)
    with pytest.raises(LeaseEnded):
        desk.settle(id, old, now=12.0)
    desk.settle(id, new, now=12.0)
    with pytest.raises(LeaseEnded):
        desk.settle(id, new, now=12.0)


def test_message_that_every_consumer_fails_becomes_a_dead_letter() -> None:
    desk, now = Desk(), 0.0
    id = desk.send()
    for _ in range(FAILURES_MAX):
        ((_, lease),) = desk.take(now=now)
        desk.settle(id, lease, "no such order", now)
        now += 1_000.0
    progress = desk.messages.get(id)[1]
    assert (progress.state, progress.error and progress.error.message) == ("failed", "no such order")
    assert desk.take(now=now) == []


@pytest.mark.parametrize("seed", range(30))
def test_each_message_has_one_end_whatever_consumers_do(seed: int) -> None:
    desk, now = Desk(seed), 0.0
    rng, held, sent = desk.rng, list[tuple[str, str]](), list[str]()
    while len(desk.ends) < 40:
        now += rng.random() * 30
        if len(sent) < 40:
            sent.append(desk.send(now))
        held += desk.take(rng.randint(1, 3), rng.choice([5.0, 60.0]), now)
        rng.shuffle(held)
        while held and rng.random() < 0.5:
            id, lease = held.pop()
            try:
                desk.settle(id, lease, "busy" if rng.random() < 0.3 else "", now)
            except LeaseEnded:
                assert desk.messages.get(id)[1].lease != lease or desk.messages.get(id)[1].state != "working"
        if rng.random() < 0.1:
            again = Messages()
            for kind, payload in desk.journal:
                again.apply(Record(0, 0, kind, payload))
            assert again.snapshot() == desk.messages.snapshot()
            desk.messages = again
    assert desk.ends == dict.fromkeys(sent, 1)


def test_subscriptions_are_kept_once_and_have_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topics, "SUBSCRIPTIONS_MAX", 2)
    known = Topics()

    def keep(*written: tuple[int, bytes]) -> int:
        for kind, payload in written:
            known.apply(Record(0, 0, kind, payload))
        return len(written)

    assert keep(*known.subscribe(Subscription("topic/news", "a/1"))) == 1
    assert keep(*known.subscribe(Subscription("topic/news", "a/1"))) == 0
    assert keep(*known.subscribe(Subscription("topic/news", "a/2"))) == 1
    with pytest.raises(UsageError):
        known.subscribe(Subscription("topic/news", "a/3"))
    assert keep(*known.unsubscribe("topic/news", "a/1"), *known.unsubscribe("topic/news", "a/9")) == 1
    assert [one.to for one in known.of("topic/news")] == ["a/2"]


def test_an_agent_is_one_subscriber_before_and_after_an_upgrade() -> None:
    """Q9, A6′."""
    known, old, new = Topics(), "reviewer@3f2a9c01d2e4/1", "reviewer@77b0c1d2e3f4/1"

    def keep(written: list[tuple[int, bytes]]) -> list[str]:
        for kind, payload in written:
            known.apply(Record(0, 0, kind, payload))
        return [one.to for one in known.of("topic/news")]

    keep(known.subscribe(Subscription("topic/news", old)))
    assert keep(known.subscribe(Subscription("topic/news", new))) == [new]
    assert keep(known.unsubscribe("topic/news", old)) == []


def test_released_events_return_to_their_places_also_after_a_restart() -> None:
    desk, queue = Desk(), event_queue("paid")
    ids = ["m-c", "m-a", "m-d", "m-b"]  # All have one time, so only the journal has their order.
    for id in ids:
        desk.write(*desk.messages.accept(Message(id, "a/1", queue, "", b"", 0.0)))
    for id in ids[:3]:
        desk.write(desk.messages.move(id, State.WORKING, 1.0, lease=f"wait of {id}"))
        desk.write(desk.messages.done(id, b"", 1.0))
    for id in (ids[0], ids[2]):
        desk.write(desk.messages.release_event(id, 2.0))
    replayed, restored = Messages(), Messages()
    for kind, payload in desk.journal:
        replayed.apply(Record(0, 0, kind, payload))
    restored.restore(desk.messages.snapshot())
    for messages in (desk.messages, replayed, restored):
        assert list(unclaimed(messages, queue, 0.0)) == ["m-c", "m-d", "m-b"]
        assert (messages.claims, messages.waiting()) == ({(queue, "wait of m-a"): "m-a"}, {queue: 3})
    desk.write(*desk.messages.outdated(KEPT_S + 10))
    assert sorted(desk.messages.dead_letters) == ["m-b", "m-c", "m-d"]


def test_a_subscription_does_not_look_at_the_other_subscribers() -> None:
    known, public = Topics(), Mock(side_effect=str)
    for number in range(10_000):
        for kind, payload in known.subscribe(Subscription("topic/news", f"a/{number}"), public):
            known.apply(Record(0, 0, kind, payload))
        assert public.call_count <= 4 * (number + 1)
    assert len(known.recipients("topic/news")) == 10_000


@pytest.mark.parametrize("seed", range(10))
def test_a_subscriber_is_found_under_all_its_addresses_while_services_change(seed: int) -> None:
    known, rng, public = Topics(), random.Random(seed), str
    for _ in range(300):
        topic, to = rng.choice(["topic/a", "topic/b"]), f"{rng.choice('ab')}/{rng.choice('xX')}"
        if rng.random() < 0.2:
            public = rng.choice([str, str.lower])
        alike = [entry for entry in known.of(topic) if public(entry.to) == public(to)]
        assert known.of_subscriber(topic, to, public) == alike
        wanted = Subscription(topic, to, rng.choice(["", "hear"]))
        is_ending = rng.random() < 0.4
        for written in known.unsubscribe(topic, to, public) if is_ending else known.subscribe(wanted, public):
            known.apply(Record(0, 0, *written))
