"""Chat through the gateway with an `LLMAgent` of a service: the delay of the first token, and many conversations at once.

The model (`bench_peers/chat_endpoint.py`) is a process of its own. In the second part it holds each answer after its first word
until all streams are open, so they are open together or the rows fail. Half of them use OpenAI's API.
The gateway has its default limits.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import resource
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from aip.actors.launch.ray_head import free_port
from aip.actors.serving import deployment as serving
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint

from .row import Row, measured, quantile
from .stage import Stage

BENCH = "chat"
ENDPOINT = Path(__file__).resolve().parents[1] / "bench_peers" / "chat_endpoint.py"
ROUNDS, TURNS = 5, 20  # A conversation for each round.
CONVERSATIONS, PEOPLE = 1_000, 10
WORDS, PAUSE_S = 20, 0.05
TURN_PAUSE_S = 0.02  # Between two turns, in which the platform finishes the last one.
ALL_S_MAX = 300.0
DELAY_GOAL_MS = 10.0
NUMBERS = itertools.count()  # No two prompts are alike.
AGENT = "bench.talker"
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: bench}}
models:
  writer: {{base_url: "http://127.0.0.1:{port}/v1", model: quick, concurrency: 1000, timeout: 10m, idle_timeout: 10m}}
agents:
  talker: {{use: "aip.models:LLMAgent", config: {{model: writer}}}}
"""

Link = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Heard(NamedTuple):
    first_s: float
    text: str
    conversation: str = ""
    messages: tuple[dict[str, str], ...] = ()


Talk = Callable[[Link, str, str, Heard], Awaitable[Heard]]  # With a key, a text and the turn before.


def rows(stage: Stage, *, conversations: int = CONVERSATIONS, rounds: int = ROUNDS) -> list[Row]:
    with service(stage) as (port, keys, model):
        ours, mounted, direct = [], [], []
        for _ in range(rounds + 1):  # The first one starts the processes.
            ours.append(asyncio.run(first_token_ms(port, keys[0], turn)))
            mounted.append(asyncio.run(first_token_ms(port, keys[0], completion)))
            direct.append(asyncio.run(first_token_ms(model, "", completion)))
        cpu_s, began = stage.cpu_s(), time.perf_counter()
        outcomes = asyncio.run(_together(port, keys, conversations))
        took_s, cpu_s = time.perf_counter() - began, stage.cpu_s() - cpu_s
    whole = "".join(f"w{number} " for number in range(WORDS))
    failed = [one for one in outcomes if not isinstance(one, Heard) or one.text != whole]
    direct_ms = quantile(direct[1:], 0.5)
    return [
        *(
            measured(
                BENCH,
                f"first token, one conversation, {way}, p50",
                took[1:],
                "ms",
                reference="the model directly",
                reference_value=direct_ms,
                goal=direct_ms + DELAY_GOAL_MS,
                note="each turn is on disk (fsync) before its agent gets it",
            )
            for way, took in (("OpenAI's API", mounted), ("/v1/chat in two requests", ours))
        ),
        Row(
            BENCH,
            f"{conversations} conversations at once, failed",
            len(failed),
            "conversations",
            goal=0,
            note=repr(failed[0])[:300] if failed else f"each has its {WORDS} words once, in order",
        ),
        Row(
            BENCH,
            f"{conversations} conversations at once, until the last word",
            took_s,
            "s",
            reference="the model's pauses",
            reference_value=(WORDS - 1) * PAUSE_S,
            note=f"{cpu_s:.1f} s of the platform's processor time",
        ),
    ]


