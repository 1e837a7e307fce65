"""The states, limits and order of messages that AIP has promised to deliver (semantics Q1 to Q5)."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st

from aip.errors import AgentFailed, Denied, InputNeeded, InvalidPayload, UnknownCapability, UsageError
from aip.messaging import ENDED, NEXT, Ahead, Message, Messages, QueueFull, State, addressed, messages
from aip.messaging.content import UnfitContent
from aip.runtime.journal.records import Record
from aip.runtime.notifications import NotDelivered

RNG = random.Random(1)


def put(box: Messages, *written: tuple[int, bytes]) -> None:
    for kind, payload in written:
        box.apply(Record(0, 0, kind, payload))


def message(id: str, sender: str = "a/1", recipient: str = "b/1", at: float = 0.0, **more: Any) -> Message:
    return Message(id, sender, recipient, "do", b"\x80", at, **more)


def accepted(*found: Message) -> Messages:
    box = Messages()
    for one in found:
        put(box, *box.accept(one))
    return box


def fail(box: Messages, id: str, error: Any, now: float = 0.0) -> State:
    put(box, box.begin(id, now))
    put(box, box.failed(id, error, now, RNG))
    return box.get(id)[1].state


def test_a_message_is_tried_five_times_with_growing_pauses_and_is_a_dead_letter_then() -> None:
    box, due = accepted(message("m-1")), []
    for _ in range(4):
        assert fail(box, "m-1", AgentFailed("no")) is State.ACCEPTED
        due.append(box.get("m-1")[1].due_at)
    assert due[-1] > 10 * due[0] > 0
    assert fail(box, "m-1", AgentFailed("no")) is State.FAILED
    assert box.lines() == []


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (InvalidPayload("x"), State.FAILED),
        (Denied("x"), State.REFUSED),
        (InputNeeded("x", questions=[]), State.ASKING),
    ],
)
def test_non_retryable_error_ends_a_message_at_once_and_a_question_waits(error: Any, state: State) -> None:
    box = accepted(message("m-1"), message("m-2"))
    assert fail(box, "m-1", error) is state
    assert next_of(box) == "m-2"


def next_of(box: Messages, sender: str = "a/1") -> str:
    head = box.head((sender, "b/1"))
    return "" if head is None else head[0].id


def test_kept_effects_have_a_limit_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.messaging.message_limits.WAITING_MAX", 2)
    monkeypatch.setattr("aip.messaging.message_limits.KEPT_EFFECTS_MAX", 5)
    box = accepted(*(message(f"e-{n}", recipient="effects/hq", keep_s=60.0) for n in range(5)))
    with pytest.raises(QueueFull, match="5 messages wait for effects/hq"):
        box.accept(message("e-5", recipient="effects/hq", keep_s=60.0))


def test_full_queue_refuses_with_retry_after(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.messaging.message_limits.WAITING_MAX", 2)
    box = accepted(message("m-1"), message("m-2", sender="c/1"))
    with pytest.raises(QueueFull) as refused:
        box.accept(message("m-3"))
    assert refused.value.details["retry_after_s"] > 0
    assert box.accept(message("m-3", recipient="b/2"))
    put(box, *box.cancel("m-1", 1.0))
    assert box.accept(message("m-3"))


def test_ended_messages_make_room_and_waiting_ones_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.messaging.message_limits.SIZE_BYTES_MAX", 2_500)
    box = accepted(message("m-1"), message("m-2"))
    with pytest.raises(QueueFull):
        box.accept(message("m-3"))
    put(box, *box.cancel("m-1", 1.0))
    put(box, *box.accept(message("m-3")))
    assert [id in box for id in ("m-1", "m-2", "m-3")] == [False, True, True]


def test_waiting_messages_expire_after_seven_days_and_ended_ones_are_forgotten_after_seven_more() -> None:
    box = accepted(message("m-1"), message("m-2", at=10.0))
    put(box, *box.outdated(messages.KEPT_S))
    assert [str(box.get(id)[1].state) for id in ("m-1", "m-2")] == ["expired", "accepted"]
    put(box, box.dismiss("m-1"))
    put(box, *box.outdated(2 * messages.KEPT_S))
    assert [message.id for message, _ in box.listed("expired")] == ["m-2"]


def test_the_same_key_is_the_same_message_and_another_content_is_refused() -> None:
    box = accepted(message("m-1", key="k"))
    assert box.known(message("m-2", key="k")) == "m-1"
    assert box.known(message("m-2")) == ""
    with pytest.raises(UsageError):
        box.known(message("m-2", key="k", recipient="b/2"))


def test_a_dead_letter_is_sent_again_as_one_new_message_under_the_same_key_for_effects() -> None:
    box = accepted(message("m-1"))
    with pytest.raises(UsageError):
        box.again("m-1", 1.0, RNG)
    fail(box, "m-1", InvalidPayload("x"))
    again = box.again("m-1", 1.0, RNG)
    put(box, *box.accept(again))
    assert (again.work, box.known(box.again("m-1", 2.0, RNG))) == ("m-1", again.id)


@given(
    st.lists(st.tuples(st.integers(0, 3), st.integers(0, 5), st.integers(0, 900)), max_size=20),
    st.integers(0, 4),
)
def test_messages_that_are_journaled_together_are_accepted_as_one_by_one(
    sent: list[tuple[int, int, int]], ended: int
) -> None:
    new = [
        Message(f"m-{n}", "a/1", f"b/{to}", "do", bytes(size), 1.0, f"k{key}" if key else "")
        for n, (to, key, size) in enumerate(sent, 10)
    ]

    def accept(box: Messages, one: Message, ahead: Ahead) -> str:
        try:
            if not (known := box.known(one, ahead)):
                box.accept(one, ahead)
            return known or one.id
        except (QueueFull, UsageError) as refusal:
            return refusal.code

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("aip.messaging.message_limits.WAITING_MAX", 4)
        patch.setattr("aip.messaging.message_limits.SIZE_BYTES_MAX", 9_000)
        apart, together, replayed = (
            accepted(*(message(f"m-{n}", key=f"k{n + 1}") for n in range(4))) for _ in range(3)
        )
        for box in (apart, together, replayed):
            put(box, *(one for n in range(ended) for one in box.cancel(f"m-{n}", 1.0)))
        one_by_one = []
        for one in new:
            alone = Ahead()
            one_by_one.append(accept(apart, one, alone))
            put(apart, *alone.written)
        ahead = Ahead()
        answers = together.accept_all(new, ahead)
        assert [one if isinstance(one, str) else one.code for one in answers] == one_by_one
        together.take_over(ahead)
        put(replayed, *ahead.written)
    for box in (together, replayed):
        assert (box.snapshot(), box.size_bytes) == (apart.snapshot(), apart.size_bytes)


def shown(box: Messages) -> Any:
    lines = {line: list(box._lines[line]) for line in box.lines()}
    return list(box.listed()), lines, list(box._ended), box.size_bytes, dict(box._waiting)


@given(st.lists(st.tuples(st.integers(0, 7), st.integers(0, 5)), max_size=60))
def test_journal_and_snapshot_restore_every_state_and_each_message_ends_once(
    steps: list[tuple[int, int]],
) -> None:
    box, log, now = Messages(), [], 0.0
    for step, which in steps:
        now += 1.0
        id = f"m-{which}"
        known = box.get(id)[1].state if id in box else None
        written: list[tuple[int, bytes]] = []
        match step:
            case 0 if known is None:
                written = box.accept(message(id, sender=f"a/{which % 2}", at=now, key=id))
            case 1 if known is State.ACCEPTED:
                written = [box.begin(id, now)]
            case 2 if known is State.WORKING:
                written = [box.done(id, b"\xc0", now)]
            case 3 | 4 | 5 if known is State.WORKING:
                error = (AgentFailed("x"), Denied("x"), InputNeeded("x", questions=[]))[step - 3]
                written = [box.failed(id, error, now, RNG)]
            case 6 if known is State.ASKING:
                written = [box.answer(id, b"\x80", now)]
            case 7 if known is not None and known not in ENDED:
                written = box.cancel(id, now)
        put(box, *written)
        log += written
        if known is not None and id in box:
            after = box.get(id)[1].state
            assert after is known or after in NEXT[known]
    replayed, restored = Messages(), Messages()
    put(replayed, *log)
    restored.restore(box.snapshot())
    assert shown(replayed) == shown(restored) == shown(box)


def manifest(*open_ended: bool, **capabilities: dict[str, Any]) -> dict[str, Any]:
    described = {
        name: {"input": {"properties": fields, "required": list(fields)}}
        for name, fields in capabilities.items()
    }
    return {"type": "greeter", "open_ended": any(open_ended), "capabilities": described}


TEXT, NUMBER = {"type": "string"}, {"type": "integer"}


@pytest.mark.parametrize(
    ("found", "capability", "content", "expected"),
    [
        (manifest(greet={"name": TEXT}), "", "Ada", ("greet", {"name": "Ada"})),
        (manifest(greet={"name": TEXT, "age": NUMBER}), "", "Ada", ("greet", {"name": "Ada"})),
        (manifest(greet={"name": TEXT}, ask={"text": TEXT}), "", "Ada", ("ask", {"text": "Ada"})),
        (manifest(greet={"name": TEXT}, ask={}), "greet", {"name": 1}, ("greet", {"name": 1})),
        (manifest(greet={"name": TEXT}), "", {}, InvalidPayload),
        (manifest(greet={"name": TEXT}), "", {"name": "Ada", "age": 1}, InvalidPayload),
        (manifest(True), "any.thing", {"x": 1}, ("any.thing", {"x": 1})),
        (manifest(greet={"name": TEXT}, leave={}), "", "Ada", UnknownCapability),
        (manifest(greet={"name": TEXT, "from": TEXT}), "", "Ada", InvalidPayload),
        (manifest(greet={"age": NUMBER}), "", "Ada", InvalidPayload),
        (manifest(True), "any.thing", "Ada", InvalidPayload),
    ],
)
def test_a_message_goes_to_the_capability_that_fits(
    found: dict[str, Any], capability: str, content: Any, expected: Any
) -> None:
    if isinstance(expected, tuple):
        assert addressed(found, capability, content) == expected
    else:
        with pytest.raises(expected):
            addressed(found, capability, content)


WHOLE = {"$ref": "#/$defs/Message"}
MESSAGE = {"properties": {"type": {"const": "message"}}}


def whole(*parts: dict[str, Any]) -> dict[str, Any]:
    return {"type": "message", "parts": list(parts), "id": "1"}


@pytest.mark.parametrize(
    ("fields", "parts", "expected"),
    [
        ({"name": TEXT}, [{"type": "text", "text": "Ada"}], {"name": "Ada"}),
        (
            {"name": TEXT, "age": NUMBER},
            [{"type": "data", "data": {"name": "Ada", "age": 1}}],
            {"name": "Ada", "age": 1},
        ),
        (
            {"name": TEXT, "age": NUMBER},
            [{"type": "text", "text": "Ada"}, {"type": "data", "data": {"age": 1}}],
            {"name": "Ada", "age": 1},
        ),
        ({"name": TEXT}, [{"type": "data", "data": [1]}], InvalidPayload),
        ({"name": TEXT}, [{"type": "blob", "data": "eA=="}], UnfitContent),
        ({}, [{"type": "data", "data": {}}], {}),
    ],
)
def test_message_parts_are_mapped_to_plain_parameters(
    fields: dict[str, Any], parts: list[dict[str, Any]], expected: Any
) -> None:
    found = manifest(greet=fields)
    if isinstance(expected, dict):
        assert addressed(found, "", whole(*parts)) == ("greet", expected)
    else:
        with pytest.raises(expected):
            addressed(found, "", whole(*parts))


def test_message_parameter_gets_the_whole_message_and_text_is_wrapped() -> None:
    found = manifest(file={"message": WHOLE})
    found["capabilities"]["file"]["input"]["$defs"] = {"Message": MESSAGE}
    message = whole({"type": "blob", "data": "eA=="})
    assert addressed(found, "", message) == ("file", {"message": message})
    _, given = addressed(found, "", "Ada")
    assert given["message"]["parts"] == [{"type": "text", "text": "Ada"}]


def test_ended_states_are_exactly_the_five_terminal_ones() -> None:
    assert {State.DONE, State.FAILED, State.REFUSED, State.CANCELLED, State.EXPIRED} == ENDED
    assert msgspec.to_builtins(State.DONE) == "done"


OLD, NEW = "3f2a9c01d2e4", "77b0c1d2e3f4"


@pytest.mark.parametrize(
    ("first", "second", "is_one_line"),
    [
        (f"ledger@{OLD}/main", f"ledger@{NEW}/main", True),
        (f"ledger.1a2b3c4d@acme.{OLD}/main", f"ledger.1a2b3c4d@acme.{NEW}/main", True),
        (f"ledger@{OLD}/main", f"ledger@{OLD}/other", False),
        (f"ledger@{OLD}/main", f"ledger@acme.{OLD}/main", False),
        (f"ledger.1a2b3c4d@{OLD}/main", f"ledger.5e6f7a8b@{OLD}/main", False),
        (f"https://hooks.example/a@{OLD}/b", f"https://hooks.example/a@{NEW}/b", False),
    ],
)
def test_an_upgrade_of_sender_or_recipient_lets_no_message_overtake(
    first: str, second: str, is_one_line: bool
) -> None:
    """Q3, A6′."""
    for role in ("sender", "recipient"):
        box = accepted(message("m-1", **{role: first}), message("m-2", **{role: second}))
        restored = Messages()
        restored.restore(box.snapshot())
        for one in (box, restored):
            heads = [head[0].id for line in one.lines() if (head := one.head(line))]
            assert heads == (["m-1"] if is_one_line else ["m-1", "m-2"])


def test_a_message_to_a_url_is_tried_for_a_day_unless_the_receiver_is_gone() -> None:
    box = accepted(*(message(id, recipient=f"https://hooks.example/{id}") for id in ("m-1", "m-2")))
    now = 0.0
    while (state := fail(box, "m-1", NotDelivered("HTTP 503"), now)) is State.ACCEPTED:
        now = box.get("m-1")[1].due_at
    assert state is State.FAILED
    assert 86_400 <= now < 87_000
    assert fail(box, "m-2", NotDelivered("HTTP 410", final=True)) is State.FAILED


@pytest.mark.parametrize("recipient", ["b/1", "https://hooks.example/"])
@pytest.mark.parametrize(
    ("asked", "least_s", "most_s"),
    [(900, 900, 990), (1e30, 86_400, 95_040), (-5, 0.8, 1.2), ("soon", 0.8, 1.2)],
)
def test_retry_honours_the_retry_after_of_the_last_error(
    recipient: str, asked: Any, least_s: float, most_s: float
) -> None:
    box = accepted(message("m-1", recipient=recipient))
    assert fail(box, "m-1", AgentFailed("busy", retry_after_s=asked)) is State.ACCEPTED
    assert least_s <= box.get("m-1")[1].due_at <= most_s


def test_the_same_key_is_the_same_message_after_an_upgrade_of_its_recipient() -> None:
    """Q1, A6′."""
    box = accepted(message("m-1", recipient=f"ledger@{OLD}/main", key="k"))
    assert box.known(message("m-2", recipient=f"ledger@{NEW}/main", key="k")) == "m-1"
