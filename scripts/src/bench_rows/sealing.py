"""A durable plan of a thousand steps in a sealed home, beside the same plan in an open one: the processor time of all processes.

Both platforms are up, and their runs alternate.
"""

from __future__ import annotations

import os
import secrets

from .durable import TASKS, chain
from .row import Row, measured, spread
from .stage import stage

ROUNDS = 7
RATIO_GOAL = 1.1


def rows() -> list[Row]:
    os.environ["HOME_KEY"] = secrets.token_hex(32)
    with stage() as bare, stage(settings="at_rest: {key: secret:HOME_KEY}") as sealed:
        spent: dict[str, list[float]] = {"bare": [], "sealed": []}
        for platform in (bare, sealed):
            platform.run(platform.plan("warm", chain(10)))
        for _ in range(ROUNDS):
            for name, platform in (("bare", bare), ("sealed", sealed)):
                spent[name].append(platform.run(platform.plan("chain", chain(TASKS))).cpu_s)
    reference = spread(spent["bare"]).median
    return [
        measured(
            "sealing",
            f"chain of {TASKS:,} steps in a sealed home",
            spent["sealed"],
            "s CPU",
            reference="in an open home",
            reference_value=reference,
            goal=reference * RATIO_GOAL,
        )
    ]
