"""Refuses to start a platform on a data directory written by a newer AIP, judging by its recorded formats and its journals."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from ...base.system.private_file import write_private
from ...errors import AIPError, FromLater
from ...storage import stores
from ...storage.at_rest.sealing import is_sealed
from ...storage.settings import Home
from ...storage.stores import formats
from ...storage.stores.lookup import Declared
from ...storage.stores.store import Encryption
from .encryption import CLEAR_BYTES, HEAD_BYTES
from .log import open_copy
from .records import Form, Lift, segment_version, segments


def refuse_later_home(home: Home) -> None:
    """Raise `FromLater` if a newer AIP wrote the data directory. Runs and memories are checked only when opened."""
    formats.refuse_later(home)
    for store in stores.ALL:
        first = Declared(store, store.files[0])
        if first.files.encryption is Encryption.JOURNAL and store.at(home).is_relative_to(home.state):
            for folder in home.root.glob(first.folder):
                if (version := _newest_version(folder)) > store.version and _is_later(folder, store.version):
                    raise formats.from_later(home, store.name, version, store.version)


def record_formats(home: Home) -> None:
    """Record this release's formats, before anything is written in them. Raise `FromLater` if newer formats are recorded."""
    formats.refuse_later(home)
    if formats.recorded(home) != formats.versions():
        home.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(stores.FORMATS.at(home), formats.text(), replace=True)


def _newest_version(folder: Path) -> int:
    with suppress(OSError):
        *_, name = [*segments(path.name for path in folder.iterdir()).values()] or [""]
        with (folder / name).open("rb") as file:
            head = file.read(HEAD_BYTES)
        return segment_version(head[-CLEAR_BYTES:] if is_sealed(head) else head)
    return 0


def _is_later(folder: Path, known: int) -> bool:
    """Return whether a newer AIP wrote the journal.

    A flipped bit in the version does not count; the owner reports it as damage.
    """
    try:
        open_copy(folder, Form((Lift(),) * (known - 1)))
    except AIPError as error:
        return isinstance(error, FromLater)
    return False
