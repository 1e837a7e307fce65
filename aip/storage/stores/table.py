"""Describes the declared stores in text, for the lists of `aip doctor` and `aip erase`."""

from __future__ import annotations

from . import ALL


def readable() -> list[str]:
    """List the data that stays plaintext even with `at_rest`."""
    return [*dict.fromkeys(store.readable for store in ALL if store.readable)]


def not_reached() -> list[str]:
    """Describe the kinds of personal data that `aip erase` cannot remove."""
    return [*dict.fromkeys(store.erasure.leaves for store in ALL if store.erasure.leaves)]
