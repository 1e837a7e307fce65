"""Keeps a folder equal to the files in the database, on a machine that does not hold the lease.

Programs read the folder meanwhile, as they read a running platform's. So a new version of a file appears whole, by a rename,
and before the appends that may refer to it.

The mirror knows the size, checksum and stamp of each file that it has written. `repair` finds every file that differs from
that, so a folder may be empty, stale, damaged, or ahead of the database after its holder has lost the lease. Only the erasure
of a key is synced, since the folder is a cache.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from ...base.system.forwarding import directly
from ...base.system.private_file import shred
from ...errors import Corrupt
from ...storage import stores
from ...storage.stores.lookup import copy_of, is_draft
from ...storage.stores.store import Copy
from ..file_table import EMPTY, REMOVED, File, checksum_of
from ..file_treatment import Treatment, stamp_of, treatment_of
from ..requests import PART_BYTES_MAX
from . import chunks
from .database import Connection
from .lease import THE_ROW

PAGE_CHUNKS_MAX = 2_000
PAGE_BYTES = 16 * 2**20
PATHS_MAX = 1_000  # With more files to fetch, all chunks are read, and those of other files skipped.
INLINE_CHUNKS_MAX = 50  # A page with more chunks is written by a thread.
_CODE = f"{stores.CODE.path}/"
# The counters that programs on this machine have mapped into their memory.
_MAPPED = (f"{stores.KILL.path}/fence", f"{stores.LABELS.path}/labels")

_PAGE = f"""
SELECT term, token, visible, horizon, number, path, blob, start, extract(epoch FROM written_at)::float8, summary, data
FROM {{schema}}.lease LEFT JOIN LATERAL (
  SELECT *, sum(octet_length(data)) OVER (ORDER BY number) - octet_length(data) AS before FROM (
    SELECT * FROM {{schema}}.chunks WHERE number > %(after)s::bigint AND number <= least(visible, %(until)s::bigint) /* more */
    ORDER BY number LIMIT {PAGE_CHUNKS_MAX}
  ) AS first
) AS page ON before < {PAGE_BYTES} WHERE {THE_ROW} ORDER BY number"""  # noqa: S608 - only constants
_PAGE_OF_PATHS = _PAGE.replace("/* more */", "AND path = ANY (%(paths)b::text[])")


class _Differs(Exception):
    """A file is not what the mirror has written, so a chunk cannot be appended to it."""


class Mirror:
    """The folder `root`, which has `files` as they were after the chunk `position`. It never changes the paths in `own`."""

    def __init__(self, connection: Connection, root: Path, own: Collection[str] = ()) -> None:
        self._connection, self._root, self._own = connection, f"{root}/", own
        self.files: dict[str, File] = {}
        self.position = -1  # The mirror has not compared the folder with the database yet.
        self.term, self.token = 0, ""  # The term in which that position was reached.
        self.changed: set[str] = set()  # The paths that the last `follow` has written or removed.
        self._drafts: dict[str, str] = {}  # The temporary files of the versions that are not whole yet.
        self._removed: set[str] = set()

    async def follow(self) -> None:
        """Bring the folder to a state that the database had during this call."""
        self.changed = set()
        for _ in range(3):
            try:
                if self.position < 0:
                    await self._compare()
                position, self.position = self.position, -1  # Any failure below leaves the folder in doubt.
                self.position = await self._copy(position)
                return
            except _Differs as differs:
                cause = differs
        raise Corrupt(
            f"{self._connection.database} has no whole copy of {cause}, or another program keeps changing it in {self._root}",
            hint="restore the database from a backup, or stop that program",
        )

    async def repair(self) -> None:
        """Undo the changes that programs have made to the folder, and then follow the database."""
        if self.position >= 0 and len(await asyncio.to_thread(self._differing)) > 0:
            self.position = -1
        await self.follow()

    def altered(self, among: Collection[str] | None = None) -> list[str]:
        """Return the files that are not as the mirror has left them. This only reads, so a thread may call it at any time."""

        def is_altered(path: str) -> bool:
            known = self.files.get(path)
            try:
                return stamp_of(os.stat(self._root + path)) != (known and known.stamp)
            except OSError:
                return known is not None

        paths = {*stored_paths(self._root), *self.files} if among is None else among
        return sorted(
            path
            for path in paths
            if path not in self._own and not path.startswith(_CODE) and is_altered(path)
        )

    async def _compare(self) -> None:
        position, stored = await chunks.read_files(self._connection)
        for path, file in stored.items():
            known = self.files.get(path)
            if known is not None and (known.size_bytes, known.checksum) == (file.size_bytes, file.checksum):
                stored[path] = msgspec.structs.replace(file, stamp=known.stamp)
        self.files, self._drafts, self._removed = stored, {}, set()
        await asyncio.to_thread(self._drop_derived)
        if missing := await asyncio.to_thread(self._differing):
            for path in missing:
                del self.files[path]
            await self._copy(0, position, missing)
            await asyncio.to_thread(self._date_folders, missing)
        self.position = position

    def _differing(self) -> set[str]:
        """Remove the files that the database lacks, and return those that the folder lacks or has with other content."""
        missing = {*self.files} - {*self._own}
        for path in stored_paths(self._root):
            if path in self._own:
                continue
            if (file := self.files.get(path)) is None:
                self._remove(path)
                continue
            with suppress(FileNotFoundError), open(self._root + path, "rb") as local:
                status = os.fstat(local.fileno())
                if status.st_size != file.size_bytes:
                    continue
                if file.stamp != stamp_of(status):
                    checksum = EMPTY
                    while data := local.read(PART_BYTES_MAX):
                        checksum = checksum_of(data, checksum)
                    if checksum != file.checksum:
                        continue
                    self.files[path] = msgspec.structs.replace(file, stamp=stamp_of(status))
                missing.discard(path)
        return missing

    def _drop_derived(self) -> None:
        """Remove indexes and caches, which an earlier holder may have made from records that were never committed."""
        for top in ("state", stores.AUDIT.path, stores.CACHE.path):
            for folder, _, names in os.walk(self._root + top):
                for path in (f"{folder.removeprefix(self._root)}/{name}" for name in names):
                    if copy_of(path) is Copy.NONE and path not in _MAPPED and not is_draft(path):
                        Path(self._root + path).unlink(missing_ok=True)

    def _date_folders(self, paths: Collection[str]) -> None:
        """Give new folders the time of their newest file, since retention and the watcher go by it."""
        times: dict[str, float] = {}
        for path in paths:
            with suppress(FileNotFoundError):
                written_at_s = os.stat(self._root + path).st_mtime
                while path := os.path.dirname(path):
                    times[path] = max(times.get(path, 0.0), written_at_s)
        for folder, written_at_s in times.items():
            if not folder.startswith(_CODE):  # A bundle's time tells when a worker has last needed it.
                os.utime(self._root + folder, (written_at_s, written_at_s))

    async def _copy(self, after: int, until: int | None = None, only: set[str] | None = None) -> int:
        """Apply the chunks after the number `after`, and return the number that was reached.

        A file that is replaced meanwhile loses its earlier chunks. So only the last page leaves a state that the database had.
        """
        names = {"paths": [*only]} if only is not None and len(only) <= PATHS_MAX else {}
        while True:
            arguments = {"after": after, "until": until, **names}
            rows = await self._connection.execute(_PAGE_OF_PATHS if names else _PAGE, arguments)
            self.term, self.token, visible, horizon = rows[0][:4]
            if only is None and not horizon <= after <= visible:
                raise _Differs("the list of files")
            page = [chunks.Chunk(*row[4:]) for row in rows if row[4] is not None]
            end = visible if until is None else until
            after = page[-1].number if page else end
            self._list_own(chunk for chunk in page if chunk.path in self._own)
            page = [
                chunk
                for chunk in page
                if chunk.path not in self._own and (only is None or chunk.path in only)
            ]
            if len(page) > INLINE_CHUNKS_MAX:
                await asyncio.to_thread(self._apply, page, after >= end)
            else:
                self._apply(page, after >= end)
            if after >= end:
                return after

    def _list_own(self, stored: Iterable[chunks.Chunk]) -> None:
        """Note what the database has in place of the folder's own files. As the holder, this machine sends the difference."""
        for chunk in stored:
            if chunk.start == REMOVED:
                self.files.pop(chunk.path, None)
            else:
                self.files[chunk.path] = chunks.file_of(
                    self._connection.database.seal, chunk.path, chunk.blob, chunk.summary
                )

    def _apply(self, page: Sequence[chunks.Chunk], is_last: bool) -> None:
        newest = {chunk.path: chunk.blob for chunk in page}
        appends = []
        for chunk in page:
            path, known = chunk.path, self.files.get(chunk.path)
            if chunk.blob != newest[path]:
                continue
            self.changed.add(path)
            if chunk.start == REMOVED:
                self._removed.add(path)
            elif known is not None and known.blob == chunk.blob and path not in self._drafts:
                appends.append(chunk)
            else:
                if known is None or known.blob != chunk.blob:
                    self._begin(path, chunk.blob)
                self._append(chunk)
        if is_last:
            for path, draft in self._drafts.items():
                self._overwrite_key(path, draft)
                os.replace(draft, self._root + path)
                stamp = stamp_of(os.stat(self._root + path))
                self.files[path] = msgspec.structs.replace(self.files[path], stamp=stamp)
            self._drafts = {}
        for chunk in appends:
            self._append(chunk)
        while is_last and self._removed:
            self._remove(self._removed.pop())

    def _begin(self, path: str, blob: int) -> None:
        if {"", ".", ".."} & set(path.split("/")) or treatment_of(path, with_keys=True) is Treatment.LOCAL:
            raise Corrupt(f"the database has a file that does not belong in a data directory: {path[:200]!r}")
        folder, name = os.path.split(self._root + path)
        is_code = path.startswith(_CODE) and path.count("/") > 1  # An agent in an image runs as another user.
        _make_folders(folder, 0o755 if is_code else 0o700)
        draft = self._drafts.setdefault(path, f"{folder}/.{name[:40]}.{os.urandom(8).hex()}.part")
        os.close(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644 if is_code else 0o600))
        self.files[path] = File(blob)
        self._removed.discard(path)

    def _append(self, chunk: chunks.Chunk) -> None:
        seal, path = self._connection.database.seal, chunk.path
        known, wanted = self.files[path], chunks.file_of(seal, path, chunk.blob, chunk.summary)
        # A merged chunk may begin with bytes that the file has already.
        data = chunks.opened(seal, chunk)[max(0, known.size_bytes - chunk.start) :]
        if checksum_of(data, known.checksum) != wanted.checksum:
            raise _Differs(path)
        try:
            descriptor = os.open(self._drafts.get(path, self._root + path), os.O_WRONLY | os.O_APPEND)
        except FileNotFoundError:
            raise _Differs(path) from None
        with open(descriptor, "wb") as file:
            if path not in self._drafts and stamp_of(os.fstat(descriptor)) != known.stamp:
                raise _Differs(path)
            file.write(data)
            file.flush()
            os.utime(descriptor, (chunk.written_at_s, chunk.written_at_s))
            stamp = 0 if path in self._drafts else stamp_of(os.fstat(descriptor))
        self.files[path] = msgspec.structs.replace(wanted, stamp=stamp)

    def _overwrite_key(self, path: str, successor: str = "") -> None:
        """Shred a key file that is removed, or replaced by the zeros with which the holder has shredded its own."""
        if path.endswith((".key", ".pem")) and not (successor and any(Path(successor).read_bytes())):
            with suppress(FileNotFoundError), directly():
                # A link may lead to somebody's own key, outside the folder.
                if not (key := Path(self._root + path)).is_symlink() and key.stat().st_nlink == 1:
                    shred(key)

    def _remove(self, path: str) -> None:
        self.files.pop(path, None)
        if path.startswith(_CODE):
            return  # A worker on this machine may be about to deploy this code. The follower removes it later.
        self.changed.add(path)
        self._overwrite_key(path)
        Path(self._root + path).unlink(missing_ok=True)
        with suppress(OSError):  # The folder has further files.
            while "/" in (path := os.path.dirname(path)):
                if os.listdir(self._root + path) == ["lock"]:  # An earlier holder has had a journal here.
                    os.unlink(f"{self._root}{path}/lock")
                os.rmdir(self._root + path)


def stored_paths(root: str, folder: str = "") -> Iterator[str]:
    """Yield the paths of the files in a data directory that belong in the database. `root` ends with a slash."""
    with suppress(FileNotFoundError), os.scandir(root + folder) as listing:
        for entry in [*listing]:
            is_folder = entry.is_dir(follow_symlinks=not folder)
            path = folder + entry.name + "/" * is_folder
            if treatment_of(path, with_keys=True) is not Treatment.LOCAL:
                yield from stored_paths(root, path) if is_folder else [path]


def _make_folders(folder: str, mode: int) -> None:
    if not os.path.isdir(folder):
        _make_folders(os.path.dirname(folder), mode)
        with suppress(FileExistsError):
            os.mkdir(folder, mode)
