"""Q13: generated conversations in which turns overtake each other, across restarts from the journal and from snapshots."""

from __future__ import annotations

import itertools
import random
from typing import Any

import msgspec
import pytest

from aip.errors import EffectInDoubt, to_record
from aip.messaging import Message, Messages, State, approvals, chat_order
from aip.messaging.chat_context import NO_RESULT_YET, WAITS
from aip.messaging.chat_log import OPEN, Chat, Output, Turn, size_of
from aip.messaging.states import Wait
from aip.messaging.turn_log import Event
from aip.models.input.chat_history import alternating, model_messages, state_of
from aip.runtime import codec
from aip.runtime.guard.approval import approval_needed
from aip.runtime.journal.records import Record
from aip.runtime.waits import WaitRequest

LINE = "ada", "desk/key"


class Conversation:
    """The test plays the broker and the agent of this conversation."""

    def __init__(self, is_detailed: bool = True) -> None:
        self.messages, self._is_detailed = Messages(), is_detailed
        self._journal: list[Record] = []
        self.now = itertools.count(1.8e9).__next__

    @property
    def chat(self) -> Chat:
        return self.messages.chats.find("ada", "c") or Chat("ada", "c", "desk", LINE[1], "", 0.0, 0.0)

    def write(self, *written: tuple[int, bytes]) -> None:
        for kind, payload in written:
            self._journal.append(Record(0, 0, kind, payload))
            self.messages.apply(self._journal[-1])

    def restart(self, from_snapshot: bool) -> None:
        before, self.messages = self.messages, Messages()
        if from_snapshot:
            self.messages.chats.map = before.chats.map
            before.chats.map.restore = lambda root: None  # The map stands in for its pages on disk.
            self.messages.restore(before.snapshot())
        for record in () if from_snapshot else self._journal:
            self.messages.apply(record)

    def send(self, allows_background: bool = True) -> str:
        id = f"m-{len(self.chat.turns)}"
        turn = Turn(
            id, f"prompt {id}", self.now(), is_detailed=self._is_detailed, allows_background=allows_background
        )
        accepted = self.messages.accept(Message(id, *LINE, "ask_stream", b"\x80", turn.at))
        self.write(*accepted, *self.messages.chats.send(self.chat, LINE[1], turn))
        return id

    def begin(self) -> str | None:
        if (head := self.messages.head(LINE)) and head[1].state is not State.WORKING:
            self.write(self.messages.begin(head[0].id, self.now()))
        return head and head[0].id

    def say(self, id: str, *events: Event, **more: Any) -> None:
        self.write(self.messages.chats.say(id, Output(events, **more)))

    def hold(self, id: str, is_durable: bool = True) -> None:
        asked = WaitRequest(
            run="", digest=f"{int(self.now()):064}", question="?", approvers=("user:bob",), goes_on=is_durable
        )
        error = to_record(approval_needed(asked, "it waits"))
        self.write(approvals.hold(self.messages, id, error, self.messages.get(id)[1], self.now()))

    def waiting(self, **output: Any) -> str:
        id = self.send()
        assert self.begin() == id
        self.say(id, **output)
        self.hold(id)
        return id


