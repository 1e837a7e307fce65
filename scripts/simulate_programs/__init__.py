"""Generated durable programs against the world's own ledger: `scripts/simulate programs`.

`generate.py` writes a program, `driver.py` runs and interrupts it, and `world.py` judges what it does. An unchanged program must
also finish: with its result, or with an error that it has not handled. A program that fails is shrunk, and shown as source.
"""

from __future__ import annotations

import asyncio
import gc
import hashlib
import logging
import random
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from aip.simulation.clock import VirtualLoop
from aip.simulation.simulate import Result, end_tasks

from .driver import Driver
from .generate import Block, edited, generate, smaller, source, walk
from .world import World

UPDATED_SHARE = 0.25
SHRINK_TRIES_MAX = 1_500
CANCELS = {"group", "race", "wait_for", "timeout", "first_error"}


def simulate(seed: int, *, verbose: bool = False, shrinks: bool = True) -> Result:
    program = generate(random.Random(f"{seed} program"))
    result, tries = run(seed, program), 0
    forms = smaller(program)
    while (
        shrinks and result.violations and tries < SHRINK_TRIES_MAX and (less := next(forms, None)) is not None
    ):
        tries += 1
        other = run(seed, less)
        if other.violations and other.violations[0].row == result.violations[0].row:
            result, forms = other, smaller(less)
    return result


def run(seed: int, program: Block) -> Result:
    rng, world = random.Random(f"{seed} update"), World(seed)
    versions = [program, edited(program, rng)] if program and rng.random() < UPDATED_SHARE else [program]
    texts = list(map(source, versions))
    world.events += [(0.0, "the program:\n" + text[text.index("    async def work") :]) for text in texts]
    driver = Driver(seed, world, [_agent(text, world) for text in texts])

    async def judged() -> str:
        code, outcome = await driver.settle("work")
        if code == "done":
            world.agree(outcome, "the result")
        is_own = code == "refused.denied.approval" or (
            code == "agent.failed" and any(word in str(outcome) for word in ("declined", "denied"))
        )
        is_changed = code == "steps.diverged" and bool(driver.injected["update"])
        world.check(
            "live",
            code == "done" or is_own or is_changed or bool(world.violations),
            f"ends in {code}: {outcome}",
        )
        may_cut = driver.injected or any(one.kind in CANCELS for one in walk(program))
        world.check("W15", bool(may_cut) or not world.cut_off, f"the acts {world.cut_off} were cut off")
        return code

    with _virtual_loop(seed) as loop:
        return result_of(seed, "programs", driver, loop.run_until_complete(judged()))


def result_of(seed: int, profile: str, driver: Driver, code: str) -> Result:
    events, violations = driver.world.events, driver.world.violations
    digest = hashlib.sha256(repr(events).encode()).hexdigest()[:16]
    return Result(
        seed,
        profile,
        len(events),
        digest,
        violations[:1],
        events,
        injected=driver.injected,
        outcomes=Counter([code]),
    )


def _agent(text: str, world: World) -> Any:
    names: dict[str, Any] = {"__name__": "generated", "w": world}
    exec(compile(text, "generated.py", "exec"), names)
    return names["Desk"]


@contextmanager
def _virtual_loop(seed: int) -> Iterator[asyncio.AbstractEventLoop]:
    loop, was_collecting = VirtualLoop(random.Random(f"{seed} loop")), gc.isenabled()
    loop.set_exception_handler(lambda *_: None)  # Programs leave errors of their tasks unread.
    gc.disable()  # As in `aip.simulation.simulate`.
    # A crash leaves coroutines that were never awaited.
    with (
        patch("time.time", loop.clock),
        patch.object(logging.getLogger("aip.agent"), "disabled", True),
        warnings.catch_warnings(action="ignore", category=RuntimeWarning),
    ):
        try:
            yield loop
        finally:
            end_tasks(loop)
            gc.collect(0)
            if was_collecting:
                gc.enable()
