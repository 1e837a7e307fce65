"""The registry: a search among many agents, beside a call that the registry answers without work."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from functools import partial

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from aip.identity.card import Card
from aip.identity.did import did_of

from .row import Row, quantile
from .stage import Stage

BENCH = "gateway"  # Its rows belong to the same run as those of the protocols.
AGENTS = 10_000
CALLS = 1_000
GOAL = 10.0  # Times the empty call.
THINGS = (
    "invoices",
    "letters",
    "contracts",
    "images",
    "prices",
    "routes",
    "recipes",
    "tests",
    "maps",
    "songs",
)
VERBS = (
    "reads",
    "writes",
    "checks",
    "translates",
    "sorts",
    "compares",
    "draws",
    "explains",
    "finds",
    "plans",
)


def rows(stage: Stage, agents: int = AGENTS) -> list[Row]:
    rng, now = random.Random(1), time.time()

    def said() -> str:
        """Some hundred words would rank alike; each agent has the twenty of a good description."""
        some = (f"{rng.choice(VERBS)} {rng.choice(THINGS)} of kind {rng.randrange(1_000)}" for _ in range(4))
        return ", ".join(some)

    for number in range(agents):
        key = Ed25519PrivateKey.from_private_bytes(number.to_bytes(32, "big"))
        did = did_of(key.public_key())
        capability = rng.choice(THINGS)
        card = Card(did, f"agent/{number}", said(), owner=did, capabilities={capability: {"doc": said()}})
        stage.platform.announce(card.signed(key, now))
    queries = [f"{rng.choice(VERBS)} {rng.choice(THINGS)} {rng.randrange(1_000)}" for _ in range(CALLS)]
    search, empty = [], []
    for query in queries:  # In turn, so that a busy machine slows both.
        empty.append(_ms(partial(stage.platform.ask, "registry", "revision")))
        search.append(_ms(partial(stage.platform.find_agents, query)))
    floor_ms = quantile(empty, 0.99)
    return [
        Row(
            BENCH,
            f"search among {agents:,} agents, p99",
            quantile(search, 0.99),
            "ms",
            reference="an empty call of the registry, p99",
            reference_value=floor_ms,
            goal=GOAL * floor_ms,
            note=f"p50 {quantile(search, 0.5):.2g} ms, of the empty call {quantile(empty, 0.5):.2g} ms",
        )
    ]


def _ms(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return (time.perf_counter() - began) * 1_000
