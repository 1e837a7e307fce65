"""Finds audit log entries by run, by kind, or for unfinished effects. It uses the log's index to skip files without a match.

Each function finds everything that a full scan would find. The newest entries may not be indexed yet, so they are scanned. A
log without a usable index, such as a copy, is scanned in full.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...errors import Corrupt
from .entry_fields import effects_in_doubt
from .segments import active_first, lines, log_path

if TYPE_CHECKING:
    from .index import AuditIndex

# The result of an index lookup: the matching log lines, and the position of the first entry that the lookup did not cover.
Found = tuple[Iterator[bytes], int]


def about_run(path: Path, run: str) -> Iterator[dict[str, Any]]:
    """Yield, in log order, a superset of the entries that belong to this run or its agents."""
    return _decoded(path, _narrowed(path, lambda index: index.about_run(run)))


def lines_of_kinds(path: Path, kinds: Sequence[str]) -> Iterator[bytes]:
    """Yield, in log order, the lines whose kind starts with one of `kinds`.

    Other lines are yielded too, always including the log's last lines, so the caller must filter them.
    """
    return _narrowed(path, lambda index: index.of_kinds(kinds)) if kinds else lines(path)


def open_effects(path: Path) -> list[dict[str, Any]]:
    """Return the effects in the whole log that began but did not end (see `effects_in_doubt`)."""
    return effects_in_doubt(about_effects(path))


def about_effects(path: Path) -> Iterator[dict[str, Any]]:
    """Yield, in log order, a superset of the entries needed to determine which effects are unfinished."""
    candidates = _narrowed(path, lambda index: index.begun())
    return _decoded(path, (line for line in candidates if b'"effect.' in line))


def _narrowed(path: Path, look_up: Callable[[AuditIndex], Found]) -> Iterator[bytes]:
    indexed: Iterator[bytes] = iter(())
    end = 0
    if active_first(path) != 0 and path == log_path(path.parent):
        import sqlite3

        from .index import AuditIndex, index_path

        try:
            if index_path(path).is_file():
                with AuditIndex(path.parent) as index:
                    indexed, end = look_up(index)
        except sqlite3.Error, OSError, Corrupt:
            pass  # The disk is full or the index is damaged, so scan the log itself.
    return chain(indexed, lines(path, end))


def _decoded(path: Path, found: Iterator[bytes]) -> Iterator[dict[str, Any]]:
    try:
        yield from (json.loads(line) for line in found if line.endswith(b"\n"))
    except ValueError as error:
        raise Corrupt(f"{path} cannot be read: {error}", hint="see `aip audit verify`") from None
