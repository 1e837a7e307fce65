"""The search of memories: what it finds, and what that costs.

Quality is the share of the right texts among the first 5 and 10 hits for public questions (`memory_questions.py`), beside FTS5's
own BM25 on the same texts, each after its speaker's name.

Costs of the search and its index are processor time, which other
work on the machine changes least. Other systems stand beside the rows of `memory_client`.
"""

from __future__ import annotations

import ctypes
import gc
import json
import multiprocessing
import os
import random
import re
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import faiss
import numpy as np
import numpy.typing as npt

from aip.errors import Unavailable
from aip.memory import reranker
from aip.memory.embedding import EmbeddingModel, load
from aip.memory.items import Item, Query
from aip.memory.search import CANDIDATES_MIN, MemorySearch
from aip.memory.settings import NONE, STATIC
from aip.memory.vectors import Vectors

from . import corrections, importance, languages, memory_client, peers
from .memory_questions import HELD_OUT, Questions, read_all
from .row import Row, quantile, spread

BENCH = "memory"
SEED = 1
QUESTIONS = "AIP_BENCH_QUESTIONS"  # Names the questions of a whole run.
MINILM = "Xenova/all-MiniLM-L6-v2"
SMALL, LARGE = 10_000, 100_000
ASKED = 200
STARTS = 5
WANTED = 10
MEMORIES, MEMORIES_LARGE, ITEMS_OF_EACH = 1_000, 10_000, 100

Ask = Callable[[str], Sequence[int]]


def rows(questions: Path | None, *, large: bool, beside: bool) -> Iterator[Row]:
    if named := questions or os.environ.get(QUESTIONS):
        for memories in read_all(Path(named)).values():
            yield from quality(memories, STATIC)
            if memories[0].name == HELD_OUT:
                chats = [(one.items, [ids for _, ids in one.asked]) for one in memories]
                yield importance.retention_row(BENCH, chats)
            if large:
                yield from quality(memories, MINILM)
                yield from quality(memories, MINILM, reranker.SUGGESTED)
    else:
        how = f"pass --questions, or set {QUESTIONS}, to the folder data of github.com/danny911kr/REALTALK"
        yield Row(BENCH, "recall on real conversations: not run, no data", None, "", note=how)
    if questions is None:
        yield from corrections.rows()
        yield from corrections.rows(MINILM) if large else ()
        yield from languages.rows(large=large)
        yield from costs(beside)


# Quality


def quality(memories: Sequence[Questions], embedding: str, reranking: str = NONE) -> Iterator[Row]:
    name = f"{memories[0].name}, {embedding}{'' if reranking == NONE else ' with a reranker'}"
    try:
        model, rerank = load(embedding), reranker.load(reranking)
    except Unavailable as error:
        yield Row(BENCH, f"{name}: not run: {error.message}"[: peers.SAID_MAX], None, "")
        return
    ours, theirs, right, weak = [], [], [], []
    for memory in memories:
        search, bm25 = filled(memory.items, model, rerank), bare_words(memory.items)
        for question, ids in memory.asked:
            hits = search.search(Query(question, limit=WANTED))
            ours.append([hit.id for hit in hits])
            theirs.append([id for id, _ in _ask_words(bm25, question, WANTED)])
            right.append(ids)
            weak += [hit.weak for hit in hits if hit.id in ids]
        bm25.close()
    texts = sum(len(memory.items) for memory in memories)
    for count, least, kind in (
        (5, 1, ""),
        (WANTED, 1, ""),
        (WANTED, 2, ", questions with several right texts"),
    ):
        if chosen := {number: ids for number, ids in enumerate(right) if len(ids) >= least}:
            plain = _recall(theirs, chosen, count)
            yield Row(
                BENCH,
                f"{name}: recall@{count}{kind}",
                _recall(ours, chosen, count),
                "",
                "FTS5's BM25",
                plain,
                plain,
                more_is_better=True,
                note=f"{len(chosen):,} questions, {texts:,} texts",
            )
    yield Row(BENCH, f"{name}: right hits marked weak", sum(weak) / max(1, len(weak)), "")


def _recall(found: Sequence[Sequence[int]], right: Mapping[int, set[int]], count: int) -> float:
    return float(np.mean([len(ids & set(found[number][:count])) / len(ids) for number, ids in right.items()]))


# Costs


