"""Memory in eight languages: how often the right one of 30 personal facts is among the first three hits.

The facts and questions in languages.txt are model-written and model-labelled. Each fact has two questions. Weights were chosen
with the first, which more often shares no word with its fact. The rows give the second, and the first in their notes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from aip.errors import Unavailable
from aip.memory.embedding import EmbeddingModel, load
from aip.memory.items import Found, Item, Query
from aip.memory.search import MemorySearch
from aip.memory.settings import MULTILINGUAL, STATIC

from .peers import SAID_MAX
from .row import Row

BENCH = "memory"
FIRST, GOAL = 3, 0.8


class Facts(NamedTuple):
    texts: Sequence[str]
    tuning: Sequence[str]  # A question for each text.
    held_out: Sequence[str]


def rows(*, large: bool) -> Iterator[Row]:
    for name in (STATIC, MULTILINGUAL) if large else (STATIC,):
        try:
            model = load(name)
        except Unavailable as error:
            yield Row(BENCH, f"{name}: not run: {error.message}"[:SAID_MAX], None, "")
            continue
        for language, facts in read().items():
            search = memory_of(facts.texts, model)
            right = right_hits(search, facts.held_out)
            yield Row(
                BENCH,
                f"{len(facts.texts)} facts in {language}, {Path(name).name}: recall@{FIRST}",
                len(right) / len(facts.held_out),
                "",
                reference="words alone",
                reference_value=recall(memory_of(facts.texts, None), facts.held_out),
                goal=GOAL,
                more_is_better=True,
                note=f"model-labelled; {recall(search, facts.tuning):.2f} on the harder questions used for tuning;"
                f" {sum(hit.weak for hit in right)} of {len(right)} right hits marked weak",
            )


def read() -> dict[str, Facts]:
    _, *blocks = Path(__file__).with_suffix(".txt").read_text(encoding="utf-8").split("\n\n")
    return {
        title.strip("[]"): Facts(*zip(*(line.split("|") for line in lines), strict=True))
        for title, *lines in map(str.splitlines, blocks)
    }


def memory_of(texts: Sequence[str], model: EmbeddingModel | None) -> MemorySearch:
    search = MemorySearch(model)
    search.add([Item(id, text, at_s=0.0) for id, text in enumerate(texts, 1)])
    while search.embed():
        pass
    return search


def recall(search: MemorySearch, questions: Sequence[str]) -> float:
    return len(right_hits(search, questions)) / len(questions)


def right_hits(search: MemorySearch, questions: Sequence[str]) -> list[Found]:
    hits = (search.search(Query(question, limit=FIRST)) for question in questions)
    return [hit for id, found in enumerate(hits, 1) for hit in found if hit.id == id]
