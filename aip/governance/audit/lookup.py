"""Reads what a log has about one run, some kinds or open effects, without reading the sealed segments that have none of it.

Each function gives what reading the whole log gives. It uses the index as far as that has got, and reads the entries behind. A
log without a usable index, such as a copy, is read whole.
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

Found = tuple[Iterator[bytes], int]  # Lines of indexed segments, and the first entry behind those segments.


def about_run(path: Path, run: str) -> Iterator[dict[str, Any]]:
    """Entries in order, among which are all that belong to this run or to one of its agents."""
    return _decoded(path, _narrowed(path, lambda index: index.about_run(run)))


def lines_of_kinds(path: Path, kinds: Sequence[str]) -> Iterator[bytes]:
    """Lines in order, among which are all entries whose kind begins with one of `kinds`, and the last lines of the log."""
    return _narrowed(path, lambda index: index.of_kinds(kinds)) if kinds else lines(path)


def open_effects(path: Path) -> list[dict[str, Any]]:
    """`effects_in_doubt` of the whole log."""
    return effects_in_doubt(about_effects(path))


def about_effects(path: Path) -> Iterator[dict[str, Any]]:
    """Entries in order, among which are all that tell which effects are open."""
    found = _narrowed(path, lambda index: index.begun())
    return _decoded(path, (line for line in found if b'"effect.' in line))


def _narrowed(path: Path, look_up: Callable[[AuditIndex], Found]) -> Iterator[bytes]:
    found: Iterator[bytes] = iter(())
    end = 0
    if active_first(path) != 0 and path == log_path(path.parent):
        import sqlite3

        from .index import AuditIndex, index_path

        try:
            if index_path(path).is_file():
                with AuditIndex(path.parent) as index:
                    found, end = look_up(index)
        except (sqlite3.Error, OSError, Corrupt):
            pass  # A full disk, or a damaged index: the log itself has the answer.
    return chain(found, lines(path, end))


def _decoded(path: Path, found: Iterator[bytes]) -> Iterator[dict[str, Any]]:
    try:
        yield from (json.loads(line) for line in found if line.endswith(b"\n"))
    except ValueError as error:
        raise Corrupt(f"{path} cannot be read: {error}", hint="see `aip audit verify`") from None
