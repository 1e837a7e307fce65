"""Untrusted regular expressions, which no text can make hang. Pure.

Python's `re` backtracks: one line of nested repetitions can keep it busy for hours. The engine here is Rust's `regex`, from
pydantic. Its time is linear in the text, with the size of the pattern as a factor. Counted repetitions make that size
(`(a{99}){99}` has ten thousand states), so `states` counts them, and `cost` gives the steps of a match for the caller's own
limit.

The engine has no look-around and no backreferences: a pattern with them is `PatternUnusable`.
"""

from __future__ import annotations

import re
from functools import lru_cache

from pydantic_core import SchemaError, SchemaValidator, ValidationError, core_schema

CHARS_MAX = 4_000
STATES_MAX = 20_000  # Usual patterns have some dozens, those of addresses some hundreds.
STATES_A_STEP = 32  # States that a match passes in about a microsecond, at worst.
KEPT_MAX = 256

_PARTS = re.compile(
    r"\\[wWdDsSpPbB](?:\{[^}]*\})?|\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\{(\d+)(?:,(\d*))?\}|.", re.DOTALL
)


class PatternUnusable(ValueError):
    """The pattern is too large, or has a feature that the engine lacks."""


class Pattern:
    """A compiled pattern. It matches anywhere in a text, as in JSON Schema."""

    __slots__ = ("_validator", "states")

    def __init__(self, text: str) -> None:
        if len(text) > CHARS_MAX:
            raise PatternUnusable(f"a pattern of {len(text)} characters; the limit is {CHARS_MAX}")
        self.states = states(text)
        if self.states > STATES_MAX:
            raise PatternUnusable(f"the repetitions of the pattern {text[:80]!r} multiply too far")
        try:
            self._validator = SchemaValidator(
                core_schema.str_schema(pattern=text, regex_engine="rust-regex", strict=True)
            )
        except SchemaError as error:
            why = str(error).rpartition("error: ")[2].strip()[:200]
            raise PatternUnusable(f"the pattern {text[:80]!r} cannot be checked: {why}") from None

    def cost(self, text: str) -> int:
        """The steps of a match in `text`, each about a microsecond at worst."""
        return 1 + len(text) * self.states // STATES_A_STEP

    def found_in(self, text: str) -> bool:
        try:
            self._validator.validate_python(text)
        except ValidationError:
            return False
        return True


@lru_cache(maxsize=KEPT_MAX)
def pattern(text: str) -> Pattern:
    """The compiled pattern, from a cache. Raises `PatternUnusable`."""
    return Pattern(text)


def states(text: str) -> int:
    """The approximate number of states: one for each character, class and group, times its repetitions."""
    open_groups, total, last = [], 0, 0
    for part in _PARTS.finditer(text):
        word = part[0]
        if word == "(":
            open_groups.append(total)
            total, last = 0, 0
        elif word == ")" and open_groups:
            last = max(total, 1)
            total += open_groups.pop()
        elif part[1] is not None:
            times = max(int(part[1][:9]), int((part[2] or "0")[:9]), 1)
            total += last * (times - 1)
            last *= times
        elif word not in "*+?|^$":
            last = 1
            total += 1
    return total