def check_form(history: list[dict[str, Any]]) -> None:
    """Vendors demand alternating roles, and a result right after each call, whose id is unique."""
    assert [message["role"] for message in history] == ["user", "assistant"] * (len(history) // 2)
    assert all(message["content"].strip() for message in history)
    unanswered, ids = [], []
    for message in model_messages(alternating(history, "")[0]):
        if message["role"] == "tool":
            assert message["tool_call_id"] == unanswered.pop(0)
        else:
            assert not unanswered
            ids += (unanswered := [call["id"] for call in message.get("tool_calls", ())])
    assert len(ids) == len(set(ids))
    times = [message["turn"]["at_s"] for message in history if "turn" in message]
    assert times == sorted(set(times))


@pytest.mark.parametrize(
    "seed", [*range(12), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(12, 40))]
)
def test_each_turn_keeps_a_valid_history_with_all_that_came_before_it(seed: int) -> None:
    rng, talk, histories = random.Random(seed), Conversation(is_detailed=seed % 4 > 0), {}
    for step in range(100):
        action = rng.choices(("send", "work", "decide", "stop", "restart"), (3, 8, 2, 0.5, 1))[0]
        open_ids, held = [turn.id for turn in talk.chat.open_turns()], list(talk.messages.held)
        if action == "send":
            talk.send()
        elif action == "restart":
            talk.restart(from_snapshot=rng.random() < 0.5)
        elif action == "decide" and held:
            talk.write(talk.messages.resume(rng.choice(held), talk.now(), waits=()))
        elif action == "stop" and open_ids:
            talk.write(*talk.messages.cancel(rng.choice(open_ids), talk.now()))
        elif action == "work" and (id := talk.begin()):
            if id not in histories:
                check_form(history := histories.setdefault(id, talk.messages.chats.history(id)))
                text = msgspec.json.encode(history).decode()
                assert text.count(WAITS) == len(held)
                assert text.count(NO_RESULT_YET) == (len(held) if seed % 4 else 0)
                assert all(text.count(turn.said) == 1 for turn in talk.chat.turns if turn.said)
            events = Event("text", f"<{step}>"), Event("tool_call", "{}", "call", "refund")
            talk.say(id, *events, state=codec.encode({"step": step}))  # Each attempt says something else.
            if (ending := rng.random()) < 0.4:
                talk.hold(id)
            elif ending < 0.8:
                talk.say(id, events[1], Event("tool_result", "paid", "call", "refund"), events[0])
                talk.write(talk.messages.done(id, b"", talk.now()))
        assert sum(turn.state == "working" for turn in talk.chat.turns) <= 1
        assert histories == {id: talk.messages.chats.history(id) for id in histories}
    assert talk.chat.size_bytes == sum(map(size_of, talk.chat.turns))
    talk.write(*(talk.messages.resume(id, talk.now(), waits=()) for id in list(talk.messages.held)))
    while id := talk.begin():
        talk.write(talk.messages.done(id, b"", talk.now()))
    assert talk.chat.state not in OPEN


def test_a_late_turn_does_not_replace_the_state_of_a_newer_one() -> None:
    talk = Conversation()
    late, newer = talk.waiting(), talk.send()
    for id in (newer, late):
        assert talk.begin() == id
        talk.say(id, state=codec.encode({"of": id}))
        talk.write(talk.messages.done(id, b"", talk.now()))
        talk.write(*(talk.messages.resume(held, talk.now(), waits=()) for held in list(talk.messages.held)))
    talk.send()
    assert state_of(talk.messages.chats.history(talk.begin())) == {"of": newer}


def test_the_turn_beyond_the_limit_waits_until_one_has_ended() -> None:
    talk = Conversation()
    waiting = [talk.waiting() for _ in range(chat_order.BACKGROUND_MAX)]
    queued = talk.send(), talk.send()
    assert [chat_order.blocker(*talk.messages.chats.turn(id)).id for id in queued] == [waiting[0]] * 2
    talk.write(*talk.messages.cancel(waiting[3], talk.now()))
    assert talk.begin() == queued[0]


@pytest.mark.parametrize("reason", ["the agent", "the plan", "an update", "the prompt's approval", "a doubt"])
def test_turn_is_not_overtaken_where_order_is_required(reason: str) -> None:
    talk = Conversation()
    id = talk.send(allows_background=reason != "the plan")
    talk.say(talk.begin(), keeps_order=reason == "the agent")
    if reason == "a doubt":
        wait = Wait("doubt", "e-1", to_record(EffectInDoubt("it was cut off")), 0.0, 9e9)
        talk.write(talk.messages.move(id, State.HELD, talk.now(), waits=(wait,)))
    else:
        talk.hold(id, is_durable=reason != "the prompt's approval")
    talk.send(allows_background=reason != "an update")
    assert talk.begin() is None
