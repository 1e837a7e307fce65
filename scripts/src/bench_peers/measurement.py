"""Measurement functions of all peers' scripts: output, repetitions, and shapes of plans. Uses only the standard library."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

STEPS = 1_000
ROUNDS = 3
SMALL_STEPS = 3
UNDER_WAY = 32
WARM_UP_S = 2.0
WINDOW_S = 10.0


def say(measure: str, values: list[float], unit: str, package: str, note: str = "") -> None:
    print(
        json.dumps(
            {"measure": measure, "values": values, "unit": unit, "version": version(package), "note": note}
        ),
        flush=True,
    )


def needs(shape: str, steps: int) -> list[list[int]]:
    """For each step the steps before it, as in our own plans: a chain, or a fan 1 -> steps - 2 -> 1."""
    if shape == "chain":
        return [[number - 1] if number else [] for number in range(steps)]
    middle = list(range(1, steps - 1))
    return [[], *([0] for _ in middle), middle]


def timed(act: Callable[[], object]) -> float:
    began = time.perf_counter()
    act()
    return time.perf_counter() - began


async def timed_async(act: Callable[[], Awaitable[object]]) -> float:
    began = time.perf_counter()
    await act()
    return time.perf_counter() - began


def wants_small_runs() -> bool:
    return sys.argv[1:] == ["small-runs"]


def rate(run: Callable[[], object]) -> float:
    """Runs that end in a second, after the warm-up, while UNDER_WAY threads start one after the other."""
    begins = time.perf_counter() + WARM_UP_S

    def client(_: int) -> int:
        ended = 0
        while time.perf_counter() < begins + WINDOW_S:
            run()
            ended += begins <= time.perf_counter() < begins + WINDOW_S
        return ended

    with ThreadPoolExecutor(UNDER_WAY) as clients:
        return sum(clients.map(client, range(UNDER_WAY))) / WINDOW_S


async def rate_async(run: Callable[[], Awaitable[object]]) -> float:
    """`rate` for an asynchronous client, with tasks instead of threads."""
    begins = time.perf_counter() + WARM_UP_S

    async def client() -> int:
        ended = 0
        while time.perf_counter() < begins + WINDOW_S:
            await run()
            ended += begins <= time.perf_counter() < begins + WINDOW_S
        return ended

    return sum(await asyncio.gather(*(client() for _ in range(UNDER_WAY)))) / WINDOW_S
