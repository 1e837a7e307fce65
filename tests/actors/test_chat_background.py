"""Q13: a conversation goes on while a turn awaits approval, for programs and for both kinds of front end."""

from __future__ import annotations

import json
import secrets
import time
from typing import Any

import processes_kit
import pytest
from test_chat import Desk, Json, Model, Scene, scene  # noqa: F401
from test_chat_branches import read, shown

from aip.agent import manifest
from aip.messaging.chat_context import ANSWERED_LATER, NO_RESULT_YET, RESUMED, STOPPED, WAITS, WITHDRAWN
from aip.protocols.front_ends import ag_ui, completion_turns, completions
from aip.protocols.front_ends.ag_ui_messages import Messages

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def _as_a_service_declares_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        processes_kit, "manifest", lambda kind: {**manifest(kind), "chat_approvals": "background"}
    )


async def refund(scene: Scene, usd: int, after: Json | None = None) -> Json:
    Model.script.append([("refund", {"usd": usd})])
    turn = await scene.send(f"Refund {usd}", after)
    assert (await scene.read(turn))[-1]["in_background"]
    return turn


async def decide(scene: Scene, turn: Json, answer: Any, approve: bool = True) -> None:
    (asked,) = (await scene.read(turn))[-1]["interrupts"]
    Model.script.append([answer])
    await scene.chat.resume(turn["conversation"], [{"id": asked["id"], "approve": approve}])
    await scene.read(turn)


async def texts(scene: Scene, turn: Json, last: int = 50) -> list[str]:
    return [
        message["text"] for message in (await scene.chat.conversation(turn["conversation"], last))["messages"]
    ]


async def test_approval_outcomes_join_the_conversation_in_arrival_order(scene: Scene) -> None:
    first = await refund(scene, 1)
    await scene.talk("Open?", "At nine.", first)
    assert read() == ["Refund 1", None, NO_RESULT_YET, WAITS, "Open?"]
    assert await texts(scene, first, last=1) == ["Refund 1", "", "Open?", "At nine."]
    second, third = await refund(scene, 2, first), await refund(scene, 3, first)
    await scene.restart()
    await decide(scene, second, "Denied.", approve=False)
    await scene.chat.stop(first["conversation"], third["turn"])
    await decide(scene, first, "Paid.")
    assert read() == ["Refund 1", "", "paid 1.0"]
    await scene.talk("Thanks", "Gladly.", first)
    assert read()[:4] == ["Refund 1", ANSWERED_LATER, "Open?", "At nine."]
    assert read()[11:16] == ["Denied.", f"{RESUMED}\nRefund 3", None, WITHDRAWN, STOPPED]
    assert read()[16:] == [f"{RESUMED}\nRefund 1", None, "paid 1.0", "Paid.", "Thanks"]
    assert (await texts(scene, first))[3:] == [
        "Refund 2",
        "Refund 3",
        "Denied.",
        "",
        "Paid.",
        "Thanks",
        "Gladly.",
    ]
    assert (await texts(scene, first, last=1), Desk.paid) == (["Thanks", "Gladly."], [1])


async def test_a_question_blocks_later_messages_but_not_an_approved_turn(scene: Scene) -> None:
    first = await refund(scene, 1)
    Model.script.append([("colour", {})])
    await scene.read(await scene.send("Paint it", first))
    queued = await scene.send("Hello?", first)
    await decide(scene, first, "Paid.")
    end = (await scene.read(queued))[-1]
    assert (end["state"], end["interrupts"][0]["kind"], Desk.paid) == ("accepted", "question", [1])
    assert end["notice"].endswith("waits for your answer to its question.")


