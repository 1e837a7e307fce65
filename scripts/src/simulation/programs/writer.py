"""Writes the programs of `families` as people write them, and notes what the oracle has to know about each."""

from __future__ import annotations

import itertools
import random
import re
import textwrap
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from .generate import Block, Node
from .spelling import Spelling

EFFECTS = ("lambda", "lambda", "thread", "partial", "default", "arguments", "arguments", "keywords")
ACTS = (*EFFECTS, "call", "send", "connector")

IMPORTS = """\
import asyncio
import functools
import random
import time
import uuid
from collections import Counter, defaultdict, deque
from datetime import datetime

import aip
from simulation.programs.outside import *
from simulation.programs.holdings import Holdings

class Desk(aip.Agent):
"""
AGENT = """\
till: aip.Service[Till]

async def on_start(self, ctx: aip.Context) -> None:
    self.till, self.spare = Till(), 0

@aip.capability(effect=True)
async def settle(self, site: str, item: str) -> str:
    return await pay(site, item)

"""


@dataclass(slots=True)
class Program:
    spelling: Spelling
    text: str = ""
    is_durable: bool = True
    careless: set[str] = field(default_factory=set)  # Its lines that may read outside a step.
    once: set[str] = field(default_factory=set)  # Sites of retry loops, whose equal acts are one.

    def listing(self) -> str:
        """The agent, with the numbers of its lines."""
        numbered = [f"{number:4} {line}" for number, line in enumerate(self.text.splitlines(), 1)]
        return "\n".join(numbered[IMPORTS.count("\n") - 1 :])


Form = Callable[["Writer", Node], str]


@dataclass(frozen=True, slots=True)
class Family:
    """`draw` takes a maker of nodes. `agent` gives the body of the class, with `{work}` for the capability."""

    draw: Callable[[random.Random, Callable[..., Node]], Block]
    forms: Mapping[str, Form]
    agent: Callable[[random.Random], str] = lambda _: "{work}"
    last: str = ""  # The statement before the answer.
    has_visitors: bool = False
    is_cancelled: bool = False
    # For programs that `reference.py` cannot execute: a subclass of `Broker`, and the oracle that takes it with its `Ending`.
    broker: Callable[..., Any] | None = None
    judge: Callable[[Any, Any], tuple[str, str] | None] | None = None

    def generate(self, seed: int) -> Block:
        rng, sites = random.Random(f"{seed} program"), itertools.count(1)
        return self.draw(
            rng, lambda kind, *blocks: Node(kind, next(sites), blocks, variant=rng.getrandbits(32))
        )