def costs(beside: bool) -> Iterator[Row]:
    model = load(STATIC)
    assert model is not None
    texts = made_texts(LARGE + ASKED)
    questions = [" ".join(text.split()[:8]) for text in texts[LARGE:]]
    items = [
        Item(id, text, at_s=float(id), session=f"day {id // 50}") for id, text in enumerate(texts[:LARGE], 1)
    ]

    small = filled(items[:SMALL], model)
    ours = times_ms(asking(small), questions)
    script = bare_search(items[:SMALL], model)
    bare = times_ms(script, questions)
    yield Row(BENCH, f"recall by text, {SMALL:,} items: p99", quantile(ours, 0.99), "ms", goal=10.0)
    bare_p50 = quantile(bare, 0.5)
    name = "a bare script with faiss and FTS5"
    p50 = quantile(ours, 0.5)
    note = "the search alone, without the call to its agent"
    yield Row(
        BENCH, f"recall by text, {SMALL:,} items: p50", p50, "ms", name, bare_p50, 2 * bare_p50, note=note
    )

    large = filled(items, model)
    ours_large = times_ms(asking(large), questions)
    together = Row(
        BENCH, f"words and vectors together, {LARGE:,} items: p50", quantile(ours_large, 0.5), "ms"
    )
    name = f"{SMALL:,} items"
    yield Row(BENCH, f"recall, {LARGE:,} items: p50", together.value, "ms", name, p50, goal=6 * p50)
    add_small, add_large = add_ms([small, large], texts[LARGE:])
    yield Row(
        BENCH, f"remember (index), {LARGE:,} items", add_large, "ms", name, add_small, goal=1.5 * add_small
    )
    del small, large
    gc.collect()
    start_small, start_large = starts_s([items[:SMALL], items], model)
    yield Row(
        BENCH, f"start (index), {LARGE:,} items", start_large, "s", name, start_small, goal=12 * start_small
    )

    vectors = np.concatenate([model.embed(texts[at : at + 1_000]) for at in range(0, len(texts), 1_000)])
    made, *found = vector_rows(vectors[:LARGE], vectors[LARGE:])
    yield from found
    yield together
    yield made
    seen = memory_client.rows(texts[:LARGE], questions, model.texts_at_once, script, SMALL)
    yield from seen
    if beside:
        with tempfile.TemporaryDirectory(prefix="aip-bench-") as folder:
            np.save(Path(folder) / "vectors.npy", vectors)
            (Path(folder) / "texts.json").write_text(
                json.dumps({"texts": texts[:LARGE], "questions": questions})
            )
            for peer in peers.PEERS[BENCH]:
                yield from peers.rows(peer, seen, folder)


def vector_rows(vectors: npt.NDArray[np.float32], asked: npt.NDArray[np.float32]) -> list[Row]:
    """The time until vectors can be searched; that of a search, and what it finds."""
    began_s = time.process_time()
    index = Vectors(vectors.shape[1])
    index.add(range(len(vectors)), vectors)
    made = Row(BENCH, f"vectors of {LARGE:,} texts searchable", time.process_time() - began_s, "s")
    flat = faiss.IndexFlatIP(vectors.shape[1])
    flat.add(vectors)
    ours: list[float] = []
    theirs: list[float] = []
    recalls = []
    for vector in asked:
        began_s = time.thread_time()
        rows = index.nearest(vector, CANDIDATES_MIN)
        best = rows[np.argsort(-index.likeness(vector, rows))][:WANTED]
        ours.append((time.thread_time() - began_s) * 1e3)
        began_s = time.thread_time()
        _, exact = flat.search(vector[None], WANTED)
        theirs.append((time.thread_time() - began_s) * 1e3)
        recalls.append(len({*best.tolist()} & {*exact[0].tolist()}) / WANTED)
    plain, name = quantile(theirs, 0.5), f"vector search, {LARGE:,}"
    p50 = Row(BENCH, f"{name}: p50", quantile(ours, 0.5), "ms", "IndexFlatIP", plain, goal=plain / 3)
    recall = Row(BENCH, f"{name}: recall@10", float(np.mean(recalls)), "", goal=0.99, more_is_better=True)
    return [made, p50, recall]


def idle_memory(count: int) -> Row:
    """The RAM that stays of many memories that have been asked once and dropped.

    A new process measures it. In this one, the memories would fill the holes that earlier benchmarks left in the heap, and the
    release of those holes would count as theirs.
    """
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        full, idle = process.submit(_growth_mib, count).result()
    name = f"RAM of {count:,} memories of {ITEMS_OF_EACH} items after they were idle"
    return Row("idle_memory", name, idle, "MiB", "in use", full, goal=full / 4)


