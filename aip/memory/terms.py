"""Splits text into search terms, in any language and without configuration.

    language                         search terms
    English                          the Snowball stem of each word
    other languages with spaces      the stem, and each run of four letters in the word, so "Farbe" finds "Lieblingsfarbe"
    Arabic                           the stem, its runs of three letters, and its consonants (most plurals have the same ones)
    Chinese, Japanese, Korean        each character, and each pair of adjacent characters
    Thai, Lao, Khmer, Burmese        each consonant with its vowel signs, and each pair of those

Case, width, accents and optional vowel signs are ignored. A word's script determines its language. For Latin letters, the
language is guessed from the text's stop words, and the guess may be wrong. So every word in Latin letters also gets its English
stem as a term. The same word then always matches, even in texts with different guesses.

All functions are thread-safe, and a text always has the same terms.
"""

from __future__ import annotations

import re
import sys
import threading
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, lru_cache
from itertools import chain
from operator import add
from typing import NamedTuple

import regex
import Stemmer

from .word_lists import ALSO_ENGLISH, IRREGULAR_ENGLISH, STOP_PATTERNS, STOP_WORDS

WORDS_MAX = 50_000  # The size of each word cache: about 20 MB, and more words than most texts use.
WORD_CHARS_MAX = 40  # Longer words, usually links or unspaced text, rarely repeat and are not analyzed.
PART_CHARS, ARABIC_PART_CHARS = 4, 3
# In a text without stop words, such as "Lieblingsfarbe: blau", words this long are split into parts.
COMPOUND_CHARS_MIN = 11

# The weights of query terms, relative to a weight of 1 for an ordinary word.
STOP_WEIGHT = 0.05  # Stop words keep a small weight, so that "The Who" is found.
# A query word's weight is split between its stem and its character n-grams. These are the fractions that go to the n-grams.
# PARTS_WEIGHT is the default. KEYWORD_PARTS_WEIGHT applies to an ASCII word if the query's language is unknown.
# ONLY_PARTS_WEIGHT applies if no stored text contains the word's stem.
PARTS_WEIGHT, KEYWORD_PARTS_WEIGHT, ONLY_PARTS_WEIGHT = 0.5, 0.2, 0.9
CHARACTER_WEIGHT = 0.4  # The weight of a Chinese character or a Korean syllable.
SOUND_WEIGHT = 0.15  # The weight of a kana or Thai character, which has no meaning alone.
PAIR_WEIGHT = 0.3

_ENGLISH, _UNKNOWN, _UNLISTED = "english", "", "unlisted"
_LANGUAGE_OF_SCRIPT = {
    "ARABIC": "arabic",
    "ARMENIAN": "armenian",
    "CYRILLIC": "russian",
    "DEVANAGARI": "hindi",
    "GREEK": "greek",
    "TAMIL": "tamil",
}
_LETTER = r"[\p{L}\p{M}\p{N}]"
_BY_CHARACTER = r"[\p{Han}\p{Hiragana}\p{Katakana}ー\p{Hangul}\p{Line_Break=Complex_Context}]"
_WORD = regex.compile(rf"(?V1)[{_LETTER}--{_BY_CHARACTER}]+|[{_LETTER}&&{_BY_CHARACTER}]+")
_RUN = regex.compile(_BY_CHARACTER)
_CHARACTER = regex.compile(r"[เ-ไເ-ໄ]?.[\p{M}ะาະາ]*")  # Thai and Lao write vowels around a consonant.
_MEANINGFUL = regex.compile(r"[\p{Han}\p{Hangul}]")
_LATIN = regex.compile(r"[\p{Latin}\p{N}]")
# Matches ignorable marks: Arabic and Hebrew vowel signs, tatweel, nukta, the dot of a folded İ, soft hyphens, joiners and
# variation selectors.
_OPTIONAL = regex.compile(
    r"(?V1)[[\p{Mn}&&[\u0590-\u06ff]]\u0640\u093c\u0307[\p{Default_Ignorable_Code_Point}--\u200b]]"
)
_SPELLINGS = str.maketrans("أإآٱىیک\u0901", "ااااييك\u0902")
_DIGIT = re.compile(r"[^\D0-9]")
_ACCENTS = dict.fromkeys(range(0x300, 0x370)) | str.maketrans("ıłøđ", "ilod")
_ARABIC_AFFIXES = re.compile("^[وف]?(?:[بك]?ال|لل)(?=..)|(?<=..)(?:ات|ت)?(?:ها|هم|نا|ات|[ةهي])$")
_LONG_VOWELS = str.maketrans("", "", "اويءئؤة")
_STOP_PATTERN = re.compile("|".join(unicodedata.normalize("NFKC", STOP_PATTERNS).split()))
_BASE_FORMS = {form: forms.split("/")[0] for forms in IRREGULAR_ENGLISH.split() for form in forms.split("/")}
_stemming = threading.Lock()  # Stemmers are stateful, and so not thread-safe.


class _Word(NamedTuple):
    terms: tuple[str, ...]  # The word's stem, followed by its parts.
    stop: bool