async def test_an_approval_request_survives_disconnects_and_edits_of_later_turns(scene: Scene) -> None:
    start = await scene.talk("a", "A")
    waiting = await refund(scene, 1, start)
    for prompt in ("b", "edited"):
        await scene.talk(prompt, "B", start, **shown("a", "A", "Refund 1", "It waits."))
        await scene.chat.leave(start["conversation"], waiting["turn"], stops=True)
    assert read()[-3:] == [NO_RESULT_YET, WAITS, "edited"]
    await scene.talk("No refund", "Fine.", start, **shown("a", "A"))
    assert WITHDRAWN in read()
    await scene.talk("c", "C", await refund(scene, 2, start))
    await scene.chat.delete(start["conversation"])
    assert (await scene.sender.ask("waiting", by="user:ada"), Desk.paid) == ([], [])


async def test_an_openai_client_gets_each_answer_and_each_outcome_once(scene: Scene) -> None:
    said, turns = [], []

    async def say(text: str, *script: Any) -> str:
        Model.script.extend(script)
        said.append({"role": "user", "content": text})
        asked = completions.read_request(json.dumps({"model": "desk", "messages": said}).encode())
        reply = await completion_turns.begin(scene.chat, asked, "", False, time.time())
        turns.append(reply.turns[-1])
        said.append({"role": "assistant", "content": await reply.whole()})
        return said[-1]["content"]

    await say("Refund 1", ["One moment.", ("refund", {"usd": 1})])
    assert (await say("Open?", ["At nine."])).startswith("At nine.\n\nThis waits for the approval")
    assert (await say("Refund 2", [("refund", {"usd": 2})])).count("This waits") == 2
    assert "Which colour?" in await say("Paint it", [("colour", {})])
    await decide(scene, turns[2], "Paid 2.")
    assert (await say("red", ["Painted."])).startswith("Paid 2.\n\nPainted.\n\nThis waits")
    await decide(scene, turns[0], "Paid 1.")
    assert await say("Thanks", ["Gladly."]) == "Paid 1.\n\nGladly."
    assert await say("Bye", ["Bye."]) == "Bye."
    assert [row["turn_count"] for row in await scene.chat.conversations()] == [6]
    assert {"paid 1.0", "paid 2.0", "red"} <= set(read())


@pytest.mark.parametrize("resumes", [True, False])
async def test_an_ag_ui_client_keeps_its_interrupts_while_it_talks(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, resumes: bool
) -> None:
    screens, turns, interrupts = [Messages([])], [], []
    monkeypatch.setattr(ag_ui, "Messages", lambda given: screens.append(Messages(given)) or screens[-1])

    async def run(text: str, answer: Any, approved: int | None = None) -> tuple[str, int]:
        """Return the new text, and the number of interrupts."""
        Model.script.append([answer])
        new = [{"id": secrets.token_hex(), "role": "user", "content": text}] if text else []
        body = {
            "threadId": "t",
            "runId": secrets.token_hex(),
            "messages": [*screens[-1]._held.values(), *new],
        }
        body["resume"] = [
            {"interruptId": asked["id"], "status": "resolved", "payload": place == approved or None}
            for place, asked in enumerate(interrupts if resumes or not text else ())
        ]
        given = ag_ui.read_input(json.dumps(body).encode())
        turns.extend(begun := await ag_ui.begin(scene.chat, "desk", given))
        events = [event async for event in ag_ui.events(scene.chat, given, begun)]
        interrupts[:] = events[-1]["outcome"].get("interrupts", ())
        return "".join(event["delta"] for event in events if event["type"] == "TEXT_MESSAGE_CONTENT"), len(
            interrupts
        )

    assert await run("Refund", ("refund", {"usd": 1})) == ("", 1)
    assert await run("Open?", "At nine.") == ("At nine.", 1)
    assert await run("Open?", "Still at nine.") == ("Still at nine.", 1)
    assert await run("Refund", ("refund", {"usd": 2})) == ("", 2)
    assert await run("", "Paid 2.", approved=1) == ("Paid 2.", 1)
    await decide(scene, turns[0], "Paid 1.")
    assert await run("Thanks", "Gladly.") == ("Paid 1.Gladly.", 0)
    assert await run("Bye", "Bye.") == ("Bye.", 0)
    assert (Desk.paid, {"paid 1.0", "paid 2.0", "Still at nine."} <= set(read())) == ([2, 1], True)
