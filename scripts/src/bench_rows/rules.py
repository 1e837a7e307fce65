"""The cost of a decision under rules that remember: the five of examples/returns, which have two sums and four lookups.

It is the CPU time of fetching, judging and reserving, with the memory in the same process.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from pathlib import Path

from aip.runtime import codec
from aip.runtime.delivery.placement import NO_FACTS
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.checks import Callee
from aip.testing.local_platform import CREDENTIALS
from aip.testing.policy import enforced

from .row import Row, measured

BENCH = "policy"
RULES = Path(__file__).resolve().parents[3] / "examples" / "returns" / "rules.yaml"
DECISIONS, REPEATS = 200, 5


def rows() -> list[Row]:
    early, late = (asyncio.run(_decisions_us(turns)) for turns in (2, 200))
    beside = {"reference": "at turn 2", "reference_value": statistics.median(early)}
    return [
        measured(
            BENCH,
            "decision under five rules that remember, at turn 200: p50",
            late,
            "µs",
            goal=1_000.0,
            **beside,
        )
    ]


async def _decisions_us(turns: int) -> list[float]:
    async def nobody(*_: str) -> list[str]:
        return []

    with enforced(RULES, lambda _: NO_FACTS, time.time, CREDENTIALS, nobody) as policy:

        async def call(id: str, capability: str, given: object, result: object) -> float:
            envelope = Envelope(id, Kind.CALL, "client/a", "support/a", capability, codec.encode(given))
            callee, began = Callee(lambda: given, True, acts_once=True), time.thread_time_ns()
            recall = await policy.rules.recall(envelope, callee, "")
            assert recall is not None
            policy.rules.judge(envelope, callee._replace(recall=recall))
            assert await recall.reserve()
            spent_us = (time.thread_time_ns() - began) / 1_000
            await recall.succeeded(codec.encode(result))
            return spent_us

        order = {"customer": "ada", "usd": 400, "goods": "lamp", "delivered": "2999-01-01T00:00:00Z"}
        for turn in range(turns):
            await call(f"o{turn}", "get_order", {"id": str(turn)}, order)
        refund = {"order": "1", "customer": "ada", "usd": 0.01}
        return [
            statistics.median(
                [await call(f"r{repeat}-{one}", "refund", refund, "paid") for one in range(DECISIONS)]
            )
            for repeat in range(REPEATS)
        ]
