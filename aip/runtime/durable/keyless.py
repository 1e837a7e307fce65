"""Derives idempotency keys for effects and calls that have none. Stops work that repeats such an effect.

The key is derived from the name and the arguments, so equal effects or calls get the same key. A key is in use while its effect
or call runs, and stays in use after a success. If a key is in use:

- A second effect with that key stops the work.
- A second call gets the key with the suffix `AGAIN`. The called agent may still read, but any effect by it stops the work.

An error frees the key, so a retry gets the same key. The effect ledger then decides whether the retry may run. The retry must
use the same function, and for a method also the same object; otherwise the work stops. This restriction does not apply after
`EffectFailed`.
"""

from __future__ import annotations

import hashlib
import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from urllib.parse import quote
from uuid import UUID

from ...errors import UsageError
from ..transcripts.transcript import AGAIN, StepsDiverged

KEYLESS = "aip.keyless."
GIVE_A_KEY = "give it key=ctx.key(…): one key for all tries, and another for each effect that is to happen"
PARTS_CHARS_MAX = 128  # Longer parts of a key are replaced by their digest.
_KEYLESS = re.compile(rf":{re.escape(KEYLESS)}[0-9a-f]{{16}}\Z")
# In non-durable work, an effect's key also ends with its sequence number among the effects of the same name.
PLACED = re.compile(rf"(?s)(.*):{re.escape(KEYLESS)}[0-9a-f]{{16}}#([1-9][0-9]{{0,8}})\Z")


class KeylessKeys:
    """The keys that the keyless effects and calls of one piece of work are using."""

    def __init__(self, work_key: str) -> None:
        self._prefix = f"{work_key}:"
        self._taken: Counter[str] = Counter()
        self._covered: set[str] = set()

    def cover(self, key: str) -> None:
        """Count a recorded key as derived, though it lacks the usual form."""
        self._covered.add(key)

    def covers(self, key: str) -> bool:
        """Return whether this work derived `key` for an effect or call without an explicit idempotency key.

        Return False for a key that the work inherited from its caller.
        """
        return key in self._covered or (key.startswith(self._prefix) and _KEYLESS.search(key) is not None)

    def is_taken(self, key: str) -> bool:
        return key in self._taken

    def take(self, key: str) -> str:
        """Mark `key` as in use and return it. If it is already in use, return it with the suffix `AGAIN` and a count."""
        self._taken[key] += 1
        return key if self._taken[key] == 1 else f"{key}{AGAIN}{self._taken[key]}"

    def keep(self, key: str) -> None:
        """Mark the key of a recorded step as taken."""
        key, _, number = key.rpartition(AGAIN) if AGAIN in key[len(self._prefix) :] else (key, "", "1")
        if self.covers(key) and number.isdecimal():
            self._taken[key] = max(self._taken[key], int(number))

    def release(self, key: str) -> None:
        """Free the key of an effect or a call that has failed."""
        self._taken.pop(key, None)


def derived_key(work_key: str, scope: str, name: str, arguments: bytes) -> str:
    """Return the key of a keyless effect or call. `arguments` is their digest."""
    digest = hashlib.sha256(name.encode(errors="backslashreplace") + b"\0" + arguments).hexdigest()[:16]
    return ":".join(filter(None, (work_key, scope, KEYLESS + digest)))


def is_derived(work_key: str, key: str) -> bool:
    """Return whether the work with `work_key` has derived `key` for a call without one, or for an equal further call."""
    own = key.removeprefix(f"{work_key}:")
    return own != key and _KEYLESS.search(f":{own.partition(AGAIN)[0]}") is not None


def equal_effect(name: str, place: str) -> StepsDiverged:
    return StepsDiverged(
        f"{place}{': ' if place else ''}effect {name[:200]!r} equals an earlier one of this work, and has no key=",
        hint=GIVE_A_KEY,
    )


def at_line(stop: StepsDiverged, key: str, place: str) -> StepsDiverged:
    """Return the error `stop`, prefixed with the source line `place` if the call repeats an earlier, equal call.

    The idempotency `key` of such a call contains `AGAIN`.
    """
    return StepsDiverged(f"{place}: {stop.message}", hint=stop.hint) if place and AGAIN in key else stop


def in_utc[Parts: Sequence[object]](parts: Parts) -> Parts:
    """Return the parts of a key. Raises `UsageError` for a time with an offset, since one instant would give several keys."""
    for part in parts:
        if isinstance(part, datetime) and part.utcoffset():
            raise UsageError(
                f"a time in a key must be in UTC, but got {part}",
                hint="pass at.astimezone(UTC); to make the offset part of the key, pass at.isoformat()",
            )
    return parts


def business_text(parts: Sequence[object]) -> str:
    """Return the text of a business key. A value has one text, whether it comes from Python, from JSON or from a command."""
    texts = []
    for given in parts or [None]:
        part = given.value if isinstance(given, Enum) else given
        part = int(part) if isinstance(part, float) and part.is_integer() else part
        if isinstance(part, bool) or part == "" or not isinstance(part, str | int | UUID | date):
            raise UsageError(
                f"a business key takes texts, whole numbers, UUIDs, dates and enums, but got {given!r:.80}",
                hint="name the business by an id, as in ctx.once(order.id)",
            )
        texts.append(unicodedata.normalize("NFC", part.isoformat() if isinstance(part, date) else str(part)))
    return key_text(texts)


def key_text(parts: Sequence[object]) -> str:
    """Return the text for `parts` with which a key from `ctx.key` ends."""
    if not parts or not all(isinstance(part, str | int | UUID | date | Decimal | Enum) for part in parts):
        types = ", ".join(type(part).__name__ for part in parts) or "nothing"
        raise UsageError(
            f"ctx.key takes texts, whole numbers, UUIDs, dates and enums, but got {types}",
            hint="name the effect by an id, as in ctx.key(invoice.id)",
        )
    text = "/".join(quote(str(part), safe="", errors="backslashreplace") for part in parts)
    # Hash a text that is too long, or that contains "aip" and so could imitate a reserved key suffix such as `KEYLESS`.
    is_plain = len(text) <= PARTS_CHARS_MAX and "aip" not in text
    return text if is_plain else "#" + hashlib.sha256(text.encode()).hexdigest()[:32]
