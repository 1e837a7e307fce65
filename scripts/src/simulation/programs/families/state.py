"""Work that changes its agent's `State`, while other messages change it too. A slip uses an attribute or a checkpoint instead.

Most changes commute, so the final state shows whether each took effect once. `looks_at` marks the statements that do not.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from ..generate import Block, Node
from ..writer import Family, Form, Writer, inner, lines

CHANGES = ("number", "number", "list", "dict", "new_key", "nested", "counted", "slots", "beside_secret")
READS = ("decide", "report", "overwrite", "queue", "read_and_write", "report_nested")

AGENT = """\
State = Holdings
reentrant = {reentrant}

@aip.capability
async def show(self, ctx: aip.Context) -> dict:
    return (await ctx.state()).shown() | {"spare": self.spare}

@aip.capability
async def deposit(self, number: int, ctx: aip.Context) -> None:
    await ctx.update(Holdings.receive, number)

@aip.capability(durable=True)
async def subscribe(self, number: int, ctx: aip.Context) -> None:
    await ctx.update(Holdings.receive, number)
    await ctx.sleep(5)
    await ctx.update(Holdings.enter, f"renewal {number}")

{work}"""
SLIPS = (
    "self.spare += SITE",
    "await ctx.checkpoint({'balance': SITE})",
    "usd = SITE\nawait ctx.update(lambda held: held.take(usd))",
)


def agent(rng: random.Random) -> str:
    return AGENT.replace("{reentrant}", str(rng.random() < 0.4))


def draw(rng: random.Random, node: Callable[..., Node]) -> Block:
    kinds = [*rng.sample((*CHANGES, *READS, "alias", "counter", "branches", "loop"), 4), "wait", "act"]

    def block(depth: int, may_read: bool) -> Block:
        # A read beside another branch would depend on their race.
        some = [one for one in kinds if (may_read or one not in READS) and (depth < 2 or one in CHANGES)]
        some = [one for one in some if depth == 0 or one != "loop"] or ["wait"]
        return tuple(make(rng.choice(some), depth, may_read) for _ in range(rng.randint(1, 4 - depth)))

    def make(kind: str, depth: int, may_read: bool) -> Node:
        if kind == "branches":
            return node(kind, block(depth + 1, False), block(depth + 1, False))
        if kind == "loop":  # Equal acts are the matter of `repeats`.
            return node(kind, (node(rng.choice(CHANGES)), node("wait")))
        return node(kind, block(depth + 1, may_read)) if kind in ("alias", "counter") else node(kind)

    return (*block(0, True), node("wait"), *block(0, True))


def update(call: str) -> str:
    return f"await ctx.update(Holdings.{call})"


def _change(statement: str) -> Form:
    return lambda write, node: (statement if write.keeps_rules() else write.rng.choice(SLIPS)).replace(
        "SITE", str(node.site)
    )


def _read(node: Node) -> str:
    look = f"looks_at({node.site})"
    return lines(look, f"held{node.site} = await ctx.state()", look)


def _copy(write: Writer, node: Node) -> str:
    """A change to the result of `ctx.state` is none to the state."""
    name = f"copy{node.site}"
    return lines(
        f"{name} = await ctx.state()",
        write.wait(node.site),
        write.block(node.blocks[0]),
        f"{name}.take({node.site})",
    )


def _counter(write: Writer, node: Node) -> str:
    body = inner(write.block(node.blocks[0]))
    return lines(update("occupy, 1"), "try:", body, "finally:", inner(update("occupy, -1")))


def _decide(write: Writer, node: Node) -> str:
    granted, refused = (
        inner("await " + write.act(f"pay{node.site}", end)) for end in ('"granted"', '"refused"')
    )
    return lines(f"if {update(f'grant, {node.site}')}:", granted, "else:", refused)


def _report(write: Writer, node: Node) -> str:
    balance = f"held{node.site}.balance"
    tell = "await " + write.act(f"tell{node.site}", balance) if write.rng.random() < 0.7 else ""
    return lines(_read(node), tell, f'answer["balance{node.site}"] = {balance}')


def _queue(write: Writer, node: Node) -> str:
    job, number = f"job{node.site}", f"number{node.site}"
    act, wait = "await " + write.act(f"run{node.site}", job), write.rng.choice(("", write.wait(node.site)))
    return lines(
        f"{number} = 0",
        f"while {job} := {update(f'next_job, {node.site}, {number}')}:",
        inner(act, wait, f"{number} += 1"),
    )


FORMS: dict[str, Form] = {
    "number": _change(update("take, SITE")),
    "list": _change(update('enter, "entry SITE"')),
    "dict": _change(update('credit, "ada", SITE')),
    "new_key": _change(update('credit, "new SITE", 1')),
    "nested": _change(lines(update("take, 1"), update("take, 1"))),
    "counted": _change(update("count, SITE")),
    "slots": _change("await asyncio.gather(*[ctx.update(Holdings.take, 1) for _ in range(3)])"),
    "beside_secret": _change(
        lines("try:", inner(update("overdraw, SITE")), "except Declined:", inner("pass"))
    ),
    "alias": _copy,
    "counter": _counter,
    "loop": lambda write, node: lines("for _ in range(3):", inner(write.block(node.blocks[0]))),
    "decide": _decide,
    "report": _report,
    "report_nested": lambda _, node: lines(_read(node), f'answer["seen{node.site}"] = held{node.site}.stage'),
    "queue": _queue,
    "overwrite": _change(update("move_on, SITE")),
    "read_and_write": _change('answer["doubleSITE"] = ' + update("double, SITE")),
}

FAMILY = Family(draw, FORMS, agent, has_visitors=True)
