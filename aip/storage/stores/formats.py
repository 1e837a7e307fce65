"""Records each store's format version, so that an older AIP refuses a newer data directory before changing anything."""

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
    """Return the recorded version of each store; empty for a new or very old data directory. Raises `Corrupt`."""
    path = FORMATS.at(home)
    # A missing or inaccessible file counts as no recorded versions. A real access problem shows up later, when the data
    # directory is used.
    try:
        stores = json.loads(path.read_bytes())["stores"]
        return {str(name): int(version) for name, version in stores.items()}
    except (
        FileNotFoundError,
        NotADirectoryError,
        PermissionError,
    ):
        return {}
    except ValueError, LookupError, TypeError, AttributeError:
        raise Corrupt(
            f"{path} is damaged, so the version of this data directory is unknown",
            hint="remove that file if no later version of AIP has used the directory: the next start writes it again",
        ) from None


def refuse_later(home: Rooted) -> None:
    """Raise `FromLater` if a later version of AIP has used this data directory."""
    supported = versions()
    for name, version in recorded(home).items():
        if version > supported.get(name, 0):
            raise from_later(home, name, version, supported.get(name, 0))


def from_later(home: Rooted, name: str, version: int, known: int) -> FromLater:
    detail = (
        f"version {version} of its format, and this AIP knows {known}"
        if known
        else "a format that this AIP lacks"
    )
    return FromLater(
        f"a later version of AIP has used {home.root}: the store {name[:80]!r} has {detail}. Nothing was changed",
        hint=WAY_BACK,
    )


def text() -> str:
    """Return the JSON record of the current format versions."""
    return json.dumps({"stores": versions()}, indent=1) + "\n"
