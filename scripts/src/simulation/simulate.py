"""Simulate the runtime for one seed or many (`scripts/simulate platform`)."""

from __future__ import annotations

import asyncio
import gc
import logging
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

from aip.runtime.agent_error import FAILURES
from aip.runtime.journal.replicated import use_replicas

from .agents import is_scripted
from .clock import Stalled, VirtualLoop
from .durable import DurableWorld
from .invariants import Violation
from .lifecycle import LifecycleWorld
from .load import LoadWorld
from .world import World


@dataclass(slots=True)
class Result:
    """The result of one seed."""

    seed: int
    profile: str
    events: int
    digest: str
    violations: list[Violation]
    tail: list[tuple[float, str]]
    checked: Counter[str] = field(default_factory=Counter)
    injected: Counter[str] = field(default_factory=Counter)
    fates: Counter[str] = field(default_factory=Counter)
    outcomes: Counter[str] = field(default_factory=Counter)


def simulate(
    seed: int,
    *,
    verbose: bool = False,
    stop_at_first: bool = True,
    many_clocks: bool = False,
    replicas: int = 1,
    lifecycle: bool = False,
    durable: bool = False,
    load: bool = False,
    acts: bool = False,
) -> Result:
    """One world from its seed to its end, or to its first violation. With `many_clocks` its cells have a clock each.

    With `lifecycle` nothing fails, and users stop the platform, upgrade agents and end cells instead. With `durable`
    processes crash at the steps of a model's loop. With `load` nothing fails, and bursts meet slow processes.
    With `acts` work takes every road to the outside.
    """
    collecting = gc.isenabled()
    gc.disable()  # A collection closes forgotten generators, at a moment that depends on what ran before.
    loop = VirtualLoop(random.Random(f"{seed} loop"))
    world: World
    if lifecycle:
        world = LifecycleWorld(seed, loop)
    elif durable:
        world = DurableWorld(seed, loop)
    elif acts:
        from .acts.world import (
            ActsWorld,
        )  # It imports the MCP SDK and a framework, which the others do not need.

        world = ActsWorld(seed, loop)
    elif load:
        world = LoadWorld(seed, loop)
    else:
        world = World(seed, loop, many_clocks=many_clocks, replicas=replicas)
    if verbose:
        world.checker.tail = deque()
    loop.set_exception_handler(world.uncaught)

    def check_logged(record: logging.LogRecord) -> bool:
        """Print no traceback of an agent: a scripted failure is expected, and any other is a violation."""
        if not is_scripted(vars(record)["error"]):
            world.checker.violate("internal", record.getMessage())
        return False

    logging.getLogger(FAILURES).addFilter(check_logged)
    try:
        with patch.object(logging.getLogger("aip.agent"), "disabled", True):  # It warns of scripted effects.
            _drive(loop, world, stop_at_first)
        return Result(
            seed,
            world.profile.name,
            world.checker.events,
            world.checker.digest,
            list(world.checker.violations),
            list(world.checker.tail),
            world.checker.checked,
            world.injected,
            Counter({fate.value: count for fate, count in world.network.fates.items()}),
            world.checker.outcomes,
        )
    finally:
        end_tasks(loop)
        logging.getLogger(FAILURES).removeFilter(check_logged)
        use_replicas(None)
        if collecting:
            gc.enable()


def _drive(loop: VirtualLoop, world: World, stop_at_first: bool) -> None:
    life = loop.create_task(world.live())
    if stop_at_first:
        violate = world.checker.violate

        def and_stop(row: str, text: str) -> None:
            violate(row, text)
            life.cancel()

        world.checker.violate = and_stop  # type: ignore[method-assign]
    try:
        loop.run_until_complete(life)
    except asyncio.CancelledError:
        assert world.checker.violations, "the simulation was cancelled without a violation"
    except Stalled as error:
        world.checker.violations.append(
            Violation("internal", f"the simulation is stuck: {error}", loop.time())
        )


def end_tasks(loop: VirtualLoop) -> None:
    """End what is left of the world, without reports."""
    loop.set_exception_handler(lambda _loop, _context: None)
    for _ in range(3):
        left = asyncio.all_tasks(loop)
        if not left:
            break
        for task in left:
            task.cancel()
        loop.run_until_complete(asyncio.wait(left, timeout=60.0))
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()


def simulate_many(
    seeds: Iterable[int], simulate: Callable[[int], Result] = simulate
) -> tuple[dict[str, Any], list[Result]]:
    """The row that `--json` prints (seeds, events, violations, first_seed), and the results of the seeds that failed."""
    count = events = 0
    failed: list[Result] = []
    for seed in seeds:
        result = simulate(seed)
        count += 1
        events += result.events
        if result.violations:
            failed.append(result)
        if count % 20 == 0:
            gc.collect()
    first_seed = failed[0].seed if failed else None
    return {"seeds": count, "events": events, "violations": len(failed), "first_seed": first_seed}, failed
