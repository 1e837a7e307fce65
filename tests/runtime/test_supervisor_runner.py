"""A supervisor whose children come and go for the whole life of a platform."""

from __future__ import annotations

import asyncio
import random
import time
from dataclasses import dataclass

import pytest

from aip.errors import UsageError
from aip.runtime.supervision import supervisor as supervision
from aip.runtime.supervision.runner import RunningChild, SupervisorRunner
from aip.runtime.supervision.supervisor import ChildSpec, ChildState, Restart, SupervisorSpec

CHILDREN_MAX = 3


@dataclass
class Child:
    spec: ChildSpec


class Processes:
    """Each lives until its event is set."""

    async def adopt(self, name):
        return None

    async def start(self, child, generation, is_wanted):
        return RunningChild(asyncio.Event(), {"generation": generation})

    async def watch(self, living):
        await living.handle.wait()
        living.leaving = True
        return "left"


async def nothing(*_):
    return None


@pytest.fixture
async def runner(monkeypatch):
    monkeypatch.setattr(supervision, "CHILDREN_MAX", CHILDREN_MAX)
    made = SupervisorRunner(
        "runs",
        SupervisorSpec(),
        Processes(),
        first_generation=1,
        rng=random.Random(0),
        clock=time.monotonic,
        on_change=nothing,
        on_escalate=nothing,
        note=lambda *_: None,
        task=asyncio.create_task,
    )
    yield made
    made.drop()


async def start(runner, name):
    runner.add(Child(ChildSpec(name, restart=Restart.TRANSIENT)))
    return await runner.started(name)


async def finish(runner, name):
    runner.living[name].handle.set()
    async with asyncio.timeout(120):
        while runner.state(name) is not ChildState.FINISHED:
            await asyncio.sleep(0)


async def test_any_number_of_children_finish_one_after_the_other_beside_one_that_stays(runner):
    staying = await start(runner, "service")
    for number in range(3 * CHILDREN_MAX):
        runner.forget_finished()
        await start(runner, f"run-{number}")
        await finish(runner, f"run-{number}")
    assert [child["name"] for child in runner.tree()] == ["service", f"run-{number}"]
    assert runner.living == {"service": staying}


async def test_a_child_too_many_is_refused_and_takes_no_place(runner):
    for name in "abc":
        await start(runner, name)
    with pytest.raises(UsageError, match="at most 3"):
        await start(runner, "d")
    await finish(runner, "a")
    runner.forget_finished()
    await start(runner, "e")
    assert runner.names == set("bce")
