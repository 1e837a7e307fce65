"""The webhooks of messages survive a restart as they were."""

from __future__ import annotations

import random

import msgspec
import pytest

from aip.errors import MailboxFull, UsageError
from aip.messaging import Message, Messages, Webhook
from aip.messaging.webhooks import WEBHOOKS_MAX
from aip.runtime.journal.records import Record


def keep(messages: list[Messages], *written: tuple[int, bytes]) -> None:
    for one in messages:
        for kind, payload in written:
            one.apply(Record(0, 0, kind, payload))


@pytest.mark.parametrize("seed", range(20))
def test_a_restarted_broker_has_the_same_changes_to_post(seed: int) -> None:
    rng = random.Random(seed)
    held, replayed = Messages(), Messages()
    both = [held, replayed]
    for number in range(5):
        keep(both, *held.accept(Message(f"m-{number}", "a/1", f"b/{number}", "do", b"", 0.0)))
    for now in range(100):
        id = f"m-{rng.randrange(5)}"
        state, hooks = held.get(id)[1].state, held.webhooks
        match rng.randrange(5):
            case 0:
                keep(
                    both,
                    hooks.add(Webhook(id, f"w-{rng.randrange(3)}", "https://a.example", "messages"), now),
                )
            case 1 if hooks.of(id):
                keep(both, hooks.remove(rng.choice(hooks.of(id))))
            case 2 if hooks.queue.receivers():
                head = hooks.queue.head(rng.choice(hooks.queue.receivers()))
                assert head is not None
                report = hooks.queue.sent(head) if rng.random() < 0.5 else hooks.queue.failed(head, now, rng)
                keep(both, hooks.notified(report))
            case _ if state == "accepted":
                keep(both, held.begin(id, now))
            case _ if state == "working":
                error = MailboxFull("busy")
                keep(
                    both, held.done(id, b"1", now) if rng.random() < 0.2 else held.failed(id, error, now, rng)
                )
        if rng.random() < 0.1:
            both[1] = Messages()
            both[1].restore(held.snapshot())
    left = [msgspec.to_builtins(one.webhooks.snapshot()) for one in both]
    assert left[0] == left[1]


def test_webhooks_per_message_are_limited_and_removed_with_it() -> None:
    held = Messages()
    keep([held], *held.accept(Message("m-1", "a/1", "b/1", "do", b"", 0.0)))
    for number in range(WEBHOOKS_MAX):
        keep([held], held.webhooks.add(Webhook("m-1", f"w-{number}", "https://a.example", "messages"), 0.0))
    with pytest.raises(UsageError, match="the limit"):
        held.webhooks.add(Webhook("m-1", "one more", "https://a.example", "messages"), 0.0)
    keep([held], *held.cancel("m-1", 1.0), *held.outdated(0.0))
    assert len(held.webhooks.queue) == 2 * WEBHOOKS_MAX
    keep([held], *held.outdated(8 * 86_400.0))
    assert (held.webhooks.receivers(), len(held.webhooks.queue)) == ([], 0)
