"""Conditions on the arguments of a call, in CEL: `when` of an approval, such as `usd > 50`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Any

from .cel import ExpressionFailed
from .expression import Expression

CACHED_MAX = 1_024  # Capabilities with a condition, in one process.


@lru_cache(CACHED_MAX)
def compiled(text: str) -> Expression:
    return Expression(text, roots=None, is_condition=True)


def check_condition(text: str, arguments: Collection[str]) -> None:
    """Raise `ExpressionInvalid` unless this is an expression over these arguments."""
    Expression(text, roots=tuple(arguments), is_condition=True)


def holds(text: str, arguments: Mapping[str, Any]) -> bool:
    """Whether the condition holds for these plain values. Raises `ExpressionInvalid` and `ExpressionFailed`."""
    value = compiled(text).evaluate(arguments)
    if not isinstance(value, bool):
        raise ExpressionFailed("its value is neither true nor false", text)
    return value
