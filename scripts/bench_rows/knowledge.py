"""`knowledge`: the time and memory of indexing 10,000 pages, and recall on public questions.

Questions have the form of SQuAD (Rajpurkar et al., 2016), as XQuAD's do (Artetxe et al., 2020); the data is not part of AIP.
An article becomes one file, and each paragraph a section. A hit is right if it is of the question's paragraph and has the answer.
"""

from __future__ import annotations

import json
import random
import resource
import runpy
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from pydoc_data.topics import topics
from typing import TypeVar

from aip.documents.formats import parse
from aip.documents.mime import PDF
from aip.documents.passages import Passage, passages
from aip.memory.embedding import embedding_model
from aip.memory.items import Item
from aip.memory.knowledge import FolderIndex
from aip.settings import Home

from .memory import _ask_words, bare_words
from .row import Row

T = TypeVar("T")
BENCH = "knowledge"
FILES, PAGES_EACH, PAGE_WORDS = 500, 20, 450
HITS = 5


def rows(questions: Path | None) -> Iterator[Row]:
    if questions is not None:
        yield from map(recall, sorted(questions.glob("*.json")) if questions.is_dir() else [questions])
        return
    pdf = runpy.run_path(str(Path(__file__).parents[2] / "tests" / "document_files.py"))["pdf"]
    words, rng = " ".join(topics.values()).split(), random.Random(0)  # Python's language reference.
    with tempfile.TemporaryDirectory() as scratch:
        (folder := Path(scratch, "documents")).mkdir()
        for number in range(FILES):
            starts = rng.sample(range(len(words) - PAGE_WORDS), PAGES_EACH)
            (folder / f"{number}.pdf").write_bytes(
                pdf(*(" ".join(words[at : at + PAGE_WORDS]) for at in starts))
            )
        bare_s, (first_s, peak_mib) = _apart(_bare, folder), _apart(_timed, folder)
        (folder / "0.pdf").write_bytes(pdf("A new version."))
        again_s, _ = _apart(_timed, folder)
    name = f"index {FILES * PAGES_EACH:,} pages in {FILES} PDFs"
    yield Row(BENCH, name, first_s, "s", "parser and embedder alone", bare_s, goal=2 * bare_s)
    yield Row(BENCH, "peak memory of that, with the parser", peak_mib, "MiB", goal=1024)
    yield Row(BENCH, "index again after one file has changed", again_s, "s", "the first time", first_s)


def _apart(measure: Callable[[Path], T], folder: Path) -> T:
    """In a new process, so that each side loads its model and fills its caches."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(measure, folder).result()


def _bare(folder: Path) -> float:
    began_s = time.perf_counter()
    model = embedding_model(Home.find())
    for path in folder.iterdir():
        document = parse(path.read_bytes(), PDF)
        if model:
            model.embed([one.text for one in passages(path.name, document)])
    return time.perf_counter() - began_s


def _timed(folder: Path) -> tuple[float, float]:
    began_s = time.perf_counter()
    _indexed(folder, folder.parent)
    peak = sum(resource.getrusage(who).ru_maxrss for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return time.perf_counter() - began_s, peak / (2**20 if sys.platform == "darwin" else 2**10)


def _indexed(folder: Path, texts: Path | None = None) -> FolderIndex:
    index = FolderIndex(folder, texts)
    while index.read_next() or index.embed():
        continue
    assert not index.unreadable, index.unreadable
    return index


def recall(file: Path) -> Row:
    asked = []
    with tempfile.TemporaryDirectory() as scratch:
        for article in json.loads(file.read_bytes())["data"]:
            name, parts = f"{article['title'].replace('/', ' ')}.md", []
            for number, part in enumerate(article["paragraphs"], 1):
                parts.append(f"# p{number}\n{part['context']}")
                asked += [(one, (name, f"p{number}")) for one in part["qas"] if one["answers"]]
            Path(scratch, name).write_text("\n\n".join(parts), encoding="utf-8")
        index = _indexed(Path(scratch))
    words = bare_words([Item(id, f"{one.file} {one.text}", 0.0) for id, one in enumerate(index.passages)])

    def share(search: Callable[[str], list[Passage]]) -> float:
        return sum(
            any(
                (hit.file, hit.section) == place and answer["text"] in hit.text
                for hit in search(one["question"])
                for answer in one["answers"]
            )
            for one, place in asked
        ) / len(asked)

    ours = share(lambda question: index.search(question, HITS))
    bm25 = share(lambda question: [index.passages[id] for id, _ in _ask_words(words, question, HITS)])
    name = f"recall@{HITS} on {file.stem}, {len(asked):,} questions"
    return Row(BENCH, name, ours, "", "BM25", bm25, goal=bm25, more_is_better=True)
