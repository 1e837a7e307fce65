"""Q13, Q15: generated sequences of send, stop, regenerate, edit, approve and crash, against the ledger of `simulate programs`.

A prompt wishes for acts at sites, also at those of earlier prompts. The model asks for each one unless it reads that it was or
may have been done. So a site acts twice exactly if the conversation has forgotten it.
"""

import asyncio
import itertools
import json
import random
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
import test_chat
from processes_kit import POOL
from simulation.programs.world import Declined, World
from test_chat import USAGE, Scene, scene  # noqa: F401

import aip
from aip.errors import AIPError
from aip.messaging.chat_context import WITHDRAWN
from aip.protocols.front_ends import ag_ui, completion_turns, completions

# ruff: noqa: F811

NOW: dict[str, Any] = {}
WORDS = itertools.count()


class Model(aip.Agent):
    reentrant = tracks_labels = True

    @aip.capability
    async def chat_stream(self, messages: list[Any], tools: Any = None) -> AsyncIterator[Any]:
        await asyncio.sleep(NOW["world"].jitter())
        asked = {call["id"]: call["function"] for one in messages for call in one.get("tool_calls", ())}
        results = [one for one in messages if one["role"] == "tool"]
        assert list(asked) == [one["tool_call_id"] for one in results]
        NOW["known"] = known = {
            json.loads(asked[one["tool_call_id"]]["arguments"])["site"]
            for one in results
            if one["content"] != WITHDRAWN
        }
        wished = json.loads(next(one["content"] for one in reversed(messages) if one["role"] == "user"))[
            "sites"
        ]
        calls = [
            {
                "id": f"c{next(WORDS)}",
                "name": "pay" if site % 3 else "refund",
                "arguments": json.dumps({"site": site}),
            }
            for site in wished
            if site not in known
        ][:2]
        text = f"Word {next(WORDS)}. "
        yield {"delta": text}
        message = {
            "role": "assistant",
            "content": text,
            "tool_calls": [{"id": one["id"], "function": one} for one in calls],
        }
        yield {"text": text, "tool_calls": calls, "message": message, "finish": "stop", "usage": USAGE}


class Desk(aip.LLMAgent):
    model = f"model-agent@{POOL}/any"

    async def _book(self, site: int) -> str:
        try:
            return await NOW["world"].act(site, needs_approval=not site % 3)
        except Declined as error:
            return str(error)

    @aip.capability(effect=True)
    async def pay(self, site: int) -> str:
        return await self._book(site)

    @aip.capability(effect=True, approval=aip.Approval("user:ada"))
    async def refund(self, site: int) -> str:
        return await self._book(site)


@pytest.fixture(autouse=True)
def _agents(monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in (Model, Desk):
        kind.script = kind.requests = kind.paid = []
        monkeypatch.setattr(test_chat, kind.__name__, kind)


class Screen:
    """A front end: it has only the messages that it has shown."""

    def __init__(self, scene: Scene, seed: int) -> None:
        self.chat, self.seed, self.messages = scene.chat, seed, []
        self.reading: asyncio.Task[None] | None = None
        self.conversations: set[str] = set()

    async def ask(self, message: dict[str, str]) -> None:
        self.messages.append(message)
        if self.seed % 2:
            body = {"threadId": f"t{self.seed}", "runId": str(next(WORDS)), "messages": self.messages}
            given = ag_ui.read_input(json.dumps(body).encode())
            turns = await ag_ui.begin(self.chat, "desk", given)
            events = ag_ui.events(self.chat, given, turns)
            pieces = (one["delta"] async for one in events if one["type"] == "TEXT_MESSAGE_CONTENT")
        else:
            asked = completions.read_request(
                json.dumps({"model": "desk", "messages": self.messages}).encode()
            )
            reply = await completion_turns.begin(self.chat, asked, "", False, time.time())
            turns, pieces = reply.turns, reply.pieces()
        self.turn = turns[-1]["conversation"], turns[-1]["turn"]
        self.conversations.add(self.turn[0])
        self.messages.append(shown := {"id": str(next(WORDS)), "role": "assistant", "content": ""})

        async def read() -> None:
            with suppress(AIPError):
                async for piece in pieces:
                    shown["content"] += piece

        self.reading = asyncio.create_task(read())

    async def hang_up(self) -> None:
        if self.reading.cancel():
            await asyncio.wait([self.reading])
            await self.chat.leave(*self.turn, stops=True)


def prompt(*sites: int) -> dict[str, str]:
    return {"id": str(next(WORDS)), "role": "user", "content": json.dumps({"sites": sites, "n": next(WORDS)})}


async def play(scene: Scene, seed: int) -> World:
    rng, screen = random.Random(seed), Screen(scene, seed)
    world = NOW["world"] = World(seed, 0.01)
    await screen.ask(prompt())
    await screen.reading
    conversation = screen.turn[0]
    for step in range(12):
        action = rng.choices(("send", "regenerate", "edit", "stop", "approve", "crash"), (6, 4, 3, 3, 4, 1))[
            0
        ]
        world.note(action)
        if action == "crash":
            await scene.restart()
        elif action == "stop":
            await scene.chat.stop(conversation)
        elif action == "approve":
            waiting = await scene.sender.ask("waiting", by="user:ada")
            shown = [turn["turn"] for turn in (await scene.chat.conversation(conversation))["turns"]]
            world.check("Q15", all(one["message"] in shown for one in waiting), "a replaced turn still asks")
            for one in (one for one in waiting if one["kind"] == "approval"):
                world.decided[one["arguments"]["site"]] = approves = rng.random() < 0.8
                answer = {"id": f"{one['message']}/{one['approval']}", "approve": approves}
                with suppress(AIPError):
                    await scene.chat.resume(conversation, [answer])
        else:
            await screen.hang_up()
            message = prompt(*rng.sample(range(step, step + 5), rng.randint(1, 3)))
            if action != "send" and len(screen.messages) > 2:
                at = rng.choice([*range(2, len(screen.messages), 2), len(screen.messages) - 2])
                message = screen.messages[at] if action == "regenerate" else message
                del screen.messages[at:]
            await screen.ask(message)
        await asyncio.wait([screen.reading], timeout=rng.choice((0.0, 0.01, 0.03, 0.06, 60)) * rng.random())
    await scene.chat.stop(conversation)
    await screen.hang_up()
    await screen.ask(prompt())
    await screen.reading
    last = (await scene.chat.conversation(screen.turn[0]))["turns"][-1]
    world.check("live", last["state"] == "done", f"the last turn is {last['state']}: {last['error']}")
    world.check("Q15", len(screen.conversations) == 1, "the chat has got another agent")
    world.check(
        "Q15",
        set(world.acted) <= NOW["known"],
        f"the model does not know of {set(world.acted) - NOW['known']}",
    )
    return world


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.nightly) for n in range(10, 300, 10))]
)
async def test_no_action_is_lost_or_repeated_in_random_chat_sequences(scene: Scene, first: int) -> None:
    acts = 0
    for seed in range(first, first + 10):
        world = await play(scene, seed)
        assert not world.violations, (
            f"seed {seed}: {world.violations} after {[text for _, text in world.events]}"
        )
        acts += len(world.acted)
    assert acts
