"""Programs that read the clock, random values, fresh ids, sets or a database: outside a step, and as they should."""

from __future__ import annotations

import random
from collections.abc import Callable

from ..generate import Block, Node
from ..writer import Family, Writer, among_others, inner, lines

FRESH = ("time.time()", "uuid.uuid4()", "str(uuid.uuid4())", "int(time.time())")
VALUES = (*FRESH, "random.random()", "price()")
RECORDED = (
    "noted(await ctx.now(), datetime)",
    "noted(await ctx.uuid(), uuid.UUID)",
    "noted((await ctx.random()).random(), float)",
)
CARELESS = ("twice", "twice", "compared", "coin", "coin", "count", "set", "set", "deadline")
CAREFUL = ("once", "once", "recorded", "recorded", "inside", "sorted_set")


def draw(rng: random.Random, node: Callable[..., Node]) -> Block:
    """At most one careless part, so that a stop has one cause."""
    kinds = [rng.choice(CARELESS if rng.random() < 0.6 else CAREFUL), *rng.sample(CAREFUL, rng.randrange(2))]
    return (*among_others(rng, node, *rng.sample(kinds, len(kinds))), node("wait"))


def _used_twice(write: Writer, node: Node, value: str) -> str:
    name = f"value{node.site}"
    again = "await " + write.act(f"ship{node.site}", name)
    return lines(
        f"{name} = {value}",
        "await " + write.act(f"order{node.site}", name),
        write.wait(node.site),
        write.rng.choice((again, again, f'answer["{name}"] = str({name})')),
    )


def _recorded(write: Writer, node: Node) -> str:
    offered, stepped = write.rng.choice(RECORDED), write.rng.choice(VALUES)
    is_offered = write.rng.random() < 0.7
    return _used_twice(write, node, offered if is_offered else f'await ctx.step("value", lambda: {stepped})')


def _once(write: Writer, node: Node) -> str:
    """A time or a fresh id, in an effect that happens once. A slip reads it outside a step."""
    name, site = f"fresh{node.site}", f"stamp{node.site}"
    how = write.rng.choice(("lambda", "lambda", "thread", "partial", "default"))
    act, fresh = write.act(site, name, how, name=site), write.rng.choice(FRESH)
    if write.keeps_rules():
        fresh = f'await ctx.step("fresh", lambda: {fresh})'
    return lines(f"{name} = {fresh}", f'answer["{site}"] = await {act}')


def _inside(write: Writer, node: Node) -> str:
    """An effect whose function reads a time or a fresh id."""
    site, fresh = f"stamp{node.site}", write.rng.choice(FRESH)
    return f'await ctx.effect("{site}", lambda: pay("{site}", {fresh}))'


def _compared(write: Writer, node: Node) -> str:
    name, how = f"value{node.site}", write.rng.choice(("arguments", "keywords", "call", "send", "connector"))
    act = write.act(f"order{node.site}", name, how)
    return write.careless(lines(f"{name} = {write.rng.choice(VALUES)}", f"await {act}"))


def _coin(write: Writer, node: Node) -> str:
    rng, name, site = write.rng, f"is_lucky{node.site}", f"pay{node.site}"
    return write.careless(
        lines(
            f"{name} = " + rng.choice(("random.random() < 0.5", "time.time() % 100 < 3", "price() % 2 == 0")),
            f"if {name}:",
            inner("await " + write.act(site, '"prize"')),
            rng.choice(("", lines("else:", inner("await " + write.act(site, '"comfort"'))))),
            write.wait(node.site),
            rng.choice((f'answer["{name}"] = {name}', "await " + write.act(f"mail{node.site}", name))),
        )
    )


def _count(write: Writer, node: Node) -> str:
    name = f"count{node.site}"
    return write.careless(
        lines(
            f"{name} = 1 + int(random.random() * 3)",
            f"for number in range({name}):",
            inner("await " + write.act(f"pay{node.site}", "number"), write.wait(node.site)),
            f'answer["{name}"] = {name}',
        )
    )


def _set(write: Writer, node: Node) -> str:
    name, site = f"customer{node.site}", f"pay{node.site}"
    text = lines(
        f"for {name} in {'customers()' if node.kind == 'set' else 'sorted(customers())'}:",
        inner(
            f'answer[f"{site} {{{name}}}"] = await {write.act(site, name)}',
            write.rng.choice(("", write.wait(node.site), write.wait(node.site))),
        ),
    )
    return write.careless(text) if node.kind == "set" else text


FAMILY = Family(
    draw,
    {
        "twice": lambda write, node: write.careless(_used_twice(write, node, write.rng.choice(VALUES))),
        "compared": _compared,
        "coin": _coin,
        "count": _count,
        "set": _set,
        "deadline": lambda write, node: write.careless(
            f"await ctx.sleep({600 + node.site} - time.time() % 60)"
        ),
        "once": _once,
        "recorded": _recorded,
        "inside": _inside,
        "sorted_set": _set,
    },
)
