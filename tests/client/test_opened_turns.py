"""Q26: a timer or later work opens a turn in the conversation that asked for it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import aip
from aip.errors import NotFound
from aip.models.errors import QuotaExhausted
from aip.models.input.chat_history import NOT_OF_USER
from aip.testing import ScriptedModel, application, tool_call

Json = dict[str, Any]


class Helper(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def remind(self, text: str, after: str, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, text, "ask", after=after)

    @aip.capability
    async def research(self, topic: str, ctx: aip.Context) -> str:
        await ctx.send(ctx.agent, {}, "tidy")
        return await ctx.send("scholar/one", topic)

    @aip.capability
    async def tidy(self) -> None: ...

    @aip.capability(cost={"tokens": 8})
    async def spend(self) -> None: ...

    @aip.capability
    async def write(self, to: str, ctx: aip.Context) -> str:
        return await ctx.send(to, "Psst", "ask")

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def pay(self) -> str:
        return "paid"


class Scholar(aip.Agent):
    @aip.capability(durable=True)
    async def study(self, topic: str, ctx: aip.Context) -> None:
        await ctx.sleep("1h")
        await ctx.send(ctx.labels["sender"], f"All about {topic}", "ask")


class Secretary(Helper):
    @aip.capability
    async def ask(self, prompt: str) -> str:
        return f"filed {prompt}"

    @aip.capability
    async def announce(self, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, "Say it", "ask_stream", after="1h")


@contextmanager
def helping(*script: Any) -> Iterator[tuple[Any, Any, ScriptedModel]]:
    model = ScriptedModel("writer", *script)
    plan = {
        "apiVersion": "aip/v3",
        "metadata": {"name": "home"},
        "models": {"writer": {"base_url": "http://127.0.0.1:1/v1", "model": "none"}},
        "limits": {"budget": {"per_person": {"per_day": {"tokens": 10}}}},
        "agents": {"helper": Helper, "scholar": Scholar, "secretary": Secretary},
    }
    with application(model, plan=plan) as app:
        yield app, app.platform.as_user("ada", app="home").chat, model


def reminder(text: str = "Tea") -> list[Any]:
    return [tool_call("remind", text=text, after="1h"), "I will."]


def say(chat: Any, text: str, **where: Any) -> tuple[str, str, str]:
    """Return the conversation, the turn, and the result of its last tool call."""
    turn = chat.send(text, **(where or {"agent": "home.helper"}))
    results = [event.get("result") for event in chat.events(turn["conversation"], turn["turn"])]
    return turn["conversation"], turn["turn"], "".join(filter(None, results))


def following(chat: Any, conversation: str, turn: str) -> Json:
    return list(chat.events(conversation, f"after:{turn}"))[-1]


def texts(chat: Any, conversation: str) -> list[str]:
    return [f"{one['role'][0]}: {one['text']}" for one in chat.conversation(conversation)["messages"]]


def until(is_so: Callable[[], Any]) -> None:
    end_s = time.monotonic() + 60
    while not is_so():
        assert time.monotonic() < end_s
        time.sleep(0.05)


def test_a_reminder_appears_once_for_its_person_and_for_later_turns() -> None:
    with helping(*reminder(), "Hi.", "Time for tea.", "Gladly.", "Bye.") as (app, chat, model):
        conversation, turn, timer = say(chat, "Remind me")
        say(chat, "Another conversation")
        app.skip("1h")
        end = following(chat, conversation, turn)
        assert (end["answer"], end["unprompted"]) == ("Time for tea.", True)
        assert app.wait_for(timer)["answer"] == "Time for tea."
        assert texts(chat, conversation) == ["u: Remind me", "a: I will.", "a: Time for tea."]
        assert chat.conversation(conversation)["turns"][-1]["prompt"] == ""
        assert chat.conversations()[0]["conversation"] == conversation
        with pytest.raises(NotFound):
            following(app.platform.as_user("bob", app="home").chat, conversation, turn)

        history = [{"role": "user", "content": "Remind me"}, {"role": "assistant", "content": "I will."}]
        assert say(chat, "Thanks", agent="home.helper", history=history)[0] == conversation
        read = [message["content"] for message in model.requests[-1]["messages"]]
        assert read[-4:] == ["I will.", f"Tea{NOT_OF_USER}", "Time for tea.", "Thanks"]
        whole = [
            {"role": one["role"], "content": one["text"]}
            for one in chat.conversation(conversation)["messages"]
        ]
        assert say(chat, "Bye", agent="home.helper", history=whole)[0] == conversation


def test_later_work_reports_to_its_conversation_unless_that_is_deleted() -> None:
    script = [tool_call("research", topic="bees"), "Begun."]
    with helping(*script, *script, "Bees dance.") as (app, chat, model):
        (kept, turn, first), (deleted, _, second) = say(chat, "Study"), say(chat, "Study")
        for work in first, second:
            app.wait_for(work, "scheduled")
        chat.delete(deleted)
        app.skip("1h")
        assert following(chat, kept, turn)["answer"] == "Bees dance."
        until(app.platform.failed_messages)
        assert [row["cause"] for row in app.platform.failed_messages()] == [NotFound.code]
        assert (texts(chat, kept)[2:], len(chat.conversations()), len(model.requests)) == (
            ["a: Bees dance."],
            1,
            5,
        )


def test_an_opened_turn_waits_for_an_approval_while_the_person_talks() -> None:
    with helping(*reminder("Pay"), tool_call("pay"), "Hi.", "It is paid.") as (app, chat, _):
        conversation, turn, timer = say(chat, "Pay later")
        app.skip("1h")
        end = following(chat, conversation, turn)
        say(chat, "Hello", conversation=conversation)
        app.platform.decide_approval(end["interrupts"][0]["id"], True)
        app.wait_for(end["turn"])
        app.skip("15m")
        assert app.wait_for(timer)["answer"] == "It is paid."
        assert texts(chat, conversation)[2:] == ["u: Hello", "a: Hi.", "a: It is paid."]


def test_a_reminder_waits_out_an_outage_and_replaces_its_failed_turn() -> None:
    with helping(*reminder(), QuotaExhausted("no credit"), "Time for tea.") as (app, chat, _):
        conversation, _, timer = say(chat, "Remind me")
        app.skip("1h")
        app.wait_for(timer)
        assert texts(chat, conversation)[2:] == ["a: Time for tea."]


def test_an_opened_turn_spends_the_budget_of_its_person_and_reaches_no_other() -> None:
    def to_ada(request: Json) -> Any:
        return tool_call("write", to=chat.conversation(conversation)["address"])

    spend = tool_call("spend")
    with helping(*reminder(), spend, "Spent.", spend, to_ada, "Refused.") as (app, chat, _):
        conversation, turn, _ = say(chat, "Remind me")
        app.skip("1h")
        assert following(chat, conversation, turn)["answer"] == "Spent."
        again = chat.send("Spend", conversation=conversation)
        assert list(chat.events(conversation, again["turn"]))[-1]["error"]["code"] == "refused.budget"
        assert "belongs to another person" in say(app.platform.chat, "Write")[2]
        assert chat.conversation(conversation)["turn_count"] == 3


def test_cancelling_the_message_stops_its_turn() -> None:
    with helping(*reminder("Pay"), tool_call("pay")) as (app, chat, _):
        conversation, turn, timer = say(chat, "Pay later")
        app.skip("1h")
        opened = following(chat, conversation, turn)["turn"]
        app.platform.cancel_message(timer)
        app.wait_for(opened, "cancelled")


def test_an_ask_of_the_agents_own_is_called_and_only_ask_stream_opens_a_turn() -> None:
    with helping(*reminder(), tool_call("announce"), "Soon.", "Here it is.") as (app, chat, _):
        conversation, _, timer = say(chat, "Remind me", agent="home.secretary")
        app.skip("1h")
        assert (app.wait_for(timer)["answer"], len(texts(chat, conversation))) == ("filed Tea", 2)
        _, turn, _ = say(chat, "Announce it", conversation=conversation)
        app.skip("1h")
        assert following(chat, conversation, turn)["answer"] == "Here it is."
