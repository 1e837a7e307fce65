"""`knowledge`: the time and memory of indexing 10,000 or 100,000 pages, and recall on public questions.

The data is not part of AIP. Its form tells which set it is:

    SQuAD, XQuAD   An article is a file, and each paragraph a section. A right hit is of that paragraph, and has the answer.
    TAT-QA         A table with its paragraphs is a file. A right hit is of that file; a stricter count also wants the evidence.
    ObliQA         A rule book is a file without headings. A right hit has the middle of a rule that the question is about.
                   The books are also searched without the numbers of their rules, so that their first rules pass for a cover.

A folder that has `manuals` or `sec-10-q` holds similar documents (`similar_documents.py`).
"""

from __future__ import annotations

import json
import random
import re
import resource
import runpy
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple, TypeVar

from aip.documents.formats import parse
from aip.documents.mime import PDF
from aip.documents.passages import Passage, passages
from aip.memory.embedding import embedding_model
from aip.memory.folder_index import FolderIndex
from aip.memory.items import Item
from aip.storage.settings import Home

from . import similar_documents
from .memory import _ask_words, bare_words
from .row import Row

T = TypeVar("T")
BENCH = "knowledge"
FILES, PAGES_EACH, PAGE_WORDS = 500, 20, 450
LARGE_FILES, SEARCHES = 5_000, 200
HITS, FILE_GOAL = 5, 0.9
MARK_CHARS = 70  # Less than the overlap of passages.


def rows(questions: Path | None, is_large: bool = False) -> Iterator[Row]:
    if questions is not None and (folders := list(similar_documents.folders(questions))):
        with tempfile.TemporaryDirectory() as texts:
            for similar in folders:
                yield from among_similar(similar, Path(texts))
        return
    if questions is not None:
        for file in sorted(questions.glob("*.json")) if questions.is_dir() else [questions]:
            yield from recall(file)
        return
    if is_large:
        yield from large()
        return
    pdf = runpy.run_path(str(Path(__file__).resolve().parents[3] / "tests" / "document_files.py"))["pdf"]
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
    return time.perf_counter() - began_s, _peak_mib()


def _indexed(folder: Path, texts: Path | None = None) -> FolderIndex:
    index = FolderIndex(folder, texts)
    while index.read_next() or index.embed():
        continue
    assert not index.unreadable, index.unreadable
    return index


