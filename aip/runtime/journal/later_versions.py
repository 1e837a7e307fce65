"""Keeps a platform from starting in the home of a later AIP: by its record of formats, and by its journals themselves."""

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
from .log import open_copy
from .records import Form, Lift, segment_version, segments
from .sealed import CLEAR_BYTES, HEAD_BYTES


def refuse_later_home(home: Home) -> None:
    """Raise `FromLater`. Of runs and memories, of which there can be any number, each is checked when it is opened."""
    formats.refuse_later(home)
    for store in stores.ALL:
        first = Declared(store, store.files[0])
        if first.files.encryption is Encryption.JOURNAL and store.at(home).is_relative_to(home.state):
            for folder in home.root.glob(first.folder):
                if (version := _newest_version(folder)) > store.version and _is_later(folder, store.version):
                    raise formats.from_later(home, store.name, version, store.version)


def record_formats(home: Home) -> None:
    """Call it before anything is written in today's formats. Raises `FromLater`."""
    formats.refuse_later(home)
    if formats.recorded(home) != formats.versions():
        home.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(stores.FORMATS.at(home), formats.text(), replace=True)


def _newest_version(folder: Path) -> int:
    with suppress(OSError):
        *_, name = [*segments(one.name for one in folder.iterdir()).values()] or [""]
        with (folder / name).open("rb") as file:
            head = file.read(HEAD_BYTES)
        return segment_version(head[-CLEAR_BYTES:] if is_sealed(head) else head)
    return 0


def _is_later(folder: Path, known: int) -> bool:
    """A flipped bit in the version is damage, which the journal's owner reports."""
    try:
        open_copy(folder, Form((Lift(),) * (known - 1)))
    except AIPError as error:
        return isinstance(error, FromLater)
    return False
