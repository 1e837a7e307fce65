"""Keeps the items that a list of the application had already out of the records of a turn, since they may be other people's.

This concerns a list within a field that the application holds beside the context. Its record has the places of those items and
their digest, and a replay stops if its own list begins with other ones.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from ..turns.object_forms import attributes_of, form_of


def lent_fields(context: Any) -> list[Any]:
    """The values in a context that something else refers to too. Call this before any snapshot is taken."""
    fields = dict(context) if isinstance(context, dict) else attributes_of(context)
    # The context, `fields` and the argument of `getrefcount` refer to each value.
    return [
        fields[name]
        for name in fields
        if sys.getrefcount(fields[name]) > 3 and form_of(type(fields[name])) != "scalar"
    ]


class LentLists:
    """Those of one attempt. `digest` gives the digest of a list."""

    def __init__(self, digest: Callable[[Any], str]) -> None:
        self._digest = digest
        self._given: dict[
            int, tuple[list[Any], list[Any], str]
        ] = {}  # Each list with its first items and their digest.

    def recorded(self, owner: list[Any], before: list[Any]) -> tuple[dict[str, Any], list[Any]]:
        """Return the entries of the record of a changed list, and its new items."""
        _, given, digest = self._given.get(id(owner)) or (owner, before, self._digest(before))
        self._given[id(owner)] = owner, given, digest
        places = {id(item): place for place, item in enumerate(given)}
        entries = {"given": [len(given), digest], "places": [places.get(id(item)) for item in owner]}
        return (entries, [item for item in owner if id(item) not in places]) if given else ({}, list(owner))

    def restored(self, owner: list[Any], change: dict[str, Any], new: list[Any]) -> list[Any] | None:
        """Return all items of the list; None if it was built with other ones this time."""
        count, digest = change["given"]
        if id(owner) not in self._given:
            self._given[id(owner)] = owner, owner[:count], self._digest(owner[:count])
        _, given, own_digest = self._given[id(owner)]
        added = iter(new)
        is_same = own_digest == digest
        return (
            [next(added) if place is None else given[place] for place in change["places"]]
            if is_same
            else None
        )
