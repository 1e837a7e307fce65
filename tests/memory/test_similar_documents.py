"""`knowledge` among documents that differ by a name and a year, which stand only in the path or on the cover."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from aip.documents import Document
from aip.documents.mime import PDF
from aip.memory.identifiers import identifiers_of, mentions
from aip.memory.indexed_file import indexed as record
from aip.memory.passage_search import PassageSearch, Shard
from tests.memory.test_knowledge import indexed, write

REPORTS = list(product(("3M", "Best Buy", "Globex"), (2017, 2018, 2019)))
TOPICS = ("Inventories", "Dividends", "Leases", "Pensions", "Goodwill", "Taxes", "Patents", "Loans", "Wages")


def body(year: int) -> list[str]:
    """A report has the year after its own in its outlook, and never its own."""
    outlook = f"Capital expenditure in {year + 1} will be higher."
    return [*(f"{topic} rose a little." for topic in TOPICS), "Capital expenditure was 5 million.", outlook]


def search_of(files: dict[str, list[str]]) -> PassageSearch:
    records = [{name: record(Document(PDF, tuple(pages)))} for name, pages in files.items()]
    return PassageSearch([Shard(shard, "", 0) for shard in records], None, None)


@pytest.mark.parametrize(
    "name", ["{company}_{year}_10K.pdf", "{year}/{company}/report.pdf", "scan{number:04}.pdf"]
)
@pytest.mark.parametrize(
    "question",
    [
        "What was the FY{year} capital expenditure of {company}?",
        "{company}'s capital expenditure, {year}",
        "capital expenditure {company} FY{short}",
    ],
)
def test_the_named_report_comes_first_with_the_passage_that_is_asked_for(name: str, question: str) -> None:
    names = [
        name.format(company=company.replace(" ", "").upper(), year=year, number=number)
        for number, (company, year) in enumerate(REPORTS)
    ]
    covers = [
        f"{company}\nAnnual report {year}" if "scan" in name else "Annual report" for company, year in REPORTS
    ]
    search = search_of(
        {file: [cover, *body(year)] for file, cover, (_, year) in zip(names, covers, REPORTS, strict=True)}
    )
    for file, (company, year) in zip(names, REPORTS, strict=True):
        first, second = search.search(question.format(company=company, year=year, short=year % 100), 2)
        assert first.file == file
        # A name of several words that stands only on the cover may put the cover first.
        hit = second if " " in company and first.text.startswith(company) else first
        assert (hit.file, hit.text[:19], hit.weak) == (file, "Capital expenditure", False)


@pytest.mark.parametrize(
    ("document", "question", "shared"),
    [
        ("sed-4.8", "sed v4.8", {"sed", "4.8", "sed4"}),
        ("sed-4.8", "8.4 or 4.80", set()),
        ("python3.11.7", "3.11", {"3.11"}),
        ("PostgreSQL 15.4", "postgresql-15", {"postgresql", "postgresql15"}),
        ("ACME_2023Q2_10Q", "the 10-Q for the second quarter of FY'23", {"10q", "q2", "2023"}),
        ("30", "within 30 days", set()),
        ("2023年报", "２０２３", {"2023"}),
        ("Отчёт 2021", "в отчёте", {"отчет"}),
    ],
)
def test_spellings_of_an_identifier_meet(document: str, question: str, shared: set[str]) -> None:
    ours, asked = (
        {one.identifier for one in found} for found in (mentions(document), mentions(question, True))
    )
    assert ours & asked == shared


def test_a_year_does_not_lift_a_document_that_lacks_the_topic() -> None:
    holidays = ["The holidays of 2022 are in May.", "The holidays of 2023 are in June."]
    search = search_of(
        {"budget-2023.pdf": body(2030), "staff.pdf": ["Staff", "Welcome.", "Contents", *holidays]}
    )
    assert search.search("When are the holidays in 2023?", 1)[0].text == holidays[1]


def test_a_common_word_on_a_cover_names_no_document() -> None:
    files = {
        "a.pdf": ["Dividends and more", *body(2017)],
        "b.pdf": [*body(2017), "Dividends are paid in May."],
    }
    assert search_of(files).search("When are dividends paid?", 1)[0].file == "b.pdf"


@pytest.mark.parametrize(
    ("cover", "mention"),
    [
        ("Guidance of the FSRA", "the FSRA"),
        ("Guidance on chapter 12", "chapter 12"),
        (f"Guidance. {'It is not binding. ' * 30} See Rule 6.2.1.", "Rule 6.2.1"),
    ],
)
def test_a_topic_or_a_reference_on_a_cover_only_chooses_among_equal_passages(
    cover: str, mention: str
) -> None:
    answer = "Licensed brokers keep signed client records in a safe place for six years."
    search = search_of(
        {
            "book1.pdf": ["Conduct", *body(2030), answer, "Each rule is short."],
            "book2.pdf": [cover, *body(2030), "Brokers keep client money safe."],
        }
    )
    assert (
        search.search(
            f"Under {mention}, how long do licensed brokers keep signed client records in a safe place?", 1
        )[0].text
        == answer
    )
    hits = search.search(f"Under {mention}, what was the capital expenditure?", 5)
    assert next(hit.file for hit in hits if "Capital" in hit.text) == "book2.pdf"


def test_an_answer_on_the_cover_is_found_and_a_chosen_file_is_obeyed(tmp_path: Path) -> None:
    cover, rest = (
        "The lamp L200 has a warranty of three years.",
        "\n# Note\n".join(["", *body(2017), "Cables are long."]),
    )
    index = indexed(write(tmp_path, {"a.md": cover + rest, "b.md": f"The lamp L300.{rest}", "empty.md": " "}))
    assert index.search("How long is the warranty of the L200?", 1)[0].text == cover
    assert all(hit.weak for hit in index.search("?", 5))
    (hit,) = index.search("L200 warranty and pensions", 1, "b.md")
    assert (hit.file, "Pensions" in hit.text) == ("b.md", True)


@pytest.mark.parametrize(
    ("pages", "has_year"),
    [
        (["", "Report 2018", "Text."], True),
        (["Report 2018"], False),
        (["Rules\n\n1. Scope\nThey amend the act of 2018.", "Text."], False),
        (["Rules\n1 January 2018", "Text."], True),
        (["word " * 300 + "2018", "Text."], False),
    ],
)
def test_the_cover_is_the_start_of_a_long_document(pages: list[str], has_year: bool) -> None:
    assert ("2018" in identifiers_of("scan.pdf", record(Document(PDF, tuple(pages))))) == has_year


def test_a_hit_that_has_only_the_inherited_words_is_weak() -> None:
    search = search_of({"globex-2018.pdf": body(2018), "acme-2019.pdf": body(2019)})
    assert [hit.weak for hit in search.search("Globex FY2018 pensions", 2)] == [False, True]
