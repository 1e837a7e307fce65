"""Builds the name of the event that a webhook delivers, from a trigger's `delivers`, such as `paid:${{ event.data.order }}`."""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from typing import Any

from ..errors import AIPError, InvalidPayload, UsageError
from .expressions.expression import Expression

_EXPRESSION = re.compile(r"\$\{\{(.*?)\}\}", re.DOTALL)


@functools.lru_cache(256)
def parts_of(template: str) -> tuple[str | Expression, ...]:
    """Split a name template into text and expressions. Raises `ExpressionInvalid`, or `UsageError` if `}}` is missing."""
    parts = _EXPRESSION.split(template)
    if any("${{" in text for text in parts[::2]):
        raise UsageError("an expression has no end marker", hint="close it with }}")
    return tuple(Expression(text, ("event",)) if at % 2 else text for at, text in enumerate(parts))


def name_of(template: str, event: Mapping[str, Any]) -> str:
    """Fill in the name template from an event.

    Raises `InvalidPayload` if a value is missing, since a guessed name might wake the wrong work.
    """
    name = ""
    for part in parts_of(template):
        try:
            value = part if isinstance(part, str) else part.evaluate({"event": event})
        except AIPError as error:
            raise InvalidPayload(
                f"the webhook event cannot be named by the trigger's `delivers`: {error.message}"
            ) from None
        if not isinstance(part, str) and (type(value) not in (str, int) or value == ""):
            raise InvalidPayload(
                f"the webhook event cannot be named by `delivers`: {part.text.strip()} is not a text or whole number"
            )
        name += str(value)
    return name
