"""Q15, Q16: what a conversation keeps when it is stopped, regenerated or edited, and what its turns store."""

from __future__ import annotations

import asyncio
import secrets
from typing import Any

import pytest
from test_chat import Desk, Model, Scene, scene  # noqa: F401

from aip.actors.broker import live_turns
from aip.messaging import messages
from aip.messaging.chat_context import CUT_OFF, REPLACED, STANDS, STOPPED
from aip.models.input.history_refs import GONE
from aip.orchestration.stored_runs.transcript_reader import TranscriptReader
from aip.orchestration.stored_runs.transcripts import transcript_reader

# ruff: noqa: F811


def shown(*texts: str, **more: Any) -> dict[str, Any]:
    """What a front end sends with a message."""
    history = [{"role": ("user", "assistant")[place % 2], "content": one} for place, one in enumerate(texts)]
    return {"history": history, "branch": True, **more}


def read() -> list[str]:
    return [text for _, text in Model.requests[-1]]


async def test_an_edit_withdraws_approvals_and_reports_completed_actions(scene: Scene) -> None:
    first = await scene.talk("a", "A")
    Model.script += [[("refund", {"usd": 1})], [("refund", {"usd": 2})]]
    old = await scene.send("my secret", first)
    (asked,) = (await scene.read(old))[-1]["interrupts"]
    await scene.chat.resume(old["conversation"], [{"id": asked["id"], "approve": True}])
    await scene.read(old)
    assert (await scene.talk("c", "C", **shown("a", "A")))["conversation"] == first["conversation"]
    assert (read()[2], read()[4], read()[-2:], "my secret" in read()) == (
        REPLACED,
        "paid 1.0",
        [STANDS, "c"],
        False,
    )
    assert (await scene.sender.ask("waiting", by="user:ada"), Desk.paid) == ([], [1])
    await scene.restart()
    await scene.talk("back", "B", **shown("a", "A", "my secret", "It waits."))
    turns = (await scene.chat.conversation(first["conversation"]))["turns"]
    assert [one["prompt"] for one in turns] == ["a", "my secret", "back"]
    assert [(one["decision"], one["by"]) for one in turns[1]["decisions"]] == [
        ("approved", "user:ada"),
        ("withdrawn", ""),
    ]


async def test_a_shortened_history_matches_only_its_users_conversation(scene: Scene) -> None:
    async def of(*texts: str, user: str = "u1") -> str:
        return (
            await scene.talk(texts[-1], f"{texts[-1].upper()} and more", **shown(*texts[:-1], user=user))
        )["conversation"]

    own, other = await of("a"), await of("a", user="u2")
    assert await of("a", "A and more", "b") == own
    assert await of("a", "A and more", "b", user="u2") == other
    assert await of("a", "A and more", "b", user="") not in (own, other)
    assert await of("a", "A and more", "b", "B an", "c") == own
    assert (await of("c", "C and more", "d"), read()) == (own, ["c", "C and more", "d"])
    assert (await of("a", "A and more", "b", "edited", "e"), read()[2:]) == (own, ["b", "edited", "e"])


async def test_a_first_message_is_regenerated_only_while_its_work_is_unfinished(scene: Scene) -> None:
    how = shown(key="k", fresh=True, run="r")
    Model.script += [[("refund", {"usd": 1})]] * 2
    for _ in range(2):
        await scene.read(turn := await scene.send("Refund it", **how))
    assert [one["message"] for one in await scene.sender.ask("waiting", by="user:ada")] == [turn["turn"]]
    ids = [(await scene.talk("Refund it", answer, **how))["conversation"] for answer in ("No.", "Never.")]
    assert turn["conversation"] == ids[0] != ids[1]


async def test_requests_with_the_same_examples_do_not_replace_each_other(scene: Scene) -> None:
    turns = [await scene.talk(text, text.upper(), **shown("2+2", "4")) for text in "abc"]
    assert len({one["conversation"] for one in turns}) == 3