def large() -> Iterator[Row]:
    """Markdown, so that no parser counts. Each tenth word is a number, as in reports, and most of them are new terms."""
    words, rng = " ".join(topics.values()).split(), random.Random(0)

    def page(number: int) -> str:
        some = words[(at := rng.randrange(len(words) - PAGE_WORDS)) : at + PAGE_WORDS]
        some[::10] = (str(rng.randrange(10**6)) for _ in some[::10])
        return f"# Page {number}\n\n{' '.join(some)}"

    starts = rng.sample(range(len(words) - 12), SEARCHES)
    questions = [" ".join(words[at : at + 12]) for at in starts]
    with tempfile.TemporaryDirectory() as scratch:
        (folder := Path(scratch, "documents")).mkdir()
        for number in range(LARGE_FILES):
            (folder / f"{number}.md").write_text("\n\n".join(map(page, range(PAGES_EACH))), encoding="utf-8")
        first_s, change_s, searches_ms, peak_mib = _apart(partial(_in_use, questions=questions), folder)
        again_s, _ = _apart(_timed, folder)
    yield Row(BENCH, f"index {LARGE_FILES * PAGES_EACH:,} pages in {LARGE_FILES:,} files", first_s, "s")
    yield Row(BENCH, "update after one file has changed", change_s, "s", "the first time", first_s)
    yield Row(BENCH, "start again in a new process", again_s, "s", "the first time", first_s)
    yield Row(BENCH, "peak memory, with both versions", peak_mib, "MiB", goal=2048)
    yield Row(BENCH, "a search of 12 words, median", searches_ms[SEARCHES // 2], "ms", goal=100)
    yield Row(BENCH, "a search of 12 words, p95", searches_ms[SEARCHES * 95 // 100], "ms", goal=100)


def _in_use(folder: Path, questions: list[str]) -> tuple[float, float, list[float], float]:
    times_s, versions = [], []
    for _ in range(2):
        began_s = time.perf_counter()
        versions.append(_indexed(folder, folder.parent))
        times_s.append(time.perf_counter() - began_s)
        with (folder / "0.md").open("a") as file:
            file.write(" Changed.")
    searches_ms = []
    for question in questions:
        began_s = time.perf_counter()
        versions[-1].search(question, HITS)
        searches_ms.append(1e3 * (time.perf_counter() - began_s))
    return times_s[0], times_s[1], sorted(searches_ms), _peak_mib()


def _peak_mib() -> float:
    peak = sum(resource.getrusage(who).ru_maxrss for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return peak / (2**20 if sys.platform == "darwin" else 2**10)


class Place(NamedTuple):
    """Where a right hit is, and what it has."""

    file: str
    mark: str = ""
    section: str = ""

    def is_hit(self, hit: Passage) -> bool:
        return hit.file == self.file and self.section in ("", hit.section) and self.mark in _plain(hit.text)


Asked = dict[str, list[tuple[str, list[Place]]]]  # The questions, for each way to count.


def _plain(text: str) -> str:
    return " ".join(text.split())


def _squad(data: Any, files: dict[str, str]) -> Asked:
    asked = []
    for article in data["data"]:
        name, parts = f"{article['title'].replace('/', ' ')}.md", []
        for number, part in enumerate(article["paragraphs"], 1):
            parts.append(f"# p{number}\n{part['context']}")
            for one in (one for one in part["qas"] if one["answers"]):
                asked.append(
                    (
                        one["question"],
                        [Place(name, _plain(it["text"]), f"p{number}") for it in one["answers"]],
                    )
                )
        files[name] = "\n\n".join(parts)
    return {"": asked}


def _tat_qa(data: Any, files: dict[str, str]) -> Asked:
    """The evidence is the longest span of the answer or number of its derivation that the file has."""
    asked: Asked = {"": [], ", with the evidence": []}
    for number, context in enumerate(data):
        head, *body = (f"| {' | '.join(map(_plain, row))} |" for row in context["table"]["table"])
        table = "\n".join((head, "|" + " --- |" * len(context["table"]["table"][0]), *body))
        files[name := f"r{number:03}.md"] = "\n\n".join(
            (*(one["text"] for one in context["paragraphs"]), table)
        )
        for one in context["questions"]:
            if one["answer_type"] == "arithmetic":
                marks = re.findall(r"\d[\d,.]*\d|\d", one["derivation"])
            else:
                marks = one["derivation"].split("##") if one["answer_type"] == "count" else one["answer"]
            mark = max((it for it in map(_plain, marks) if it in _plain(files[name])), key=len, default="")
            for questions, place in zip(asked.values(), (Place(name), Place(name, mark)), strict=True):
                questions.append((one["question"], [place]))
    return asked


def _obliqa(data: Any, files: dict[str, str], books: Path, is_numbered: bool) -> Asked:
    def place(rule: dict[str, Any]) -> Place:
        start = max(0, (len(text := _plain(rule["Passage"])) - MARK_CHARS) // 2)
        return Place(f"{rule['DocumentID']}.md", text[start : start + MARK_CHARS].strip())

    for book in books.glob("*.json"):
        rules = json.loads(book.read_bytes())
        files[f"{rules[0]['DocumentID']}.md"] = "\n\n".join(
            f"{one['PassageID']} {one['Passage']}" if is_numbered else one["Passage"] for one in rules
        )
    return {
        "" if is_numbered else ", without numbers": [
            (one["Question"], [*map(place, one["Passages"])]) for one in data
        ]
    }


def recall(file: Path, is_numbered: bool = True) -> Iterator[Row]:
    data, files = json.loads(file.read_bytes()), dict[str, str]()
    if isinstance(data, dict):
        counts = _squad(data, files)
    elif "table" in data[0]:
        counts = _tat_qa(data, files)
    else:
        counts = _obliqa(data, files, file.with_name("StructuredRegulatoryDocuments"), is_numbered)
        if is_numbered:
            yield from recall(file, is_numbered=False)
    with tempfile.TemporaryDirectory() as scratch:
        for name, text in files.items():
            Path(scratch, name).write_text(text, encoding="utf-8")
        index = _indexed(Path(scratch))
    searches = _searches(index)
    for how, asked in counts.items():
        ours, bm25 = (
            sum(
                any(one.is_hit(hit) for hit in search(question) for one in places)
                for question, places in asked
            )
            / len(asked)
            for search in searches
        )
        name = f"recall@{HITS} on {file.stem}{how}, {len(asked):,} questions"
        yield Row(BENCH, name, ours, "", "BM25", bm25, goal=bm25, more_is_better=True)


def among_similar(folder: similar_documents.Folder, texts: Path) -> Iterator[Row]:
    with tempfile.TemporaryDirectory() as scratch:
        for name, data in folder.files.items():
            Path(scratch, name).write_bytes(data)
        searches = _searches(_indexed(Path(scratch), texts))
    for kind, asked in folder.questions.items():
        for what, hits in product(("file", "passage"), (1, HITS)):
            is_marked = what == "passage"
            if asked[0].mark if is_marked else kind != "unnamed":
                ours, bm25 = (
                    sum(one.is_answered(search(one.text)[:hits], is_marked) for one in asked) / len(asked)
                    for search in searches
                )
                name = f"{what}@{hits} in {folder.title}, {len(asked)} {kind} questions"
                goal = max(bm25, FILE_GOAL if (what, hits) == ("file", HITS) else 0)
                yield Row(BENCH, name, ours, "", "BM25", bm25, goal=goal, more_is_better=True)


def _searches(index: FolderIndex) -> tuple[Callable[[str], list[Passage]], ...]:
    """Return AIP's search, and BM25 over the same passages with the names of their files."""
    every = index.passages
    words = bare_words([Item(id, f"{one.file} {one.text}", 0.0) for id, one in enumerate(every)])
    return (
        cache(lambda question: index.search(question, HITS)),
        cache(lambda question: [every[id] for id, _ in _ask_words(words, question, HITS)]),
    )
