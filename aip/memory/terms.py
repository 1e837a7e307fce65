"""The terms by which a text is found: stems of words, and characters where a script has no spaces."""

from __future__ import annotations

import threading
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import chain, pairwise

import regex
import Stemmer

WORDS_MAX = 50_000  # The size of the cache of terms: more words than most texts use.
WORD_CHARS_MAX = 40  # Longer ones are links or have no spaces, and hardly come again.
STOP_WEIGHT = 0.05  # Not 0, so that "The Who" is found.

_STOP_WORDS = """a about after all also am an and any are as at be been before being both but by can could d did do does
doing for from had has have having he her here hers him his how i if in into is it its just ll m me might my of on or
our re s shall she should so some such t than that the their them then there these they this those to us ve very was we
were what when where which while who whom whose why will with would you your"""
_UNSPACED = r"\p{Han}\p{Hiragana}\p{Katakana}\p{Hangul}\p{Thai}"
_WORD = regex.compile(rf"(?V1)([{_UNSPACED}]+)|([[\p{{L}}\p{{M}}\p{{N}}]--[{_UNSPACED}]]+)")
_ACCENTS = regex.compile("[\u0300-\u036f]")
_stemmer, _stemming = Stemmer.Stemmer("english", 0), threading.Lock()


def terms(text: str) -> Sequence[str]:
    """The distinct terms of a stored text."""
    split = (_cached(word) if len(word) <= WORD_CHARS_MAX else _split(word) for word in text.split())
    return tuple(dict.fromkeys(chain.from_iterable(split)))


def name_terms(name: str) -> Sequence[str]:
    """The terms that each text with this name has, in whatever language."""
    return terms(name)


def question_terms(text: str, indexed: Callable[[str], object] = bool) -> Mapping[str, float]:
    """The terms of a question with their weights. `indexed` tells whether any stored text has a term."""
    return {term: STOP_WEIGHT if term in _STOP else 1.0 for term in terms(text)}


def _split(word: str) -> Sequence[str]:
    folded = unicodedata.normalize("NFC", _ACCENTS.sub("", unicodedata.normalize("NFKD", word).casefold()))
    found: list[str] = []
    for run, spaced in _WORD.findall(folded):
        with _stemming:
            found += [_stemmer.stemWord(spaced)] if spaced else [*run, *map("".join, pairwise(run))]
    return found


_cached = lru_cache(WORDS_MAX)(_split)
_STOP = frozenset(terms(_STOP_WORDS))
