"""A service under load through a gateway with its default limits: a steady stream of turns and webhooks, and a crowd at once.

Arrivals are a Poisson process, and none waits for an earlier one: a slow platform does not slow its load down. A turn's delay
counts from the time when it was due. The rate rises until AIP adds more than `ADDED_MS_MAX` to the first token at p95, or a
request fails.
"""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections.abc import AsyncIterator
from contextlib import closing
from typing import NamedTuple

from aip import secret
from aip.actors.records.processes import process_costs
from aip.governance.effects.webhook import signatures

from . import chat
from .chat import NUMBERS, PAUSE_S, WORDS, Heard
from .row import Row, quantile
from .stage import Stage

BENCH = "service"
ADDED_MS_MAX = 100.0
FIRST_PER_S, GROWTH, STEPS_MAX, STEP_S = 10.0, 1.3, 20, 10.0
WEBHOOK_SHARE = 0.2
CROWD, CROWD_LARGE, CROWD_S_MAX, MEMORY_GOAL_GIB = 1_000, 10_000, 900.0, 3.0
LOOK_EVERY_S = 5.0
URGENT = ("/v1/ready", "/v1/approvals", "/v1/kill/orders")
SECRET = "whsec_" + "YmVuY2gt" * 4
WHOLE = "".join(f"w{number} " for number in range(WORDS))
TRIGGER = f"""
triggers:
  orders: {{webhook: standard, secret: "secret:BENCH_HOOK", agent: talker, prompt: "{WORDS} {PAUSE_S} 1 Order", role: user}}
"""


class Step(NamedTuple):
    per_s: float
    first_ms: float  # p95.
    failure: str


def rows(
    stage: Stage, *, crowd: int = CROWD, step_s: float = STEP_S, steps_max: int = STEPS_MAX
) -> list[Row]:
    secret.keep_in_file("BENCH_HOOK", SECRET, stage.home)
    with chat.service(stage, TRIGGER) as (port, keys, model):
        asyncio.run(_step(port, keys, FIRST_PER_S, step_s))  # It starts the processes.
        direct_ms = asyncio.run(chat.first_token_ms(model, "", chat.completion))
        held: Step | None = None
        for number in range(steps_max):
            last = asyncio.run(_step(port, keys, FIRST_PER_S * GROWTH**number, step_s))
            if last.failure or last.first_ms - direct_ms > ADDED_MS_MAX:
                break
            held = last
        rate = Row(
            BENCH,
            f"turns and webhooks that arrive, while AIP adds under {ADDED_MS_MAX:g} ms to the first token, p95",
            held and held.per_s,
            "arrivals/s",
            more_is_better=True,
            note=f"at {last.per_s:.0f} a second: {last.failure or f'{last.first_ms - direct_ms:.0f} ms'}",
        )
        counts = sorted({min(CROWD, crowd), crowd})
        return [rate, *(row for count in counts for row in crowd_rows(stage, port, keys, count))]


def crowd_rows(stage: Stage, port: int, keys: list[str], count: int) -> list[Row]:
    """So many people begin a conversation at the same moment."""
    memory_bytes, urgent_s = 0, 0.0

    async def together() -> list[float | BaseException]:
        nonlocal memory_bytes, urgent_s
        turns = (
            asyncio.wait_for(turn(port, keys[one % len(keys)], 0.0), CROWD_S_MAX) for one in range(count)
        )
        outcomes = asyncio.gather(*turns, return_exceptions=True)
        while not outcomes.done():
            await asyncio.wait([outcomes], timeout=LOOK_EVERY_S)
            urgent_s = max(urgent_s, *await asyncio.gather(*(_get_s(port, keys[0], path) for path in URGENT)))
            costs = await asyncio.to_thread(process_costs, stage.home)
            memory_bytes = max(memory_bytes, sum(one.pss_bytes or one.rss_bytes for one in costs))
        return outcomes.result()

    cpu_s, began = stage.cpu_s(), time.perf_counter()
    failed = [one for one in asyncio.run(together()) if isinstance(one, BaseException)]
    took_s, cpu_s, name = time.perf_counter() - began, stage.cpu_s() - cpu_s, f"{count:,} people at once"
    return [
        Row(BENCH, f"{name}: failed", len(failed), "", goal=0, note=repr(failed[0])[:300] if failed else ""),
        Row(BENCH, f"{name}: until the last word", took_s, "s"),
        Row(BENCH, f"{name}: slowest answer of readiness, approvals and kill switch", urgent_s, "s"),
        Row(BENCH, f"{name}: CPU of a turn", 1e3 * cpu_s / count, "ms"),
        Row(BENCH, f"{name}: peak memory", memory_bytes / 2**30, "GiB", goal=MEMORY_GOAL_GIB),
    ]


async def _step(port: int, keys: list[str], per_s: float, step_s: float) -> Step:
    rng, turns, hooks = random.Random(per_s), list[asyncio.Task[float]](), list[asyncio.Task[None]]()
    async for due in arrivals(per_s, step_s, rng):
        if rng.random() < WEBHOOK_SHARE:
            hooks.append(asyncio.create_task(_webhook(port)))
        else:
            turns.append(asyncio.create_task(turn(port, rng.choice(keys), due)))
    outcomes = await asyncio.wait_for(asyncio.gather(*turns, *hooks, return_exceptions=True), chat.ALL_S_MAX)
    if failed := [one for one in outcomes if isinstance(one, BaseException)]:
        return Step(per_s, 0.0, repr(failed[0])[:300])
    return Step(per_s, 1e3 * quantile([one.result() for one in turns], 0.95), "")


async def arrivals(per_s: float, step_s: float, rng: random.Random) -> AsyncIterator[float]:
    """Yield the times of a Poisson process, each when it is due."""
    due = time.perf_counter()
    ends = due + step_s
    while (due := due + rng.expovariate(per_s)) < ends:
        await asyncio.sleep(due - time.perf_counter())
        yield due


async def turn(port: int, key: str, due: float, talk: chat.Talk = chat.turn) -> float:
    """The time from `due` to the first token of a new conversation. Raises if the answer is not whole."""
    link = await asyncio.open_connection("127.0.0.1", port)
    with closing(link[1]):
        late_s = time.perf_counter() - due
        heard = await talk(link, key, f"{WORDS} {PAUSE_S} 1 {next(NUMBERS)}", Heard(0.0, ""))
    if heard.text != WHOLE:
        raise RuntimeError(f"the answer was {heard.text!r}")
    return late_s + heard.first_s


async def _get_s(port: int, key: str, path: str) -> float:
    """The time of a request on a new connection. Raises if it is refused."""
    began, link = time.perf_counter(), await asyncio.open_connection("127.0.0.1", port)
    with closing(link[1]):
        async for _ in chat.request(link, path, key):
            pass
    return time.perf_counter() - began


async def _webhook(port: int) -> None:
    event, id, now = {"type": "order.placed", "data": {}}, f"event-{next(NUMBERS)}", int(time.time())
    signed = signatures(SECRET, id, now, json.dumps(event).encode())
    headers = f"webhook-id: {id}\r\nwebhook-timestamp: {now}\r\nwebhook-signature: {signed}\r\n"
    link = await asyncio.open_connection("127.0.0.1", port)
    with closing(link[1]):
        async for _ in chat.request(link, "/hooks/bench/orders", "", event, headers):
            pass
