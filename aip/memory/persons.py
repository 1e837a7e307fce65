"""Finds mentions of a person's id in a memory, so that the person's data can be erased.

Each mention is graded as certain or doubtful. An erasure cannot be undone, so it removes only certain matches and lists the
doubtful ones. A mention is certain if both of these conditions hold:

1. The id is distinctive. It is an email address, a prefixed id (`user:will`), a telephone number with `+`, or a code of letters
   and digits (`cust-4711`). The ids `will`, `4711` and `王伟` are not distinctive, since they could be ordinary words or numbers.
2. The id is not part of a longer id. For example, `wei.li@example.org` is not a certain mention of `li@example.org`.

Many languages write no spaces, or join particles to a word. So a change of script ends an id, as in `请联系li@example.org谢谢`.
Matching ignores case and the width of characters.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator
from enum import IntEnum
from itertools import chain

import msgspec

from ..runtime.codec import read_mark
from .items import Item, Relation

KIND = "user:"
CODE_CHARS_MIN = 6  # Shorter ids of letters and digits (A4, mp3) are too common to identify a person.
NEIGHBOURS_MAX = 8  # The number of characters examined on each side of a mention.

_ADDRESS = re.compile(r"[^\s@]+@[^\s@]+")
_WITH_KIND = re.compile(r"[a-z]+:\S+")
_TELEPHONE = re.compile(r"\+[0-9]{8,}")
_ESCAPED_SPACE = re.compile(r"\\[nrt]")  # Matches whitespace escapes in embedded JSON.
_POSSESSIVE = re.compile("['\u2019]s(?![a-z0-9])")
# Punctuation can join an id to adjacent text, and so form a longer id. The three sets apply before an id, after an id, and
# after an email address. The first set lacks the colon, so that `mailto:li@example.org` matches `li@example.org`. The last set
# is small because only a longer domain can extend an email address.
_JOIN_BEFORE = ".-+@'\u2019"
_JOIN_AFTER = f"{_JOIN_BEFORE}:"
_JOIN_DOMAIN = ".-"
# These count as one script, since names mix them.
_HAN = frozenset({"CJK", "HIRAGANA", "KATAKANA", "KATAKANA-HIRAGANA", "IDEOGRAPHIC"})


class Match(IntEnum):
    NO = 0
    DOUBTFUL = 1
    CERTAIN = 2


class Person:
    """Matches text against one person's id. `user:Ada` and `ada` are the same person."""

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
        # If the item's `person` is a different email address, it does not match, even if it contains this id.
        other = (
            Match.NO if _ADDRESS.fullmatch(item.person) else min(self.in_text(item.person), Match.DOUBTFUL)
        )
        sessions = {session for _, session in item.times}
        return max(other, *map(self.in_text, (item.text, item.speaker, *sessions)))

    def in_relation(self, relation: Relation) -> Match:
        """Grade how certainly a relation mentions this person.

        If the person is its subject and it has no source item, the match is certain.
        """
        if not relation.source and _folded(relation.subject) == self._typed:
            return Match.CERTAIN
        return max(map(self.in_text, (relation.subject, relation.relation, relation.object)))

    def in_text(self, text: str) -> Match:
        text = _folded(text)
        # This turns ß into ss and may conflate names, so it gives only doubtful matches.
        loose = text.casefold()
        if self._loose not in loose:
            return Match.NO
        if Match.CERTAIN in _mentions(self._distinctive, text):
            return Match.CERTAIN
        return Match.DOUBTFUL if any(_mentions(self._loose, loose)) else Match.NO


class Mentions:
    """Finds unmistakable mentions of a person in other people's data: events, messages, transcripts and log lines.

    The platform writes an approver's id, such as `user:ada`, into every message that they approve or deny. That must not count
    as a mention. So `are_in(value, given=…)` ignores ids of the form `user:NAME` in `value`. It does count them in `given`,
    which is the content that the sender supplied.
    """

    def __init__(self, id: str) -> None:
        mailbox = id.rpartition("/")[2]  # The id may end in an email address: `user:app/shop/li@example.org`.
        self._persons = [
            Person(id),
            *([Person(mailbox)] if "/" in id and _ADDRESS.fullmatch(mailbox) else ()),
        ]
        self._as_principal = re.compile(re.escape(KIND + id.removeprefix(KIND)), re.IGNORECASE)

    def are_in(self, value: object, *, given: object = None) -> bool:
        texts = chain(_texts(given), (self._as_principal.sub(" ", text) for text in _texts(value)))
        plain = (_ESCAPED_SPACE.sub(" ", text).replace("%40", "@") for text in texts)
        return any(person.in_text(text) is Match.CERTAIN for text in plain for person in self._persons)


def _texts(value: object) -> Iterator[str]:
    """Yield every string in a value, including those in MessagePack bytes nested in records."""
    left = [value]
    while left:
        match item := left.pop():
            case str():
                yield item
            case bytes() | msgspec.Raw():
                try:
                    left.append(msgspec.msgpack.decode(item, ext_hook=read_mark))
                except ValueError, RecursionError:
                    yield bytes(item).decode(errors="replace")
            case dict():
                left += item.items()
            case list() | tuple():
                left += item
            case msgspec.Struct():
                left += msgspec.structs.astuple(item)


def _folded(text: str) -> str:
    # Greek has two lower-case sigmas; treat them as one.
    return unicodedata.normalize("NFKC", text).lower().replace("\u03c2", "\u03c3")


def _is_distinctive(id: str) -> bool:
    if any(form.fullmatch(id) for form in (_ADDRESS, _WITH_KIND, _TELEPHONE)):
        return True
    is_mixed = any(map(str.isdigit, id)) and any(map(_has_case, id))
    return is_mixed and len(id) >= CODE_CHARS_MIN and " " not in id


def _mentions(id: str, text: str) -> Iterator[Match]:
    """Grade each occurrence of the id in the text by whether it stands alone or is part of something longer."""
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
    """Grade how certainly an occurrence of `id` ends there, rather than continuing into the following text `beyond`.

    `joining` holds the punctuation that can join an id to more text. To test the start of an occurrence instead, reverse both
    `id` and the preceding text.
    """
    last, first = id[-1], beyond[:1]
    if last.isdigit() and first.isdigit():
        return Match.NO  # The id is part of a longer number.
    if _has_case(last) and _has_case(first) and _script(last) == _script(first):
        return Match.NO  # The id is part of a longer word.
    neighbour = beyond.lstrip(joining)[:1]
    script = next((_script(char) for char in reversed(id) if char.isalpha()), "")
    is_letter = bool(neighbour) and unicodedata.category(neighbour)[0] in "LM"
    continues = is_letter and _script(neighbour) in (script, "LATIN", "COMBINING")
    continues |= last.isdigit() and _has_case(neighbour)
    return Match.DOUBTFUL if continues or neighbour.isdigit() or neighbour == "_" else Match.CERTAIN


def _has_case(char: str) -> bool:
    return char.lower() != char.upper()


def _script(char: str) -> str:
    """Return the script of a letter or mark, taken from the first word of its Unicode name."""
    script = unicodedata.name(char, "").partition(" ")[0]
    return "CJK" if script in _HAN else script
