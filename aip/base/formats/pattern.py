"""Matches untrusted regular expressions in linear time.

Python's `re` backtracks, so nested repetitions can keep it busy for hours. This module uses Rust's `regex` engine from
pydantic, whose time is proportional to the length of the text times the size of the pattern. Counted repetitions multiply that
size (`(a{99}){99}` has ten thousand states), so `states` estimates it, and `cost` returns the steps of a match for the caller
to limit.

The engine has no look-around and no backreferences: a pattern with them is `PatternUnusable`.
"""

from __future__ import annotations

import re
from functools import lru_cache

from pydantic_core import SchemaError, SchemaValidator, ValidationError, core_schema

CHARS_MAX = 4_000
STATES_MAX = 20_000  # Limits a pattern's automaton. Typical patterns have dozens or hundreds of states.
# The number of automaton states that the regex engine visits in one step of `cost`, which takes at most a microsecond.
STATES_A_STEP = 32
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
            raise PatternUnusable(
                f"a pattern of {len(text)} characters is too long; the limit is {CHARS_MAX}"
            )
        self.states = states(text)
        if self.states > STATES_MAX:
            raise PatternUnusable(
                f"the repetitions of the pattern {text[:80]!r} multiply too far, which makes it too large to check"
            )
        try:
            self._validator = SchemaValidator(
                core_schema.str_schema(pattern=text, regex_engine="rust-regex", strict=True)
            )
        except SchemaError as error:
            why = str(error).rpartition("error: ")[2].strip()[:200]
            raise PatternUnusable(f"the pattern {text[:80]!r} cannot be checked: {why}") from None

    def cost(self, text: str) -> int:
        """Estimate the steps of matching `text`. A step takes at most about a microsecond."""
        return 1 + len(text) * self.states // STATES_A_STEP

    def found_in(self, text: str) -> bool:
        try:
            self._validator.validate_python(text)
        except ValidationError:
            return False
        return True


@lru_cache(maxsize=KEPT_MAX)
def pattern(text: str) -> Pattern:
    """Compile a pattern, with caching. Raises `PatternUnusable`."""
    return Pattern(text)


def states(text: str) -> int:
    """Estimate the states of a pattern: one for each character, class and group, times its repetitions."""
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
