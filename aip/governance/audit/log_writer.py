"""Write the audit log: lines to the active segment, their leaves to the Merkle tree, a signed checkpoint over durable entries.

Guarantees
  - `append` returns after one `write()` of the batch into the kernel, so the entries survive kill -9. `sync` returns after an
    fdatasync, so they survive a power cut.
  - A checkpoint covers durable entries only. A crash cannot lose a signed entry, so the log never contradicts itself.
  - Opening continues behind the last whole line and cuts a torn one. Missing hashes of the tree are computed from the lines.
  - Opening raises `Corrupt` for a log that does not match its last checkpoint: cut, changed, or restored from an old copy.
    Continuing would sign the damage.
  - A log has one writer: a second one gets `LogHeld`.
  - A failed write is undone and may be repeated. A failed fdatasync ends the writer (`LogUnwritable` from then on), since the
    kernel may have dropped the pages, and a second fdatasync would report success over lost entries.

Unsynced entries may be lost in a power cut, and a checkpoint follows its entries with a delay (`actors/audit/process.py`).

Order of effects: lines, leaves; fdatasync, signature, checkpoint file. Sealing a segment: fdatasync of the lines and of the tree,
rename, fsync of the folder, a new file whose first line describes the state of the chain.

Threads: one thread appends, signs, seals and drops; `sync` and `publish` may run beside it in another.

While a platform runs, the audit log's process is the writer. Without one, `OfflineLog` makes the same changes from the command
line.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any, NoReturn, Self

import msgspec

from ...base.system import sync_data
from ...base.system.ownership import owned
from ...base.system.private_file import cut_file, sync_folder, try_lock, write_private
from ...errors import AIPError, Corrupt
from ...runtime.turns.audit_note import PERSONAL
from ...storage.settings import Home
from .content import CONTENT
from .entry import DROPPED, ERASED, Batch
from .erasure import Vault
from .merkle_tree import FileLevels, Tree, Unverified, leaf_hash, leaf_hashes
from .message_records import MessageRecordWriter
from .segments import (
    Retention,
    SealedRange,
    checkpoint_path,
    dropped_before,
    first_head,
    lines,
    log_path,
    open_sealed,
    places_of,
    resume,
    sealed_path,
    sealed_ranges,
    sealed_segments,
    tree_path,
    verifier_path,
    witnessed_path,
    witnesses_path,
)
from .signed_log import own_checkpoint, verifiers
from .signed_note import Checkpoint, Signer, sign

# A quarter of a million entries. Opening reads one segment; retention drops whole ones.
SEGMENT_BYTES_MAX = 64 * 2**20
LEAVES_AT_ONCE = 4_096
SEGMENTS_AT_ONCE_MAX = 32  # Dropped in one call: some ten seconds of hashing.
REASON_CHARS_MAX = 1_000  # Of an erasure.
Mark = tuple[int, str, str, int | None]
_HINT = "`aip audit verify` shows the damage; move the folder away as evidence, and the next start begins a new log"


class LogUnwritable(AIPError):
    """The audit log cannot be written. Effects that wait for their entry fail."""

    code = "audit.unwritable"
    retryable = True
    default_hint = "check the disk that holds AIP_HOME: it is full, read-only or failing"


class LogHeld(AIPError):
    """Another writer has this log open."""

    code = "audit.held"
    retryable = True
    default_hint = "a log has one writer at a time: wait until the other process ends"


class LogWriter:
    def __init__(self, folder: Path, signer: Signer, *, segment_bytes_max: int = SEGMENT_BYTES_MAX) -> None:
        self._path = log_path(folder)
        self._signer = signer
        self._segment_bytes_max = segment_bytes_max
        self._switching = threading.Lock()  # Held while the active file is synced or replaced.
        self._failed = ""
        self._signed = 0
        self._file = -1
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._lock = self._hold(folder)
        self._levels = FileLevels(tree_path(self._path), writable=True)
        owned(self, LogWriter.close)
        try:
            self._open()
        except BaseException:
            self.close()
            raise

    @property
    def origin(self) -> str:
        return self._signer.name

    @property
    def size(self) -> int:
        """The number of written entries."""
        return self._chain.index

    @property
    def durable(self) -> int:
        return self._durable

    @property
    def signed(self) -> int:
        """The number of entries that the last checkpoint covers."""
        return self._signed

    @property
    def tree(self) -> Tree:
        return self._tree

    def append(self, batch: Batch) -> int:
        """Write the new notes of a batch. Returns the number of entries."""
        self.check()
        if not batch.notes:
            return 0
        self._make_room(batch.notes[-1].at)
        mark = self._chain.mark(batch.producer)
        return self._write(self._chain.entered(batch), mark)

    def enter(self, at: float, kind: str, subject: str, detail: dict[str, Any]) -> bytes:
        """Write an entry of the log itself. Returns its line."""
        self.check()
        self._make_room(at)
        mark = self._chain.mark("")
        line = self._chain.own(at, kind, subject, detail)
        self._write([line], mark)
        return line

    def sync(self) -> int:
        """Make all entries durable that were written before the call. Returns their number."""
        with self._switching:
            self.check()
            return self._sync_locked()

    def check(self) -> None:
        """Raise `LogUnwritable` if the disk has failed under this writer."""
        if self._failed:
            raise LogUnwritable(f"the audit log failed earlier: {self._failed}")

    @property
    def note(self) -> str:
        """The last signed checkpoint."""
        return self._note

    def statement(self, size_max: int | None = None) -> tuple[str, int] | None:
        """Sign a checkpoint over the durable entries. Returns it with its size, or None if the last one covers them."""
        size = self._durable if size_max is None else min(size_max, self._durable)
        if size <= self._signed:
            return None
        return sign(Checkpoint(self.origin, size, self._tree.root(size)), self._signer), size

    def publish(self, note: str, size: int) -> None:
        """Store a signed checkpoint as the log's last one."""
        write_private(checkpoint_path(self._path), note, replace=True)
        self._signed, self._note = size, note

    def publish_witnessed(self, note: str, keys: Iterable[str] = ()) -> None:
        """Store the last checkpoint that witnesses cosigned, which under load is older than the log's own.

        `keys` are the public keys of the witnesses. Earlier keys stay, since older proofs bear their signatures.
        """
        path = witnesses_path(self._path)
        known = path.read_text().splitlines() if path.exists() else []
        if new := [key for key in dict.fromkeys(keys) if key not in known]:
            write_private(path, "".join(f"{key}\n" for key in known + new), replace=True)
        write_private(witnessed_path(self._path), note, replace=True)

    def droppable(self, end: int) -> list[SealedRange]:
        """The first sealed segments before entry `end` that a checkpoint covers, after a check of their leaves."""
        covered = [one for one in sealed_ranges(self._path) if one.end <= min(end, self._signed)]
        going = covered[:SEGMENTS_AT_ONCE_MAX]
        for segment in going:
            self._check_leaves(segment.first, segment.end)
        return going

    def drop(self, going: Sequence[SealedRange], at: float, by: str = "") -> None:
        """Remove these segments, which `droppable` returned. The entry about it is durable before."""
        if not going:
            return
        paths = [sealed_path(self._path, segment.first) for segment in going]
        detail = {"first": going[0].first, "end": going[-1].end, "files": [path.name for path in paths]}
        if by:
            detail["by"] = by
        self._levels.sync()
        self.enter(at, DROPPED, self.origin, detail)
        self.sync()
        places = [place for one in going for place in places_of(self._path, one.first) if place.exists()]
        for place in places:
            place.unlink()
        for folder in {place.parent for place in places}:
            sync_folder(folder)

    def close(self) -> None:
        """Release the log, without a sync."""
        with self._switching:
            self._failed = self._failed or "it was closed"
            self._levels.close()
            for file in (self._file, self._lock):
                if file >= 0:
                    os.close(file)
            self._file = self._lock = -1

    # Opening

    @staticmethod
    def _hold(folder: Path) -> int:
        lock = os.open(folder / "audit.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        if not try_lock(lock):
            os.close(lock)
            raise LogHeld(f"the audit log in {folder} has a writer already")
        return lock

    def _open(self) -> None:
        """Restore the state of the writer from the files."""
        self._chain, self._bytes = resume(self._path)
        self._open_active()
        cut_file(self._file, self._bytes)
        first = first_head(self._path)
        self._first = self._chain.index if first is None else first.index
        self._tree = Tree(self._levels)
        # Leaves of the active segment are always computed again.
        self._tree.cut(min(self._tree.size, self._first))
        self._grow_tree()
        self._check_checkpoint()
        self._sync_locked()

    def _open_active(self) -> None:
        if self._file >= 0:
            os.close(self._file)
        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
        self._file = os.open(self._path, flags, 0o600)

    def _grow_tree(self) -> None:
        """Append the leaves of all lines that the tree lacks."""
        whole = (line for line in lines(self._path, self._tree.size) if line.endswith(b"\n"))
        for leaves in _leaves_at_once(whole):
            self._tree.append(leaves)
        if self._tree.size != self._chain.index:
            raise Corrupt(
                f"{self._path.parent}: the log ends with entry {self._chain.index - 1}, and {self._tree.size} can be found",
                hint=_HINT,
            )

    def _check_checkpoint(self) -> None:
        self._signed = 0
        try:
            known = [*verifiers(self._path)]
            if self._signer.verifier not in known:
                if checkpoint_path(self._path).exists():
                    raise Unverified(f"the last checkpoint was signed with another key than {self._signer}")
                write_private(
                    verifier_path(self._path),
                    "".join(f"{one}\n" for one in [*known, self._signer.verifier]),
                    replace=True,
                )
            own = own_checkpoint(self._path)
        except Unverified as error:
            raise Corrupt(f"{self._path.parent}: {error}", hint=_HINT) from None
        if own is None:
            return
        if own.size > self._tree.size:
            raise Corrupt(
                f"{self._path.parent}: {own.size} entries were signed for, {self._tree.size} are there: the tail was cut",
                hint=_HINT,
            )
        if self._tree.root(own.size) != own.root:
            self._rebuild_tree()
        if self._tree.root(own.size) != own.root:
            raise Corrupt(f"{self._path.parent}: the entries are not those that were signed for", hint=_HINT)
        self._signed, self._note = own.size, checkpoint_path(self._path).read_text()

    def _rebuild_tree(self) -> None:
        """Compute the tree again from the kept lines, since its files may be damaged."""
        segments = sealed_segments(self._path)
        self._tree.cut(segments[0].first if segments else self._first)
        self._grow_tree()

    # Writing

    def _make_room(self, at: float) -> None:
        if self._bytes >= self._segment_bytes_max:
            self._seal()
        if self._bytes == 0 and self._chain.index:
            before = sealed_segments(self._path)
            self._first = self._chain.index
            mark = self._chain.mark("")
            after = sealed_path(self._path, before[-1].first).name if before else ""
            self._write([self._chain.segment(at, after)], mark)

    def _write(self, found: Sequence[bytes], mark: Mark) -> int:
        if not found:
            return 0
        data = b"\n".join(found) + b"\n"
        try:
            written = os.write(self._file, data)
            if written != len(data):
                raise OSError(f"wrote {written} of {len(data)} bytes")
            self._tree.append(leaf_hashes(found))
        except OSError as error:
            self._undo(error, mark)
        self._bytes += len(data)
        return len(found)

    def _undo(self, error: OSError, mark: Mark) -> NoReturn:
        """Restore the log as it was before a failed write, which the producer repeats."""
        try:
            cut_file(self._file, self._bytes)
            self._chain.back(mark)
            self._tree.cut(self._chain.index)
        except OSError as second:
            self._failed = f"{error}; then {second}"
        raise LogUnwritable(f"audit log: {error}") from error

    def _seal(self) -> None:
        with self._switching:
            self._sync_locked()
            try:
                self._levels.sync()
                os.rename(self._path, sealed_path(self._path, self._first))
                self._open_active()
                sync_folder(self._path.parent)
            except OSError as error:
                self._fail(error)
            self._bytes, self._first = 0, self._chain.index

    def _sync_locked(self) -> int:
        upto = self._chain.index  # Read before the fdatasync, which does not cover later writes.
        try:
            sync_data(self._file)
        except OSError as error:
            self._fail(error)
        self._durable = upto
        return upto

    def _fail(self, error: OSError) -> NoReturn:
        self._failed = str(error)
        raise LogUnwritable(f"the disk failed under the audit log: {error}") from error

    def _check_leaves(self, first: int, end: int) -> None:
        at = first
        with open_sealed(self._path, first) as file:
            path = file.name
            for leaves in _leaves_at_once(file):
                if self._tree.leaves(at, len(leaves)) != leaves:
                    raise Corrupt(
                        f"{path}: entries that are not those of the tree are evidence; not dropped",
                        hint=_HINT,
                    )
                at += len(leaves)
        if at != end:
            raise Corrupt(f"{path}: holds entries {first} to {at - 1}, not to {end - 1}", hint=_HINT)


def _leaves_at_once(found: Iterable[bytes]) -> Iterator[list[bytes]]:
    leaves = (leaf_hash(line.removesuffix(b"\n")) for line in found)
    while some := list(islice(leaves, LEAVES_AT_ONCE)):
        yield some


class OfflineLog:
    """The audit log while no platform runs: enter an act, erase a person, archive or drop old segments.

    A context manager, which signs a checkpoint when the block ends without an error. It holds the log as its one writer, so it
    gets `LogHeld` while another process has the log, and a platform that starts meanwhile waits. It checks the log against its
    last checkpoint, as the start of a platform does.

    The entry about an erasure or a removal is durable before the key or the segments are destroyed. After a crash in between,
    repeat the call.
    """

    def __init__(self, folder: Path, signer: Signer, vault: Vault) -> None:
        self._path = log_path(folder)
        self._writer = LogWriter(folder, signer)
        self._vault = vault

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                self._sign()
        finally:
            self._writer.close()

    def enter(self, batch: Batch) -> None:
        """Enter notes. They are durable when this returns."""
        self._writer.append(batch)
        self._writer.sync()

    def erase(self, person: str, by: str, reason: str, now: float) -> str | None:
        """Destroy a person's key. Returns its id, or None if the log has no personal values of this person."""
        key_id = self._vault.key_id(person)
        if key_id is not None:
            self._writer.enter(now, ERASED, key_id, {"by": by, "reason": reason[:REASON_CHARS_MAX]})
            self._writer.sync()
            self._vault.erase(person)
        return key_id

    def retain(self, retention: Retention, by: str, now: float) -> int:
        """Drop some of the segments that are old enough. Returns the number of entries: repeat until it is 0."""
        self._sign()
        end = dropped_before(sealed_ranges(self._path), retention, now, self._writer.signed)
        going = self._writer.droppable(end)
        self._writer.drop(going, now, by)
        if going:
            MessageRecordWriter(self._path, 0).drop(going[-1].end)
        return sum(segment.end - segment.first for segment in going)

    def _sign(self) -> None:
        _sign_durable(self._writer, self._path.parent)


def sign_rest(folder: Path, signer: Signer) -> None:
    """Sign the last entries of a log whose process has ended, so that they cannot be cut off unnoticed."""
    with closing(LogWriter(folder, signer)) as writer:
        _sign_durable(writer, folder)


def _sign_durable(writer: LogWriter, folder: Path) -> None:
    writer.sync()
    # With replicas the next platform signs, once they have the entries: a restored log must not contradict a checkpoint.
    if not Home(folder.parent).is_replicated and (statement := writer.statement()) is not None:
        writer.publish(*statement)


def droppable_segments(path: Path, retention: Retention, now: float) -> list[SealedRange]:
    """The sealed segments that `OfflineLog.retain` would drop. Reads only."""
    own = own_checkpoint(path)
    segments = sealed_ranges(path)
    end = dropped_before(segments, retention, now, own.size if own else 0)
    return [segment for segment in segments if segment.end <= end]


def count_sealed_with(lines: Iterable[bytes], key_id: str) -> int:
    """The number of entries whose personal values are sealed with this key, and become unreadable without it."""
    sought = f'"key":"{key_id}"'.encode()
    count = 0
    for line in lines:
        if sought in line and line.endswith(b"\n"):  # Decode only lines that may match.
            told = map(msgspec.json.decode(line)["detail"].get, (PERSONAL, CONTENT))
            count += any(isinstance(one, dict) and one.get("key") == key_id for one in told)
    return count
