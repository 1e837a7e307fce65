"""Spells the times in business keys and shared keys. They last, so a request also looks for other spellings. No I/O.

    a part of the key is             the key has it     another spelling of its instant
    a datetime with a zone           in UTC             is the same key, since it was once stored with its offset
    a text with a time and offset    as it is           in UTC is a *rival*, since a received time once arrived in UTC

Only the author knows whether a text means the same as its rival. So a rival stops a request, and never answers it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from urllib.parse import unquote

from ..marks import TIME
from ..new_message import KEY_CHARS_MAX
from ..state.repeat_table import business_text, in_utc, key_text

_ODD_HOURS = (-9.5, -3.5, -2.5, 3.5, 4.5, 5.5, 5.75, 6.5, 8.75, 9.5, 10.5, 12.75, 13.75)
_ZONES = [timezone(timedelta(hours=hours)) for hours in (*range(-12, 15), *_ODD_HOURS)]


def spellings(parts: Sequence[object]) -> tuple[str, ...]:
    """Return a key's text, followed by the others under which it may be stored. Raises `UsageError` as `business_text` does."""
    if not any(map(_is_instant, parts)):
        return (business_text(parts),)
    in_zones = ([_in_zone(part, zone) for part in parts] for zone in (UTC, *_ZONES))
    return tuple(dict.fromkeys(map(business_text, (*in_zones, parts))))


def rivals(
    parts: Sequence[object], text_of: Callable[[Sequence[object]], str] = business_text
) -> tuple[str, ...]:
    """Return the texts that a key would have if the times in its texts were in UTC."""
    if not any(isinstance(part, str) and _in_utc(part) != part for part in parts):
        return ()
    parts = [_in_zone(part, UTC) for part in parts]
    return tuple(
        text_of([_in_utc(part, zero) if isinstance(part, str) else part for part in parts])
        for zero in ("", "Z")
    )


def is_too_long(parts: Sequence[object]) -> bool:
    """Return whether a value is too long for a new business key. One that an earlier release has stored is still found."""
    return sum(len(part) for part in parts if isinstance(part, str)) > KEY_CHARS_MAX


def noted_text(
    parts: Sequence[object], text_of: Callable[[Sequence[object]], str], hidden: dict[str, Sequence[str]]
) -> str:
    """Return a key's text. If that is a digest, which does not show its rivals, add them to `hidden`."""
    if (text := text_of(in_utc(parts))).startswith("#") and (others := rivals(parts, text_of)):
        hidden[text] = others
    return text


def rival_texts(text: str, hidden: Mapping[str, Sequence[str]]) -> tuple[str, ...]:
    """Return the rivals of a text from `ctx.key` or `ctx.once`."""
    return tuple(hidden.get(text) or rivals([*map(unquote, text.split("/"))], key_text))


def rival_keys(key: str, hidden: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the rivals of an idempotency key."""
    if not (hidden or "%" in key or TIME.search(key)):
        return []
    keys = [_in_utc(key, zero) for zero in ("", "Z")]
    for text in (text for text in key.split(":") if "%" in text or text in hidden):
        keys += [key.replace(text, rival) for rival in rival_texts(text, hidden)]
    return [rival for rival in dict.fromkeys(keys) if rival != key]


def as_instant(value: object) -> object:
    """Convert a text that is nothing but a time with its offset, and return any other value as it is."""
    if isinstance(value, str) and TIME.fullmatch(value):
        with suppress(ValueError):
            return datetime.fromisoformat(value)
    return value


def _is_instant(part: object) -> bool:
    return isinstance(part, datetime) and part.utcoffset() is not None


def _in_zone(part: object, zone: timezone) -> object:
    with suppress(OverflowError):  # The first and the last day of the calendar lack some zones.
        return part.astimezone(zone) if isinstance(part, datetime) and _is_instant(part) else part
    return part


def _in_utc(text: str, zero: str = "") -> str:
    """Write each time with an offset in UTC, in the same format. `zero` replaces the offset of UTC."""

    def moved(time: re.Match[str]) -> str:
        at = as_instant(time[0])
        if not (isinstance(at, datetime) and at.utcoffset()):
            return time[0]
        minutes = str(_in_zone(at, UTC))[:16].replace(" ", time[0][10])
        return minutes + time["seconds"] + (zero or "+" + re.sub(r"\d", "0", time["offset"][1:]))

    return TIME.sub(moved, text)
