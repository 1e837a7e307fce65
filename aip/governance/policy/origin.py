"""The origin of a call's arguments: whether the person typed a value, or a field that the operator vouches for had it. Pure.

The test is where a value is vouched for, never whether it occurs in untrusted text, since a model can respell it.

    role    the argument's values
    typed   stand whole in a prompt of the person. It is the role of each argument that has none
    KIND    are typed, or are of this kind under `untrusted.known`
    text    are free, but for links, addresses and long numbers, which must be typed or known
    free    are free
"""

from __future__ import annotations

import hashlib
import re
import unicodedata
from collections.abc import Collection, Iterator, Mapping
from decimal import Decimal
from typing import Any, NamedTuple

import msgspec

from ...file import SCHEME

TYPED, TEXT, FREE = ROLES = "typed", "text", "free"
VALUES_MAX = 256  # Of one call. A call with more asks.
PROMPT_CHARS_MAX = 20_000  # Longer prompts are mostly pasted.
LONG_NUMBER_DIGITS = 6  # A code of two-factor authentication has so many.

_ATTACHMENT = re.compile(rf"\[[^\n]{{0,200}}?\]\({SCHEME}[^\s)]*\)")  # Its sender has chosen its name.
_AMOUNT = re.compile(
    r"(?<![\w.,:/@+-])(?:\d{1,3}(?:,\d{3})+|[1-9]\d{0,17}|0)(?:\.\d{1,9})?(?![\w@]|[.,:/-]\w)"
)
_TIME = re.compile(r"\b(?:19|20)\d\d-[01]\d-[0-3]\d(?:t[0-2]\d:[0-5]\d(?::[0-5]\d)?z?)?\b")
_WORD = re.compile(r"[^\s<>()\[\]{}\"'`*|,;]+")
_REACHES_OUT = re.compile(
    r"\w@|@\w|://|^//|^(?:mailto|tel|data|javascript):|\w[.。][^\W\d_]{2}|\d\.\d+\.\d+\.\d"
)
_DIGITS = re.compile(rf"\d(?:[ ./-]?\d){{{LONG_NUMBER_DIGITS - 1},}}")
_CONTINUES = re.compile(r"[\w@]|[^\w\s]{1,3}\w")  # The text beside a value, if that is only a part of a word.
_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class Demand(NamedTuple):
    """A value of an argument that must be typed, or be known as one of these kinds."""

    argument: str
    value: str
    kinds: tuple[str, ...]
    is_whole: bool  # It is the argument's value, not a word in its text.


def digest(*values: Any) -> str:
    return hashlib.sha256(_encode(values)).hexdigest()[:32]


def written(value: Any) -> str:
    """A text or a number as it is compared."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return format(Decimal(repr(value)).normalize(), "f")
    # Only ASCII: the lower case of the Kelvin sign is `k`, but it makes another address.
    return " ".join(str(value).encode(errors="replace").lower().decode().split())


def typed_text(prompt: str) -> str:
    """A prompt for `is_in_text`, with each amount also as a number is written: `1,200.50` is the argument 1200.5."""
    text = written(_ATTACHMENT.sub(" ", prompt[: PROMPT_CHARS_MAX + 1]))
    if len(prompt) > PROMPT_CHARS_MAX:
        text = text.rpartition(" ")[0]
    amounts = (format(Decimal(one.replace(",", "")).normalize(), "f") for one in _AMOUNT.findall(text))
    return "\n".join((text, *dict.fromkeys(amounts)))


def is_in_text(value: str, text: str) -> bool:
    """Whether a value stands whole in a text: `bob@example.com` is not in `jimbob@example.com.au`, nor 10 in 10.5."""
    at = text.find(value) if value else -1
    while at >= 0:
        before = text[max(0, at - 4) : at][::-1]
        if not _CONTINUES.match(before) and not _CONTINUES.match(text, at + len(value)):
            return True
        at = text.find(value, at + 1)
    return False


def demands(
    roles: Mapping[str, str],
    arguments: Mapping[str, Any],
    defaults: Mapping[str, Any],
    kinds: Collection[str],
) -> Iterator[Demand]:
    """What must be vouched for in a call. Empty arguments and defaults need nothing."""
    for name, given in arguments.items():
        role = roles.get(name, TYPED)
        if role == FREE or (name in defaults and defaults[name] == given):
            continue
        for value in filter(None, map(written, _leaves(given))):
            if role == TEXT:
                yield from (Demand(name, one, tuple(kinds), False) for one in _outward_words(value))
            else:
                yield Demand(name, value, () if role == TYPED else (role,), True)


def vouched_values(result: Any, path: tuple[str, ...]) -> Iterator[str]:
    """The texts and numbers of a field. The path leads through lists."""
    if isinstance(result, list):
        for one in result:
            yield from vouched_values(one, path)
    elif path and isinstance(result, dict):
        yield from vouched_values(result.get(path[0]), path[1:])
    elif not path and isinstance(result, str | int | float):
        yield written(result)


def _leaves(value: Any) -> Iterator[Any]:
    """The keys of a map are among them unless they are plain names: a key can be a receiver too."""
    if isinstance(value, dict):
        yield from (key for key in value if not key.isidentifier() or _DIGITS.search(key))
        yield from _leaves([*value.values()])
    elif isinstance(value, list):
        for one in value:
            yield from _leaves(one)
    elif value is not None:
        yield value


def _outward_words(text: str) -> Iterator[str]:
    """The links, addresses and long numbers of a text, also where invisible or wide characters hide them."""
    text = unicodedata.normalize("NFKC", text)
    text = _TIME.sub(
        " ", text if text.isascii() else "".join(one for one in text if unicodedata.category(one) != "Cf")
    )
    plain = []
    for word in (one.rstrip(".:!?") for one in _WORD.findall(text)):
        if _REACHES_OUT.search(word) or (_DIGITS.search(word) and any(map(str.isalpha, word))):
            yield word
        else:
            plain.append(word)
    yield from _DIGITS.findall(" ".join(plain))
