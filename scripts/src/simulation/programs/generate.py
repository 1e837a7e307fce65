"""Draws durable programs from seeds, writes them as Python source, and lists their smaller forms.

Each operation has a *site*, a number of its own. Each branch collects in `seen` what its operations have given it, and decides by
that alone, so the programs are deterministic in the sense of docs/guides/durable.md.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace

from .spelling import Spelling

LEAVES = (
    "step",
    "step",
    "effect",
    "effect",
    "keyed",
    "call",
    "own",
    "approval",
    "send",
    "question",
    "sleep",
    "pause",
)
JOINS = ("gather", "first_error", "group", "as_completed", "in_any_order", "race", "pool")
BLOCKS = ("try", "retry", "wait_for", "timeout", "if", "nested", "finally")
DEPTH_MAX = 3
ADDED = (
    0  # The site of an operation that an update adds. It never fails, so the new code has no new way to go.
)

HEAD = """\
import asyncio
import functools

import aip


class Desk(aip.Agent):
    @aip.capability(effect=True)
    async def own(self, site: int, round: int) -> str:
        return await w.act(site)

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def approval(self, site: int, round: int) -> str:
        return await w.act(site, needs_approval=True)

    @aip.capability(durable=True)
    async def work(self, ctx: aip.Context) -> list:
        seen, round = [], 0
"""
CALLS = {
    "step": ('ctx.step("load", w.read, {site})', 'ctx.step("load", w.read, site={site})'),
    "effect": ('ctx.effect("{name}", w.act, {site})', 'ctx.effect("{name}", w.act, site={site})'),
    "keyed": ('ctx.effect("{name}", w.act, {site}, key=ctx.key({site}))',),
    "call": ('ctx.call("bank", "{name}", {{"site": {site}, "round": round}})',),
    "own": ('ctx.call_own("own", {{"site": {site}, "round": round}})',),
    "approval": ('ctx.call_own("approval", {{"site": {site}, "round": round}})',),
    "send": ('ctx.send("bank/any", {{"site": {site}, "round": round}}, "pay")',),
    "question": ('ctx.question("{site}?")',),
    "sleep": ("w.slept({site}, ctx, {seconds})",),
}
# `w.reader` and `w.actor` give functions that look alike at every site, so only its branch tells such a step from the others.
SLIPPED_CALLS = {
    "step": ('ctx.step("load", lambda: w.read({site}))', 'ctx.step("load", w.reader({site}))'),
    "effect": ('ctx.effect("{name}", lambda: w.act({site}))', 'ctx.effect("{name}", w.actor({site}))'),
    "keyed": ('ctx.effect("{name}", lambda: w.act({site}), key="{site}")',),
}
# A slip writes these parts of `FORMS` differently.
SLIPPED_PARTS = {
    "w.read, {site}": "lambda: w.read({site})",
    "functools.partial(w.run, {first}), [*seen]": "w.opaque({first}, [*seen])",
}


@dataclass(frozen=True, slots=True)
class Node:
    kind: str
    site: int
    blocks: tuple[Block, ...] = ()
    seconds: float = 0.0
    variant: int = 0
    name: str = "pay"


Block = tuple[Node, ...]


def generate(rng: random.Random) -> Block:
    sites = itertools.count(1)
    # Each program has some of the kinds, so that they meet each other often.
    leaves, others = rng.sample(LEAVES, rng.randint(2, 7)), rng.sample(JOINS + BLOCKS, rng.randint(1, 5))

    def block(depth: int) -> Block:
        return tuple(node(depth) for _ in range(rng.randint(1, 3 if depth < 2 else 2)))

    def node(depth: int) -> Node:
        kind = rng.choice(others if depth < DEPTH_MAX and rng.random() < 0.75 - 0.25 * depth else leaves)
        blocks: tuple[Block, ...] = ()
        if kind == "retry":
            blocks = ((Node(rng.choice(("step", "effect", "keyed", "call")), next(sites)),),)
        elif kind in others:
            count = rng.randint(2, 3) if kind in JOINS else 1 if kind == "nested" else 2
            blocks = tuple(block(depth + 1) for _ in range(count))
        seconds = rng.choice((0.5, 5, 600, 86_400) if kind == "sleep" else (0.05, 0.3, 1, 2))
        return Node(kind, next(sites), blocks, seconds, rng.randrange(2))

    return (
        *block(0),
        Node(rng.choice(("sleep", "approval", "step")), next(sites), seconds=5),
        Node("effect", next(sites)),
    )


def edited(program: Block, rng: random.Random) -> Block:
    """The program after an update, which adds an operation or renames one."""
    nodes = list(walk(program))
    chosen = rng.choice(nodes)
    new = Node(rng.choice(("step", "effect", "keyed", "call", "own", "send")), ADDED)
    is_renamed = chosen.kind in ("effect", "keyed", "call") and rng.random() < 0.5
    instead = (replace(chosen, name="transfer"),) if is_renamed else (new, chosen)

    def edit(block: Block) -> Iterator[Node]:
        for one in block:
            if one is chosen:
                yield from instead
            else:
                yield (
                    one
                    if one.kind == "retry"
                    else replace(one, blocks=tuple(tuple(edit(inner)) for inner in one.blocks))
                )

    return tuple(edit(program))


def walk(block: Block) -> Iterator[Node]:
    for one in block:
        yield one
        for inner in one.blocks:
            yield from walk(inner)


def smaller(block: Block) -> Iterator[Block]:
    """Each program that has one operation less, or one of its blocks in its place."""
    for place, one in enumerate(block):
        before, after = block[:place], block[place + 1 :]
        for instead in ((), *one.blocks):
            yield (*before, *instead, *after)
        for index, inner in enumerate(one.blocks):
            for less in smaller(inner):
                yield (
                    *before,
                    replace(one, blocks=(*one.blocks[:index], less, *one.blocks[index + 1 :])),
                    *after,
                )


def source(program: Block, spelling: Spelling) -> str:
    return HEAD + "".join(f"    {line}\n" for line in [*_block(program, spelling), "    return seen"])


def _block(block: Block, spelling: Spelling) -> list[str]:
    return [f"    {line}" for node in block for line in _lines(node, spelling)] or ["    pass"]


def _lines(node: Node, spelling: Spelling) -> list[str]:
    site, kind = node.site, node.kind
    if kind == "pause":
        return ["await asyncio.sleep(w.jitter())"]
    if kind in CALLS:
        calls = (SLIPPED_CALLS if kind in SLIPPED_CALLS and not spelling.keeps_rules(site) else CALLS)[kind]
        call = calls[node.variant % len(calls)].format(site=site, name=node.name, seconds=node.seconds)
        return [f"await w.see(seen, {site}, round, {call})"]
    names = [f"part_{site}_{index}" for index in range(len(node.blocks))]
    lines = []
    for name, block in zip(names, node.blocks, strict=True):
        lines += [
            f"async def {name}(seen, round=0):",
            *_block(block, spelling),
            f"    return [*seen, ['{name}', 'ended']]",
        ]
    form = FORMS[kind]
    for part, slip in SLIPPED_PARTS.items():
        form = form.replace(part, slip) if part in form and not spelling.keeps_rules(site) else form
    text = form.format(
        site=site,
        seconds=node.seconds,
        parts=f"[{', '.join(names)}]",
        first=names[0],
        second=names[-1],
        variant=bool(node.variant),
    )
    return lines + text.strip().splitlines()


FORMS = {
    "gather": """
