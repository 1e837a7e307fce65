"""kill -9 of a process that writes to a memory: what was acknowledged is there once, and answers are those of a new index."""

from __future__ import annotations

import os
import random
import signal
import time
from pathlib import Path

from aip.memory.items import Item, Query
from aip.memory.search import MemorySearch
from aip.memory.store import MemoryStore

KILLS, KILLS_SAMPLED = 60, 20
WORDS = ["boat", "nut", "Oslo", "opera", "rain", "tea"]
LIKE = Item(0, "", 1.0, "ada")


def remember_for_ever(folder: Path, acknowledged: int, seed: int) -> None:
    """Remember, correct and forget, and write the id of each item after it was acknowledged."""
    rng = random.Random(seed)
    store = MemoryStore(folder, MemorySearch)
    number = store.contents.last_id
    last: list[int] = []
    while True:
        number += 1
        text = f"{rng.choice(WORDS)} {rng.choice(WORDS)} number {seed}-{number}"
        last = store.remember([text], LIKE, last if rng.random() < 0.2 else ())
        os.write(acknowledged, b"+%d\n" % last[0])
        if rng.random() < 0.1:
            store.forget(last)
            os.write(acknowledged, b"-%d\n" % last[0])
            last = []


def written_until_killed(folder: Path, seed: int, delay_s: float) -> list[str]:
    """What a process had acknowledged when it was killed."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.close(reading)
            remember_for_ever(folder, writing, seed)
        finally:
            os._exit(1)
    os.close(writing)
    with os.fdopen(reading) as acknowledged:
        lines = [acknowledged.readline() for _ in range(4)]  # It has started, and is at work.
        time.sleep(delay_s)
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        return [*lines, *acknowledged.readlines()]


def test_nothing_acknowledged_is_lost_by_kill_9(tmp_path: Path, thorough: bool) -> None:
    rng = random.Random(7)
    known: set[int] = set()
    for seed in range(KILLS if thorough else KILLS_SAMPLED):
        for line in written_until_killed(tmp_path / "m", seed, rng.uniform(0, 0.02)):
            (known.add if line[0] == "+" else known.discard)(int(line[1:]))
        store = MemoryStore(tmp_path / "m", MemorySearch)
        held = store.contents.items
        # The last request may have been carried out without its answer: one item more, or one less.
        assert len(known ^ held.keys()) <= 1, f"seed {seed}"
        texts = [item.text for item in held.values()]
        assert len(set(texts)) == len(texts), f"seed {seed}"
        known = set(held)
        anew = MemorySearch()
        anew.add(list(store.contents.current()))
        for word in WORDS:
            question = Query(word, 20)
            assert [found for _, found in store.recall(question)] == anew.search(question), f"seed {seed}"
        del store
    assert len(known) > KILLS_SAMPLED
