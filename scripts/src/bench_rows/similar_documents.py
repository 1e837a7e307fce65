"""The folders and questions of `knowledge --questions FOLDER`: long documents that differ by a name and a version or date.

The documents are not part of AIP. docs/benchmarks.md says where they come from.

    FOLDER/manuals/PROGRAM-VERSION/share/info   the manual of a GNU program, as conda-forge installs it
    FOLDER/sec-10-q/data/v1                     quarterly reports and questions, from Docugami's KG-RAG-datasets

Each set is searched twice: under telling names, and under names such as scan0007.pdf, so that only its covers tell.
"""

from __future__ import annotations

import csv
import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from aip.documents.passages import Passage

COMPANIES = {"AAPL": "Apple", "AMZN": "Amazon", "INTC": "Intel", "MSFT": "Microsoft", "NVDA": "NVIDIA"}
# The month in which each company's four reports end, as their covers say.
ENDS = {
    "AAPL": "June 2022, December 2022, April 2023, July 2023",
    "AMZN": "September 2022, March 2023, June 2023, September 2023",
    "INTC": "October 2022, April 2023, July 2023, September 2023",
    "MSFT": "September 2022, December 2022, March 2023, September 2023",
    "NVDA": "October 2022, April 2023, July 2023, October 2023",
}
ORDINALS = {"Q1": "first", "Q2": "second", "Q3": "third"}


class Source(NamedTuple):
    """A document, and the ways in which a question names it."""

    name: str
    family: str
    data: bytes
    by_name: list[str]
    by_cover: list[str]


class Question(NamedTuple):
    text: str
    files: list[str]  # The files in which a hit is right.
    mark: str = ""

    def is_answered(self, hits: list[Passage], is_marked: bool) -> bool:
        mark = _plain(self.mark) if is_marked else ""
        return any(hit.file in self.files and mark in _plain(hit.text) for hit in hits)


def _plain(text: str) -> str:
    return " ".join(re.sub("[‘’]", "'", text).lower().split())


class Folder(NamedTuple):
    title: str
    files: dict[str, bytes]
    questions: dict[str, list[Question]]  # By their kind.


def folders(root: Path, is_tuning: bool = False) -> Iterator[Folder]:
    """Yield each set under both kinds of names, with the questions that were kept back unless `is_tuning`."""
    lines = Path(__file__).with_suffix(".txt").read_text(encoding="utf-8").splitlines()
    topics = [line.split("|") for line in lines if not line.startswith("#")][not is_tuning :: 2]
    reports = root / "sec-10-q" / "data" / "v1"
    for title, sources in (("manuals", [*_manuals(root / "manuals")]), ("reports", [*_reports(reports)])):
        if not sources:
            continue
        numbers = random.Random(0).sample(range(100), len(sources))
        scans = [
            f"scan{number:04}{Path(source.name).suffix}"
            for number, source in zip(numbers, sources, strict=True)
        ]
        for is_scan, names in enumerate(([source.name for source in sources], scans)):
            files = dict(zip(names, sources, strict=True))
            named: list[Question] = []
            for family, text, mark in topics:
                for name, source in files.items():
                    if source.family == family:
                        ways = source.by_cover if is_scan else source.by_name
                        named.append(Question(text.format(ways[len(named) % len(ways)]), [name], mark))
            families = {source.family for source in sources}
            unnamed = [
                Question(text.format(""), names, mark) for family, text, mark in topics if family in families
            ]
            questions = {"named": named} if is_scan else {"named": named, "unnamed": unnamed}
            if title == "reports" and not is_scan and not is_tuning:
                questions["Docugami's"] = [
                    one for one in _docugami(reports / "qna_data.csv") if one.files[0] in files
                ]
            data = {name: source.data for name, source in files.items()}
            yield Folder(f"{title} by {'cover' if is_scan else 'name'}", data, questions)


def _manuals(folder: Path) -> Iterator[Source]:
    for package in sorted(folder.glob("*-*")):
        program, version = package.name.split("-")
        # The cover of Bash's manual has no patch level.
        version = version.rpartition(".")[0] if program == "bash" else version
        parts = sorted((package / "share" / "info").glob("*.info*"))
        data = re.sub(rb"[\0-\x08\x0e-\x1f\x7f]", b"", b"".join(map(Path.read_bytes, parts)))
        ways = [
            f" in {program} {version}",
            f", according to the manual of GNU {program} version {version}",
            f" with {program.title()} v{version}",
            f" ({program}, release {version})",
            f" if I use version {version} of {program}",
        ]
        yield Source(f"{package.name}.txt", program, data, ways, ways)


def _reports(folder: Path) -> Iterator[Source]:
    for ticker, company in COMPANIES.items():
        paths = sorted(folder.glob(f"docs/*{ticker}.pdf"))
        for path, end in zip(paths, ENDS[ticker].split(", ") if paths else (), strict=True):
            year, quarter, _ = path.stem.split()
            by_name = [
                f" in {company}'s {quarter} {year} report",
                f" at {company} in {quarter} of FY{year}",
                f" for {company} in the {ORDINALS[quarter]} quarter of {year}",
            ]
            by_cover = [
                f" in {company}'s report for the quarter ended {end}",
                f" at {company} as of {end}",
                f", according to the 10-Q of {company} for {end}",
            ]
            yield Source(path.name, ticker, path.read_bytes(), by_name, by_cover)


def _docugami(path: Path) -> Iterator[Question]:
    """Yield the questions that are about one report and name its year. The others say "the latest", or span several."""
    with path.open(encoding="utf-8-sig", newline="") as file:
        for row in csv.DictReader(file):
            if re.search(r"20\d\d", row["Question"]) and re.fullmatch(r"\*\d+ Q\d \w+\*", row["Source Docs"]):
                yield Question(row["Question"], [f"{row['Source Docs'].strip('*')}.pdf"])
