"""Finds the declaration of a file. Paths are relative to the home, and those of folders end with a slash."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from . import ALL, KEYS, OPERATORS, PLATFORM, SECRETS
from .store import ANY, ITSELF, Copy, Files, Store

_PART = r"\{\w+\}"
# Drafts of `write_private` and of journals, locks, and what a journal has set aside.
_DRAFT = re.compile(r"(.*/)?\.[^/]*\.part|.*/(lock|[^/]*\.(lock|tmp|damaged))", re.DOTALL)


class Declared(NamedTuple):
    store: Store
    files: Files

    @property
    def folder(self) -> str:
        """A glob within the home."""
        path = self.store.path.rpartition("/")[0] if self.files.names == ITSELF else self.store.path
        return "/".join(filter(None, (re.sub(_PART, "*", path), self.files.folder)))

    @property
    def names(self) -> str:
        """A regular expression."""
        return self.files.names or "[^/]+".join(
            map(re.escape, re.split(_PART, self.store.path.rpartition("/")[2]))
        )


def all_files() -> Iterator[Declared]:
    return (Declared(store, files) for store in ALL for files in store.files)


def declared(path: str) -> Declared | None:
    """None also for a draft or a lock, and for most folders."""
    rules = _rules(path.partition("/")[0] if "/" in path else "")
    found = next((one for pattern, one in rules if pattern.fullmatch(path)), None)
    is_named_freely = found is not None and (found.files.names == ANY or found.store is SECRETS)
    return found if is_named_freely or not is_draft(path) else None


def is_draft(path: str) -> bool:
    return bool(_DRAFT.fullmatch(path))


def copy_of(path: str) -> Copy | None:
    """None for what is not AIP's. An undeclared file in a folder of a store is copied too, so that no oversight loses it."""
    if found := declared(path):
        return found.files.copy
    top, slash, _ = path.partition("/")
    if is_draft(path):
        return Copy.NONE
    copies = {one.files.copy for _, one in _rules(top)} if slash else set()
    if top in (KEYS.path, SECRETS.path, OPERATORS.path, PLATFORM.path) and slash:
        return Copy.KEY
    return None if not copies else copies.pop() if len(copies) == 1 else Copy.WHOLE


@cache
def _rules(top: str) -> list[tuple[re.Pattern[str], Declared]]:
    """Those for a folder at the top of the home; "" for the files there."""
    return [(_pattern(one), one) for one in all_files() if one.folder.partition("/")[0] == top]


def _pattern(one: Declared) -> re.Pattern[str]:
    parts = one.folder.split("/") if one.folder else []
    folder = "".join(
        "(.*/)?" if part == "**" else "[^/]*".join(map(re.escape, part.split("*"))) + "/" for part in parts
    )
    return re.compile(f"{folder}(?=[^/]*\\Z)(?:{one.names})", re.DOTALL)
