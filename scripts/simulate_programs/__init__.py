"""Generated durable programs against the world's own ledger: `scripts/simulate programs`.

The seeds take turns among the families. A program that fails is shrunk, and shown as source.

    branches     concurrency, errors, time-outs, approvals and edits of the code. `generate.py` writes a program, `driver.py` runs
                 and interrupts it, and `world.py` judges each act. An unchanged program must also finish: with its result, or
                 with an error that it has not handled.
    payments     effects that act and then raise, under approvals and sums, and loops with equal effects (`payments.py`).
    the others   are in `families`. `writer.py` writes a program, `broker.py` runs and interrupts it, and `verdict.py` compares
                 it with its uninterrupted executions. A careful program must finish rightly; a careless one may also stop
                 before a wrong act.

`releases.py` runs the same programs on released commits.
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
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

from simulation.clock import VirtualLoop
from simulation.invariants import Violation
from simulation.simulate import Result, end_tasks

from . import families, outside, payments, verdict
from .broker import Broker
from .driver import Driver
from .generate import Block, edited, generate, smaller, source, walk
from .loading import loaded
from .world import World
from .writer import Writer

FAMILIES = ("branches", *families.FAMILIES, "payments")
ASKED_AGAIN = "asked for an approval again"
UPDATED_SHARE = 0.25
SHRINK_TRIES_MAX = 1_500
CANCELS = {"group", "race", "wait_for", "timeout", "first_error"}


def simulate(
    seed: int, *, verbose: bool = False, shrinks: bool = True, family: str = "", closures_only: bool = False
) -> Result:
    """The result has the family as its `profile`, and in `fates` the reason for which the program may have stopped."""
    family = family or FAMILIES[seed % len(FAMILIES)]
    if family == "branches":
        program, run = generate(random.Random(f"{seed} program")), partial(_run_branches, seed)
    elif family == "payments":
        program, run = payments.generate(random.Random(f"{seed} program")), partial(_run_payments, seed)
    else:
        program, run = families.FAMILIES[family].generate(seed), partial(_run, seed, family, closures_only)
    result, tries = run(program), 0
    forms = smaller(program)
    while (
        shrinks and result.violations and tries < SHRINK_TRIES_MAX and (less := next(forms, None)) is not None
    ):
        tries += 1
        other = run(less)
        if other.violations and other.violations[0].row == result.violations[0].row:
            result, forms = other, smaller(less)
    return result


def _run(seed: int, name: str, closures_only: bool, nodes: Block) -> Result:
    family, world = families.FAMILIES[name], World(seed)
    program, books = Writer(family, seed, closures_only).write(nodes), outside.Observed(world)
    world.events.append((0.0, f"the program:\n{program.listing()}"))
    with (
        loaded(f"# The second version.\n{program.text}") as second,
        loaded(program.text) as first,
        _virtual_loop(seed) as loop,
        outside.watched_reads(seed),
    ):
        broker = (family.broker or Broker)(seed, family, program, books, [first.Desk, second.Desk])
        with outside.kept_in(books):
            ending = loop.run_until_complete(broker.settle())
        judge = partial(family.judge, broker) if family.judge else partial(verdict.fault_of, program, books)
        if not world.violations and (fault := judge(ending)):
            world.violations.append(Violation(*fault, loop.time()))
    result = result_of(seed, name, broker, ending.code)
    result.fates.update(filter(None, [verdict.excuse_of(program, books)]))
    return result


def _run_branches(seed: int, program: Block) -> Result:
    rng, world = random.Random(f"{seed} update"), World(seed)
    versions = [program, edited(program, rng)] if program and rng.random() < UPDATED_SHARE else [program]
    texts = list(map(source, versions))
    world.events += [(0.0, "the program:\n" + text[text.index("    async def work") :]) for text in texts]

    async def judged(driver: Driver) -> str:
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

    with ExitStack() as modules, _virtual_loop(seed) as loop:
        driver = Driver(seed, world, [modules.enter_context(loaded(text, w=world)).Desk for text in texts])
        result = result_of(seed, "branches", driver, loop.run_until_complete(judged(driver)))
    result.fates.update(["edited code"] if driver.injected["update"] else [])
    result.fates.update([ASKED_AGAIN] if driver.asked_again else [])
    return result


def _run_payments(seed: int, program: Block) -> Result:
    world, text, has_rules = payments.Ledger(seed), payments.source(program), payments.needs_rules(program)
    world.events.append((0.0, "the program:\n" + text[text.index("    async def work") :]))
    # The program finds the ledger by a function, so that AIP takes it for no part of the program.
    with loaded(text, w=lambda: world, **payments.NAMES) as module, _virtual_loop(seed) as loop:
        driver = payments.Approving(seed, world, [module.Desk], module.Till, has_rules=has_rules)
        can_run = payments.HAS_RULES or not has_rules
        code = loop.run_until_complete(payments.judged(driver, program)) if can_run else "no sums"
    result = result_of(seed, "payments", driver, code)
    result.fates.update(payments.excuses(program, code))
    return result


def result_of(seed: int, profile: str, driver: Driver | Broker, code: str) -> Result:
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


@contextmanager
def _virtual_loop(seed: int) -> Iterator[asyncio.AbstractEventLoop]:
    loop, was_collecting = VirtualLoop(random.Random(f"{seed} loop")), gc.isenabled()
    loop.set_exception_handler(lambda *_: None)  # Programs leave errors of their tasks unread.
    gc.disable()  # As in `simulation.simulate`.
    # A crash leaves coroutines that were never awaited.
    with (
        patch("time.time", loop.clock),
        patch.object(logging.getLogger("aip.agent"), "disabled", True),
        patch.object(logging.getLogger("aip.failure"), "disabled", True),
        warnings.catch_warnings(action="ignore", category=RuntimeWarning),
    ):
        try:
            yield loop
        finally:
            end_tasks(loop)
            gc.collect(0)
            if was_collecting:
                gc.enable()