@contextmanager
def service(stage: Stage, more: str = "", people: int = PEOPLE) -> Iterator[tuple[int, list[str], int]]:
    """The service behind a gateway, with `more` in its plan: the gateway's port, people's keys, and the model's port."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with ProjectStore(stage.home).changed(lambda changes: None) as page:
        minted = [mint(DEFAULT, Role.OPERATOR, f"user:{number}", time.time()) for number in range(people)]
        for record, _ in minted:
            page.add_key(record)
    with model() as model_port:
        list(
            stage.platform.watch(
                stage.platform.submit(stage.plan("chat", PLAN.format(port=model_port) + more), {})
            )
        )
        place = {"host": "127.0.0.1", "port": (port := free_port())}
        serving.up(stage.home, serving.Deployment("aip.gateway.app:replica", (place,)))
        yield port, [shown for _, shown in minted], model_port


@contextmanager
def model() -> Iterator[int]:
    """Run the model's endpoint, and yield its port."""
    with subprocess.Popen(
        [sys.executable, ENDPOINT], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        yield int(process.stdout.readline())


async def first_token_ms(port: int, key: str, talk: Talk) -> float:
    link, heard, took = await asyncio.open_connection("127.0.0.1", port), Heard(0.0, ""), []
    for _ in range(TURNS):
        heard = await talk(link, key, f"3 0.01 1 {next(NUMBERS)}", heard)
        took.append(heard.first_s * 1_000)
        await asyncio.sleep(TURN_PAUSE_S)
    link[1].close()
    return quantile(took, 0.5)


async def _together(port: int, keys: list[str], count: int) -> list[Heard | BaseException]:
    async def one(key: str, talk: Talk) -> Heard:
        async with asyncio.timeout(ALL_S_MAX):
            link = await asyncio.open_connection("127.0.0.1", port)
            try:
                return await talk(link, key, f"{WORDS} {PAUSE_S} {count} {next(NUMBERS)}", Heard(0.0, ""))
            finally:
                link[1].close()

    each = (one(keys[n % len(keys)], (turn, completion)[n % 2]) for n in range(count))
    return await asyncio.gather(*each, return_exceptions=True)


async def turn(link: Link, key: str, text: str, before: Heard) -> Heard:
    began, first_s, said = time.perf_counter(), 0.0, ""
    body = {"text": text, "agent": AGENT, "conversation": before.conversation}
    (sent,) = [one async for one in request(link, "/v1/chat/turns", key, body)]
    path = f"/v1/chat/conversations/{sent['conversation']}/turns/{sent['turn']}/events"
    async for event in request(link, path, key):
        if event.get("type") == "text":
            first_s, said = first_s or time.perf_counter() - began, said + event["text"]
        elif event and event.get("state") != "done":
            raise RuntimeError(event)
    return Heard(first_s, said, sent["conversation"])


async def completion(link: Link, key: str, text: str, before: Heard) -> Heard:
    """A turn with its whole history, at the gateway's mount or at the model, which answers under any path."""
    began, first_s, said = time.perf_counter(), 0.0, ""
    messages = (*before.messages, {"role": "user", "content": text})
    body = {"model": AGENT, "messages": messages, "stream": True}
    async for chunk in request(link, "/openai/v1/chat/completions", key, body):
        if "error" in chunk:
            raise RuntimeError(chunk)
        if piece := "".join(one["delta"].get("content") or "" for one in chunk["choices"]):
            first_s, said = first_s or time.perf_counter() - began, said + piece
    return Heard(first_s, said, messages=(*messages, {"role": "assistant", "content": said}))


async def request(
    link: Link, path: str, key: str, content: object = None, headers: str = ""
) -> AsyncIterator[Any]:
    """The JSON of an answer, or that of each of its Server-Sent Events. Without `content` the request is a GET."""
    (reader, writer), body = link, b"" if content is None else json.dumps(content).encode()
    headers += f"Authorization: Bearer {key}\r\n" if key else ""
    line = f"{'POST' if body else 'GET'} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}"
    writer.write(f"{line}Content-Length: {len(body)}\r\n\r\n".encode() + body)
    head = (await reader.readuntil(b"\r\n\r\n")).lower()
    if b"content-length:" in head:
        answer = await reader.readexactly(int(head.partition(b"content-length:")[2].partition(b"\r\n")[0]))
        if not head.startswith(b"http/1.1 2"):
            raise RuntimeError(answer.decode())
        yield json.loads(answer)
        return
    while data := (await reader.readexactly(int(await reader.readline(), 16) + 2))[:-2]:
        for one in data.splitlines():
            if one.startswith(b"data: {"):
                yield json.loads(one.removeprefix(b"data: "))
