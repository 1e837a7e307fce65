"""Parts that the commands of `aip audit` share: the files of the log, its keys, and options that select entries.

A running platform writes the log in a process of its own. If none runs, a command can write to the log as `OfflineLog`; a log
that another process has open is refused (`audit.held`).
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar

import click

from ...base.ids import LAST
from ...errors import Corrupt, NotFound, UsageError
from ...storage import stores
from ..framework.arguments import TIME, find_run
from ..framework.session import Session, current_session, person

if TYPE_CHECKING:
    from ...governance.audit.entry_fields import Selection
    from ...governance.audit.erasure import Disclosure, Vault
    from ...governance.audit.log_writer import OfflineLog
    from ...governance.audit.signed_note import Verifier

F = TypeVar("F", bound=Callable[..., Any])

Change = tuple[str, str, dict[str, Any]]  # Its kind, subject and detail.
PATH = click.Path(path_type=Path)
KEY_FILE_BYTES_MAX = 64 * 2**10  # Some hundred public keys, one a line.


# Options --------------------------------------------------------------------------------------------------------------


def filters(command: F) -> F:
    """Options that select entries. The command passes them to `selection_of`."""
    options = (
        click.option("--kind", "kinds", multiple=True, help="Only kinds that begin with this; repeatable."),
        click.option("--subject", default="", help="Only entries whose subject contains this."),
        click.option(
            "--run", default="", help="Only entries of this run: an id, the beginning of one, or `last`."
        ),
        click.option("--agent", default="", help="Only entries that name this agent (type/key) or type."),
        click.option("--tenant", default="", help="Only entries of this tenant."),
        click.option("--refused", is_flag=True, help="Only refusals."),
    )
    for option in reversed(options):
        command = option(command)
    return times(command)


def times(command: F) -> F:
    """`--since` and `--until`."""
    since = click.option(
        "--since",
        type=TIME,
        help="From this time on: 2027-01-31, 2027-01-31T12:00Z, or 36h for 36 hours ago.",
    )
    until = click.option("--until", type=TIME, help="Before this time.")
    return since(until(command))


def selection_of(options: dict[str, Any]) -> Selection:
    from ...governance.audit.entry_fields import Selection

    since, until = options["since"], options["until"]
    if since is not None and until is not None and since >= until:
        start = datetime.fromtimestamp(since, UTC).isoformat()
        raise UsageError(f"--until is not after --since ({start})", hint="give a later --until")
    if options.get("run") == LAST:
        session = current_session()
        options = {**options, "run": find_run(LAST, session.client.stored_runs(session.home))}
    return Selection(**{**options, "kinds": tuple(options.get("kinds", ()))})


# The command passes the keys to `verifiers_of`.
trust = click.option(
    "--trust",
    "keys",
    multiple=True,
    metavar="KEY",
    help="A public key of the log or a witness, or a file with one key a line. `aip audit key` prints it.",
)


def verifiers_of(keys: tuple[str, ...]) -> list[Verifier]:
    """The verifiers of keys in C2SP's text form, or of files that contain some."""
    from ...governance.audit.signed_note import Verifier

    found = []
    for key in keys:
        lines = key if "+" in key and not Path(key).is_file() else _read_key_file(Path(key))
        found += [Verifier.parse(line) for line in lines.splitlines() if line.strip()]
    return found


def _read_key_file(path: Path) -> str:
    try:
        with path.open("rb") as file:
            return file.read(KEY_FILE_BYTES_MAX).decode("utf-8", "replace")
    except OSError:
        raise NotFound(
            f"--trust: there is no key file {path}",
            hint="give the key itself, name+id+key, or a file that contains it",
        ) from None


# Reading --------------------------------------------------------------------------------------------------------------


def log_of(session: Session, path: Path | None) -> Path:
    """The log at this path, by default that of the home. Raises `NotFound`."""
    from ...governance.audit.segments import is_log, log_path

    found = path or log_path(session.home.audit)
    if not is_log(found):
        raise NotFound(
            f"there is no audit log at {found}", hint="start a platform, which writes one: `aip up`"
        )
    return found


