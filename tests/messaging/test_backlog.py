"""The counts of open messages follow every change of a message, and agree with a scan of all messages."""

from __future__ import annotations

import random

import msgspec
import pytest
from test_message_states import accepted, fail, message, put

from aip.base.ids import event_queue
from aip.errors import InputNeeded, InvalidPayload, PlatformUnavailable
from aip.messaging import Messages, backlog
from aip.messaging.states import ENDED, State
from aip.models.errors import Unreachable
from aip.runtime import codec
from aip.runtime.new_message import Timer

DESK, CLERK = "shop.desk@1", "shop.clerk@1"


def shown(box: Messages, now: float) -> dict[str, tuple[float, ...]]:
    return {address.partition("/")[0]: tuple(counts.values()) for address, counts in box.backlog.shown(now)}


def to(id: str, recipient: str, at: float = 0.0, **more: object):
    return msgspec.structs.replace(message(id, recipient=recipient), accepted_at=at, **more)


def test_ready_messages_are_counted_apart_from_running_ones_timers_and_questions() -> None:
    box = accepted(*(to(f"m-{at}", f"{DESK}/{at}", float(at)) for at in range(4)), to("c", f"{CLERK}/a", 7.0))
    put(box, *box.accept(to("timer", f"{DESK}/a", timer=Timer(after_s=3_600.0))), box.begin("m-0", 5.0))
    fail(box, "m-1", InputNeeded("which one?"), 6.0)
    assert shown(box, 10.0) == {DESK: (2, 8.0, 1, 2), CLERK: (1, 3.0, 0, 0)}


def test_an_outage_keeps_the_age_and_the_time_that_a_person_took_is_left_out() -> None:
    box = accepted(to("stalled", f"{DESK}/a"), to("asked", f"{CLERK}/a"))
    fail(box, "asked", InputNeeded("which one?"), 1.0)
    put(box, box.answer("asked", codec.encode({}), 900.0))
    while box.get("stalled")[1].state is State.ACCEPTED:
        fail(box, "stalled", Unreachable("the model is down"), 500.0)
    assert shown(box, 1_000.0) == {DESK: (1, 1_000.0, 0, 0), CLERK: (1, 100.0, 0, 0)}


def test_events_effects_and_urls_are_no_backlog_and_no_key_is_shown() -> None:
    others = (
        to("e", event_queue("paid")),
        to("k", "effects/mail", keep_s=9.0),
        to("u", "https://example.com/a"),
    )
    box = accepted(*others, to("q", "queue/mail"), to("m", f"{DESK}/ada"))
    assert [address for address, _ in box.backlog.shown(0.0)] == ["queue/mail", f"{DESK}/any"]


@pytest.mark.parametrize("seed", range(10))
def test_the_counts_equal_those_of_a_scan_and_of_a_restored_snapshot(seed: int) -> None:
    rng, box = random.Random(seed), Messages()
    box.may_be_durable = lambda _: True
    for now in map(float, range(300)):
        put(box, *box.accept(to(f"m-{now}", f"{rng.choice((DESK, CLERK))}/{rng.randrange(3)}", now)))
        for one, progress in rng.sample(list(box.listed()), min(len(box), 3)):
            if progress.state in ENDED:
                put(box, box.forget(one.id))
            elif progress.state is State.ACCEPTED and rng.random() < 0.5:
                errors = (
                    PlatformUnavailable("down"),
                    Unreachable("down"),
                    InvalidPayload("no"),
                    InputNeeded("?"),
                )
                fail(box, one.id, rng.choice(errors), now)
            elif progress.state is State.ACCEPTED:
                put(box, box.begin(one.id, now))
            elif not one.cancels:
                put(box, *box.cancel(one.id, now))
        for kind, (ready, oldest_s, running, waiting) in shown(box, now).items():
            open_ = [(m, p) for m, p in box.listed() if m.recipient.startswith(kind) and p.state not in ENDED]
            times = [m.accepted_at for m, p in open_ if p.state is State.ACCEPTED or p.is_stalled]
            assert (ready, oldest_s, ready + running + waiting) == (
                len(times),
                now - min(times, default=now),
                len(open_),
            )
    (copy := Messages()).restore(box.snapshot())
    assert shown(copy, 300.0) == shown(box, 300.0) != {}


def test_the_index_does_not_grow_behind_a_message_that_stays() -> None:
    box = accepted(to("stuck", f"{DESK}/a"))
    for at in range(1, 1_000):
        put(box, *box.accept(to(f"m-{at}", f"{DESK}/{at}", float(at))))
        put(box, *box.cancel(f"m-{at}", float(at)))
    (counts,) = box.backlog._counts.values()
    assert len(counts._times) <= backlog.STALE_TIMES_MAX + 4
    assert shown(box, 2_000.0) == {DESK: (1, 2_000.0, 0, 0)}
    put(box, *box.cancel("stuck", 2_000.0))
    assert not box.backlog._counts
