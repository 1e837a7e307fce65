"""Q14: the text of a service's turn goes from the agent's cell to its readers, past the control processes."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from processes_kit import POOL, Root
from test_chat import ADA, Desk, Json, Model, Parrot, Scene, scene, told  # noqa: F401

import aip
from aip.actors.broker import chat, live_turns
from aip.actors.ipc.link import Connection
from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, write_spec
from aip.actors.runs.host import RunProcess
from aip.actors.runs.service import service_pool
from aip.agent import manifest
from aip.errors import AgentLost, InvalidPayload, NotFound
from aip.gateway.chat import CallersChat
from aip.messaging.turn_log import Cursor
from aip.runtime import codec
from aip.runtime.delivery import live_text
from aip.runtime.delivery.placement import CellRecord
from aip.runtime.envelope import Text, decode_frame

# ruff: noqa: F811

pytestmark = pytest.mark.timeout(120)

RUN = "r-000000000000000001"
PLAN = b"""
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  desk: {use: "agents:Desk"}
"""


@pytest.fixture
async def shop(scene: Scene) -> Scene:
    """The scene with the process of a service, which has the agent `shop.desk`."""
    made, kind = scene.sender.made, f"desk@{POOL}"
    own = PoolUse(PoolSpec(POOL, {kind: "agents:Desk"}, ""), {kind: manifest(Desk)})
    spec = RunSpec(RUN, PLAN, "plan.yaml", codec.encode({}), {"desk": kind}, [own], "user:ada", 0.0)
    spec = msgspec.structs.replace(spec, plan="shop", serves=("desk",))
    write_spec(made.site.home, spec)
    served = service_pool(spec)
    pool, root = served.spec.pool, next(one for one in made._opened if isinstance(one, Root))
    root.membership = msgspec.structs.replace(
        root.membership,
        epoch=2,
        pools={**root.membership.pools, pool: (CellRecord(f"run-{RUN}", pool, made.site.node, 1),)},
        types={**root.membership.types, **dict.fromkeys(served.manifests, pool)},
    )
    await root.peers.request(f"cell-{POOL}-0", "membership", msgspec.msgpack.encode(root.membership))
    for name, shown in served.manifests.items():
        await made.registry._declare(name, pool, shown, in_plans_only=False)
    made._opened.append(process := RunProcess(made.site, f"run-{RUN}", 1, RUN))
    await process.open()
    return scene


async def read_text(events: AsyncIterator[Json], text: str) -> str:
    """Read exactly this text, and return the cursor behind it."""
    found: list[Json] = []
    while len(told(found)) < len(text):
        found.append(await anext(events))
    assert told(found) == text
    return found[-1]["cursor"]


async def ask(scene: Scene, *steps: Any) -> Json:
    Model.script.append(list(steps))
    return await scene.send("A story", agent="shop.desk")


async def test_control_process_requests_do_not_grow_with_text_chunks(
    shop: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange, counts = Connection.exchange, Counter[tuple[str, str]]()

    def counted(self: Connection, method: str, payload: bytes) -> Any:
        to = Path(self.path).stem.partition("-")[0] if "gateway" not in self.path else "gateway"
        items = decode_frame(payload).items if method == "deliver" else ()
        counts.update([(to, type(one).__name__) for one in items] or [(to, method)])
        return exchange(self, method, payload)

    async def cost(pieces: int) -> Counter[tuple[str, str]]:
        """The model says a piece only when the reader has the one before, so none share a frame."""
        counts.clear()
        heard = [asyncio.Event() for _ in range(pieces)]
        turn = await ask(shop, *(step for one in heard for step in ("word ", one)))
        async with shop.stream(turn) as events:
            for one in heard:
                await read_text(events, "word ")
                one.set()
            assert told([one async for one in events]) == "[end done]"
        return counts.copy()

    await shop.talk("Hello", "Hello.", agent="shop.desk")
    monkeypatch.setattr(chat, "WAIT_S", 3_600.0)
    monkeypatch.setattr(Connection, "exchange", counted)
    few, many = await cost(20), await cost(200)
    assert (few["gateway", "Text"], many["gateway", "Text"]) == (19, 199)
    for found in (few, many):
        # The first piece, the others, the usage and the answer. The broker's client is the only other one.
        assert (found["run", "Part"], found["client", "Part"], found["cell", "passage"]) == (4, 4, 0)
        assert found["broker", "chat_events"] <= 4
    by_clock = {"append", "beat", "join", "load"}
    more = {(to, what): count for (to, what), count in (many - few).items() if what not in by_clock}
    # Requests that are made together may or may not share a message.
    assert sum(count for (to, _), count in more.items() if to not in ("cell", "gateway")) < 10, more


async def test_one_turn_needs_few_frames_and_requests(shop: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    exchange, frames, requests = Connection.exchange, list[str](), Counter[str]()

    def counted(self: Connection, method: str, payload: bytes) -> Any:
        if method == "deliver":
            # Only a slow machine sends `Waited`, which says that a message has queued.
            names = [type(item).__name__ for item in decode_frame(payload).items]
            frames.extend(filter(None, [" ".join(name for name in names if name != "Waited")]))
        else:
            requests[method] += 1
        return exchange(self, method, payload)

    await shop.talk("Hello", "Hello.", agent="shop.desk")
    monkeypatch.setattr(chat, "WAIT_S", 3_600.0)
    monkeypatch.setattr("aip.runtime.delivery.frames.DEFERRED_S", 3_600.0)
    monkeypatch.setattr(Connection, "exchange", counted)
    monkeypatch.setattr(os, "fdatasync", journal_syncs := Mock(wraps=os.fdatasync))
    turn = await ask(shop, "Once ", first := asyncio.Event(), "upon", second := asyncio.Event())
    async with shop.stream(turn) as events:
        await read_text(events, "Once ")
        first.set()
        await read_text(events, "upon")
        second.set()
        assert told([event async for event in events]) == "[end done]"
    # The message, the first piece and the end each go through the service's process. The second piece goes past it.
    assert frames == [*["Envelope"] * 2, *["Part"] * 2, "Follow", "Text", *["Part Part Part Reply"] * 2]
    for method, count_max in {"chat_send": 1, "chat_events": 2, "activate": 1, "steps": 4}.items():
        assert requests[method] <= count_max, method
    assert journal_syncs.call_count <= 2, "the broker syncs the accepted turn and the finished one"


async def test_a_cell_on_another_node_batches_text_chunks(shop: Scene) -> None:
    (process,) = shop.sender.made.cell_processes()
    frames = process.cell.router.frames
    frames.text_gather_s, frames.flush_s = 3_600.0, 0.0
    turn = await ask(
        shop, "Once ", "upon ", more := asyncio.Event(), "a ", "time", end := asyncio.Event(), "."
    )
    async with shop.stream(turn) as events:
        await read_text(events, "Once upon ")
        more.set()
        waiting = frames.outboxes[shop.service.cell.name].queue
        while len(waiting) < 2:
            await asyncio.sleep(0.01)
        assert [one.text for one in waiting] == ["a ", "time"]
        end.set()
        assert told([one async for one in events]) == "a time.[end done]"


async def test_readers_join_and_come_back_in_the_middle_of_a_passage(shop: Scene) -> None:
    turn = await ask(shop, "Once ", "upon ", more := asyncio.Event(), "a time", end := asyncio.Event(), ".")
    async with shop.stream(turn) as first:
        cursor = await read_text(first, "Once upon ")
        async with shop.stream(turn) as late, shop.stream(turn, after=cursor) as back:
            await read_text(late, "Once upon ")
            more.set()
            (cursor,) = {await read_text(one, "a time") for one in (first, late, back)}
            (shown,) = (await shop.chat.conversation(turn["conversation"]))["turns"]
            assert (shown["text"], shown["cursor"], shown["state"]) == ("Once upon a time", cursor, "working")
            end.set()
            for events in (first, late, back):
                assert told([one async for one in events]) == ".[end done]"
    assert told(await shop.read(turn)) == "Once upon a time.[end done]"


@pytest.mark.parametrize("how", ["stop", "leave", "fail"])
async def test_a_turn_that_ends_early_keeps_all_that_was_read(
    shop: Scene, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_turns, "RECONNECT_S", 0.0)
    turn = await ask(shop, "Once ", "upon ", "a ", fails := asyncio.Event(), InvalidPayload("no"))
    async with shop.stream(turn) as events:
        cursor = await read_text(events, "Once upon a ")
    if how == "stop":
        await asyncio.gather(*(shop.chat.stop(turn["conversation"]) for _ in range(2)))
    elif how == "leave":
        await shop.chat.leave(turn["conversation"], turn["turn"], stops=True)
        await shop.sender.until(turn["turn"], "cancelled")
    else:
        fails.set()
    end = "[end failed]" if how == "fail" else "[end cancelled]"
    assert told(await shop.read(turn, after=cursor)) == end
    await shop.restart()
    assert told(await shop.read(turn)) == f"Once upon a {end}"


async def test_a_stop_in_a_flood_of_text_resets_no_reader(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def endless(self: Parrot, prompt: str) -> AsyncIterator[str]:
        while True:
            yield "a"

    monkeypatch.setattr(Parrot, "ask_stream", endless)
    turn = await scene.send("Go", agent="parrot")
    async with scene.stream(turn) as events:
        heard = [await anext(events) for _ in range(3)]
        stop = asyncio.ensure_future(scene.chat.stop(turn["conversation"]))
        heard += [one async for one in events]
        await stop
    assert told(heard).lstrip("a") == "[end cancelled]"
    assert told(await scene.read(turn)) == told(heard)


@pytest.mark.parametrize(
    ("again", "live"),
    [
        (("It ", "is ", "blue, ", "and "), "and "),
        (("It ", "was ", "red, ", "and "), "[reset]It was red, and "),
    ],
)
@pytest.mark.parametrize("why", ["crash", "error"])
async def test_a_reader_follows_the_next_attempt_as_it_is_written(
    scene: Scene, why: str, again: tuple[str, ...], live: str
) -> None:
    Model.script += [["It ", "is ", "blue, ", fails := asyncio.Event(), AgentLost("away")]]
    Model.script += [[*again, end := asyncio.Event(), "big."]]
    turn = await scene.send("Which colour?")
    async with scene.stream(turn) as events:
        cursor = await read_text(events, "It is blue, ")
    if why == "crash":
        await scene.restart()
    else:
        fails.set()
    async with scene.stream(turn, after=cursor) as events:
        await read_text((one async for one in events if one["type"] != "retry"), live)
        end.set()
        assert told([one async for one in events]) == "big.[end done]"


async def test_text_that_is_lost_on_its_way_comes_from_the_broker(
    shop: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    add, lost = live_text.Follower.add, asyncio.Event()

    def lossy(self: live_text.Follower, said: Text) -> None:
        if said.text != "a ":
            add(self, said)
        if said.text == "time":
            lost.set()

    monkeypatch.setattr(live_text.Follower, "add", lossy)
    turn = await ask(shop, "Once ", "upon ", more := asyncio.Event(), "a ", "time", lost, ".")
    async with shop.stream(turn) as events:
        await read_text(events, "Once upon ")
        more.set()
        assert told([one async for one in events]) == "a time.[end done]"


async def test_long_text_and_tool_calls_keep_their_order_and_cursors(
    shop: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_text, "PASSAGE_CHARS_MAX", 8)
    words = ["Grüße ", "", "🙂 ", "a ", "b ", "longer than a passage ", "c ", "d "]
    turn = await ask(shop, *words, ("order", {"id": "A17"}))
    Model.script.append(words)
    events, text = await shop.read(turn), "".join(words)
    assert told(events) == f"{text}[tool_call call_0][tool_result call_0]{text}[end done]"
    for place, event in enumerate(events[:-1]):
        assert told(await shop.read(turn, after=event["cursor"])) == told(events[place + 1 :])


async def test_each_person_follows_only_their_own_text(shop: Scene) -> None:
    bob, end = CallersChat(shop.service, replace(ADA, person="user:bob")), asyncio.Event()
    adas = await ask(shop, "For ", "Ada ", end, "alone.")
    async with shop.stream(adas) as hers:
        await read_text(hers, "For Ada ")
        with pytest.raises(NotFound):
            await anext(bob.events(adas["conversation"], adas["turn"]))
        Model.script.append(["For ", "Bob ", end, "only."])
        bobs = await bob.send("A story", agent="shop.desk", conversation=adas["conversation"])
        with pytest.raises(NotFound):
            await anext(bob.events(bobs["conversation"], adas["turn"]))
        his = bob.events(bobs["conversation"], bobs["turn"])
        await read_text(his, "For Bob ")
        end.set()
        assert [told([one async for one in events]) for events in (hers, his)] == [
            "alone.[end done]",
            "only.[end done]",
        ]


async def test_an_agent_gets_every_piece_of_the_streams_that_it_reads(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def counted(self: Desk, prompt: str, ctx: aip.Context, **_: Any) -> AsyncIterator[Json]:
        async for part in ctx.stream(f"parrot@{POOL}/any", "ask_stream", {"prompt": prompt}):
            yield {"delta": f"<{part}>", live_text.LIVE: ["../broker", "a ticket"]}

    monkeypatch.setattr(Desk, "ask_stream", counted)
    assert told(await scene.read(await scene.send("a b c"))) == "<a!><b!><c!>[end done]"


async def test_empty_poll_responses_are_rate_limited(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chat, "WAIT_S", 0.001)
    monkeypatch.setattr(live_turns, "EMPTY_ANSWERS_PER_S", 50)
    readers, answers, loop = 20, Counter[int](), asyncio.get_running_loop()
    Model.script += [[asyncio.Event()] for _ in range(readers)]
    turns = [await scene.send(f"Number {number}") for number in range(readers)]
    while len(Model.requests) < readers:
        await asyncio.sleep(0.01)
    who = scene.service.chat_client(ADA)._who

    async def read(number: int, turn: Json) -> None:
        while True:
            news = await scene.service.cell.broker.chat_events(
                who, turn["conversation"], turn["turn"], str(Cursor()), "", False
            )
            assert news["events"] == []
            answers[number] += 1

    began = loop.time()
    reading = [asyncio.ensure_future(read(*one)) for one in enumerate(turns)]
    while min(answers[number] for number in range(readers)) < 3:
        assert not (await asyncio.wait(reading, timeout=0.01))[0]
    for one in reading:
        one.cancel()
    # A slow machine only makes them fewer. The first readers find few others, and readers who ask together miss each other.
    assert answers.total() <= 4 * 50 * (loop.time() - began) + readers
    for turn in turns:
        await scene.chat.stop(turn["conversation"])
