"""The backup file format: a gzip-compressed GNU tar archive, which is written and read in one pass.

    backup.json      `Head`: the versions of the format and of AIP, and the path of the data directory
    home/PATH        the data directory's files. A later member replaces an earlier one with the same name
    home/PATH/       the data directory's folders
    contents.json    `Contents`: the snapshot's time, the included and omitted key files, and the members to ignore
    sha256           the SHA-256 of all bytes of the archive before this member, in hex

Unless it was asked for as plain, the compressed archive is encrypted (`encryption.py`).

The checksum detects damage but not forgery, as it is not a signature. The reader accepts only files and folders with plain
relative names, and ignores owners and permissions. It parses the tar headers itself, one by one. `tarfile.open` would keep all
headers in memory, and would read extended headers of any size.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import tarfile
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import BinaryIO, TypeVar

import msgspec

from ...errors import Corrupt, FromLater
from .encryption import MAGIC, Decryptor, Encryptor

FORMAT = 3  # Format 1 did not include agents' files, and format 2 had no `Contents.links`.
HEAD, HOME, CONTENTS, CHECKSUM = "backup.json", "home/", "contents.json", "sha256"
COMPRESSION_LEVEL = 1  # The fastest level, since a backup shares the processors with a running platform.
CHUNK_BYTES = 2**20
PATH_BYTES_MAX = 4_096  # Linux's limit on the length of a path.
NAME_BYTES_MAX = 255
DEPTH_MAX = 200  # Limits the depth, because folders are moved and removed recursively.
HEAD_BYTES_MAX = 64 * 2**10
CONTENTS_BYTES_MAX = 256 * 2**20  # Enough for the names of two million keys and removed files.
TIME_MAX_S = 2**33
_BLOCK = tarfile.BLOCKSIZE
_TEXT = ("utf-8", "surrogateescape")
_GZIP_MAGIC = b"\x1f\x8b"

T = TypeVar("T")


class _Version(msgspec.Struct, frozen=True):
    format: int


class Head(_Version, frozen=True):
    aip: str
    home: str


class Contents(msgspec.Struct, frozen=True):
    """The summary at the end of an archive. Paths are relative to the data directory."""

    taken_at_s: float
    keys_included: tuple[str, ...]
    keys_left_out: tuple[str, ...]
    removed: tuple[str, ...]
    was_running: bool | None = None  # None in backups of earlier versions, which did not record this.
    # The large files of code that are no members, each with the member that has its content (`compute/large_files.py`).
    links: dict[str, str] = {}


@dataclass(frozen=True, slots=True)
class Member:
    """A file or folder of the data directory. The path of a folder ends with a slash."""

    path: str
    size_bytes: int
    changed_s: int


class ArchiveWriter:
    def __init__(self, file: BinaryIO | Encryptor, head: Head) -> None:
        self._file = file
        self._gzip = zlib.compressobj(COMPRESSION_LEVEL, wbits=16 + zlib.MAX_WBITS)
        self._digest = hashlib.sha256()
        self.sizes: dict[str, int] = {}  # File sizes, by path.
        self._add_own(HEAD, _json(head))

    def add_file(self, path: str, size_bytes: int, changed_s: float, chunks: Iterable[bytes]) -> None:
        self._add(HOME + path, size_bytes, changed_s, chunks)
        self.sizes[path] = size_bytes

    def add_folder(self, path: str, changed_s: float) -> None:
        self._add(HOME + path, 0, changed_s, ())

    def finish(self, contents: Contents) -> None:
        self._add_own(CONTENTS, _json(contents))
        self._add_own(CHECKSUM, self._digest.hexdigest().encode())
        self._write(bytes(2 * _BLOCK))
        self._file.write(self._gzip.flush())

    def _add_own(self, name: str, data: bytes) -> None:
        self._add(name, len(data), 0, [data])

    def _add(self, name: str, size_bytes: int, changed_s: float, chunks: Iterable[bytes]) -> None:
        header = tarfile.TarInfo(name)
        header.size, header.mtime = size_bytes, int(changed_s)
        header.type, header.mode = (
            (tarfile.DIRTYPE, 0o700) if name.endswith("/") else (tarfile.REGTYPE, 0o600)
        )
        self._write(header.tobuf(tarfile.GNU_FORMAT, *_TEXT))
        for chunk in chunks:
            self._write(chunk)
        self._write(bytes(-size_bytes % _BLOCK))

    def _write(self, data: bytes) -> None:
        self._digest.update(data)
        self._file.write(self._gzip.compress(data))


class ArchiveReader:
    """Reads a backup, raising `Corrupt`, `FromLater` or `UsageError`. The checksum is verified at the end of `members`."""

    contents: Contents
    checksum: str

    def __init__(self, file: BinaryIO, name: str) -> None:
        self._name = name
        start = file.read(len(MAGIC))
        file.seek(0)
        self.is_encrypted = start == MAGIC
        if self.is_encrypted:
            file = io.BufferedReader(Decryptor(file, name, self.damaged))
        is_packed = self.is_encrypted or start.startswith(
            _GZIP_MAGIC
        )  # A browser may have unzipped a plain backup.
        self._file = gzip.GzipFile(fileobj=file) if is_packed else file
        self._digest = hashlib.sha256()
        self._unread_bytes = self._padding_bytes = 0
        self.head = self._read_head()

    def members(self) -> Iterator[Member]:
        """Yield the files and folders of the archive. `chunks` reads the content of the member that was yielded last."""
        while (header := self._header()).name != CONTENTS:
            yield self._member(header)
        self.contents = self._parsed(self._own(header, CONTENTS, CONTENTS_BYTES_MAX), Contents, CONTENTS)
        self.checksum = self._digest.hexdigest()
        if self._own(self._header(), CHECKSUM, _BLOCK) != self.checksum.encode():
            raise self.damaged("its checksum does not match")
        if not 0 <= self.contents.taken_at_s <= TIME_MAX_S:
            raise self.damaged(f"{CONTENTS} has an invalid time")
        self._read_end()

    def chunks(self) -> Iterator[bytes]:
        while self._unread_bytes:
            data = self._read(min(CHUNK_BYTES, self._unread_bytes))
            self._unread_bytes -= len(data)
            yield data
        if any(self._read(self._padding_bytes)):
            raise self.damaged("it has unexpected bytes after a member")
        self._padding_bytes = 0

    def damaged(self, why: str) -> Corrupt:
        return Corrupt(
            f"the backup {self._name} is damaged: {why}",
            hint="use another copy of it, or an earlier backup; the data directory is unchanged",
        )

    def _read_head(self) -> Head:
        header = None
        with suppress(Corrupt):
            header = self._header()
        if header is None or header.name != HEAD:
            raise Corrupt(
                f"{self._name} is not an AIP backup, or its beginning is damaged",
                hint="use a file as `aip backup` wrote it; decrypt it first if you encrypted it",
            )
        data = self._own(header, HEAD, HEAD_BYTES_MAX)
        version = self._parsed(data, _Version, HEAD).format
        if version > FORMAT:
            raise FromLater(
                f"the backup {self._name} has format version {version}, but this AIP supports only up to {FORMAT}"
            )
        if version < 1:
            raise self.damaged(f"its format version {version} does not exist")
        return self._parsed(data, Head, HEAD)

    def _read_end(self) -> None:
        """Read to the end of the file, so that gzip verifies its own checksum. Zero padding, as from a tape, is allowed."""
        rest = self._read(2 * _BLOCK) + self._read_some(CHUNK_BYTES)
        if any(rest) or self._read_some(1):
            raise self.damaged("it has unexpected bytes after its end")

    def _member(self, header: tarfile.TarInfo) -> Member:
        shown = ascii(header.name[:200])
        path = header.name.removeprefix(HOME)
        names = path.encode(*_TEXT).split(b"/")
        is_plain = all(name not in (b"", b".", b"..") and len(name) <= NAME_BYTES_MAX for name in names)
        if path == header.name or not is_plain or "\0" in path or len(names) > DEPTH_MAX:
            raise self.damaged(f"the member {shown} does not have a plain relative path within {HOME}")
        is_folder = header.type == tarfile.DIRTYPE and not header.size
        if not is_folder and header.type != tarfile.REGTYPE:
            raise self.damaged(f"the member {shown} is neither a file nor a folder")
        return Member(path + "/" * is_folder, header.size, min(max(int(header.mtime), 0), TIME_MAX_S))

    def _header(self) -> tarfile.TarInfo:
        header = self._block()
        if header.type == tarfile.GNUTYPE_LONGNAME:
            if header.size > PATH_BYTES_MAX:
                raise self.damaged(
                    f"a member's name is too long: {header.size} bytes, limit {PATH_BYTES_MAX}"
                )
            name = b"".join(self.chunks()).removesuffix(b"\0").decode(*_TEXT)
            header = self._block()
            header.name = name.removesuffix("/") if header.isdir() else name
        return header

    def _block(self) -> tarfile.TarInfo:
        for _ in self.chunks():  # Discard the content of a member that the caller skipped.
            pass
        try:
            header = tarfile.TarInfo.frombuf(self._read(_BLOCK), *_TEXT)
        except tarfile.HeaderError as error:
            raise self.damaged(f"a member is missing, or its header is invalid ({error})") from None
        if header.size < 0:
            raise self.damaged("a member has a negative size")
        self._unread_bytes, self._padding_bytes = header.size, -header.size % _BLOCK
        return header

    def _own(self, header: tarfile.TarInfo, name: str, size_bytes_max: int) -> bytes:
        if header.name != name or header.type != tarfile.REGTYPE or header.size > size_bytes_max:
            raise self.damaged(f"{name} is missing, or has more than {size_bytes_max} bytes")
        return b"".join(self.chunks())

    def _parsed(self, data: bytes, kind: type[T], name: str) -> T:
        try:
            return msgspec.convert(json.loads(data), kind)
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            raise self.damaged(f"{name} is invalid: {error}") from None

    def _read(self, size_bytes: int) -> bytes:
        data = self._read_some(size_bytes)
        if len(data) < size_bytes:
            raise self.damaged("its end is cut off")
        self._digest.update(data)
        return data

    def _read_some(self, size_bytes: int) -> bytes:
        try:
            return self._file.read(size_bytes)
        except EOFError:
            raise self.damaged("its end is cut off") from None
        except (gzip.BadGzipFile, zlib.error) as error:
            raise self.damaged(f"it cannot be decompressed ({error})") from None


def _json(value: msgspec.Struct) -> bytes:
    """Encode a struct with `json`, which unlike msgspec accepts file names that are not valid UTF-8."""
    return json.dumps(msgspec.structs.asdict(value), indent=1).encode()
