"""Generates programs whose effects act and then raise, and loops that charge, with a count of each site's acts as their oracle.

approval   a site acts at most once for each approval, and a try that has failed uses no approval
sum        a site acts no more often than the rule on its sum allows
loop       a subscription charges each month and a retry once
once       a call acts once, however often it is retried, unless each try has a key of its own
live       the work ends with its answer, or with an error of its own
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import random
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import aip
import aip.testing
from aip.governance.effects.connector import EffectFailed
from aip.runtime.guard import approval

from .driver import APPROVER, Driver, site_of
from .generate import Block, Node
from .spelling import Spelling
from .world import Declined, World
from .writer import inner, lines

ACTS_MAX = 2  # The rule allows this many acts of a counted site.
MONTHS = 3
RULES = f"""rules:
  - {{name: most, capability: [counted, counted_work], total: {{of: args.usd, by: args.site, per: ever}},
     when: total > {ACTS_MAX}, then: deny}}
"""

CAPABILITIES = f"""
@aip.capability(effect=True, approval=aip.Approval("{APPROVER}"))
async def approved(self, site: int, usd: int = 1) -> str:
    return await w().pay(site, "approval")

@aip.capability(effect=True)
async def counted(self, site: int, usd: int = 1) -> str:
    return await w().pay(site, "sum")

@aip.capability(durable=True, approval=aip.Approval("{APPROVER}"))
async def approved_work(self, site: int, ctx: aip.Context, usd: int = 1) -> str:
    return await insist(ctx, site, "approval")

@aip.capability(durable=True)
async def counted_work(self, site: int, ctx: aip.Context, usd: int = 1) -> str:
    return await insist(ctx, site, "sum")
"""
HEAD = f"""
import asyncio
import itertools
import operator

import aip
from aip.errors import AgentFailed, Denied

ERRORS = (Declined, EffectFailed, AgentFailed, Denied)


async def insist(ctx, site, guard):
    for attempt in range(4):
        try:
            return await ctx.effect("pay", w().pay, site, guard)
        except (Declined, EffectFailed):
            if attempt == 3:
                raise


async def is_cancelled(ctx):
    try:
        return await ctx.wait_for_event("cancel", timeout="30d")
    except aip.errors.EventTimeout:
        return False


class Till(aip.Agent):
{inner(CAPABILITIES)}

class Desk(aip.Agent):
{inner(CAPABILITIES)}
    @aip.capability(durable=True)
    async def work(self, ctx: aip.Context) -> None:
