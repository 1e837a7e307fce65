"""Rule 1 of `aip/v2`: an effect is known by its name, its arguments and its key, and a second equal one without a key stops.

An effect or a call without a key gets one from its name and arguments. While one that has this key runs or has succeeded:

    an equal effect    stops the work
    an equal call      gets a key with the mark `AGAIN`. It may read, but an effect under such a key stops the work

After an error the key is free, so a retry has the same one, and the ledger of effects decides about it (rule 2). Unless
that error was `EffectFailed`, an equal effect with another function, or with the method of another object, stops the work.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Sequence
from datetime import date
from decimal import Decimal
from enum import Enum
from urllib.parse import quote
from uuid import UUID

from ...errors import UsageError
from ..transcripts.transcript import AGAIN, StepsDiverged
from .guesses import GIVE_A_KEY

KEYLESS = "aip.keyless."
PARTS_CHARS_MAX = 128  # Longer parts of a key are replaced by their digest.
_KEYLESS = re.compile(rf":{re.escape(KEYLESS)}[0-9a-f]{{16}}\Z")
# In work that is not durable, the key of an effect also has its number among those of its name.
PLACED = re.compile(rf"(?s)(.*):{re.escape(KEYLESS)}[0-9a-f]{{16}}#([1-9][0-9]{{0,8}})\Z")


class KeylessKeys:
    """The keys that the keyless effects and calls of one piece of work are using."""

    def __init__(self, work_key: str) -> None:
        self._prefix = f"{work_key}:"
        self._taken: Counter[str] = Counter()

    def covers(self, key: str) -> bool:
        """Whether this work has derived the key. The key of the work itself may be that of its caller's keyless call."""
        return key.startswith(self._prefix) and _KEYLESS.search(key) is not None

    def is_taken(self, key: str) -> bool:
        return key in self._taken

    def take(self, key: str) -> str:
        """Return the key for a new effect or call."""
        self._taken[key] += 1
        return key if self._taken[key] == 1 else f"{key}{AGAIN}{self._taken[key]}"

    def keep(self, key: str) -> None:
        """Note the key of a recorded step."""
        key, _, number = key.rpartition(AGAIN) if AGAIN in key[len(self._prefix) :] else (key, "", "1")
        if self.covers(key) and number.isdecimal():
            self._taken[key] = max(self._taken[key], int(number))

    def release(self, key: str) -> None:
        """Free the key of an effect or a call that has failed."""
        self._taken.pop(key, None)


def equal_effect(name: str, place: str) -> StepsDiverged:
    return StepsDiverged(
        f"{place}{': ' if place else ''}effect {name[:200]!r} equals an earlier one of this work, and has no key=",
        hint=GIVE_A_KEY,
    )


def at_line(stop: StepsDiverged, key: str, place: str) -> StepsDiverged:
    """Name the caller's line in the stop of a second equal call, which its receiver has raised."""
    return StepsDiverged(f"{place}: {stop.message}", hint=stop.hint) if place and AGAIN in key else stop


def key_within(work_key: str, parts: Sequence[object]) -> str:
    """The result of `ctx.key`."""
    if not parts or not all(isinstance(part, str | int | UUID | date | Decimal | Enum) for part in parts):
        given = ", ".join(type(part).__name__ for part in parts) or "nothing"
        raise UsageError(
            f"ctx.key takes texts, whole numbers, UUIDs, dates and enums, and has got {given}",
            hint="name the effect by an id, as in ctx.key(invoice.id)",
        )
    text = "/".join(quote(str(part), safe="", errors="backslashreplace") for part in parts)
    is_plain = len(text) <= PARTS_CHARS_MAX and "aip" not in text  # AIP's own marks must not appear in it.
    return f"{work_key}:key:{text if is_plain else '#' + hashlib.sha256(text.encode()).hexdigest()[:32]}"
