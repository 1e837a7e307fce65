"""Work that holds something and has to give it back when it is cancelled. `began` and `ended` mark the protected block."""

from __future__ import annotations

import random
from collections.abc import Callable

from ..generate import Block, Node
from ..writer import Family, Writer, inner, lines
from . import state


def draw(rng: random.Random, node: Callable[..., Node]) -> Block:
    def block(depth: int) -> Block:
        kinds = ("act", "step", "wait", "wait", *(("hold", "hold", "branches") if depth < 2 else ()))
        return tuple(make(rng.choice(kinds), depth) for _ in range(rng.randint(1, 2)))

    def make(kind: str, depth: int) -> Node:
        if kind == "branches":
            return node(kind, (make("hold", depth + 1),), block(depth + 2))
        if kind == "hold":
            more = tuple(node(rng.choice(("act", "step", "wait"))) for _ in range(rng.choice((0, 0, 1, 2))))
            return node(kind, (*block(depth + 1), node("wait")), more)
        return node(kind)

    return (make(rng.choice(("hold", "hold", "branches")), 0), *block(1))


def _hold(write: Writer, node: Node) -> str:
    rng, site = write.rng, node.site
    handler = rng.choice(("finally:", "finally:", "except asyncio.CancelledError:"))
    counts = handler == "finally:" and rng.random() < 0.3
    enter, leave = state.update("occupy, 1"), state.update("occupy, -1")
    return lines(
        f"held{site} = await " + write.act(f"hold{site}", '"seat"'),
        enter * counts,
        "try:",
        inner(f"began({site})", write.block(node.blocks[0]), f"ended({site})"),
        handler,
        inner(
            leave * counts,
            write.block(node.blocks[1]) if node.blocks[1] else "",
            "await " + write.act(f"release{site}", f"held{site}"),
            "raise" * (handler != "finally:"),
        ),
    )


FAMILY = Family(draw, {"hold": _hold}, state.agent, "ended(0)", is_cancelled=True)
