"""A memory as its client sees it: calls to its agent on a real platform, through guard and journal, by the wall clock."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from .row import Row, measured, spread
from .stage import stage

BENCH = "memory"
MEMORY = "memory/bench"
REMEMBER = "remember {:,} texts, as the client sees it"
RECALL = "recall, {:,} items, as the client sees it: p50"
SCRIPT_GOAL = 2.0  # Times the bare script.


def rows(
    texts: Sequence[str], questions: Sequence[str], at_once: int, script: Callable[[str], object], small: int
) -> list[Row]:
    """`script` searches the first `small` texts. A call with `at_once` texts returns when they have their vectors."""
    with stage() as staged:

        def remember_s(some: Sequence[str]) -> float:
            began = time.perf_counter()
            for first in range(0, len(some), at_once):
                arguments = {"text": list(some[first : first + at_once]), "session": f"{len(some)}-{first}"}
                staged.platform.call(MEMORY, "remember", arguments)
            return time.perf_counter() - began

        def recall(question: str) -> None:
            staged.platform.call(MEMORY, "recall", {"query": question})

        recall(questions[0])  # Starts the agent.
        took_s = remember_s(texts[:small])
        ours, bare = zip(*[(_ms(recall, one), _ms(script, one)) for one in questions], strict=True)
        took_s += remember_s(texts[small:])
        of_all = [_ms(recall, one) for one in questions]
    bare_ms = spread(bare).median
    return [
        measured(
            BENCH,
            RECALL.format(small),
            ours,
            "ms",
            reference="a bare script with faiss and FTS5",
            reference_value=bare_ms,
            goal=SCRIPT_GOAL * bare_ms,
        ),
        measured(BENCH, RECALL.format(len(texts)), of_all, "ms"),
        Row(
            BENCH, REMEMBER.format(len(texts)), took_s, "s", note="on disk, with words and vectors searchable"
        ),
    ]


def _ms(ask: Callable[[str], object], question: str) -> float:
    began = time.perf_counter()
    ask(question)
    return (time.perf_counter() - began) * 1e3
