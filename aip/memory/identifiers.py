"""Extracts the identifiers of a document, such as its company, year or version, and those that a question may name. No I/O.

A document's identifiers come from its path and, if it is long, from its cover, which is the start of its text before any
numbered section. They are derived whenever a shard is built, and never stored.

    text                       identifiers
    Apple's                    the stem of each word that is not a stop word
    FY2018, FY18, 2018Q2       the year, and the rest of the word
    v4.4.1                     4.4.1 and 4.4
    second quarter             Q2
    10-K, chapter 7            the number joined with each neighbour; a short number alone identifies nothing
    Best Buy                   in a question also the joined words, since a file's name may be BESTBUY
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

import regex

from .indexed_file import IndexedFile
from .terms import WORDS_MAX, keywords

COVER_CHARS = 1_200  # Spaces, rules and the bars of tables do not count.
COVER_PAGES_MAX, COVER_BYTES_MAX = 3, 4_000  # A cover may follow pages that have little or no text.
# A text without pages has a cover if it has this many passages. The start of a shorter one is its content.
PASSAGES_WITH_COVER_MIN = 10
# An identifier that stands this far into the cover has half its weight. Later lines tend to name other dates and companies.
HALVED_CHARS = 1_000
DIGITS_MIN = 4  # A number with fewer digits is more often an amount than a name.

_QUARTERS = ("first", "second", "third", "fourth")
_FIRST_SECTION = regex.compile(
    r"^(?:#+ )?(?:part |chapter )?1(?:[.)]|\.1[.\d]*)[ \t]+\p{L}", regex.I | regex.M
)
_NOT_LAYOUT = regex.compile(r"[^\W_]\S*")
_YEAR = r"(?:19|20)\d\d(?!\d)"
_TOKEN = regex.compile(
    rf"(?P<quarter>{'|'.join(_QUARTERS)})[ -]quarter|fy ?['’]?(?P<year>{_YEAR}|\d\d(?!\d))"
    rf"|v?(?P<version>\d+(?:\.\d+)+)|{_YEAR}|[^\W\d_]+(?={_YEAR}|\d+\.\d)|[^\W_]+",
    regex.IGNORECASE,
)


class Mention(NamedTuple):
    """An identifier, and the characters of a text that give it."""

    identifier: str
    start: int
    end: int


def is_numbered(identifier: str) -> bool:
    return any(map(str.isdigit, identifier))


def is_year(identifier: str) -> bool:
    return bool(regex.fullmatch(_YEAR, identifier))


def identifiers_of(name: str, file: IndexedFile) -> dict[str, float]:
    """Return a document's identifiers, each with a weight. That is 1 for those of its path, and less for those of its cover."""
    weights: dict[str, float] = {}
    if len(file) >= PASSAGES_WITH_COVER_MIN or len(file.parts) > 1:
        text = "\n".join(
            part.text[:COVER_BYTES_MAX].decode(errors="ignore") for part in file.parts[:COVER_PAGES_MAX]
        )
        cover = " ".join(_NOT_LAYOUT.findall(_FIRST_SECTION.split(text, 1)[0]))
        for identifier, start, _ in mentions(cover[:COVER_CHARS]):
            weights.setdefault(identifier, HALVED_CHARS / (HALVED_CHARS + 1 + start))
    return weights | {mention.identifier: 1 for mention in mentions(os.path.splitext(name)[0])}


def mentions(text: str, is_question: bool = False) -> Iterator[Mention]:
    """Yield the identifiers in a text, as the module's table shows them."""
    words = [Mention(_spelled(token), *token.span()) for token in _TOKEN.finditer(text)]
    for word, start, end in words:
        if "." in word:
            yield from (Mention(form, start, end) for form in (word, ".".join(word.split(".")[:2])))
        elif not _is_short_number(word):
            yield from (Mention(stem, start, end) for stem in _stems(word))
    for (first, start, _), (second, _, end) in pairwise(words):
        pair = first, second.partition(".")[0]
        if (is_question or any(map(_is_short_number, pair))) and all(map(_is_joinable, pair)):
            yield from (Mention(stem, start, end) for stem in _stems("".join(pair)))


@lru_cache(WORDS_MAX // 10)
def _stems(word: str) -> Sequence[str]:
    return keywords(word, "")


def _is_short_number(word: str) -> bool:
    return word.isdigit() and len(word) < DIGITS_MIN


def _is_joinable(word: str) -> bool:
    return word.isascii() and word.isalnum() and bool(_stems(word))


def _spelled(token: regex.Match[str]) -> str:
    """Return the one spelling of a token by which documents and questions are compared."""
    if token["quarter"]:
        return f"q{_QUARTERS.index(token['quarter'].lower()) + 1}"
    if token["year"]:
        return f"20{token['year']}"[-4:]
    return str(token["version"] or token[0])
