"""Records the version of each store in a home, so that an earlier AIP refuses the home before it touches anything."""

from __future__ import annotations

import json

from ...errors import Corrupt, FromLater
from . import ALL, FORMATS
from .store import Rooted

WAY_BACK = (
    "install the version of AIP that wrote it, or a later one. To go back to this version, restore a backup from before the "
    "upgrade: aip restore FILE --home NEW_FOLDER"
)


def versions() -> dict[str, int]:
    return {store.name: store.version for store in ALL}


def recorded(home: Rooted) -> dict[str, int]:
    """Empty for a new home, and for one from before this record. Raises `Corrupt`."""
    path = FORMATS.at(home)
    try:
        found = json.loads(path.read_bytes())["stores"]
        return {str(name): int(version) for name, version in found.items()}
    except (
        FileNotFoundError,
        NotADirectoryError,
        PermissionError,
    ):  # The command that needs the home reports those.
        return {}
    except (ValueError, LookupError, TypeError, AttributeError):
        raise Corrupt(
            f"{path} is damaged, so the version of this data directory is unknown",
            hint="remove that file if no later version of AIP has used the directory: the next start writes it again",
        ) from None


def refuse_later(home: Rooted) -> None:
    """Raise `FromLater` if a later AIP has used this home."""
    known = versions()
    for name, version in recorded(home).items():
        if version > known.get(name, 0):
            raise from_later(home, name, version, known.get(name, 0))


def from_later(home: Rooted, name: str, version: int, known: int) -> FromLater:
    told = (
        f"version {version} of its format, and this AIP knows {known}"
        if known
        else "a format that this AIP lacks"
    )
    return FromLater(
        f"a later version of AIP has used {home.root}: the store {name[:80]!r} has {told}. Nothing was changed",
        hint=WAY_BACK,
    )


def text() -> str:
    """The record of today's versions."""
    return json.dumps({"stores": versions()}, indent=1) + "\n"
