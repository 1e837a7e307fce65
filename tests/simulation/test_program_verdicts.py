"""The oracle of the generated programs, without AIP: it accepts what plain asyncio does, and refuses a falsified run."""

from __future__ import annotations

import asyncio
import copy
import inspect
import random
import uuid
from datetime import UTC, datetime
from typing import Any

import pytest
from simulation.clock import VirtualLoop
from simulation.programs import outside
from simulation.programs.broker import Ending
from simulation.programs.families import FAMILIES
from simulation.programs.holdings import Holdings
from simulation.programs.loading import loaded
from simulation.programs.spelling import Spelling
from simulation.programs.verdict import fault_of
from simulation.programs.world import World
from simulation.programs.writer import Program, Writer
from simulation.simulate import end_tasks

from aip.errors import Cancelled


class PlainContext:
    def __init__(self) -> None:
        self._state = Holdings()

    def key(self, *parts: Any) -> str:
        return ""

    async def state(self) -> Holdings:
        return copy.deepcopy(self._state)

    async def update(self, function: Any, /, *arguments: Any) -> Any:
        changed = copy.deepcopy(self._state)
        result = function(changed, *arguments)
        self._state = changed
        return result

    async def step(self, name: str, function: Any, /, *arguments: Any, key: str = "", **named: Any) -> Any:
        result = function(*arguments, **named) if callable(function) else outside.post(**function)
        return await result if inspect.isawaitable(result) else result

    effect = step

    async def call(self, target: str, capability: str, arguments: dict, **_: str) -> str:
        return await outside.pay(**arguments)

    async def call_own(self, capability: str, arguments: dict, **_: str) -> str:
        return await outside.pay(**arguments)

    async def send(self, target: str, message: dict, capability: str) -> str:
        return outside.post(**message)

    async def sleep(self, *_: Any) -> None:
        await asyncio.sleep(1)

    question = sleep

    async def checkpoint(self, state: Any) -> None:
        await asyncio.sleep(0.1)

    async def now(self) -> datetime:
        return datetime.now(UTC)

    async def uuid(self) -> uuid.UUID:
        return uuid.uuid4()

    async def random(self) -> random.Random:
        return random.Random()


def plain_run(name: str, seed: int) -> tuple[Program, outside.Observed, Ending]:
    """One attempt with all forms of steps and effects, and with a cancellation or other messages at any moment."""
    family, rng, books = FAMILIES[name], random.Random(seed), outside.Observed(World(seed))
    writer = Writer(family, Spelling(seed))
    program, ctx, visitors = writer.write(family.generate(seed)), PlainContext(), []

    async def run(agent: Any) -> Ending:
        await agent.on_start(ctx)
        work = asyncio.create_task(agent.work(ctx))
        for number in (1, 2) * family.has_visitors:
            await asyncio.sleep(2 * rng.random())
            visitors.append("deposit")
            await agent.deposit(number, ctx)
        if family.is_cancelled:
            await asyncio.sleep(4 * rng.random())
            books.is_stopped = work.cancel()
        await asyncio.sleep(1_000)
        ending = Ending(Cancelled.code) if work.cancelled() else Ending("done", work.result())
        ending.visitors, ending.states = (
            visitors,
            {"in memory": await agent.show(ctx)} if hasattr(agent, "show") else {},
        )
        return ending

    loop = VirtualLoop(rng)
    with loaded(program.text) as module, outside.kept_in(books), outside.watched_reads(seed):
        ending = loop.run_until_complete(run(module.Desk()))
        end_tasks(loop)
    return program, books, ending


def row_of(program: Program, books: outside.Observed, ending: Ending) -> str | None:
    with outside.watched_reads(0):
        fault = fault_of(program, books, ending)
    return fault and fault[0]


@pytest.mark.parametrize("family", [name for name, family in FAMILIES.items() if family.judge is None])
def test_a_run_in_plain_asyncio_is_right_and_one_more_act_is_wrong(family: str) -> None:
    for seed in range(150):
        program, books, ending = plain_run(family, seed)
        if program.once:  # Plain asyncio repeats the effect of a retry loop.
            continue
        assert row_of(program, books, ending) is None, (seed, program.text, books.acts)
        if books.acts:
            books.acts.append(books.acts[-1])
            assert row_of(program, books, ending) in ("acts", "cancel"), (seed, program.text)


@pytest.mark.parametrize(
    ("message", "hint", "row"),
    [
        ("at generated.py:16", "read it in ctx.step", None),
        ("at generated.py:16: give it a key=", "", None),
        ("at step 2", "read it in ctx.step", "cure"),
        ("at generated.py:16", "try again", "cure"),
    ],
)
def test_stop_must_name_the_line_and_the_fix(message: str, hint: str, row: str | None) -> None:
    runs = (plain_run("items", seed) for seed in range(20))
    program, books, _ = next(run for run in runs if run[0].careless and not run[0].spelling.has_slipped)
    del books.acts[1:]
    stop = Ending("steps.diverged", None, message, hint)
    assert row_of(program, books, stop) == row
    program.careless.clear()
    assert row_of(program, books, stop) == "live"
