"""Decides which context data `aip/v1` must not record, since it may belong to other people (`turns/given_data.py`).

Suppose that a call appends to a list in the context. If the application keeps the list beyond the turn
(`turns/lasting_objects.py`), the call's record omits the list's earlier items. Items that the same person's calls added are
still recorded.

Data that ends with the turn is recorded in full. A replay then need not find that data in its new context. So a program may
build its context differently in each attempt.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from ..durable.arguments import digest_of
from ..turns.context_data import is_single
from ..turns.given_data import digest_of_tree
from .context_snapshots import GONE, Earlier, Place, differences, earlier_value, paths_in, snapshots, unfold

# Calls may set a context location many times. This many of the latest values are remembered per location. An older value is
# treated as if the application had supplied it.
TRAIL_DIGESTS_MAX = 256

Found = tuple[list[Any], Any, Any, Any]  # A change: (container's path, container, key, new value).


class Trail(NamedTuple):
    """The history of one location in the context.

    `given` is the data that the application put there. `digests` identify the values that the location has held since.
    """

    given: list[Any]
    digests: deque[str]


def given_trees(
    changes: Sequence[Found],
    before: list[Any],
    trails_of: Callable[[Any], dict[Any, Trail]],
    lasting: Callable[[], set[int]],
) -> list[Any]:
    """Return the data that the record of `changes` must omit, in encoded form.

    That is the long-lived data which the changed locations held before. `lasting` returns the ids of the objects that outlast
    the turn. Each earlier value is read from the first snapshot in `before` that contains its container.
    """
    unfold(before)
    paths_of, lasting = functools.cache(lambda root: paths_in([before[root]])), functools.cache(lasting)
    # Collect the application's data in one list for all changed locations, since a call may move data between them.
    given: list[Any] = []
    sources: dict[int, list[Any]] = {}
    for _, owner, key, value in changes:
        root = next(root for root in range(len(before)) if id(owner) in paths_of(root))
        earlier = earlier_value([before[root]], paths_of(root)[id(owner)], key)
        trail, digest = trails_of(owner).pop(key, None), digest_of_value(earlier)
        if trail is None or digest not in trail.digests:
            trail = Trail([], deque([digest], TRAIL_DIGESTS_MAX))
            if earlier is not GONE and earlier.size():
                is_lasting = id(owner) in lasting() or (not is_single(value) and id(value) in lasting())
                trail.given.extend(earlier.trees(None if is_lasting else lasting()))
        if value is not GONE and not is_single(value):
            trail.digests.append(digest_of_value(value))
            trails_of(owner)[key] = Trail(given, trail.digests)
        sources[id(trail.given)] = trail.given
    given += {digest_of_tree(tree): tree for trees in sources.values() for tree in trees}.values()
    return given


class OutsideChanges:
    """Detects changes that other code makes to a conversation's context, between the calls of a turn."""

    def __init__(self, roots: Sequence[Any]) -> None:
        self._roots = roots
        self._idle: list[Any] | None = snapshots(roots, {})
        # Maps newly changed context locations to their containers. `without` later checks whether each container outlasts the
        # turn.
        self._unsorted: dict[Place, Any] = {}
        # The changed attributes and keys of objects that outlast the turn, each mapped to its object.
        self._places: dict[Place, Any] = {}

    def pause(self, memo: dict[int, Any]) -> None:
        if self._idle is not None:
            changes = differences(self._idle, snapshots(self._roots, memo))
            self._unsorted |= {(id(owner), key): owner for _, owner, key, _ in changes}
            self._idle = None

    def resume(self, memo: dict[int, Any]) -> None:
        self._idle = snapshots(self._roots, memo)

    def without(
        self, changes: list[Found], memo: dict[int, Any], lasting: Callable[[], set[int]]
    ) -> list[Found]:
        """Return `changes` without those that may carry other code's data.

        Other code may modify a long-lived object between this turn's calls. A change is dropped if it sets a location that was
        modified in that way. It is also dropped if its new value contains the modified object.
        """
        if changes and self._idle is not None:
            self.pause(memo)
            self.resume(memo)
        if self._unsorted:
            ids = lasting()
            self._places |= {place: owner for place, owner in self._unsorted.items() if id(owner) in ids}
            self._unsorted.clear()
        if not (owners := {owner_id for owner_id, _ in self._places}):
            return changes
        return [
            (path, owner, key, value)
            for path, owner, key, value in changes
            if (id(owner), key) not in self._places and owners.isdisjoint(paths_in(snapshots([value], memo)))
        ]


def digest_of_value(value: Any) -> str:
    taken = value if isinstance(value, Earlier) else Earlier(snapshots([value], {})[0])
    return digest_of(taken.plain()).hex()


def includes(whole: Collection[Any], part: Collection[Any]) -> bool:
    """Return whether a string contains another string, or a container has all items of another container."""
    if isinstance(whole, str | bytes | bytearray):
        return type(part) is type(whole) and part in whole
    items = (data.items() if isinstance(data, dict) else data for data in (whole, part))
    whole_digests, part_digests = (set(map(digest_of_value, data)) for data in items)
    return part_digests <= whole_digests


def with_first_items(first: list[Any], change: dict[str, Any], new: list[Any]) -> list[Any] | None:
    """Rebuild a list from `change`, a record in an older format that refers to the list's original items by index.

    `first` is the list before any restore, and `new` holds the added items. Return None if `first` no longer begins with the
    original items.
    """
    (count, digest), added = change["given"], iter(new)
    if digest_of_value(first[:count]) != digest:
        return None
    return [next(added) if place is None else first[place] for place in change["places"]]
