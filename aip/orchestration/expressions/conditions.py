"""Evaluates CEL conditions on the arguments of a call, such as `usd > 50` in the `when` of an approval rule."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any

from .cel import ExpressionFailed
from .expression import Expression

CACHED_MAX = 1_024  # The maximum number of compiled conditions that one process caches.


@lru_cache(CACHED_MAX)
def compiled(text: str) -> Expression:
    return Expression(text, roots=None, is_condition=True)


def check_condition(text: str, arguments: Collection[str]) -> None:
    """Raise `ExpressionInvalid` unless `text` is a valid expression that uses only these argument names."""
    Expression(text, roots=tuple(arguments), is_condition=True)


def holds(text: str, arguments: Mapping[str, Any]) -> bool:
    """Return whether the condition is true for these arguments. Raises `ExpressionInvalid` and `ExpressionFailed`."""
    value = compiled(text).evaluate(arguments)
    if not isinstance(value, bool):
        raise ExpressionFailed("the result is neither true nor false", text)
    return value
