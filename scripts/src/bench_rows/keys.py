"""Keys that four nodes hold: a signature beside a bare Ray call, and unsealing beside one verification by py-ecc.

The nodes are processes of this machine. Unsealing is measured on their folders, with all holders in this process: the sum of
their work, which nodes do at the same time.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import Callable

from aip import client
from aip.actors.ipc.paths import SHARES, lasting_folders
from aip.actors.keys import files
from aip.actors.keys.client import deal
from aip.actors.keys.issuing import issuing_key
from aip.actors.keys.recovery import deal_shares
from aip.actors.launch import step
from aip.identity import proof
from aip.identity.threshold.coordinator import Coordinator
from aip.identity.threshold.holder import Holder, HolderFolder
from aip.identity.threshold.records import encode
from aip.identity.threshold.requests import UNSEALING, Request
from aip.storage.settings import Home

from . import ask, bare_ray
from .row import Row, measured, spread
from .stage import temporary_home

BENCH = "keys"
SIGNATURES, ROUNDS = 100, 5
SIGNING_GOAL, UNSEALING_GOAL = 20, 4  # Times the reference.


def rows() -> list[Row]:
    with temporary_home() as home:
        home.make()
        deal_shares(home, ["ada", "bob"], 2, home.root.parent, int(time.time()), lambda _: None)
        (home.root / "aip.yaml").write_text("at_rest: {key: nodes}")
        with client.connect(home, start=True) as platform:
            deal(home, "spread", holders=0, without=(), by="bench")
            key, numbers = issuing_key(home), itertools.count()
            signing = _times_ms(lambda: proof.sign_jws({"id": next(numbers)}, key, "bench"), SIGNATURES)
            bare = bare_ray.rounds(platform.record, ask.RAY_COUNT, ask.RAY_ROUNDS)
            refreshing = _times_ms(lambda: deal(home, "refresh", holders=0, without=(), by="bench"), 1)
            starting = _times_ms(
                lambda: step.run(home, platform.record, "aip.actors.launch.unsealing", [""], lambda _: None),
                1,
            )
            call_ms = spread([found["p50_us"] for found in bare]).median / 1e3
            return [
                measured(
                    BENCH,
                    "a signature by 3 of 4 nodes",
                    signing,
                    "ms",
                    reference="bare Ray actor call",
                    reference_value=call_ms,
                    goal=SIGNING_GOAL * call_ms,
                    note="with its durable audit entry, and each holder's durable checkpoint",
                ),
                _unsealing(home),
                measured(BENCH, "unsealing as a step of aip up", starting, "ms", note="with its processes"),
                measured(BENCH, "a refresh of both keys", refreshing, "ms"),
            ]


def _unsealing(home: Home) -> Row:
    from aip.identity.threshold import bls  # Other benchmarks need not wait for py-ecc.

    folders = lasting_folders(str(home.root)).glob(f"*/{SHARES}")
    holders = {str(one): Holder(HolderFolder(one), time.time, os.urandom, unseals=True) for one in folders}

    async def carry(node: str, request: Request) -> bytes:
        return holders[node].answer(encode(request))

    record, coordinator = files.records_of(home)[files.HOME], Coordinator(carry, os.urandom, print)
    asyncio.run(coordinator.find(list(holders), [record]))
    signature = asyncio.run(coordinator.unseal(record.key))
    unsealing, verifying = [], []
    for _ in range(ROUNDS):
        unsealing += _times_ms(lambda: asyncio.run(coordinator.unseal(record.key)), 1)
        verifying += _times_ms(lambda: bls.verifies(record.key.public, UNSEALING, signature), 1)
    reference = spread(verifying).median
    return measured(
        BENCH,
        "unsealing by 3 of 4 holders, the work of all",
        unsealing,
        "ms",
        reference="one verification by py-ecc",
        reference_value=reference,
        goal=UNSEALING_GOAL * reference,
    )


def _times_ms(work: Callable[[], object], count: int) -> list[float]:
    times = []
    for _ in range(count):
        began = time.perf_counter()
        work()
        times.append((time.perf_counter() - began) * 1e3)
    return times
