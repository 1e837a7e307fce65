"""The log of a turn, and the histories and limits of conversations."""

from __future__ import annotations

import itertools
import random

import pytest
from hypothesis import given, settings, strategies as st

from aip.errors import AgentFailed, InvalidPayload
from aip.messaging import Message, Messages, State, chat_context, chat_output, chats
from aip.messaging.chat_output import Answering
from aip.messaging.chats import Chat, ChatLimit, Chats, Output, Turn
from aip.messaging.turn_log import Cursor, Event, TurnLog
from aip.models.input.chat_history import Exchange, alternating
from aip.runtime.journal.records import Record

TIMES = itertools.count(1.0, 0.001)
TEXTS = st.text("ab🙂", min_size=1, max_size=3)
ATTEMPTS = st.lists(st.lists(TEXTS | st.integers(0, 1), max_size=6), min_size=1, max_size=4)


def units(events: list[Event] | tuple[Event, ...]) -> list[str | Event]:
    return [unit for one in events for unit in (one.text if one.kind == "text" else [one])]


def play(log: TurnLog, step: str | int) -> None:
    """A number is a call with its result."""
    if isinstance(step, str):
        log.add_text(step)
    else:
        log.add_call("c", "look", str(step))
        log.add_result("c", "look", str(step))


@settings(max_examples=200)
@given(ATTEMPTS, st.randoms(use_true_random=False))
def test_a_reader_ends_with_the_last_attempt_whenever_it_reads(attempts: list[list[str | int]], rng) -> None:
    """Q14."""
    log, cursor, seen = TurnLog(), Cursor(), list[Event]()

    def read() -> None:
        nonlocal cursor
        if log.after(cursor) is None:
            cursor, seen[:] = Cursor(), []
        for event, behind in log.after(cursor) or ():
            seen.append(event)
            cursor = Cursor.parse(str(behind))

    for attempt in attempts:
        log, alone = TurnLog(log.events()), TurnLog()
        for step in attempt:
            play(log, step)
            play(alone, step)
            if rng.random() < 0.5:
                read()
    log.finish()
    read()
    assert units(seen) == units(log.events())
    for kind in (str, Event):  # Calls of parallel work may be repeated in another place.
        assert [one for one in units(seen) if isinstance(one, kind)] == [
            one for one in units(alone.events()) if isinstance(one, kind)
        ]


@settings(max_examples=50)
@given(st.lists(TEXTS | st.integers(0, 1), max_size=8), st.integers(0, 8))
def test_retry_with_the_same_output_in_other_chunks_resets_no_reader(
    steps: list[str | int], cut: int
) -> None:
    first = TurnLog()
    for step in steps[:cut]:
        play(first, step)
    second = TurnLog(first.events())
    for step in steps:
        for piece in step if isinstance(step, str) else [step]:
            play(second, piece)
            assert second.after(first.end) is not None


def test_parts_of_an_unknown_form_are_left_out_and_an_answer_has_a_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answering = Answering(Output())
    for part in (None, 7, [], {"delta": 7}, {"call": {"id": 1}}, {"spent": {"tokens": "many"}}, {"spent": 1}):
        answering.add(part)
    assert answering.output() == Output()
    answering.add({"answer": {"n": 7}})
    assert answering.output().events == (Event("text", '{"n":7}'),)
    monkeypatch.setattr(chat_output, "OUTPUT_BYTES_MAX", 4)
    with pytest.raises(InvalidPayload):
        answering.add("four")


def test_a_history_alternates_from_the_user_on() -> None:
    said = [
        ("assistant", "Welcome"),
        ("user", "a"),
        ("user", "b"),
        ("assistant", "B"),
        ("assistant", "C"),
        ("user", "d"),
    ]
    history = [{"role": role, "content": text} for role, text in said]
    assert alternating(history, "e") == ([Exchange("a\n\nb", "B\n\nC", {})], "d\n\ne")


def talk(
    table: Chats, id: str, text: str = "Hi", sender: str = "ada", temporary: bool = False, state: str = "done"
) -> str:
    chat = table.find(sender, id) or Chat(sender, id, "desk", "desk/key", "", 0.0, 0.0, temporary)
    turn = f"m-{sender}-{id}-{len(chat.turns)}"
    for _, payload in table.send(chat, chat.address, Turn(turn, text, next(TIMES))):
        table.apply(payload)
    table.changed(turn, state, None)
    return turn


@pytest.mark.parametrize(
    ("details", "state"),
    [
        ({"retry_after_s": 60}, State.ACCEPTED),
        ({"retry_after_s": 600}, State.FAILED),
        ({"ends_chat_turn": True}, State.FAILED),
    ],
)
def test_only_a_chat_turn_fails_on_a_long_retry_pause(details: dict[str, object], state: State) -> None:
    """L10."""
    messages = Messages()

    def write(*written: tuple[int, bytes]) -> None:
        for kind, payload in written:
            messages.apply(Record(0, 0, kind, payload))

    for id, wanted in (("m-event", State.ACCEPTED), (talk(messages.chats, "c", state="accepted"), state)):
        write(*messages.accept(Message(id, id, "desk/key", "ask", b"\x80", 0.0)))
        write(messages.begin(id, 0.0))
        write(messages.failed(id, AgentFailed("busy", **details), 0.0, random.Random(0)))
        assert messages.get(id)[1].state is wanted


def test_a_long_history_loses_its_older_half_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chat_context, "HISTORY_BYTES_MAX", 4)
    table = Chats()
    turns = [talk(table, "c", letter) for letter in "abcdefghi"]
    histories = ["".join(one["content"] for one in table.history(turn)) for turn in turns]
    assert histories == ["", "a", "ab", "abc", "abcd", "de", "def", "defg", "gh"]


def test_only_temporary_conversations_are_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chats, "CONVERSATIONS_MAX", 3)
    table = Chats()
    talk(table, "kept")
    talk(table, "at-work", temporary=True, state="working")
    talk(table, "old", temporary=True)
    talk(table, "new")
    assert [one.id for one in table.of("ada")] == ["new", "at-work", "kept"]
    with pytest.raises(ChatLimit, match="you have reached"):
        talk(table, "more")
    talk(table, "kept")
    monkeypatch.setattr(chats, "TURNS_MAX", 2)
    with pytest.raises(ChatLimit, match="is full"):
        talk(table, "kept")


def test_a_snapshot_has_the_conversations_and_time_ends_only_temporary_ones() -> None:
    before, after = Messages(), Messages()
    talk(before.chats, "kept")
    talk(before.chats, "passing", temporary=True)
    after.restore(before.snapshot())
    assert after.chats.get("ada", "kept") == before.chats.get("ada", "kept")
    assert after.outdated(chats.TEMPORARY_S) == []
    for _, payload in after.outdated(chats.TEMPORARY_S + 100):
        after.chats.apply(payload)
    assert [one.id for one in after.chats.of("ada")] == ["kept"]


def test_an_expired_conversation_stays_listed_across_a_restart_until_its_id_is_used_again() -> None:
    before, after = Messages(), Messages()
    talk(before.chats, "passing", temporary=True)
    talk(before.chats, "deleted")
    mark = before.chats.get("ada", "passing").key[-32:]
    before.chats.apply(before.chats.delete(before.chats.get("ada", "deleted"))[1])
    assert before.chats.expired() == {}
    for _, payload in before.outdated(chats.TEMPORARY_S + 100):
        before.chats.apply(payload)
    after.restore(before.snapshot())
    assert after.chats.expired() == {mark: True}
    talk(after.chats, "passing")
    assert after.chats.expired() == {}
