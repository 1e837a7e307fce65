"""The outside world of a test: lists, dicts, sets and files that are restored before each run of a replay check."""

from __future__ import annotations

import copy
import os
from pathlib import Path
from typing import Any

from ..errors import UsageError


class LostChange(UserWarning):
    """`check_replay` has seen a framework's tool change data that a replay does not restore."""


class World:
    def __init__(self, given: Any) -> None:
        """`given` is a list, dict, set or file path, or a tuple of them."""
        parts = given if isinstance(given, tuple) else (given,)
        self.parts = [Path(part) if isinstance(part, os.PathLike) else part for part in parts]
        for part in self.parts:
            if not isinstance(part, list | dict | set | Path) or (isinstance(part, Path) and part.is_dir()):
                raise UsageError(
                    f"world: {part!r:.80} is not a list, dict, set or `Path` of a file",
                    hint="for any other object, pass a function that restores it as `reset=`",
                )
        self._first = list(self.read().values())

    def read(self) -> dict[str, Any]:
        """Return a copy of each watched collection or file, keyed by a description for error messages. A missing file is None."""
        return {
            f"the file {part}" if isinstance(part, Path) else f"part {place} of `world`": _copy(part)
            for place, part in enumerate(self.parts, 1)
        }

    def restore(self) -> None:
        for part, first in zip(self.parts, copy.deepcopy(self._first), strict=True):
            if isinstance(part, list):
                part[:] = first
            elif not isinstance(part, Path):
                part.clear()
                part.update(first)
            elif first is None:
                part.unlink(missing_ok=True)
            else:
                part.write_bytes(first.encode(errors="surrogateescape"))


def _copy(part: Any) -> Any:
    if not isinstance(part, Path):
        return copy.deepcopy(part)
    return part.read_bytes().decode(errors="surrogateescape") if part.exists() else None