def _growth_mib(count: int) -> tuple[float, float]:
    """The growth of this process with the memories in use, and after they were dropped."""
    model = load(STATIC)
    texts = made_texts(ITEMS_OF_EACH + 1)
    items = [Item(id, text, at_s=0.0) for id, text in enumerate(texts[1:], 1)]
    filled(items, model).search(Query(texts[0]))
    _release()  # Loading the model leaves garbage too.
    before = _resident_mib()
    memories = [filled(items, model) for _ in range(count)]
    for made in memories:
        made.search(Query(texts[0]))
    del made
    full = _resident_mib() - before
    memories.clear()
    _release()
    return full, _resident_mib() - before


def _release() -> None:
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)  # As `aip.memory.agent` does after memories have stopped.


def _resident_mib() -> float:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def filled(
    items: Sequence[Item], model: EmbeddingModel | None, rerank: reranker.Reranker | None = None
) -> MemorySearch:
    search = MemorySearch(model, rerank)
    search.add(items)
    while search.embed():
        pass
    return search


def asking(search: MemorySearch) -> Ask:
    return lambda question: [hit.id for hit in search.search(Query(question))]


def add_ms(searches: Sequence[MemorySearch], texts: Sequence[str]) -> list[float]:
    """The median for one more item in each search. They take turns, since the machine's speed changes."""
    times: list[list[float]] = [[] for _ in searches]
    for id, text in enumerate(texts, LARGE + 1):
        for search, took in zip(searches, times, strict=True):
            began_s = time.thread_time()
            search.add([Item(id, text, at_s=float(id))])
            took.append((time.thread_time() - began_s) * 1e3)
    return [spread(took).median for took in times]


def starts_s(memories: Sequence[Sequence[Item]], model: EmbeddingModel) -> list[float]:
    """The median for the index of each memory. They take turns, and all words have been seen by this process."""
    times: list[list[float]] = [[] for _ in memories]
    for _ in range(STARTS):
        for items, took in zip(memories, times, strict=True):
            began_s = time.process_time()
            filled(items, model)
            took.append(time.process_time() - began_s)
    return [spread(took).median for took in times]


def times_ms(ask: Callable[[str], object], questions: Sequence[str]) -> list[float]:
    ask(questions[0])
    times = []
    for question in questions:
        began_s = time.thread_time()
        ask(question)
        times.append((time.thread_time() - began_s) * 1e3)
    return times


def bare_words(items: Sequence[Item]) -> sqlite3.Connection:
    database = sqlite3.connect(":memory:")
    database.execute("CREATE VIRTUAL TABLE texts USING fts5(text, tokenize='porter unicode61')")
    database.executemany(
        "INSERT INTO texts (rowid, text) VALUES (?, ?)",
        ((item.id, f"{item.person} {item.text}") for item in items),
    )
    return database


def _ask_words(database: sqlite3.Connection, question: str, limit: int) -> list[tuple[int, float]]:
    words = " OR ".join(f'"{word}"' for word in re.findall(r"\w+", question) or [""])
    return database.execute(
        "SELECT rowid, -rank FROM texts WHERE texts MATCH ? ORDER BY rank LIMIT ?", (words, limit)
    ).fetchall()


def bare_search(items: Sequence[Item], model: EmbeddingModel) -> Ask:
    """The ten best by words and the ten best by vectors, without a memory around them."""
    database = bare_words(items)
    index = faiss.IndexFlatIP(model.dimensions)
    for start in range(0, len(items), 1_000):
        index.add(model.embed([item.text for item in items[start : start + 1_000]]))

    def ask(question: str) -> list[int]:
        _, nearest = index.search(model.embed([question]), WANTED)
        return [*(id for id, _ in _ask_words(database, question, WANTED)), *nearest[0].tolist()]

    return ask


def made_texts(count: int) -> list[str]:
    """Texts of 12 to 24 English words, of which half belong to one of many topics; words are as frequent as in a language."""
    from tokenizers import Tokenizer

    model: Any = load(STATIC)
    tokenizer: Tokenizer = model.tokenizer
    known = sorted(tokenizer.get_vocab().items(), key=lambda one: one[1])
    words = [
        word[1:]
        for word, _ in known
        if word[0] == "▁" and len(word) > 2 and word[1:].isascii() and word[1:].isalpha()
    ]
    rng = random.Random(SEED)
    common = [1 / place for place in range(1, len(words) + 1)]
    total = [sum(common[:1])]
    for share in common[1:]:
        total.append(total[-1] + share)
    topics = [rng.sample(words, 30) for _ in range(count // 50 + 1)]
    return [
        " ".join(
            rng.choices(words, cum_weights=total, k=rng.randint(6, 12))
            + rng.choices(rng.choice(topics), k=rng.randint(6, 12))
        )
        for _ in range(count)
    ]
