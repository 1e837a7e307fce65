"""Shared parts of the `aip audit` commands: the log's files, its keys, and the options that select entries.

A running platform writes the log from a dedicated process. If no platform runs, a command can write through `OfflineLog`, which
raises `audit.held` if another process has the log open.
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from ...base.ids import LAST
from ...errors import Corrupt, NotFound, UsageError
from ...storage import stores
from ..framework.arguments import TIME, find_run, option_set
from ..framework.session import Session, current_session, person

if TYPE_CHECKING:
    from ...governance.audit.entry_fields import Selection
    from ...governance.audit.erasure import Disclosure, Vault
    from ...governance.audit.log_writer import OfflineLog
    from ...governance.audit.signed_note import Verifier


Change = tuple[str, str, dict[str, Any]]  # The kind, subject and detail of an audit entry.
PATH = click.Path(path_type=Path)
KEY_FILE_BYTES_MAX = 64 * 2**10  # Enough for several hundred public keys, one per line.


# Options --------------------------------------------------------------------------------------------------------------


times = option_set(
    click.option(
        "--since",
        type=TIME,
        help="From this time on: 2027-01-31, 2027-01-31T12:00Z, or 36h for 36 hours ago.",
    ),
    click.option("--until", type=TIME, help="Before this time."),
)
# These options select audit entries. A command passes their values to `selection_of`.
filters = option_set(
    times,
    click.option("--kind", "kinds", multiple=True, help="Only kinds that begin with this; repeatable."),
    click.option("--subject", default="", help="Only entries whose subject contains this."),
    click.option(
        "--run", default="", help="Only entries of this run: an id, the beginning of one, or `last`."
    ),
    click.option("--agent", default="", help="Only entries that name this agent (type/key) or type."),
    click.option("--tenant", default="", help="Only entries of this tenant."),
    click.option("--refused", is_flag=True, help="Only refusals."),
)


def selection_of(options: dict[str, Any]) -> Selection:
    from ...governance.audit.entry_fields import Selection

    since, until = options["since"], options["until"]
    if since is not None and until is not None and since >= until:
        start = datetime.fromtimestamp(since, UTC).isoformat()
        raise UsageError(f"--until is not after --since ({start})", hint="give a later --until")
    if options.get("tenant") == "default":
        current_session().say(
            "warning: the entries of the project `default` name no tenant, so --tenant does not find them"
        )
    if options.get("run") == LAST:
        session = current_session()
        options = {**options, "run": find_run(LAST, session.client.stored_runs(session.home))}
    return Selection(**{**options, "kinds": tuple(options.get("kinds", ()))})


def check_kinds(log: Path, kinds: Iterable[str]) -> None:
    """Raise `UsageError` for an unknown kind, unless the log has it, as that of another release may."""
    from ...governance.audit import select
    from ...governance.audit.kinds import EVENTS, KINDS, is_known
    from ...governance.audit.lookup import lines_of_kinds

    for kind in kinds:
        if is_known(kind):
            continue
        lines = (line for line in lines_of_kinds(log, [kind]) if line.endswith(b"\n"))
        if not any(select(map(LogReader(log).parse, lines), [kind])):
            related = [known for known in KINDS if known.startswith(f"{kind.partition('.')[0]}.")]
            raise UsageError(
                f"no entry of an audit log has the kind {kind!r:.40}",
                hint=f"a kind begins with one of {', '.join(related or (*EVENTS, 'note'))}",
            )


# A command with this option passes its values to `verifiers_of`.
trust = click.option(
    "--trust",
    "keys",
    multiple=True,
    metavar="KEY",
    help="A public key of the log or a witness, or a file with one key a line. `aip audit key` prints it.",
)


def verifiers_of(keys: tuple[str, ...]) -> list[Verifier]:
    """Return a verifier for each public key. An argument is a key in C2SP text form, or a file of such keys."""
    from ...governance.audit.signed_note import Verifier

    verifiers = []
    for key in keys:
        lines = key if "+" in key and not Path(key).is_file() else _read_key_file(Path(key))
        verifiers += [Verifier.parse(line) for line in lines.splitlines() if line.strip()]
    return verifiers


def _read_key_file(path: Path) -> str:
    try:
        with path.open("rb") as file:
            return file.read(KEY_FILE_BYTES_MAX).decode("utf-8", "replace")
    except OSError:
        raise NotFound(
            f"--trust: there is no key file {path}",
            hint="give a public key in the form `name+id+key`, or a file that contains one",
        ) from None


# Reading --------------------------------------------------------------------------------------------------------------


def log_of(session: Session, path: Path | None) -> Path:
    """Return the path of the audit log, by default the one in the data directory. Raises `NotFound`."""
    from ...governance.audit.segments import is_log, log_path

    log = path or log_path(session.home.audit)
    if not is_log(log):
        raise NotFound(f"there is no audit log at {log}", hint="start a platform, which writes one: `aip up`")
    return log


class LogReader:
    """Reads an audit log while it is being written. `new()` yields the complete entries that it has not yielded yet.

    The log consists of segment files. From time to time the active segment is closed, and later it is compressed. So the reader
    recognizes a segment by that segment's first line. It finishes each segment before it opens the next one.
    """

    def __init__(self, path: Path, first: int = 0) -> None:
        self._path = path
        # The index of the audit entry at which reading starts. When the reader moves to another segment file, this becomes the
        # index of that file's first entry.
        self._first = first
        self._first_line = b""
        self._inode = 0  # The inode of the log segment being read; 0 if that segment is closed to writes.
        self._offset = 0

    @classmethod
    def from_end(cls, path: Path) -> LogReader:
        """Return a reader that skips all existing entries."""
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
        with suppress(ValueError, KeyError, TypeError):  # A malformed line is reported when it is parsed.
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
    """Return the first line of a segment, or b"" if that line is still incomplete."""
    from ...governance.audit import LINE_BYTES_MAX

    file.seek(0)
    line = file.readline(LINE_BYTES_MAX)
    return line if line.endswith(b"\n") else b""


def disclosure(session: Session, log: Path) -> Disclosure:
    """Return a callable that decrypts an entry's personal values with the per-person keys in the data directory."""
    from ...governance.audit.erasure import Disclosure

    return Disclosure(vault_of(session), log)


def vault_of(session: Session) -> Vault:
    """Return the store of per-person keys, which encrypt personal values in the log."""
    from ...governance.audit.erasure import PersonKeyFolder, Vault

    return Vault(PersonKeyFolder(session.home), os.urandom)


# Writing --------------------------------------------------------------------------------------------------------------


def offline_log(session: Session) -> OfflineLog:
    """Open the audit log as its only writer. Use this only while no platform runs."""
    from ...governance.audit.log_writer import OfflineLog
    from ...governance.audit.signed_note import signer_of

    signer = signer_of(stores.KEYS.at(session.home) / "audit.key", "aip/audit", os.urandom)
    return OfflineLog(session.home.audit, signer, vault_of(session))


def recorder(session: Session) -> Callable[[Sequence[Change]], None]:
    """Return a function that records permission changes in the audit log, as the current user, before they take effect.

    The function raises if the log cannot be written, so that the change is not applied.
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