ends = await asyncio.gather(*(part([*seen]) for part in {parts}), return_exceptions=True)
w.join(seen, {site}, ends, raises={variant})
""",
    "first_error": """
w.join(seen, {site}, await asyncio.gather(*(part([*seen]) for part in {parts})))
""",
    "group": """
async with asyncio.TaskGroup() as group:
    tasks = [group.create_task(part([*seen])) for part in {parts}]
w.join(seen, {site}, [task.result() for task in tasks])
""",
    "as_completed": """
tasks = [asyncio.create_task(w.caught(part([*seen]))) for part in {parts}]
with w.cancelling(tasks):
    w.join(seen, {site}, [await one for one in asyncio.as_completed(tasks)])
""",
    "in_any_order": """
parts = (w.caught(part([*seen])) for part in {parts})
if {variant}:
    w.join(seen, {site}, [await one for one in asyncio.as_completed(list(parts))])
else:
    done, _ = await asyncio.wait([asyncio.create_task(one) for one in parts])
    w.join(seen, {site}, [task.result() for task in done])
""",
    "race": """
tasks = [asyncio.create_task(w.caught(part([*seen]))) for part in {parts}]
with w.cancelling(tasks):
    done, _ = await asyncio.wait(tasks, timeout={seconds} if {variant} else None, return_when="FIRST_COMPLETED")
w.join(seen, {site}, [task.result() for task in tasks if task in done])
""",
    "pool": """
async def worker(left, ends):
    while left:
        ends.append(await w.caught(left.pop()([*seen])))
left, ends = {parts}, []
await asyncio.gather(worker(left, ends), worker(left, ends))
w.join(seen, {site}, ends)
""",
    "try": """
try:
    w.join(seen, {site}, [await {first}(seen)])
except Exception as error:
    w.join(seen, {site}, [error])
    await {second}(seen)
""",
    "finally": """
try:
    await {first}(seen)
finally:
    await {second}(seen)
""",
    "retry": """
for again in range(3):
    try:
        await {first}(seen, again)
        break
    except (w.Declined, aip.EffectFailed, aip.errors.AgentFailed):
        await asyncio.sleep({seconds})
""",
    "wait_for": """
try:
    w.join(seen, {site}, [await asyncio.wait_for({first}([*seen]), {seconds})])
except TimeoutError as error:
    w.join(seen, {site}, [error])
    await {second}(seen)
""",
    "timeout": """
try:
    async with asyncio.timeout({seconds}):
        w.join(seen, {site}, [await {first}(seen)])
except TimeoutError as error:
    w.join(seen, {site}, [error])
    await {second}(seen)
""",
    "if": """
await w.see(seen, {site}, round, ctx.step("coin", w.read, {site}))
await ({first} if seen[-1][1][-1] in "02468" else {second})(seen)
""",
    "nested": """
w.join(seen, {site}, [await ctx.step("part", functools.partial(w.run, {first}), [*seen])])
""",
}
