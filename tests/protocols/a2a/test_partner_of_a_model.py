"""An outside agent, served by the official SDK, as a model's tool, as a member of a team and through `ask`."""

import asyncio
import json
from datetime import UTC, datetime, timedelta

import pytest
from sdk_server import serving

from aip.errors import InvalidPayload
from aip.testing import ScriptedModel, application, tool_call

ROADS = {"tools": ("find_book", "text"), "team": ("historian", "prompt")}


@pytest.fixture(autouse=True)
def fresh_application(monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])


def plan_of(outside, **more):
    desks = {
        road: {"use": "aip.models:LLMAgent", "config": {"model": road, road: ["historian"]}} for road in ROADS
    }
    return {
        "apiVersion": "aip/v3",
        "metadata": {"name": "help"},
        "models": {road: {"base_url": "http://127.0.0.1:9/v1", "model": "never-called"} for road in ROADS},
        "agents": {**desks, "historian": {"use": outside.url.replace("http", "a2a")}},
        **more,
    }


def scripted(road, *texts):
    name, parameter = ROADS[road]
    return ScriptedModel(road, *(tool_call(name, **{parameter: text}) for text in texts), "Done.")


def waits_of(chat, turn):
    """Return the questions and approvals for which a turn waits now."""
    events = [*chat.events(turn["conversation"], turn["turn"])]
    assert not events[-1].get("error")
    return next((event["interrupts"] for event in reversed(events) if event["type"] == "interrupt"), [])


async def test_the_partner_gets_the_request_as_text_on_every_road():
    def use(outside):
        models = {road: scripted(road, "Emma") for road in ROADS}
        with application(*models.values(), plan=plan_of(outside, untrusted="allow")) as app:
            for road, (name, parameter) in ROADS.items():
                app.wait_for(app.platform.chat.send("Please", agent=f"help.{road}")["turn"])
                offered = models[road].requests[0]["tools"][0]["function"]
                assert (offered["name"], offered["parameters"]["required"]) == (name, [parameter])
                assert "Finds a book" in offered["description"]
                assert models[road].requests[1]["messages"][-1]["content"] == "heard Emma"
            assert app.platform.call("help.historian/any", "ask", {"prompt": "Emma"}) == "heard Emma"
            assert app.wait_for(app.platform.send("help.historian/any", "Emma"))["answer"] == "heard Emma"
            refusal = pytest.raises(
                InvalidPayload, match="empty message: write the request as the argument `text`"
            )
            with refusal:
                app.platform.call("help.historian/any", "find_book")

    async with serving() as outside:
        await asyncio.to_thread(use, outside)
    assert outside.heard == [("Emma", [])] * 4


@pytest.mark.parametrize("road", ["tools", "team"])
async def test_a_reply_belongs_to_the_call_that_was_allowed_and_a_new_call_does_not(road):
    def use(outside):
        model = scripted(road, "ask", "Persuasion")
        twice = {"capability": "historian.*", "total": {"by": "project"}, "when": "total > 2", "then": "deny"}
        with application(model, plan=plan_of(outside, rules=[twice])) as app:
            chat = app.platform.chat
            turn = chat.send("Please", agent=f"help.{road}")
            for reply in ("ask", "1815"):
                (question,) = waits_of(chat, turn)
                assert "historian asks: Which year?" in json.dumps(question)
                chat.resume(turn["conversation"], [{"id": question["id"], "approve": True, "answer": reply}])
            (approval,) = waits_of(chat, turn)
            assert "Persuasion" in json.dumps(approval)
            assert model.requests[1]["messages"][-1]["content"] == "heard 1815"

    async with serving() as outside:
        await asyncio.to_thread(use, outside)
    assert [text for text, _ in outside.heard] == ["ask", "ask", "1815"]


async def test_an_approver_who_is_asked_about_a_resumed_call_sees_the_reply():
    def use(outside):
        tomorrow = (datetime.now(UTC) + timedelta(days=1)).isoformat()
        late = {
            "capability": "historian.*",
            "when": f"timestamp(now) > timestamp('{tomorrow}')",
            "then": "approval",
        }
        with application(scripted("tools", "ask"), plan=plan_of(outside, rules=[late])) as app:
            chat = app.platform.chat
            turn = chat.send("Please", agent="help.tools")
            (question,) = waits_of(chat, turn)
            app.skip("25h")
            chat.resume(turn["conversation"], [{"id": question["id"], "approve": True, "answer": "in 1815"}])
            (approval,) = waits_of(chat, turn)
            assert approval["arguments"] == {"reply": "in 1815", "to_call": {"text": "ask"}}
            assert len(outside.heard) == 1
            chat.resume(turn["conversation"], [{"id": approval["id"], "approve": True}])
            app.wait_for(turn["turn"])

    async with serving() as outside:
        await asyncio.to_thread(use, outside)
    assert [text for text, _ in outside.heard] == ["ask", "in 1815"]
