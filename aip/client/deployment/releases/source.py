"""Resolves the source of an upgrade's code, which is a folder or a signed release."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ....errors import Denied
from ....storage.settings import Home
from . import require_tuf, root_file


@contextmanager
def code_of(home: Home, source: Path | str) -> Iterator[Path]:
    """Yield the folder with an upgrade's code: `source` itself, or a copy of the signed release if `source` is a URL.

    Raises `ReleaseRefused`, or `Denied` for a folder if this platform accepts only signed releases.
    """
    if "://" in str(source):
        require_tuf()
        from .client import release

        with release(home, str(source)) as folder:
            yield folder
    elif os.path.lexists(root_file(home)):
        raise Denied(
            "this platform takes signed releases only",
            hint=f"aip upgrade --from URL; to take any code again, remove {root_file(home)}",
        )
    else:
        yield Path(source)