class Writer:
    """Each node has a stream of choices of its own, so it reads the same in a smaller program."""

    def __init__(self, family: Family, spelling: Spelling) -> None:
        self.program, self.rng = Program(spelling), random.Random(f"{spelling.seed} agent")
        self._family = family

    def write(self, nodes: Block) -> Program:
        body = lines("answer = {}", self.block(nodes), self._family.last, "return answer")
        # An effect that has raised is held in doubt, and only durable work goes on after that.
        needs_records = "except (Declined" in body or re.search(
            r"ctx\.(step|sleep|question|now|uuid|random|checkpoint)", body
        )
        is_durable = self.program.is_durable = bool(
            self.rng.random() < 0.7 or needs_records or self.program.careless or self._family.is_cancelled
        )
        work = lines(
            f"@aip.capability(durable={is_durable})",
            "async def work(self, ctx: aip.Context) -> dict:",
            inner(body),
        )
        agent = AGENT + self._family.agent(self.rng).replace("{work}", work)
        self.program.text = IMPORTS + inner(agent) + "\n"
        return self.program

    def block(self, nodes: Block) -> str:
        around, written = self.rng, []
        for node in nodes:
            self.rng = random.Random(node.variant)
            written.append({**FORMS, **self._family.forms}[node.kind](self, node))
        self.rng = around
        return lines(*written) or "pass"

    def careless(self, text: str) -> str:
        self.program.careless.update(line.strip() for line in text.splitlines())
        return text

    def keeps_rules(self) -> bool:
        """Whether the next place keeps the rules."""
        return self.program.spelling.keeps_rules(self.rng.random())

    def key(self, parts: str) -> str:
        """The argument that tells equal acts apart, unless the author leaves it out."""
        return f", key=ctx.key({parts})" if parts and self.keeps_rules() else ""

    def act(
        self, site: str, item: str, how: str = "", name: str = "", function: str = "pay", key: str = ""
    ) -> str:
        """The awaitable of an act. Effects of different sites often share their name. A slip leaves `key` out."""
        how, shared = how or self.rng.choice(ACTS), self.rng.choice(("pay", site))
        effect, message = f'ctx.effect("{name or shared}", ', f'{{"site": "{site}", "item": name_of({item})}}'
        if self.keeps_rules():
            parts = f'"{site}", {key or f"name_of({item})"}' if key or how == "keyed" else ""
            keyed = self.key(parts)
            given, call = (
                f'"{site}", {item}{keyed})',
                f"{message}{keyed.replace(' key=', ' idempotency_key=')})",
            )
            written = {
                "keywords": f'{effect}{function}, "{site}", item={item}{keyed})',
                "call": f'ctx.call("bank", "pay", {call}',
                "send": f'ctx.send("bank/any", {message}, "pay")',
                "connector": f'ctx.effect("books", {message}{keyed})',
            }
            if function == "pay":
                written["thread"] = f"{effect}post, {given}"
                written["partial"] = f"{effect}self.till.pay, {given}"
                written["default"] = f'ctx.call_own("settle", {call}'
            return written.get(how, f"{effect}{function}, {given}")
        if function == "pay" and self.rng.random() < 0.1:
            return f'self.settle("{site}", name_of({item}))'
        if how == "default" and not item.isidentifier():
            how = "partial"
        return {
            "lambda": f'{effect}lambda: {function}("{site}", {item}))',
            "thread": f'{effect}lambda: {"post" if function == "pay" else function}("{site}", {item}))',
            "partial": f'{effect}functools.partial({function}, "{site}", {item}))',
            "default": f'{effect}lambda {item}={item}: {function}("{site}", {item}))',
            "arguments": f'{effect}{function}, "{site}", {item})',
            "keywords": f'{effect}{function}, "{site}", item={item})',
            "keyed": f'{effect}lambda: {function}("{site}", {item}), key=f"{site}-{{name_of({item})}}")',
            "call": f'ctx.call("bank", "pay", {message})',
            "send": f'ctx.send("bank/any", {message}, "pay")',
            "connector": f'ctx.effect("books", {message})',
        }[how]

    def step(self, name: str, function: str, *arguments: str) -> str:
        if self.rng.random() < 0.5 or self.keeps_rules():
            return f'ctx.step("{name}", {", ".join((function, *arguments))})'
        return f'ctx.step("{name}", lambda: {function}({", ".join(arguments)}))'

    def wait(self, site: int) -> str:
        seconds = self.rng.choice((0.5, 5, 5, 600, 86_400, None))
        return f"await ctx.sleep({seconds})" if seconds else f'await ctx.question("Go on with {site}?")'


def lines(*parts: str) -> str:
    return "\n".join(part for part in parts if part)


def inner(*parts: str) -> str:
    return textwrap.indent(lines(*parts), "    ")


def branches(write: Writer, node: Node) -> str:
    names = [f"part{node.site}_{index}" for index in range(len(node.blocks))]
    calls = ", ".join(f"{name}()" for name in names)
    join = write.rng.choice(
        (
            f"await asyncio.gather({calls})",
            f"await asyncio.gather({calls}, return_exceptions=True)",
            lines(
                "async with asyncio.TaskGroup() as group:",
                inner(*(f"group.create_task({name}())" for name in names)),
            ),
        )
    )
    parts = zip(names, node.blocks, strict=True)
    return lines(*(lines(f"async def {name}():", inner(write.block(block))) for name, block in parts), join)


FORMS: dict[str, Form] = {
    "act": lambda write, node: f'answer["pay{node.site} x"] = await ' + write.act(f"pay{node.site}", '"x"'),
    "step": lambda write, node: (
        f'answer["load{node.site} x"] = await ' + write.step("load", "load", f'"load{node.site}"', '"x"')
    ),
    "wait": lambda write, node: write.wait(node.site),
    "branches": branches,
}
"""The forms of all families."""


def among_others(rng: random.Random, node: Callable[..., Node], *kinds: str) -> Block:
    """Nodes of these kinds, with acts, steps and waits around them."""

    def others() -> list[Node]:
        return [node(rng.choice(("act", "step", "wait", "wait"))) for _ in range(rng.choice((0, 0, 1, 2)))]

    return (*others(), *(one for kind in kinds for one in (node(kind), *others())))
