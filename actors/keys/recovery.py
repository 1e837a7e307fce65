"""Writes a data directory's recovery shares as files, and recovers its keys from them (`aip/identity/threshold/recovery.py`)."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from aip.base.formats import text_file
from aip.base.system.private_file import write_private
from aip.errors import Corrupt, NotFound, UsageError
from aip.identity.threshold import recovery
from aip.identity.threshold.records import Recovery
from aip.identity.threshold.requests import UNSEALING
from aip.runtime.journal.disk import convert_journals
from aip.storage import at_rest
from aip.storage.at_rest.conversion import open_files
from aip.storage.crypto import sealed_box
from aip.storage.settings import RECOVERY_RECORD, Home

from ..ipc.platform_keys import RECOVERED_FILE
from . import files
from .files import HOME, ISSUING, RecoveryRecord

SHARE_BYTES_MAX = 2**20  # A share may be embedded in a long email.


def deal_shares(
    home: Home, people: Sequence[str], need: int, folder: Path, now_s: int, record: Callable[[Recovery], None]
) -> tuple[Recovery, list[Path]]:
    """Create the data directory's recovery key, split so that any `need` of `people` can rebuild it.

    `record` is called to audit the key once the share files are in `folder`, and before the key takes effect. Returns the key
    and the files' paths.
    """
    key, texts = recovery.deal(people, need, now_s, os.urandom)
    if folder.resolve().is_relative_to(home.root.resolve()):
        raise UsageError(
            "the output folder is not allowed: shares in the data directory would be stolen or lost with it",
            hint="name another folder with --out",
        )
    stored = _with_owner_key(home, RecoveryRecord(key, key.id))
    with ExitStack() as undo:
        paths = [folder / f"{person}.share" for person in people]
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            for path, text in zip(paths, texts, strict=True):
                write_private(path, text)
                undo.callback(path.unlink)
        except OSError as error:
            raise UsageError(
                f"the shares cannot be written: {error}", hint="name another folder with --out"
            ) from None
        record(key)
        undo.pop_all()
    files.write_json(home.root / RECOVERY_RECORD, stored)
    return key, paths


def keep_owner_key(home: Home) -> None:
    """Add the data directory's encryption key to the recovery record, so that the recovery shares can restore it.

    This is needed when the owner sets that key after the shares were created.
    """
    before = files.recovery_record(home)
    if before is not None and (after := _with_owner_key(home, before)) != before:
        files.write_json(home.root / RECOVERY_RECORD, after)


def _with_owner_key(home: Home, kept: RecoveryRecord) -> RecoveryRecord:
    sealing = at_rest.sealing_of(home)
    if sealing is None or sealing.key == at_rest.NODES or sealing.key_id in kept.owner_keys:
        return kept
    at_rest.seal_of(home, sealing)  # This raises if the key is the wrong one.
    key = at_rest.key_named(home, sealing.key).encode()
    box = sealed_box.seal(kept.recovery.public, key, os.urandom(sealed_box.KEY_BYTES))
    return RecoveryRecord(kept.recovery, kept.id, {sealing.key_id: box})


def read_share(path: Path) -> recovery.PersonShare:
    """Read a recovery share from a file. Raises `NotFound` and `BadShare`."""
    try:
        with path.open("rb") as file:
            data = file.read(SHARE_BYTES_MAX)
    except OSError as error:
        raise NotFound(f"{path} cannot be read: {error.strerror}") from None
    try:
        text = text_file.decoded(data)
    except text_file.NotText:  # A share's markers and digits are the same in all code pages.
        text = data.decode("ascii", "ignore")
    return recovery.parse(text, str(path))


class Recovered:
    """The keys recovered from shares, held in memory. The constructor verifies them and changes nothing on disk."""

    def __init__(self, home: Home, shares: Sequence[recovery.PersonShare], only: str | None) -> None:
        self._home = home
        issuing = None if only == HOME else files.record_of(home, ISSUING)
        self._issuing = None if issuing is None else recovery.recover(issuing, shares)
        try:
            self._home_key = _home_key(home, shares)
        except recovery.BadShare:
            if only != ISSUING:
                raise
            self._home_key = ""
        keys = {ISSUING: self._issuing, HOME: self._home_key}
        self.names = [name for name, key in keys.items() if key and only in (None, name)]
        if not self.names:
            raise NotFound(
                f"{home.root} has no such key to recover: no matching key has recovery shares",
                hint="see `aip keys`",
            )

    def restore(self, record: Callable[[], None]) -> None:
        """Store the recovered issuing key, and decrypt the data directory. Calling this again resumes an interrupted restore.

        The callback `record` is called first, to write the audit entry.
        """
        home = self._home
        with at_rest.using_key(home, self._home_key):
            record()
            if self._issuing is not None:
                at_rest.write_file(home.platform / RECOVERED_FILE, f"{self._issuing.hex()}\n".encode())
                files.remove(home, ISSUING)
            if HOME in self.names:
                open_files(home, convert_journals)
                files.remove(home, HOME)


def _home_key(home: Home, shares: Sequence[recovery.PersonShare]) -> str:
    sealing = at_rest.sealing_of(home)
    if (sealing is None or sealing.key == at_rest.NODES) and (record := files.record_of(home, HOME)):
        from aip.identity.threshold import bls

        return bls.sign(recovery.recover(record, shares), UNSEALING).hex()
    stored = files.recovery_record(home)
    if sealing is None or stored is None or sealing.key_id not in stored.owner_keys:
        return ""
    key = sealed_box.unseal(recovery.private_key(stored.recovery, shares), stored.owner_keys[sealing.key_id])
    if key is None:
        raise Corrupt(
            f"{home.root / RECOVERY_RECORD} is damaged",
            hint="restore it from a backup of this data directory",
        )
    return key.decode()