"""

CALLS = {
    "same key": 'await ctx.call("till/a", "{name}", {{"site": {site}}}, idempotency_key="order-{site}")',
    "new key": 'await ctx.call("till/a", "{name}", {{"site": {site}}})',
    "own call": 'await ctx.call_own("{name}", {{"site": {site}}})',
    "method": "await self.{name}({site}{ctx})",
}
CHARGE = 'await ctx.effect("charge", w().charge, {site}, key=ctx.key({key}))'
SHIP = 'await ctx.step("ship", w().ship, {site}, {raises})'
SLIPPED_CHARGE = 'await ctx.effect("charge", lambda: w().charge({site}))'
SLIPPED_SHIP = 'await ctx.step("ship", lambda: w().ship({site}, {raises}))'
# Each loop comes with the number of its charges.
LOOPS = {
    "plain months": (MONTHS, "for month in range(3):\n {charge}\n await ctx.sleep('30d')"),
    "months until a step": (
        MONTHS,
        "for month in range(3):\n {charge}\n if await ctx.step('left', lambda: False):\n  break\n await ctx.sleep('30d')",
    ),
    "months with a failing mail": (
        MONTHS,
        "for month in range(3):\n {charge}\n try:\n  {failing}\n except Declined:\n  pass\n await ctx.sleep('30d')",
    ),
    "months until an event": (
        MONTHS,
        "for month in range(3):\n {charge}\n try:\n  await ctx.wait_for_event('cancel', timeout='30d')\n  break\n"
        " except aip.errors.EventTimeout:\n  pass",
    ),
    "months that ask a function": (
        MONTHS,
        "for month in range(3):\n {charge}\n if await is_cancelled(ctx):\n  break",
    ),
    "months that race": (
        MONTHS,
        "for month in range(3):\n {charge}\n"
        " tasks = [asyncio.create_task(ctx.wait_for_event('cancel')), asyncio.create_task(ctx.sleep('5d'))]\n"
        " done, _ = await asyncio.wait(tasks, return_when='FIRST_COMPLETED')\n"
        " for task in tasks:\n  task.cancel()\n if tasks[0] in done:\n  break",
    ),
    "instalments": (
        MONTHS,
        "left = 3\nwhile left:\n {charge}\n left = await ctx.step('left', lambda: left - 1)",
    ),
    "a list of equal items": (
        MONTHS,
        "todo = [1, 1, 1]\nwhile todo:\n todo.pop()\n try:\n  {charge}\n  {failing}\n except Declined:\n  pass",
    ),
    "retry": (
        1,
        "for attempt in range(4):\n try:\n  {charge}\n  {failing}\n  break\n except Declined:\n  pass",
    ),
    "retry by a result": (1, "for attempt in range(4):\n {charge}\n if {ship}:\n  break"),
    "retry that continues": (
        1,
        "for attempt in range(4):\n {charge}\n if not {ship}:\n  continue\n break",
    ),
    "months by a flag": (
        MONTHS,
        "months, is_member = [], True\nwhile is_member:\n {charge}\n try:\n  {failing}\n except Declined:\n  pass\n"
        " await ctx.sleep('30d')\n months.append(1)\n is_member = len(months) < 3",
    ),
    "retry while not done": (1, "done = False\nwhile not done:\n {charge}\n done = {ship}"),
    "retry by a flag": (
        1,
        "for attempt in range(4):\n problem = None\n try:\n  {charge}\n  {failing}\n except Declined as error:\n"
        "  problem = error\n if problem is None:\n  break",
    ),
    "retry by a list": (
        1,
        "todo = [1]\nwhile todo:\n try:\n  {charge}\n  {failing}\n  todo.pop()\n except Declined:\n  pass",
    ),
    "retry by a result, with a pause": (
        1,
        "for attempt in range(4):\n {charge}\n if {ship}:\n  break\n await ctx.sleep(5)",
    ),
    "retry until an event": (
        1,
        "for attempt in range(3):\n try:\n  {charge}\n  await ctx.wait_for_event('paid', timeout='1h')\n  break\n"
        " except aip.errors.EventTimeout:\n  pass",
    ),
}

KEY_PER_TRY = (
    'await ctx.call("till/a", "{name}", {{"site": {site}}}, idempotency_key=ctx.key({site}, attempt))'
)
# A careful author writes this in place of a method call. Its work goes on while its effect is in doubt.
HANDLING = """\
with ctx.handling(aip.EffectInDoubt):
    for attempt in range(3):
        try:
            await ctx.effect("notify", w().notify, {site})
            break
        except aip.EffectInDoubt:
            await ctx.sleep(5)"""


def generate(rng: random.Random) -> Block:
    sites = itertools.count(1)

    def node() -> Node:
        if rng.random() < 0.35:
            return Node(rng.choice(list(LOOPS)), next(sites))
        name = rng.choice(("approved", "counted")) + rng.choice(("", "", "_work"))
        # A capability without `effect` and `approval` is a plain method, which no rule sees.
        calls = [call for call in CALLS if (call, name) != ("method", "counted_work")]
        return Node(rng.choice(calls), next(sites), variant=rng.getrandbits(2), name=name)

    return tuple(node() for _ in range(rng.randint(1, 3)))


def source(program: Block, spelling: Spelling) -> str:
    statements = (_statements(node, spelling) for node in program)
    return HEAD + inner(inner(*statements, "pass")) + "\n"


def _has_key_per_try(node: Node) -> bool:
    return node.kind == "new key" and node.variant >= 2


def _statements(node: Node, spelling: Spelling) -> str:
    site = node.site
    if node.kind in LOOPS:
        due, text = LOOPS[node.kind]
        charge, step = SLIPPED_CHARGE, SLIPPED_SHIP
        if spelling.keeps_rules(site):
            charge, step = CHARGE, SHIP
            text = "numbers = itertools.count()\n" + text.replace("lambda: left - 1", "operator.sub, left, 1")
        ship, failing = (step.format(site=site, raises=raises) for raises in (False, True))
        charge = charge.format(site=site, key=site if due == 1 else f"{site}, next(numbers)")
        text = text.format(charge=charge, ship=ship, failing=failing)
        return lines(
            *("    " * (len(line) - len(line.lstrip())) + line.lstrip() for line in text.splitlines())
        )
    if node.kind == "method" and spelling.keeps_rules(site):
        return HANDLING.format(site=site)
    form = KEY_PER_TRY if _has_key_per_try(node) else CALLS[node.kind]
    call = form.format(name=node.name, site=site, ctx=", ctx" if "_work" in node.name else "")
    if not node.variant:  # The broker retries the work.
        return lines(call, "await ctx.sleep(5)")
    pause = "await ctx.sleep(5)" if node.variant == 1 else "pass"
    return lines(
        "for attempt in range(4):", inner("try:", inner(call, "break"), "except ERRORS:", inner(pause))
    )


class Ledger(World):
    """A world whose payments may raise after they have acted."""

    def __init__(self, seed: int, pace: float = 1.0) -> None:
        super().__init__(seed, pace)
        self.acts: Counter[int] = Counter()
        self.approvals: Counter[int] = Counter()

    async def pay(self, site: int, guard: str) -> str:
        rng = self.rng(site)
        self.interrupt()
        await self._delay(rng)
        if rng.random() < 0.25:
            self.note(f"{site} fails")
            raise EffectFailed("declined")
        receipt = await self.charge(site)
        most = self.approvals[site] if guard == "approval" else ACTS_MAX
        self.check(guard, self.acts[site] <= most, f"{site} has acted {self.acts[site]} times, limit {most}")
        await self._delay(rng)
        if rng.random() < 0.6:
            self.note(f"{site} raises")
            raise Declined(site, token=receipt)
        return receipt

    async def charge(self, site: int) -> str:
        self.acts[site] += 1
        self.note(f"{site} acts")
        self.booked.get(asyncio.current_task(), []).append(receipt := self.token(site))
        self.interrupt()
        return receipt

    async def notify(self, site: int) -> None:
        """Act, and lose the answer."""
        await self.charge(site)
        await self._delay(self.rng(site))
        raise aip.errors.EffectInDoubt("no answer")

    async def ship(self, site: int, raises: bool) -> bool:
        """Fail at the first try."""
        self.interrupt()
        self._tries["ship", site] += 1
        if self._tries["ship", site] == 1 and raises:
            raise Declined(site, token=self.token(site))
        return self._tries["ship", site] > 1


class Approving(Driver):
    """A driver that enforces `RULES`, and whose approver decides on every request, also on a further one for a site."""

    world: Ledger

    def __init__(self, seed: int, world: Ledger, versions: Any, *others: Any, has_rules: bool) -> None:
        super().__init__(seed, world, versions, *others)
        self._memory: Any = None
        if has_rules:
            self.options = {"policy": _rules_file()[1]}

    def prepare(self, platform: Any) -> None:
        if platform.__dict__.get("policy") is not None:  # Sums outlast a cell.
            self._memory = self._memory or type(platform.policy.rules.memory)(time.time)
            platform.policy.rules.memory = self._memory

    def decide_approval(self, asked: dict[str, Any]) -> None:
        if self.rng.random() < 0.85:
            self.world.approvals[site_of(asked)] += 1
            self.grants.append(approval.Grant(asked["digest"], APPROVER))
        else:
            self.answers[asked["digest"]] = approval.denial("user:ada", "")


@functools.cache
def _rules_file() -> tuple[tempfile.TemporaryDirectory[str], Path]:
    """The file, with the folder that lasts as long as this process."""
    folder = tempfile.TemporaryDirectory(prefix="aip-simulated-rules-")
    (path := Path(folder.name, "rules.yaml")).write_text(RULES)
    return folder, path


def needs_rules(program: Block) -> bool:
    return any(node.name.startswith("counted") for node in program)


async def judged(driver: Approving, program: Block, spelling: Spelling) -> str:
    """Run a program to its end, check the ledger, and return the code of that end."""
    world = driver.world
    code, outcome = await driver.settle("work")
    loops = [node for node in program if node.kind in LOOPS]
    for node in loops:
        due, made = LOOPS[node.kind][0], world.acts[node.site]
        is_right = made == due or (made < due and code != "done")
        world.check("loop", is_right, f"the loop `{node.kind}` has charged {made} times instead of {due}")
    for node in program:
        if node.kind == "same key" and "_work" not in node.name:
            is_used = world.approvals[node.site] <= world.acts[node.site] + 1
            world.check("approval", is_used, f"a try of {node.site} that has failed has used its approval")
        if node.kind in CALLS and not _has_key_per_try(node):
            made = world.acts[node.site]
            world.check("once", made <= 1, f"{node.site} has acted {made} times under one key")
    is_own = code in ("agent.failed", EffectFailed.code, "refused.denied.approval", "refused.policy")
    world.check("live", code == "done" or is_own or spelling.excuses(code), f"ends in {code}: {outcome}")
    return code


NAMES = {"Declined": Declined, "EffectFailed": EffectFailed}
