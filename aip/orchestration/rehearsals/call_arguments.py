"""Compares the arguments of two calls of one tool, allowing for a model's different wording. Pure.

    kind of argument                          counts as unchanged if                  otherwise it counts as
    a *value*: amount, id, recipient, code    it is equal (20 equals "20.0")          changed
    *free text*: query, reason, body          only spaces and case differ             changed if its facts differ, else reworded

The *facts* of a text are its ids, numbers, addresses and capitalised names. A fact is *known* if it appears in a prompt or a
tool result of the turn. Two texts have different facts if a known fact was replaced by another.

In some calls, such as searches, only the free text identifies the subject. Two stricter rules then apply. Both texts must have
the same known ids. They must also share a known fact, or at least a word.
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
TEXT_WORDS_MIN = 4  # An argument with an unrecognised name needs this many words to be free text.
ID_DIGITS_MIN = 4  # A number needs this many digits to count as an id, since a shorter one may be an amount.
MISSING: Any = object()


class Change(NamedTuple):
    name: str  # The name of the argument.
    is_wording: bool
    old: Any
    new: Any


def changes(old: Any, new: Any, known: Collection[str] = (), *, writes: bool) -> list[Change]:
    """Return the differences between the `old` and `new` arguments of a call.

    `known` holds the ids, numbers and names that occur in the recorded turn (`facts_in`). `writes` is true if the call may
    write.
    """
    if not (isinstance(old, dict) and isinstance(new, dict)):
        old, new = {"": old}, {"": new}
    has_id = any(
        value == new.get(name)
        and not _is_text(str(name), value, value)
        and not facts_in(value).isdisjoint(known)
        for name, value in old.items()
        if not _PAGE_SIZES.fullmatch(str(name))
    )
    result = []
    for name in old | new:
        before, after = old.get(name, MISSING), new.get(name, MISSING)
        if not writes and _PAGE_SIZES.fullmatch(str(name)):
            kinds = {True} if before != after else set()
        else:
            kinds = set(_differences(str(name), before, after, known, writes or has_id))
        if kinds:
            result.append(Change(str(name), all(kinds), before, after))
    return result


def number_of(value: Any) -> Decimal | None:
    is_number = isinstance(value, int | float | str) and not isinstance(value, bool)
    return Decimal(str(value)) if is_number and _NUMBER.fullmatch(str(value)) else None


def facts_in(value: Any) -> set[str]:
    """Return the facts (ids, numbers, addresses and names) in all strings and numbers within a value."""
    return {fact for text in _texts(value) for fact in _facts(text)}


def words_in(value: Any) -> set[str]:
    return {word for text in _texts(value) for word in _words(text)}


def _texts(value: Any) -> Iterator[str]:
    waiting = [value]
    while waiting:
        if isinstance(item := waiting.pop(), dict | list | tuple):
            waiting += item.values() if isinstance(item, dict) else item
        elif isinstance(item, str | int | float):
            yield str(item)


def _differences(name: str, old: Any, new: Any, known: Collection[str], is_aside: bool) -> Iterator[bool]:
    """Yield a bool for each difference between `old` and `new`: True if only the wording has changed.

    `is_aside` is true if the call writes or has an id argument. Its free text is then only a remark, and is compared leniently.
    """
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
    present = [value for value in values if value is not MISSING and value is not None]
    if not all(
        isinstance(part, str) for value in present for part in (value if isinstance(value, list) else [value])
    ):
        return False
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
    if not present or _VALUE_NAMES.fullmatch(name) or any(_SQL.match(_text(value)) for value in present):
        return False
    is_prose = all(
        isinstance(value, str) and " " in value.strip() and any(word.islower() for word in value.split())
        for value in present
    )
    return bool(_TEXT_NAMES.fullmatch(name)) or (
        is_prose and max(len(value.split()) for value in present) >= TEXT_WORDS_MIN
    )


def _is_reworded(old: str, new: str, known: Collection[str], is_aside: bool) -> bool:
    (facts, words), (new_facts, new_words) = ((_facts(text), _words(text)) for text in (old, new))
    gone, added = facts - new_words, new_facts - words
    shapes = set(map(_shape, added))
    if any(fact in known and _shape(fact) in shapes for fact in gone):
        return False
    if is_aside:
        return True
    if any(fact in known and _shape(fact) in ("id", "address") for fact in gone | added):
        return False
    if any(fact in known for fact in facts & new_words | new_facts & words):
        return True
    stems, new_stems = (
        {word[:STEM_CHARS] for word in group - _FILLERS if len(word) > 2} for group in (words, new_words)
    )
    return not stems.isdisjoint(new_stems) and shapes.isdisjoint(map(_shape, gone))


def _words(text: str) -> set[str]:
    return {_normal(token) for token in _TOKEN.findall(text)}


def _facts(text: str) -> set[str]:
    facts = set()
    for token in _TOKEN.finditer(text):
        word, before = token[0], text[max(0, token.start() - 2) : token.start()].rstrip(" ")
        is_name = word[0].isupper() and len(word) > 1 and before and before[-1] not in '.!?:"\n'
        if is_name or _shape(word) != "name":
            facts.add(_normal(word))
    return facts


def _normal(word: str) -> str:
    return f"{number.normalize():f}" if (number := number_of(word)) is not None else word.casefold()


def _shape(word: str) -> str:
    if "@" in word:
        return "address"
    if _NUMBER.fullmatch(word) and not (word.isdecimal() and len(word) >= ID_DIGITS_MIN):
        return "number"
    return "id" if any(char.isdecimal() for char in word) else "name"
