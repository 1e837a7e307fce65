"""Analyses the words of a goal: which of them name the action, and how well they match the words of capabilities.

Search. `WordIndex` ranks capabilities by BM25 (Robertson and Zaragoza, "The Probabilistic Relevance Framework: BM25 and
Beyond", 2009). It indexes their names, descriptions and parameters, and names have extra weight. Even the best match may be
wrong, and a BM25 score does not reveal that. So each match also lists the matching words, by which the planner rejects poor
matches.

Stemming is simple: English endings are cut, so that `summarise`, `summary` and `summaries` are one word. It sometimes confuses
different words (`plan`, `plane`). In return it needs no dictionary and no model, so the same goal always gives the same plan.

Parts. Without a dictionary, verbs cannot be told from nouns. So fixed rules split a goal into parts, each with one action:

- A new part begins after `then`, `and`, `or`, `but`, a comma, a semicolon, or the end of a sentence or line.
- `then`, a semicolon, and the end of a sentence or line also mean *afterwards*. The words after them are a separate step, and
  never data. One capability never covers several steps.
- The words from a preposition to the end of the part are data. But `before signing` is a new part if some capability contains
  the word `sign`.
- A capitalised word within the goal is data, unless it begins a part and some capability contains that word.
- A leading `first`, `then`, `finally` or `please` is ignored.

Once these rules have removed data and leading words, the first word of a part names its action. A single capability covers
several parts only if it matches the action of *every* part. So `greet one person and sign` does not match a capability that
only greets. A list such as `bees, wasps and ants` would be split into three parts too, so it must be quoted. These rules refuse
some goals that a person would understand, but each refusal names the unmatched words.

Quoted text is never split. An apostrophe within a word is not a quote. A number with a sign or a separator, such as `-20` or
`1,500`, is one word of text.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from typing import Any

PHRASE_WORDS_MAX = 200  # The maximum number of words read from a goal. Later words are ignored.
TEXT_WORDS_MAX = 2_000  # The maximum number of words that are indexed from one description.
STEM_CHARS_MIN = 3  # The minimum length of a stem. An ending is not removed if fewer characters would remain.
SATURATION, LENGTH_SHARE = 1.2, 0.75  # BM25's k1 and b, at their usual values.

_WORD = re.compile(r"[A-Za-z][a-z0-9]*|[A-Z]+(?![a-z])")
_ENDINGS = (
    *("isations", "izations", "isation", "ization", "ising", "izing", "ised", "ized", "ises", "izes"),
    *("ise", "ize", "ations", "ation", "ings", "ing", "ies", "ied", "ers", "er", "ed", "es", "is"),
    *("s", "y", "e"),
)
STOP_WORDS = frozenset(
    (  # noqa: SIM905  # A list of words reads best as words.
        "a an and all any are as at be by can do each every for from get give given has have how i if in into is it "
        "its let me my of on one or our please some so that the their them then there these they this those to up us "
        "use we what when which who will with you your"
    ).split()
)
PREPOSITIONS = frozenset(
    (  # noqa: SIM905
        "about against among as at before between by concerning during for from in into of on onto over per regarding "
        "since through to toward towards under until using via with within without"
    ).split()
)


@lru_cache(maxsize=16_384)  # Enough for a large registry; an entry takes about 200 bytes.
def stem(word: str) -> str:
    """Return the word in lower case, without its English ending."""
    bare = word.lower()
    for ending in _ENDINGS:
        if bare.endswith(ending) and len(bare) - len(ending) >= STEM_CHARS_MIN and not bare.endswith("ss"):
            bare = bare[: -len(ending)]
            break
    return bare[:-1] if len(bare) > STEM_CHARS_MIN and bare[-1] == bare[-2] else bare


def words(text: str, words_max: int = TEXT_WORDS_MAX) -> list[str]:
    """Split a text or an identifier (`web.fetch_page`, `fetchPage`) into words, without stop words."""
    significant = [word for word in _WORD.findall(text) if word.lower() not in STOP_WORDS]
    return significant[:words_max]


def stems(text: str) -> list[str]:
    return [stem(word) for word in words(text)]


@dataclass(frozen=True, slots=True)
class WordMatch:
    """A result of `WordIndex.search`: the name of an indexed entry, its score, and the words of the query that matched."""

    name: str
    score: float
    matched: tuple[str, ...]


class WordIndex:
    """A BM25 index over named entries."""

    def __init__(self, entries: Mapping[str, Iterable[tuple[str, int]]]) -> None:
        """`entries` maps each name to its texts and their weights, such as (("web.search", 3), ("Find pages.", 1))."""
        self._counts: dict[str, Counter[str]] = {}
        self._with_word: Counter[str] = Counter()
        for name, texts in entries.items():
            counts: Counter[str] = Counter()
            for text, weight in texts:
                for word in stems(text):
                    counts[word] += weight
            self._counts[name] = counts
            self._with_word.update(counts.keys())
        sizes = [counts.total() for counts in self._counts.values()]
        self._size_mean = (sum(sizes) / len(sizes)) if sizes else 1.0

    def search(self, phrase: str) -> list[WordMatch]:
        """Return the entries that share a word with the phrase, best match first. Ties are ordered by name."""
        query = words(phrase, PHRASE_WORDS_MAX)
        matches = [fit for name in self._counts if (fit := self._fit(name, query)) is not None]
        return sorted(matches, key=lambda fit: (-fit.score, fit.name))

    def knows(self, word: str) -> bool:
        return stem(word) in self._with_word

    def _fit(self, name: str, asked: list[str]) -> WordMatch | None:
        counts = self._counts[name]
        matched = [word for word in asked if stem(word) in counts]
        if not matched:
            return None
        norm = SATURATION * (1 - LENGTH_SHARE + LENGTH_SHARE * counts.total() / (self._size_mean or 1.0))
        score = 0.0
        for word in dict.fromkeys(map(stem, matched)):
            often = counts[word]
            score += self._rarity(word) * often * (SATURATION + 1) / (often + norm)
        return WordMatch(name, round(score, 6), tuple(matched))

    def _rarity(self, word: str) -> float:
        having = self._with_word[word]
        return math.log(1 + (len(self._counts) - having + 0.5) / (having + 0.5))


SEQUENCE = frozenset({"then", ";"})
BREAKS = SEQUENCE | {",", "and", "or", "but"}
LEADS = frozenset({"first", "firstly", "afterwards", "finally", "lastly", "also", "please", *BREAKS})
# Abbreviations whose full stop does not end a sentence. The same holds for single letters.
ABBREVIATIONS = frozenset(
    {"approx", "ca", "cf", "dr", "etc", "inc", "ltd", "mr", "mrs", "ms", "no", "nos", "prof", "st", "vs"}
)

_QUOTED = r"\"[^\"]*\"|'(?=\w)[^']*'(?!\w)"
UNQUOTED = r"(?:(?<!\S)-(?=\d))?\w(?:[\w'’-]|(?<=\d)[.,](?=\d))*"  # This matches a word or a number.
_PIECE = re.compile(rf"\"([^\"]*)\"|'(?=\w)([^']*)'(?!\w)|({UNQUOTED})|[,;]")
_STOP = re.compile(rf"{_QUOTED}|(?P<word>\w*)(?P<stop>[.!?]+\s+|\s*\n\s*(?:[-*•]\s+|\d+[.)]\s+)?)(?=\S)")
_LEAD = re.compile(r"([\w]+|[,;])\s*")


class PieceKind(StrEnum):
    WORD = "word"
    QUOTED = "quoted"
    INPUT = "input"  # The piece mentions one of the plan's inputs, by its name or by its value.
    BREAK = "break"
    END = "end"


@dataclass(frozen=True, slots=True)
class Piece:
    """One piece of a phrase. The text of an INPUT is the input's name."""

    text: str
    kind: PieceKind


