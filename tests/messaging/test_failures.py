"""Dead letters stay listed until a person acts, and lack of room forgets neither them nor the ids of events (Q19, Q20)."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from test_message_states import RNG, accepted, fail, message, put

from aip.base.ids import key_of
from aip.errors import ApprovalDenied, BudgetExceeded, Denied, InvalidPayload
from aip.messaging import Message, Messages, QueueFull, timers, views
from aip.messaging.event_ids import EventIds
from aip.messaging.failures import STALLED_AFTER_S
from aip.messaging.message_limits import KEPT_S
from aip.models.errors import Rejected, Unreachable
from aip.runtime.failure_selection import Selection
from aip.runtime.guard.conversations import conversation_key
from aip.runtime.new_message import Timer
from aip.runtime.settlement import OVERDUE_S

HOOK = f"client/{key_of('user:webhook/shop.orders')}"
BAD = InvalidPayload("no")


def event(number: int) -> Message:
    return message(f"m-{number}", HOOK, f"shop.clerk@1/event-{number}", key=f"{HOOK} {number}")


def listed(box: Messages, now: float = 0.0, **chosen: Any) -> list[tuple[str, str, int]]:
    rows = views.failures(box, Selection(**chosen), now)
    return sorted((row["cause"], row["agent"], row["count"]) for row in rows)


def restored(box: Messages) -> Messages:
    copy = Messages()
    copy.restore(box.snapshot())
    assert copy.size_bytes == box.size_bytes
    return copy


def finish(box: Messages, id: str) -> None:
    put(box, box.begin(id, 0.0))
    put(box, box.done(id, b"", 0.0))


def test_dead_letters_are_selected_by_cause_agent_and_period() -> None:
    box = accepted(*map(event, range(3)), message("m-3", recipient="shopping.desk@1/a"))
    for at, error in enumerate([BAD, Rejected("", status=404), Rejected("", status=404), Denied("no")]):
        fail(box, f"m-{at}", error, 10.0 * (at + 1))
    rejected, invalid = ("model.rejected", "shop.clerk", 2), ("payload.invalid", "shop.clerk", 1)
    for one in (box, restored(box)):
        assert listed(one) == [rejected, invalid, ("refused.denied", "shopping.desk", 1)]
        assert (listed(one, cause="model"), listed(one, cause="mod")) == ([rejected], [])
        assert listed(one, agent="shop") == [rejected, invalid]
        assert listed(one, since_s=15.0, until_s=25.0) == [("model.rejected", "shop.clerk", 1)]


def test_seen_or_decided_failures_are_not_dead_letters() -> None:
    chat = message("chat", "client/user:ada", f"desk@1/{conversation_key('user:ada', 'c')}")
    box = accepted(chat, *map(message, ("denied", "cancelled", "retried", "dismissed")))
    for id in ("chat", "retried", "dismissed"):
        fail(box, id, BAD)
    fail(box, "denied", ApprovalDenied("no", by="user:bob"))
    put(box, *box.cancel("cancelled", 0.0), box.dismiss("dismissed"))
    put(box, *box.accept(box.again("retried", 1.0, RNG)))
    assert listed(box) == listed(restored(box)) == []


def test_the_timers_of_a_conversation_are_listed_for_its_person_alone() -> None:
    agent = f"desk@1/{conversation_key('user:ada', 'c')}"
    box = accepted(message("m-1", agent, agent))
    fail(box, "m-1", BAD)
    people = [{}, {"person": "user:ada"}, {"person": "user:bob"}, {"person": "user:eve", "is_admin": True}]
    assert [len(listed(box, **one)) for one in people] == [1, 1, 0, 0]


def test_a_stall_is_listed_once_it_has_lasted_also_during_an_attempt() -> None:
    box = accepted(event(1), event(2))
    fail(box, "m-1", Unreachable("503"))
    fail(box, "m-2", BudgetExceeded("spent", account="r-1"))
    put(box, box.begin("m-1", 1.0))
    assert listed(box, 60.0) == []
    assert listed(restored(box), STALLED_AFTER_S) == [
        ("budget", "shop.clerk", 1),
        ("outage", "shop.clerk", 1),
    ]
    put(box, box.done("m-1", b"", 2.0), *box.cancel("m-2", 2.0))
    assert listed(box, STALLED_AFTER_S) == []


def test_a_list_reads_a_few_messages_however_many_have_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    box, read = accepted(*map(event, range(2_000))), list[str]()
    for number in range(2_000):
        fail(box, f"m-{number}", BAD)
    get = box.get
    monkeypatch.setattr(box, "get", lambda id: read.append(id) or get(id))
    assert (listed(box), len(read) < 50) == ([("payload.invalid", "shop.clerk", 2_000)], True)


@pytest.mark.parametrize("way_out", ["retry", "dismiss", "erase"])
def test_an_overdue_dead_letter_takes_no_room_and_stays_until_a_person_acts(way_out: str) -> None:
    box = accepted(sent := msgspec.structs.replace(event(1), payload=b"\xa7private"))
    fail(box, "m-1", BAD)
    whole = box.get("m-1")
    assert box.outdated(OVERDUE_S - 1) == []
    put(box, *box.outdated(OVERDUE_S))
    assert box.outdated(100 * OVERDUE_S) == []
    box = restored(box)
    assert (listed(box), box.size_bytes) == ([("payload.invalid", "shop.clerk", 1)], 0)
    assert (box.get("m-1"), box.known(sent), next(box.listed())[0].payload) == (whole, "m-1", b"")
    if way_out == "retry":
        put(box, *box.accept(again := box.again("m-1", OVERDUE_S, RNG)))
        assert (again.payload, again.work) == (sent.payload, "m-1")
        finish(box, again.id)
        put(box, *box.outdated(2 * OVERDUE_S))
    else:
        put(box, box.dismiss("m-1") if way_out == "dismiss" else box.forget("m-1"))
    assert (listed(box), len(box), box.size_bytes, b"private" in box.snapshot()) == ([], 0, 0, False)


def test_the_dropped_times_of_an_ended_timer_stay_until_a_person_acts() -> None:
    box = accepted(message("m-1", "clerk@1/a", "clerk@1/a", timer=Timer("rent", every_s=10.0)))
    put(box, *timers.go_off(box, "m-1", 35.0, RNG))
    put(box, *box.cancel("m-1", 36.0))
    for now in (2 * KEPT_S, 2 * OVERDUE_S):
        put(box, *box.outdated(now))
        box = restored(box)
        assert list(box.dropping) == ["m-1"]
    put(box, *timers.end_dropped(box, "m-1", "dismiss", 2 * OVERDUE_S, RNG)[1])
    put(box, *restored(box).outdated(3 * OVERDUE_S))
    assert "m-1" not in box


@pytest.mark.parametrize("way_out", ["retry", "dismiss"])
def test_dead_letters_refuse_new_work_until_a_person_acts(
    monkeypatch: pytest.MonkeyPatch, way_out: str
) -> None:
    monkeypatch.setattr("aip.messaging.message_limits.SIZE_BYTES_MAX", 2_500)
    box = accepted(event(1), event(2))
    for id in ("m-1", "m-2"):
        fail(box, id, BAD)
    with pytest.raises(QueueFull) as refused:
        box.accept(event(3))
    assert "aip messages failed" in refused.value.hint
    if way_out == "retry":
        put(box, *box.accept(again := box.again("m-1", 1.0, RNG)))
        finish(box, again.id)
    else:
        put(box, box.dismiss("m-1"))
    put(box, *box.accept(event(3)))
    assert list(box.dead_letters) == ["m-2"]


def test_the_id_of_an_event_outlasts_its_message_for_seven_days(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.messaging.message_limits.SIZE_BYTES_MAX", 5_000)
    box, count = Messages(), 0
    with pytest.raises(QueueFull):  # When the ids alone fill the room.
        for count in range(1_000):
            put(box, *box.accept(event(count)))
            finish(box, f"m-{count}")
    box = restored(box)
    keys = [event(number).key for number in range(count)]
    assert [box.with_key(key) or box.events.message(key) for key in keys] == [f"m-{n}" for n in range(count)]
    assert (count > 100, box.events.message(event(count).key)) == (True, "")
    box.events.expire(KEPT_S - 1)
    assert box.events.message(keys[0])
    box.events.expire(KEPT_S + 1)
    assert (box.events.size_bytes, box.events.buckets) == (0, EventIds().buckets)


def test_the_key_of_an_event_leads_to_its_latest_retry() -> None:
    box, id = accepted(event(1)), "m-1"
    for now in (1.0, 2.0):
        fail(box, id, BAD, now)
        put(box, *box.accept(again := box.again(id, now, RNG)))
        put(box, box.forget(id))
        id = again.id
    assert (restored(box).with_key(event(1).key), box.get(id)[0].work) == (id, "m-1")


def test_a_timer_keeps_its_key_when_its_agent_gets_another_class() -> None:
    old, new = (f"{kind}@0123456789ab/r-0123456789abcdefgh.billing:ada" for kind in ("billing", "invoicing"))
    box = accepted(message("m-1", old, old, timer=Timer(key="dun", at=9.0)))
    assert [timer.id for timer, _ in box.timers_of(new, "dun")] == ["m-1"]
