"""Indexes the speakers of a memory, and finds the speakers that a query names.

An item's speaker is its `speaker`, or else its `person`. "Ada" names `Ada Lovelace`, `user:ada` and `ada.lovelace@example.org`.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import regex

from .items import Item
from .terms import STOP_WEIGHT, question_terms
from .words import Postings, Rows

NAMED_MAX = 8  # The maximum number of speakers recognized in one query.
UNSPACED_CHARS_MAX = 6  # The maximum length of a name in a script without spaces, or with attached particles.

_WORD = regex.compile(r"([\p{L}\p{M}\p{N}]{2,})(?:['\u2019]s\b|@[\w.-]+)?")
_UNSPACED = regex.compile(r"[\p{Han}\p{Hiragana}\p{Katakana}\p{Hangul}\p{Thai}]")
_AROUND_NAME = re.compile(r"^\w+:|[@/].*")  # Matches an id's prefix, a mail domain or an agent's key.
_ACCENTS = re.compile("[\u0300-\u036f]")


class Named(NamedTuple):
    name: str
    rows: Rows  # The rows of the items said by speakers with this name.


class Speakers:
    """Indexes item rows by each word of their speaker's name."""

    def __init__(self) -> None:
        self._postings = Postings()

    def add(self, items: Iterable[tuple[int, Item]]) -> None:
        for part, row in _parts(items):
            self._postings.add(part, row)

    def remove(self, items: Iterable[tuple[int, Item]]) -> None:
        self._postings.remove(_parts(items))

    def named(self, question: str) -> tuple[list[Named], str]:
        """Return the speakers that a question names, and the question with their names removed."""
        names: dict[str, None] = {}

        def without_name(match: regex.Match[str]) -> str:
            original, word = str(match[0]), match[1]
            if _UNSPACED.search(word):
                names.update(dict.fromkeys(filter(self._postings.count, _pieces(_folded(word)))))
            elif self._postings.count(_folded(word)):
                is_common = max(question_terms(word).values(), default=0) <= STOP_WEIGHT
                # In "Will it rain?", Will is not a name.
                if is_common and (word.islower() or not match.start()):
                    return original
                names[_folded(word)] = None
                # Remove a speaker's name from the question only if it is capitalized, since "the bill" may not mean Bill.
                if not word.islower():
                    return ""
            return original

        rest = " ".join(_WORD.sub(without_name, question).split())
        return [Named(name, self._postings.rows(name).copy()) for name in list(names)[:NAMED_MAX]], rest


def name_of(item: Item) -> str:
    """Return the name of an item's speaker as a question would use it, without any id prefix or domain."""
    return _AROUND_NAME.sub("", item.speaker or item.person)


def _parts(items: Iterable[tuple[int, Item]]) -> Iterator[tuple[str, int]]:
    names: dict[str, set[str]] = {}
    for row, item in items:
        if (speaker := item.speaker or item.person) not in names:
            names[speaker] = set(_WORD.findall(_folded(name_of(item))))
        for part in names[speaker]:
            yield part, row


def _pieces(word: str) -> Iterator[str]:
    for count in range(2, UNSPACED_CHARS_MAX + 1):
        for start in range(len(word) - count + 1):
            yield word[start : start + count]


def _folded(name: str) -> str:
    return unicodedata.normalize("NFC", _ACCENTS.sub("", unicodedata.normalize("NFKD", name).casefold()))