async def test_an_abandoned_turn_stops_unless_it_has_a_reader(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    Model.script += [["Once ", more := asyncio.Event(), "upon"], ["Twice ", asyncio.Event()]]
    turn = await scene.send("A story")
    await scene.first(turn)
    project, reading = scene.sender.brokers[-1].store.project(""), asyncio.ensure_future(scene.read(turn))
    monkeypatch.setattr(live_turns, "RECONNECT_S", 100.0)
    await scene.chat.leave(turn["conversation"], turn["turn"], stops=True)
    while project.turns.left:
        await asyncio.sleep(0.01)
    more.set()
    assert (await reading)[-1]["state"] == "done"
    monkeypatch.setattr(live_turns, "RECONNECT_S", 0.0)
    await scene.first(turn := await scene.send("Another"))
    await scene.chat.leave(turn["conversation"], turn["turn"], stops=True)
    assert (await scene.read(turn))[-1]["state"] == "cancelled"


async def test_no_tool_runs_before_the_log_has_its_call(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    gather, call, arrived, results = live_turns.LiveTurns.gather, Desk._call, asyncio.Event(), []

    async def called(*given: Any) -> Any:
        """The clean-up of a stopped turn comes here too, and is cancelled before the tool."""
        results.append(await call(*given))
        return results[-1]

    async def stalled(parts: Any) -> Any:
        async for part in parts:
            if "call" in part:
                arrived.set()
                await asyncio.Event().wait()
            yield part

    monkeypatch.setattr(
        live_turns.LiveTurns, "gather", lambda self, id, parts, peers: gather(self, id, stalled(parts), peers)
    )
    monkeypatch.setattr(Desk, "_call", called)
    Model.script += [[("order", {"id": "A17"})]]
    turn = await scene.send("Where?")
    await arrived.wait()
    await scene.talk("Meanwhile", "In another conversation.")
    await scene.chat.stop(turn["conversation"])
    await scene.talk("And?", "Well.", turn)
    assert not results


async def test_a_new_message_lets_a_started_effect_finish(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, ends = asyncio.Event(), asyncio.Event()

    async def slowly(*given: Any) -> str:
        begun.set()
        await ends.wait()
        return "paid"

    monkeypatch.setattr(Desk, "_call", slowly)
    Model.script += [[("refund", {"usd": 1})], ["One."], ["Two."]]
    turn = await scene.send("Pay")
    await begun.wait()
    later = await scene.send("No", **shown("Pay"))
    assert (await scene.read(turn))[-1]["state"] == "cancelled"
    ends.set()
    await scene.read(later)
    assert read()[2:] == ["paid", STOPPED, "No"]


async def test_a_stopped_turn_keeps_the_result_of_the_faster_call(scene: Scene) -> None:
    Model.script += [[("colour", {}), ("order", {"id": "A17"})]]
    await scene.read(turn := await scene.send("Both"))
    await scene.chat.stop(turn["conversation"])
    await scene.talk("And?", "Well.", turn)
    assert read()[2:4] == [CUT_OFF, "A17 is a lamp"]


async def test_an_idempotency_key_outlives_the_message_of_its_turn(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(messages, "ANSWERED_BYTES_MAX", 0)
    first = await scene.talk("a", "A", key="k")
    await scene.talk("b", "B")
    assert first["turn"] not in scene.sender.brokers[-1].store.project("").messages
    again = await scene.send("a", key="k")
    assert (again["turn"], (await scene.read(again))[-1]["answer"]) == (first["turn"], "A")


async def test_bytes_written_per_turn_stay_constant_and_the_transcript_is_complete(scene: Scene) -> None:
    home, turn, sizes = scene.sender.made.site.home, None, []
    for number in range(1, 41):
        Model.script.append([("order", {"id": secrets.token_hex(100)})])
        turn = await scene.talk(secrets.token_hex(200), secrets.token_hex(200), turn)
        if number in (4, 40):
            reader = transcript_reader(home)
            (row,) = reader.transcripts(message=turn["turn"])["transcripts"]
            sizes.append(sum(map(len, reader._log(row["id"]).entries)))
    assert sizes[1] < sizes[0] + 100
    await scene.sender.brokers[-1].store.project("").journal.compact()
    whole = transcript_reader(home).transcript(row["id"], whole=True)
    assert [one["content"] for one in whole["steps"][-1]["request"]["messages"]] == read()
    assert len(whole["arguments"]["history"]) == 2 * 39
    alone = TranscriptReader(home.state).transcript(row["id"], whole=True)
    assert [one["content"] for one in alone["steps"][-1]["request"]["messages"]] == [GONE] * 4 * 39 + read()[
        -3:
    ]