def terms(text: str) -> Sequence[str]:
    """Return the distinct search terms of a stored text."""
    words = _words(text)
    language = _language(words)
    collected: list[str] = []
    for word in dict.fromkeys(words):
        if word.isascii() or not _RUN.match(word):
            collected += _analyze(word, language).terms
        else:
            collected += (*_run_terms(word), *_korean_start(word))
    return tuple(dict.fromkeys(collected))


def term_counts(text: str) -> Mapping[str, int]:
    """Return the `terms` of a text with the number of times that each occurs."""
    words = _words(text)
    language = _language(words)
    counts: dict[str, int] = {}
    for word, times in Counter(words).items():
        is_run = not word.isascii() and _RUN.match(word)
        for term in (*_run_terms(word), *_korean_start(word)) if is_run else _analyze(word, language).terms:
            counts[term] = counts.get(term, 0) + times
    return counts


def keywords(text: str, question: str) -> list[str]:
    """Return the stems of a text in order, without the stop words of the question's language."""
    return list(chain.from_iterable(map(_keywords_in(question), _words(text))))


@lru_cache(8)  # Cached because one question is compared with many texts.
def _keywords_in(question: str) -> Callable[[str], Sequence[str]]:
    language = _language(_words(question)) or _ENGLISH

    @lru_cache(WORDS_MAX // 10)
    def stems(word: str) -> Sequence[str]:
        if not word.isascii() and _RUN.match(word):
            return list(_CHARACTER.findall(word))
        analysis = _analyze(word, language)
        return () if analysis.stop else analysis.terms[:1]

    return stems


def name_terms(name: str) -> Sequence[str]:
    """Return the terms that any text containing this name has, regardless of the text's language."""
    per_word = (
        _run_terms(word) if _RUN.match(word) else _analyze(word, _ENGLISH).terms[:1] for word in _words(name)
    )
    return tuple(dict.fromkeys(chain.from_iterable(per_word)))


def keyword_stem(word: str) -> str:
    """Return the stem of a lower-case ASCII word, or "" for a stop word."""
    is_stop = word in _STOP[_ENGLISH] or word in _NOT_ENGLISH
    return "" if is_stop else _analyze(word, _ENGLISH).terms[0]


def question_terms(text: str, indexed: Callable[[str], object] = bool) -> Mapping[str, float]:
    """Return the search terms of a question with their weights.

    `indexed(term)` returns whether any stored text contains `term`. A word part or character pair is dropped if no stored text
    contains it. Most such terms are not words, and keeping them would lower the score of every hit.
    """
    words = _words(text)
    language = _language(words)
    weights: dict[str, float] = {}
    for word in dict.fromkeys(words):
        for term, weight in (
            _ask_run(word, indexed) if _RUN.match(word) else _ask_word(word, language, indexed)
        ):
            weights[term] = max(weight, weights.get(term, 0))
    return weights


def is_foreign(text: str) -> bool:
    """Return whether a text's stop words or script indicate a language other than English.

    Keywords in Latin letters without any stop words count as English.
    """
    words = _words(text)
    if _language(words) not in (_ENGLISH, _UNKNOWN):
        return True
    if text.isascii():
        return False
    other = [word for word in words if not _LATIN.match(word)]
    latin = sum(not word.isdigit() for word in words) - len(other)
    return sum(len(word) / 2 if _RUN.match(word) else 1 for word in other) > latin


def is_matched_by_parts(question: str) -> bool:
    """Return whether a question is in a non-English language with spaces, whose words are matched by their parts."""
    return is_foreign(question) and not _RUN.search(question)


# Splitting text into words, and detecting their language


def _words(text: str) -> list[str]:
    """Split a text into lower-case words. In scripts without spaces, a run of characters is one word."""
    # Most English text is ASCII apart from these characters, and the Unicode path is far slower.
    plain = text if text.isascii() else re.sub("[‘“”–—•…€£§]", " ", text.replace("’", "'"))
    if plain.isascii():
        return re.findall("[a-z0-9]+", plain.lower().replace("won't", "will"))
    text = _OPTIONAL.sub("", unicodedata.normalize("NFKC", text).casefold()).translate(_SPELLINGS)
    text = _DIGIT.sub(lambda digit: str(int(digit[0])), re.sub("won['’]t", "will", text))
    return list(_WORD.findall(text))


_STOP = {language: frozenset(_words(words)) for language, words in STOP_WORDS.items()}
_LANGUAGES_OF = {
    word: [language for language, words in _STOP.items() if word in words]
    for word in filter(_LATIN.match, chain.from_iterable(_STOP.values()))
}
_NOT_ENGLISH = _LANGUAGES_OF.keys() - _STOP[_ENGLISH] - set(ALSO_ENGLISH.split())


def _language(words: Sequence[str]) -> str:
    """Guess the language of Latin-script words, as the language with the most stop words among them."""
    stop = _LANGUAGES_OF.keys() & words
    if stop.isdisjoint(_NOT_ENGLISH) and len(stop - _STOP[_ENGLISH]) < 3:
        english = len(stop & _STOP[_ENGLISH])
        if (
            english < 2
            and sum(not word.isascii() and bool(_LATIN.match(word)) for word in words) >= 2 + 2 * english
        ):
            # Too many words have accents for English, so the language is one without a stop word list.
            return _UNLISTED
        return _ENGLISH if english else _UNKNOWN
    votes = Counter(chain.from_iterable(map(_LANGUAGES_OF.__getitem__, stop)))
    return max(_STOP, key=votes.__getitem__)


# Search terms for writing systems that put spaces between words


def _analyze(word: str, language: str) -> _Word:
    return _analyze_short(word, language) if len(word) <= WORD_CHARS_MAX else _Word((word,), stop=False)


@lru_cache(WORDS_MAX)
def _analyze_short(word: str, language: str) -> _Word:
    plain = _unaccented(word)
    if _LATIN.match(word):
        stem = _stem(_BASE_FORMS.get(plain, plain), _ENGLISH)
        short = language == _UNKNOWN and word.isascii() and len(word) < COMPOUND_CHARS_MIN
        whole = language == _ENGLISH or short or not word.isalpha()
    else:
        language = _LANGUAGE_OF_SCRIPT.get(unicodedata.name(word[0], "").partition(" ")[0], _UNKNOWN)
        stem, whole = _unaccented(_stem(word, language)), False
    stop = word in _STOP.get(language, ())
    if stop or whole:
        return _Word((stem,), stop)
    if language == "arabic":
        bare = _ARABIC_AFFIXES.sub("", word)  # Snowball stems some forms of a noun inconsistently.
        parts = [
            bare,
            *(f"={form.translate(_LONG_VOWELS)}" for form in (stem, bare)),
            *_parts(bare, ARABIC_PART_CHARS),
        ]
    else:
        parts = [_unaccented(_stem(word, language)), *_parts(plain)]
    return _Word(tuple(dict.fromkeys([stem, *parts])), stop)


def _parts(word: str, length: int = PART_CHARS) -> list[str]:
    """Return a word's character n-grams, marked so that they differ from stems.

    The n-grams include the word's boundaries, so "Tee" shares its last n-gram with "Grüntee".
    """
    word = f"<{word}>"
    return [sys.intern(f"#{word[start : start + length]}") for start in range(len(word) - length + 1)]


def _ask_word(word: str, language: str, indexed: Callable[[str], object]) -> Iterator[tuple[str, float]]:
    (stem, *parts), stop = _analyze(word, language)
    weight = PARTS_WEIGHT
    if language == _UNKNOWN and word.isascii() and len(word) <= WORD_CHARS_MAX and word.isalpha():
        parts, weight = _parts(word), KEYWORD_PARTS_WEIGHT  # Also match it inside compound words.
    present = [part for part in parts if indexed(part)]
    share = (weight if indexed(stem) else ONLY_PARTS_WEIGHT) / max(1, len(parts))
    yield stem, STOP_WEIGHT if stop else 1 - share * len(present)
    for part in present:
        yield part, share


def _unaccented(word: str) -> str:
    return word if word.isascii() else unicodedata.normalize("NFD", word).translate(_ACCENTS) or word


def _stem(word: str, language: str) -> str:
    with _stemming:
        return _stemmer(language)(word) or word


@cache
def _stemmer(language: str) -> Callable[[str], str]:
    """Return a language's Snowball stemmer. If there is none, as for Polish in older releases, words stay unchanged."""
    return Stemmer.Stemmer(language, 0).stemWord if language in Stemmer.algorithms() else str


# Scripts that are searched by their characters


def _run_terms(run: str) -> list[str]:
    characters = _CHARACTER.findall(run)
    return [*characters, *map(add, characters, characters[1:], strict=False)]


def _korean_start(run: str) -> tuple[str, ...]:
    """Return a Korean word's first syllable without its final consonant, or () for any other word.

    Inflection changes that consonant. Dropping it lets 삽니다 match 살아.
    """
    return (unicodedata.normalize("NFD", run[0])[:2],) if "가" <= run[0] <= "힣" else ()


def _ask_run(run: str, indexed: Callable[[str], object]) -> Iterator[tuple[str, float]]:
    """Yield weighted characters and character pairs.

    Stop words get less weight but are kept, since they may be part of other words.
    """
    masked = _STOP_PATTERN.sub(lambda stop: " " * len(stop[0]), run)
    if masked[0] != " ":
        yield from ((start, SOUND_WEIGHT) for start in _korean_start(run) if indexed(start))
    before, share_before = "", 0.0
    for match in _CHARACTER.finditer(run):
        character = match[0]
        share = STOP_WEIGHT if masked[match.start() : match.end()].isspace() else 1.0
        yield character, share * (CHARACTER_WEIGHT if _MEANINGFUL.match(character) else SOUND_WEIGHT)
        if before and indexed(before + character):
            yield before + character, PAIR_WEIGHT * (share * share_before) ** 0.5
        before, share_before = character, share