class LogReader:
    """Reads a log that is being written. `new()` returns the complete entries behind those that it returned before.

    A segment is sealed from time to time, and then compressed. The reader knows its segment by the first line, and first reads
    that one to its end.
    """

    def __init__(self, path: Path, first: int = 0) -> None:
        self._path = path
        self._first = first  # The entry to begin with; later that of the segment.
        self._first_line = b""
        self._inode = 0  # Of the segment while it is the active one.
        self._offset = 0

    @classmethod
    def from_end(cls, path: Path) -> LogReader:
        """A reader that skips the entries that exist now."""
        from ...governance.audit.segments import active_first, open_segments

        log = cls(path)
        for file in open_segments(path, active_first(path) or 0):
            if line := _first_line(file):
                log._enter(file, line, file.seek(0, io.SEEK_END))
        return log

    def new(self) -> Iterator[dict[str, Any]]:
        from ...governance.audit.segments import open_segments

        reached = not self._first_line
        for file in open_segments(self._path, self._first):
            offset = file.tell()
            line = _first_line(file)
            if reached and line:
                self._enter(file, line, offset)
            elif reached or line != self._first_line:
                continue
            elif self._inode_of(file) not in (0, self._inode) or file.seek(0, io.SEEK_END) < self._offset:
                break
            reached = True
            yield from self._read_on(file)
        if not reached:
            raise Corrupt(
                f"{self._path} became shorter, or was replaced by another file", hint="see `aip audit verify`"
            )

    def _enter(self, file: BinaryIO, first_line: bytes, offset: int) -> None:
        self._first_line, self._inode, self._offset = first_line, self._inode_of(file), offset
        with suppress(ValueError, KeyError, TypeError):  # Reading the line reports it.
            self._first = int(json.loads(first_line)["index"])

    def _inode_of(self, file: BinaryIO) -> int:
        return os.fstat(file.fileno()).st_ino if file.name == str(self._path) else 0

    def _read_on(self, file: BinaryIO) -> Iterator[dict[str, Any]]:
        from ...governance.audit import LINE_BYTES_MAX

        file.seek(self._offset)
        while (line := file.readline(LINE_BYTES_MAX)).endswith(b"\n"):
            self._offset += len(line)
            yield self.parse(line)

    def parse(self, line: bytes) -> dict[str, Any]:
        try:
            entry = json.loads(line)
            return {**entry, "kind": str(entry["kind"]), "subject": str(entry["subject"])}
        except (ValueError, KeyError, TypeError) as error:
            raise Corrupt(f"{self._path} cannot be read: {error}", hint="see `aip audit verify`") from None


def _first_line(file: BinaryIO) -> bytes:
    """The first line of a segment; empty until it is whole."""
    from ...governance.audit import LINE_BYTES_MAX

    file.seek(0)
    line = file.readline(LINE_BYTES_MAX)
    return line if line.endswith(b"\n") else b""


def disclosure(session: Session, log: Path) -> Disclosure:
    """Decrypts the personal values of entries, with the keys of persons in the home."""
    from ...governance.audit.erasure import Disclosure

    return Disclosure(vault_of(session), log)


def vault_of(session: Session) -> Vault:
    """The keys of persons, which encrypt their values in the log."""
    from ...governance.audit.erasure import PersonKeyFolder, Vault

    return Vault(PersonKeyFolder(session.home), os.urandom)


# Writing --------------------------------------------------------------------------------------------------------------


def offline_log(session: Session) -> OfflineLog:
    """The log as its only writer, while no platform runs."""
    from ...governance.audit.log_writer import OfflineLog
    from ...governance.audit.signed_note import signer_of

    signer = signer_of(stores.KEYS.at(session.home) / "audit.key", "aip/audit", os.urandom)
    return OfflineLog(session.home.audit, signer, vault_of(session))


def recorder(session: Session) -> Callable[[Sequence[Change]], None]:
    """A function that writes changes of permissions to the log, under the name of this person, before they take effect.

    It raises if the log cannot be written, and then nothing is changed.
    """

    def record(changes: Sequence[Change]) -> None:
        from ...governance.audit.entry import batch_by

        batch = batch_by(person(), changes, session.clock())
        with session.platform_if_any() as platform:
            if platform is not None:
                platform.get(platform.audit.enter(batch))
                return
        with offline_log(session) as log:
            log.enter(batch)

    return record
