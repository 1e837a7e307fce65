"""Generated durable programs against the world's own ledger: `scripts/simulate programs`.

The seeds take turns among the families. A program that fails is shrunk, and shown as source.

    branches     concurrency, errors, time-outs, approvals and edits of the code. `generate.py` writes a program, `driver.py` runs
                 and interrupts it, and `world.py` judges each act. An unchanged program must also finish: with its result, or
                 with an error that it has not handled.
    payments     effects that act and then raise, under approvals and sums, and loops with equal effects (`payments.py`).
    the others   are in `families`. `writer.py` writes a program, `broker.py` runs and interrupts it, and `verdict.py` compares
                 it with its uninterrupted executions. A careful program must finish rightly; a careless one may also stop
                 before a wrong act.

`spelling.py` makes some programs careless. Some also run without their source, and must have the same events.
"""

from __future__ import annotations

import asyncio
import gc
import hashlib
import itertools
import logging
import random
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from unittest.mock import patch

from aip.agent.context import _random_hex
from aip.governance.effects.connector import EffectFailed
from simulation.clock import VirtualLoop
from simulation.invariants import Violation
from simulation.simulate import Result, end_tasks

from . import families, outside, payments, verdict
from .broker import Broker
from .driver import Driver
from .generate import Block, edited, generate, smaller, source, walk
from .loading import loaded
from .spelling import Spelling
from .world import World
from .writer import Writer

FAMILIES = ("branches", *families.FAMILIES, "payments")
UPDATED_SHARE = 0.25
WITHOUT_SOURCE_EVERY = 10
SHRINK_TRIES_MAX = 1_500
CANCELS = {"group", "race", "wait_for", "timeout", "first_error"}


def simulate(
    seed: int,
    *,
    verbose: bool = False,
    shrinks: bool = True,
    family: str = "",
    without_source_every: int = WITHOUT_SOURCE_EVERY,
) -> Result:
    """The result has the family as its `profile`.

    `checked` says whether the program is `careful` or `careless`, and whether it has run `without source`.
    """
    once: Callable[[Spelling, bool, Block], Result]
    family = family or FAMILIES[seed % len(FAMILIES)]
    if family == "branches":
        program, once = generate(random.Random(f"{seed} program")), _run_branches
    elif family == "payments":
        program, once = payments.generate(random.Random(f"{seed} program")), _run_payments
    else:
        program, once = families.FAMILIES[family].generate(seed), partial(_run, family)

    def run(nodes: Block) -> Result:
        spelling = Spelling(seed)
        result = once(spelling, True, nodes)
        result.checked["careless" if spelling.has_slipped or result.checked["careless"] else "careful"] = 1
        if seed // len(FAMILIES) % without_source_every == 0 and not result.violations:
            bare = once(Spelling(seed), False, nodes)
            result.checked["without source"] = 1
            result.violations = bare.violations
            if (bare.digest, bare.outcomes) != (result.digest, result.outcomes):
                pairs = itertools.zip_longest(bare.tail, result.tail)
                first = next((pair for pair in pairs if pair[0] != pair[1]), (bare.outcomes, result.outcomes))
                result.violations = [Violation("source", "without source {} instead of {}".format(*first), 0)]
        return result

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


def _run(name: str, spelling: Spelling, has_source: bool, nodes: Block) -> Result:
    seed, family, world = spelling.seed, families.FAMILIES[name], World(spelling.seed)
    program, books = Writer(family, spelling).write(nodes), outside.Observed(world)
    world.events.append((0.0, f"the program:\n{program.listing()}"))
    with (
        loaded(f"# The second version.\n{program.text}", has_source) as second,
        loaded(program.text, has_source) as first,
        _virtual_loop(seed) as loop,
        outside.watched_reads(seed),
        _seeded_ids(seed),
    ):
        broker = (family.broker or Broker)(seed, family, program, books, [first.Desk, second.Desk])
        with outside.kept_in(books):
            ending = loop.run_until_complete(broker.settle())
        world.events.append((loop.time(), f"ends in {ending.code}: {ending.answer} {ending.states}"))
        judge = partial(family.judge, broker) if family.judge else partial(verdict.fault_of, program, books)
        if not world.violations and (fault := judge(ending)):
            world.violations.append(Violation(*fault, loop.time()))
    result = result_of(seed, name, broker, ending.code)
    result.checked.update(["careless"] if program.careless else [])
    return result


def _run_branches(spelling: Spelling, has_source: bool, program: Block) -> Result:
    seed = spelling.seed
    rng, world = random.Random(f"{seed} update"), World(seed)
    world.says_failed = random.Random(f"{seed} failed").random() < 0.5
    versions = [program, edited(program, rng)] if program and rng.random() < UPDATED_SHARE else [program]
    texts = [source(version, spelling) for version in versions]
    world.events += [(0.0, "the program:\n" + text[text.index("    async def work") :]) for text in texts]

    async def judged(driver: Driver) -> str:
        code, outcome = await driver.settle("work")
        if code == "done":
            world.agree(outcome, "the result")
        is_own = code == "refused.denied.approval" or (
            code in ("agent.failed", EffectFailed.code)
            and any(word in str(outcome) for word in ("declined", "denied"))
        )
        is_changed = code == "steps.diverged" and bool(driver.injected["update"])
        world.check(
            "live",
            code == "done" or is_own or is_changed or spelling.excuses(code) or bool(world.violations),
            f"ends in {code}: {outcome}",
        )
        may_cut = (
            driver.injected or spelling.excuses(code) or any(node.kind in CANCELS for node in walk(program))
        )
        world.check("W15", bool(may_cut) or not world.cut_off, f"the acts {world.cut_off} were cut off")
        return code

    with ExitStack() as modules, _virtual_loop(seed) as loop:
        desks = [modules.enter_context(loaded(text, has_source, w=world)).Desk for text in texts]
        driver = Driver(seed, world, desks)
        return result_of(seed, "branches", driver, loop.run_until_complete(judged(driver)))


def _run_payments(spelling: Spelling, has_source: bool, program: Block) -> Result:
    seed, text = spelling.seed, payments.source(program, spelling)
    world, has_rules = payments.Ledger(seed), payments.needs_rules(program)
    world.events.append((0.0, "the program:\n" + text[text.index("    async def work") :]))
    with loaded(text, has_source, w=lambda: world, **payments.NAMES) as module, _virtual_loop(seed) as loop:
        driver = payments.Approving(seed, world, [module.Desk], module.Till, has_rules=has_rules)
        code = loop.run_until_complete(payments.judged(driver, program, spelling))
    return result_of(seed, "payments", driver, code)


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
def _seeded_ids(seed: int) -> Iterator[None]:
    """Draw `ctx.uuid` and `ctx.random` from the seed, so that two runs of a program can be compared."""
    rng = random.Random(f"{seed} ids")

    @wraps(_random_hex)
    async def drawn() -> str:
        return rng.randbytes(16).hex()

    with patch("aip.agent.context._random_hex", drawn):
        yield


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