def one_sentence(goal: str) -> str:
    """Join the sentences or lines of a goal into one sentence, separated by semicolons."""

    def joined(found: re.Match[str]) -> str:
        word = found["word"]
        if found["stop"] is None or ("\n" not in found["stop"] and _is_short(word)):
            return found[0]
        return f"{word}; "

    bare = re.sub(r"\A(?:[-*•]\s+|\d+[.)]\s+)", "", goal.strip())
    return " ".join(_STOP.sub(joined, bare).split())


def core(goal: str) -> str:
    """Strip a goal of leading words such as `first`, and of trailing separators such as `and`."""
    bare = goal.strip(" ,;")
    while (lead := _LEAD.match(bare)) and lead[1].lower() in LEADS and lead.end() < len(bare):
        bare = bare[lead.end() :]
    while (cut := re.search(r"[\s,;]+(\w+)\Z", bare)) and cut[1].lower() in BREAKS:
        bare = bare[: cut.start()]
    return bare


def pieces(phrase: str, given: Mapping[str, Any]) -> list[Piece]:
    """Split a phrase into pieces. Quoted text is one piece, and inputs are recognised by their names and values.

    The first word is never treated as an input, because it names the action.
    """
    inputs = {str(value).lower(): name for name, value in given.items()} | {
        name.lower(): name for name in given
    }
    result: list[Piece] = []
    for match in _PIECE.finditer(phrase):
        quoted = match[1] if match[1] is not None else match[2]
        text = (match[3] or match[0]) if quoted is None else quoted
        if quoted is None and text.lower() in BREAKS:
            result.append(Piece(text, PieceKind.BREAK))
        elif text.lower() in inputs and (result or quoted is not None):
            result.append(Piece(inputs[text.lower()], PieceKind.INPUT))
        else:
            result.append(Piece(text, PieceKind.WORD if quoted is None else PieceKind.QUOTED))
    return result


def is_sequence(phrase: str) -> bool:
    """Return whether the phrase describes several consecutive steps."""
    return any(
        piece.kind is PieceKind.BREAK and piece.text.lower() in SEQUENCE for piece in pieces(phrase, {})
    )


def has_parts(phrase: str) -> bool:
    """Return whether a separator such as `and` or a comma divides the phrase."""
    return any(piece.kind is PieceKind.BREAK for piece in pieces(phrase, {}))


def actions(phrase: str, given: Mapping[str, Any], knows: Callable[[str], bool]) -> list[list[str]]:
    """Return, for each part of the phrase, the words that name its action. Parts that contain only data are left out.

    `given` holds the plan's inputs. `knows(word)` returns whether the word occurs in the name or description of any capability.
    """
    parts: list[list[str]] = [[]]
    in_tail, before = False, ""
    for piece in pieces(phrase, given):
        lowered = piece.text.lower()
        if piece.kind is PieceKind.BREAK:
            parts.append([])
            in_tail, before = False, ""
            continue
        if before in PREPOSITIONS and lowered.endswith("ing") and in_tail and knows(piece.text):
            parts.append([])
            in_tail = False
        before = lowered
        if lowered in PREPOSITIONS and any(parts):
            in_tail = True
        is_name = any(parts) and piece.text[:1].isupper() and not (not parts[-1] and knows(piece.text))
        if piece.kind is not PieceKind.WORD or in_tail or is_name or lowered.isdigit():
            continue
        if lowered not in STOP_WORDS:
            parts[-1] += words(piece.text)
    return [part for part in parts if part]


def _is_short(word: str) -> bool:
    return len(word) == 1 or word.lower() in ABBREVIATIONS
