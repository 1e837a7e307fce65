"""Checks that the values in a call's arguments have a trusted origin.

A value is trusted if the person typed it in a prompt. It is also trusted if it came from a tool's result field that the
operator trusts.

The check looks for each value in these trusted sources. It never searches untrusted text, since a model could rewrite the value
to avoid a match. A rule gives each argument one of the roles below. KIND stands for a name that the operator defines under
`untrusted.known`.

    role    requirement on the argument's values
    typed   they appear in full in one of the person's prompts. This is the default role
    KIND    the person typed them, or they came from one of the result fields listed under KIND
    text    they may be any text, but each link, address and long number in them must have a trusted origin
    free    no requirement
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
VALUES_MAX = 256  # The maximum number of values checked per call. A call with more needs approval.
# Only this much of a prompt counts as typed, since longer prompts are mostly pasted.
PROMPT_CHARS_MAX = 20_000
LONG_NUMBER_DIGITS = 6  # A number counts as long if it has as many digits as a two-factor code.

# An attachment's name is chosen by its sender, so it is not typed text.
_ATTACHMENT = re.compile(rf"\[[^\n]{{0,200}}?\]\({SCHEME}[^\s)]*\)")
_AMOUNT = re.compile(
    r"(?<![\w.,:/@+-])(?:\d{1,3}(?:,\d{3})+|[1-9]\d{0,17}|0)(?:\.\d{1,9})?(?![\w@]|[.,:/-]\w)"
)
_TIME = re.compile(r"\b(?:19|20)\d\d-[01]\d-[0-3]\d(?:t[0-2]\d:[0-5]\d(?::[0-5]\d)?z?)?\b")
_WORD = re.compile(r"[^\s<>()\[\]{}\"'`*|,;]+")
_REACHES_OUT = re.compile(
    r"\w@|@\w|://|^//|^(?:mailto|tel|data|javascript):|\w[.。][^\W\d_]{2}|\d\.\d+\.\d+\.\d"
)
_DIGITS = re.compile(rf"\d(?:[ ./-]?\d){{{LONG_NUMBER_DIGITS - 1},}}")
# Matches characters that continue a word, such as `.au` after `bob@x.com`. `is_in_text` ignores an occurrence of a value if
# such characters precede or follow it.
_CONTINUES = re.compile(r"[\w@]|[^\w\s]{1,3}\w")
_encode = msgspec.msgpack.Encoder(order="deterministic").encode


class Demand(NamedTuple):
    """An argument's value that the person must have typed, or that must be a known value of one of `kinds`."""

    argument: str
    value: str
    kinds: tuple[str, ...]
    is_whole: bool  # Whether this is the argument's entire value, rather than a word in its text.


def digest(*values: Any) -> str:
    return hashlib.sha256(_encode(values)).hexdigest()[:32]


def written(value: Any) -> str:
    """Normalise a string or number for comparison: plain decimal form, ASCII lower case and collapsed whitespace."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return format(Decimal(repr(value)).normalize(), "f")
    # Only ASCII is lower-cased: the Kelvin sign would become `k`, although it makes a different address.
    return " ".join(str(value).encode(errors="replace").lower().decode().split())


def typed_text(prompt: str) -> str:
    """Normalise a prompt for `is_in_text`, and append the amounts in it as plain numbers, so that `1,200.50` matches 1200.5."""
    text = written(_ATTACHMENT.sub(" ", prompt[: PROMPT_CHARS_MAX + 1]))
    if len(prompt) > PROMPT_CHARS_MAX:
        text = text.rpartition(" ")[0]
    amounts = (format(Decimal(amount.replace(",", "")).normalize(), "f") for amount in _AMOUNT.findall(text))
    return "\n".join((text, *dict.fromkeys(amounts)))


def is_in_text(value: str, text: str) -> bool:
    """Return whether `value` occurs in `text` as a whole word: `bob@x.com` is not in `jimbob@x.com.au`, nor 10 in 10.5."""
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
    """Yield the values in `arguments` that need a trusted origin.

    Empty values, and arguments equal to their default, need none.

    `roles` maps each argument's name to its check: `typed`, `text`, `free`, or a kind of trusted value (see the module
    docstring). `kinds` lists all kinds of trusted value that the rules define.
    """
    for name, argument in arguments.items():
        role = roles.get(name, TYPED)
        if role == FREE or (name in defaults and defaults[name] == argument):
            continue
        for value in filter(None, map(written, _leaves(argument))):
            if role == TEXT:
                yield from (Demand(name, word, tuple(kinds), False) for word in _outward_words(value))
            else:
                yield Demand(name, value, () if role == TYPED else (role,), True)


def vouched_values(result: Any, path: tuple[str, ...]) -> Iterator[str]:
    """Yield the normalised strings and numbers at `path` in a result, descending into any lists on the way."""
    if isinstance(result, list):
        for item in result:
            yield from vouched_values(item, path)
    elif path and isinstance(result, dict):
        yield from vouched_values(result.get(path[0]), path[1:])
    elif not path and isinstance(result, str | int | float):
        yield written(result)


def _leaves(value: Any) -> Iterator[Any]:
    """Yield the scalar values in `value`, and the dict keys that are not plain names, since a key can be a recipient too."""
    if isinstance(value, dict):
        yield from (key for key in value if not key.isidentifier() or _DIGITS.search(key))
        yield from _leaves([*value.values()])
    elif isinstance(value, list):
        for item in value:
            yield from _leaves(item)
    elif value is not None:
        yield value


def _outward_words(text: str) -> Iterator[str]:
    """Yield the links, addresses and long numbers in a text, even if invisible or full-width characters disguise them."""
    text = unicodedata.normalize("NFKC", text)
    text = _TIME.sub(
        " ", text if text.isascii() else "".join(char for char in text if unicodedata.category(char) != "Cf")
    )
    plain = []
    for word in (token.rstrip(".:!?") for token in _WORD.findall(text)):
        if _REACHES_OUT.search(word) or (_DIGITS.search(word) and any(map(str.isalpha, word))):
            yield word
        else:
            plain.append(word)
    yield from _DIGITS.findall(" ".join(plain))
