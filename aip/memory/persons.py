"""Recognises a person's id in what a memory holds, for an erasure: certainly, perhaps, or not at all.

An erasure cannot be undone, so it takes only what is certain and lists what is doubtful. A mention is certain if both hold:

    the id is distinctive   an address (`li@example.org`), an id with its kind (`user:will`), a telephone number with `+`, or
                            a code of letters and digits (`cust-4711`). `will`, `4711` and `王伟` are words and numbers too.
    it stands whole         nothing beside it could be a part of a longer id: `wei.li@example.org` is not `li@example.org`.

Many languages write no spaces, or join particles to a word. So a change of script ends an id, as in `请联系li@example.org谢谢`.
Case and the width of characters do not count.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator
from enum import IntEnum
from itertools import chain

import msgspec

from .items import Item, Relation

KIND = "user:"
CODE_CHARS_MIN = 6  # Shorter mixtures of letters and digits are everywhere: A4, mp3, 10kg.
NEIGHBOURS_MAX = 8  # The characters on each side of a mention that are read.

_ADDRESS = re.compile(r"[^\s@]+@[^\s@]+")
_WITH_KIND = re.compile(r"[a-z]+:\S+")
_TELEPHONE = re.compile(r"\+[0-9]{8,}")
_ESCAPED_SPACE = re.compile(r"\\[nrt]")  # In JSON within a text.
_POSSESSIVE = re.compile("['\u2019]s(?![a-z0-9])")
# Punctuation that joins the parts of an id. `mailto:` may precede an address, and only a longer domain continues one.
_JOIN_BEFORE = ".-+@'\u2019"
_JOIN_AFTER = f"{_JOIN_BEFORE}:"
_JOIN_DOMAIN = ".-"
_HAN = frozenset({"CJK", "HIRAGANA", "KATAKANA", "KATAKANA-HIRAGANA", "IDEOGRAPHIC"})  # One name mixes them.


class Match(IntEnum):
    NO = 0
    DOUBTFUL = 1
    CERTAIN = 2


class Person:
    """A person by their id. `user:Ada` and `ada` are one person."""

    def __init__(self, id: str) -> None:
        self._typed = _folded(id.strip())
        self._name = self._typed.removeprefix(KIND)
        self._loose = self._name.casefold()
        self._distinctive = self._name if _is_distinctive(self._name) else KIND + self._name

    def __bool__(self) -> bool:
        return bool(self._name)

    def has_id(self, id: str) -> bool:
        return _folded(id.strip()).removeprefix(KIND) == self._name

    def in_item(self, item: Item) -> Match:
        if self.has_id(item.person):
            return Match.CERTAIN
        # Another person's id is no text: an address that is a part of it is not meant.
        other = (
            Match.NO if _ADDRESS.fullmatch(item.person) else min(self.in_text(item.person), Match.DOUBTFUL)
        )
        sessions = {session for _, session in item.times}
        return max(other, *map(self.in_text, (item.text, item.speaker, *sessions)))

    def in_relation(self, relation: Relation) -> Match:
        """A relation belongs to the person of its source, and without a source to its subject."""
        if not relation.source and _folded(relation.subject) == self._typed:
            return Match.CERTAIN
        return max(map(self.in_text, (relation.subject, relation.relation, relation.object)))

    def in_text(self, text: str) -> Match:
        text = _folded(text)
        loose = text.casefold()  # Also takes ß for ss, which makes two names alike.
        if self._loose not in loose:
            return Match.NO
        if Match.CERTAIN in _mentions(self._distinctive, text):
            return Match.CERTAIN
        return Match.DOUBTFUL if any(_mentions(self._loose, loose)) else Match.NO


class Mentions:
    """Finds the certain mentions of a person in what belongs to others: events, messages, transcripts, lines of logs.

    The platform writes the id of an approver, `user:ada`, into the work that they have decided. So that form counts only in what
    a sender has `given`.
    """

    def __init__(self, id: str) -> None:
        mailbox = id.rpartition("/")[2]  # Of `user:app/shop/li@example.org`.
        self._persons = [
            Person(id),
            *([Person(mailbox)] if "/" in id and _ADDRESS.fullmatch(mailbox) else ()),
        ]
        self._as_principal = re.compile(re.escape(KIND + id.removeprefix(KIND)), re.IGNORECASE)

    def are_in(self, value: object, *, given: object = None) -> bool:
        texts = chain(_texts(given), (self._as_principal.sub(" ", text) for text in _texts(value)))
        plain = (_ESCAPED_SPACE.sub(" ", text).replace("%40", "@") for text in texts)
        return any(one.in_text(text) is Match.CERTAIN for text in plain for one in self._persons)


def _texts(value: object) -> Iterator[str]:
    """All texts in a value, also in the MessagePack that records hold as bytes."""
    left = [value]
    while left:
        match one := left.pop():
            case str():
                yield one
            case bytes() | msgspec.Raw():
                try:
                    left.append(msgspec.msgpack.decode(one))
                except (ValueError, RecursionError):
                    yield bytes(one).decode(errors="replace")
            case dict():
                left += one.items()
            case list() | tuple():
                left += one
            case msgspec.Struct():
                left += msgspec.structs.astuple(one)


def _folded(text: str) -> str:
    # Greek has two small sigmas.
    return unicodedata.normalize("NFKC", text).lower().replace("\u03c2", "\u03c3")


def _is_distinctive(id: str) -> bool:
    if any(form.fullmatch(id) for form in (_ADDRESS, _WITH_KIND, _TELEPHONE)):
        return True
    is_mixed = any(map(str.isdigit, id)) and any(map(_has_case, id))
    return is_mixed and len(id) >= CODE_CHARS_MIN and " " not in id


def _mentions(id: str, text: str) -> Iterator[Match]:
    """For each place of the id in the text, whether it stands whole there."""
    join_after = _JOIN_DOMAIN if _ADDRESS.fullmatch(id) else _JOIN_AFTER
    start = text.find(id)
    while start >= 0:
        end = start + len(id)
        before, after = text[max(0, start - NEIGHBOURS_MAX) : start], text[end : end + NEIGHBOURS_MAX]
        yield min(
            _ends(id[::-1], before[::-1], _JOIN_BEFORE),
            Match.CERTAIN if _POSSESSIVE.match(after) else _ends(id, after, join_after),
        )
        start = text.find(id, start + 1)


def _ends(id: str, beyond: str, joining: str) -> Match:
    """Whether the id ends where the text `beyond` it begins. Both are reversed for its beginning."""
    last, first = id[-1], beyond[:1]
    if last.isdigit() and first.isdigit():
        return Match.NO  # A longer number.
    if _has_case(last) and _has_case(first) and _script(last) == _script(first):
        return Match.NO  # A longer word, in a script that has spaces.
    neighbour = beyond.lstrip(joining)[:1]
    own = next((_script(char) for char in reversed(id) if char.isalpha()), "")
    is_letter = bool(neighbour) and unicodedata.category(neighbour)[0] in "LM"
    continues = is_letter and _script(neighbour) in (own, "LATIN", "COMBINING")
    continues |= last.isdigit() and _has_case(neighbour)
    return Match.DOUBTFUL if continues or neighbour.isdigit() or neighbour == "_" else Match.CERTAIN


def _has_case(char: str) -> bool:
    return char.lower() != char.upper()


def _script(char: str) -> str:
    """The script of a letter or mark, which is the first word of its name in Unicode."""
    script = unicodedata.name(char, "").partition(" ")[0]
    return "CJK" if script in _HAN else script
