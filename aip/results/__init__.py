"""The result types of the platform's methods and routes. Each is a `TypedDict`: a plain dict whose keys an editor can complete.

Each topic has its own module. Begin with `runs.py`.
"""

from __future__ import annotations

from typing import Any, TypedDict


class ErrorView(TypedDict):
    """An error inside a result (docs/reference/errors.md)."""

    code: str
    message: str
    retryable: bool
    hint: str
    details: dict[str, Any]
