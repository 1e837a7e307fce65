"""The pages that a newcomer or an upgrading user reads first stay short."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def read(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


@pytest.mark.parametrize(("page", "words_max"), [("docs/concepts.md", 1500), ("CHANGELOG.md", 2900)])
def test_a_page_stays_within_its_words(page: str, words_max: int) -> None:
    assert len(read(page).split()) <= words_max


def test_the_concepts_introduce_at_most_fifteen_terms_and_use_no_other_of_the_glossary() -> None:
    prose = re.sub(r"(?s)```.*?```|`.*?`|\]\(.*?\)", " ", read("docs/concepts.md"))
    prose = " ".join(prose.lower().split())
    glossary = re.findall(r"(?m)^\| \[?([a-z ]+?)(?:\]| \|)", read("docs/glossary.md"))
    used = {term for term in glossary if re.search(rf"\b(?:{term}(?:e?s)?|{term[:-1]}ies)\b", prose)}
    assert used == set(re.findall(r"\*\*(.+?)\*\*", prose))
    assert 0 < len(used) <= 15


def test_only_the_changelog_names_former_rules() -> None:
    pages = {*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/README.md")}
    former = re.compile(r"(?<!/)aip/v[12]\b|(?:under|before)\s+`?aip/v3", re.IGNORECASE)
    naming = [page.name for page in pages if former.search(page.read_text(encoding="utf-8"))]
    assert naming == ["CHANGELOG.md"]


def test_the_index_leads_to_a_service_in_at_most_eight_pages() -> None:
    section = read("docs/index.md").partition("## Build a service\n")[2].partition("\n## ")[0]
    assert 0 < len(set(re.findall(r"\]\(([\w/-]+\.md)", section))) <= 8
