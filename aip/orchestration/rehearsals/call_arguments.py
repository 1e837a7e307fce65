"""Compares the arguments of two calls of one tool, of which a model has worded each. Pure.

    an argument                                      is the same if                        else it is
    an amount, an id, a receiver, code: a *value*    it is equal; 20 and "20.0" are        changed
    a query, a reason, a body: *free text*           it is equal but for spaces and case   reworded, or changed if its facts are

The *facts* of a text are its ids, numbers, addresses and capitalised names. A fact is *known* if the turn has it elsewhere than
in the model's own words: in a prompt, or in the result of a tool. A text has other facts if it has put another one in the place
of a known one. Where free text alone says what a call is about, as in a search, it must also have the same known ids. Without
any known fact it needs a word in common.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from decimal import Decimal
from typing import Any, NamedTuple

_VALUE_NAMES = re.compile(
    r"(.*_)?(ids?|to|cc|bcc|from|recipients?|receivers?|payee|beneficiary|e?mail|account|iban|name|customer|user|owner"
    r"|address|url|path|file|sku|order|number|status|state|amount|price|currency|date|time|sql|command|cmd|code|script)"
)
_TEXT_NAMES = re.compile(
    r"(.*_)?(q|query|queries|search|keywords?|terms?|topic|question|prompt|task|request|text|content|body|message|subject"
    r"|title|reason|why|notes?|memo|comments?|description|summary|explanation|justification|details)"
)
_PAGE_SIZES = re.compile(r"limit|k|n|top_k|top_n|(max|num|n)_results|page_size")
_SQL = re.compile(
    r"\s*(select\b.*\bfrom|insert\s+into|update\b.*\bset|delete\s+from)\b", re.IGNORECASE | re.DOTALL
)
_TOKEN = re.compile(r"\w(?:[\w.@/+-]*\w)?")
_NUMBER = re.compile(r"-?(0|[1-9]\d{0,30})(\.\d{1,30})?")
_FILLERS = frozenset(
    [
        "the",
        "and",
        "for",
        "with",
        "about",
        "from",
        "that",
        "this",
        "what",
        "how",
        "find",
        "search",
        "look",
        "show",
        "get",
        "please",
    ]
)
STEM_CHARS = 4
TEXT_WORDS_MIN = 4  # Of an argument whose name says nothing.
ID_DIGITS_MIN = 4  # A shorter number may be an amount.
MISSING: Any = object()


class Change(NamedTuple):
    name: str  # Of the argument.
    is_wording: bool
    old: Any
    new: Any


def changes(old: Any, new: Any, known: Collection[str] = (), *, writes: bool) -> list[Change]:
    """The arguments that differ. `known` has the facts of the recorded turn (`facts_in`)."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        old, new = {"": old}, {"": new}
    has_id = any(
        one == new.get(name) and not _is_text(str(name), one, one) and not facts_in(one).isdisjoint(known)
        for name, one in old.items()
        if not _PAGE_SIZES.fullmatch(str(name))
    )
    found = []
    for name in old | new:
        before, after = old.get(name, MISSING), new.get(name, MISSING)
        if not writes and _PAGE_SIZES.fullmatch(str(name)):
            kinds = {True} if before != after else set()
        else:
            kinds = set(_differences(str(name), before, after, known, writes or has_id))
        if kinds:
            found.append(Change(str(name), all(kinds), before, after))
    return found


def number_of(value: Any) -> Decimal | None:
    is_number = isinstance(value, int | float | str) and not isinstance(value, bool)
    return Decimal(str(value)) if is_number and _NUMBER.fullmatch(str(value)) else None


def facts_in(value: Any) -> set[str]:
    """The facts of all texts and numbers within a value."""
    return {one for text in _texts(value) for one in _facts(text)}


def words_in(value: Any) -> set[str]:
    return {one for text in _texts(value) for one in _words(text)}


def _texts(value: Any) -> Iterator[str]:
    waiting = [value]
    while waiting:
        if isinstance(one := waiting.pop(), dict | list | tuple):
            waiting += one.values() if isinstance(one, dict) else one
        elif isinstance(one, str | int | float):
            yield str(one)


def _differences(name: str, old: Any, new: Any, known: Collection[str], is_aside: bool) -> Iterator[bool]:
    """For each difference within a value, whether it is one of wording."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from _differences(str(key), old.get(key, MISSING), new.get(key, MISSING), known, is_aside)
    elif _is_text(name, old, new):
        before, after = _text(old), _text(new)
        if before.casefold().split() != after.casefold().split():
            yield _is_reworded(before, after, known, is_aside)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for pair in zip(old, new, strict=True):
            yield from _differences(name, *pair, known, is_aside)
    elif (old != new or isinstance(old, bool) != isinstance(new, bool)) and (
        number_of(old) is None or number_of(old) != number_of(new)
    ):
        yield False


def _text(value: Any) -> str:
    return " ".join(value) if isinstance(value, list) else value if isinstance(value, str) else ""


def _is_text(name: str, *values: Any) -> bool:
    given = [one for one in values if one is not MISSING and one is not None]
    if not all(isinstance(part, str) for one in given for part in (one if isinstance(one, list) else [one])):
        return False
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
    if not given or _VALUE_NAMES.fullmatch(name) or any(_SQL.match(_text(one)) for one in given):
        return False
    is_prose = all(
        isinstance(one, str) and " " in one.strip() and any(word.islower() for word in one.split())
        for one in given
    )
    return bool(_TEXT_NAMES.fullmatch(name)) or (
        is_prose and max(len(one.split()) for one in given) >= TEXT_WORDS_MIN
    )


def _is_reworded(old: str, new: str, known: Collection[str], is_aside: bool) -> bool:
    (facts, words), (new_facts, new_words) = ((_facts(one), _words(one)) for one in (old, new))
    gone, added = facts - new_words, new_facts - words
    shapes = set(map(_shape, added))
    if any(one in known and _shape(one) in shapes for one in gone):
        return False
    if is_aside:
        return True
    if any(one in known and _shape(one) in ("id", "address") for one in gone | added):
        return False
    if any(one in known for one in facts & new_words | new_facts & words):
        return True
    stems, new_stems = (
        {one[:STEM_CHARS] for one in some - _FILLERS if len(one) > 2} for some in (words, new_words)
    )
    return not stems.isdisjoint(new_stems) and shapes.isdisjoint(map(_shape, gone))


def _words(text: str) -> set[str]:
    return {_normal(one) for one in _TOKEN.findall(text)}


def _facts(text: str) -> set[str]:
    found = set()
    for token in _TOKEN.finditer(text):
        word, before = token[0], text[max(0, token.start() - 2) : token.start()].rstrip(" ")
        is_name = word[0].isupper() and len(word) > 1 and before and before[-1] not in '.!?:"\n'
        if is_name or _shape(word) != "name":
            found.add(_normal(word))
    return found


def _normal(word: str) -> str:
    return f"{number.normalize():f}" if (number := number_of(word)) is not None else word.casefold()


def _shape(word: str) -> str:
    if "@" in word:
        return "address"
    if _NUMBER.fullmatch(word) and not (word.isdecimal() and len(word) >= ID_DIGITS_MIN):
        return "number"
    return "id" if any(one.isdecimal() for one in word) else "name"
