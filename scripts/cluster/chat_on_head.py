"""`chat_on_head.py HOST`: people who chat through the gateway on this host, and the model that answers them at `HOST`.

It prints the model's URL. Each line of its input asks for one turn in each of the first so many conversations, all at once, and
is answered by a line with the turns. It ends with its input.

    {"conversations": 100, "gateway": "http://127.0.0.1:8000", "key": "...", "agent": "desk.helper"}

The model answers with what it has seen: the agent's instructions, the question, and the question before it.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter
from typing import Any

import aiohttp
from aiohttp import web

ANSWER_S = 5.0  # Long, so that agents move while turns are open, and the load takes little processor time.
TURN_TIMEOUT_S = 300.0


class Model:
    def __init__(self) -> None:
        self.asked: Counter[str] = Counter()

    async def complete(self, request: web.Request) -> web.Response:
        messages = (await request.json())["messages"]
        *_, before, question = ["", *(one["content"] for one in messages if one["role"] == "user")]
        self.asked[question] += 1
        await asyncio.sleep(ANSWER_S)
        text = json.dumps({"host": messages[0]["content"].split()[0], "question": question, "before": before})
        chunk = {
            "id": "c",
            "object": "chat.completion.chunk",
            "created": 1,
            "model": "m",
            "choices": [{"index": 0, "delta": {"content": text}, "finish_reason": "stop"}],
            "usage": {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2},
        }
        return web.Response(
            text=f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n", content_type="text/event-stream"
        )


class Person:
    """One conversation."""

    def __init__(self, number: int) -> None:
        self._number, self._conversation, self._questions = number, "", [""]

    async def turn(self, http: aiohttp.ClientSession, agent: str) -> dict[str, Any]:
        """The question, the one before it, and the streamed text or an error."""
        before, question = self._questions[-1], f"question {len(self._questions)} of person {self._number}"
        self._questions.append(question)
        began_s = time.monotonic()
        try:
            outcome = await self._ask(
                http, {"text": question, "agent": agent, "conversation": self._conversation}
            )
        except (TimeoutError, aiohttp.ClientError) as error:
            outcome = {"error": repr(error)}
        return {"question": question, "before": before, "took_s": time.monotonic() - began_s, **outcome}

    async def _ask(self, http: aiohttp.ClientSession, body: dict[str, str]) -> dict[str, Any]:
        async with http.post("/v1/chat/turns", json=body) as answer:
            if not answer.ok:
                return {"error": await answer.text()}
            turn = await answer.json()
        self._conversation = turn["conversation"]
        async with http.get(
            f"/v1/chat/conversations/{self._conversation}/turns/{turn['turn']}/events"
        ) as answer:
            if not answer.ok:
                return {"error": await answer.text()}
            events = [json.loads(line[6:]) async for line in answer.content if line.startswith(b'data: {"')]
        if not events or events[-1].get("state") != "done":
            return {"error": json.dumps(events[-1:])}
        return {
            "text": "".join(one["text"] for one in events if one["type"] == "text"),
            "retries": [one["error"]["code"] for one in events if one["type"] == "retry"],
        }


async def main(host: str) -> None:
    model, application, people = Model(), web.Application(), list[Person]()
    application.router.add_post("/v1/chat/completions", model.complete)
    runner = web.AppRunner(application)
    await runner.setup()
    await web.TCPSite(runner, host, 0).start()
    print(f"http://{host}:{runner.addresses[0][1]}/v1", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        asked = json.loads(line)
        people += map(Person, range(len(people), asked["conversations"]))
        async with aiohttp.ClientSession(
            asked["gateway"],
            headers={"Authorization": f"Bearer {asked['key']}"},
            connector=aiohttp.TCPConnector(limit=0, force_close=True),
            timeout=aiohttp.ClientTimeout(total=TURN_TIMEOUT_S),
        ) as http:
            turns = await asyncio.gather(
                *(one.turn(http, asked["agent"]) for one in people[: asked["conversations"]])
            )
        print(json.dumps({"turns": turns, "asked": model.asked}), flush=True)
    await runner.cleanup()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
