"""Stores a finished file of the audit log (a sealed segment) as a seekable gzip file (RFC 1952).

`zcat` restores the segment byte for byte. The segment is cut into blocks, and the gzip file is a series of members:

    gzip member     content
    first member    empty; extra field `AI`: version u8 | size of the segment u64 | size of a block u32 | u32 for each member
    other members   one for each block; the first member's last u32 values are their compressed sizes

Offsets always refer to the uncompressed data, so readers and the index treat compressed and plain segments alike. The first
member must account for every byte of the file, or the reader refuses the file. So `zcat` shows exactly the entries that AIP
verified.

Source: BGZF, in section 4.1 of the SAM format specification.
"""

from __future__ import annotations

import io
import os
import zlib
from itertools import accumulate
from pathlib import Path
from struct import Struct
from typing import Any, BinaryIO

from ...base.system.private_file import private_file
from ...errors import Corrupt, FromLater

SUFFIX = ".gz"
VERSION = 1
# Reading an entry decompresses one or two blocks. Larger blocks compress hardly better.
BLOCK_BYTES = 64 * 2**10
BLOCK_BYTES_MAX = 64 * 2**20  # A reader refuses larger blocks. Only a segment of a terabyte would need them.
BLOCKS_MAX = 16_000  # The table of blocks is a gzip extra field, which holds at most 64 KiB.

_GZIP = 31  # The zlib `wbits` value that selects the gzip header and checksum.
# A gzip header: deflate, an extra field, no timestamp.
_BEGINNING = b"\x1f\x8b\x08\x04\x00\x00\x00\x00\x00\xff"
_FIELD = Struct("<H2sHBQI")
_EMPTY = b"\x03\x00" + bytes(8)  # An empty deflate stream, with its checksum and size.


def _first_member(size_bytes: int, block_bytes: int, sizes: list[int]) -> bytes:
    field_bytes = _FIELD.size - 6 + 4 * len(sizes)
    field = _FIELD.pack(field_bytes + 4, b"AI", field_bytes, VERSION, size_bytes, block_bytes)
    return _BEGINNING + field + Struct(f"<{len(sizes)}I").pack(*sizes) + _EMPTY


def compress(plain: Path) -> None:
    """Replace a sealed segment with its compressed form, which is synced before the original is deleted. Raises `OSError`."""
    with plain.open("rb") as source, private_file(plain.with_name(plain.name + SUFFIX), replace=True) as file:
        size_bytes = os.fstat(source.fileno()).st_size
        block_bytes = max(BLOCK_BYTES, -(-size_bytes // BLOCKS_MAX))
        sizes = [0] * -(-size_bytes // block_bytes)
        file.write(_first_member(size_bytes, block_bytes, sizes))
        for number in range(len(sizes)):
            # The log is full of hex hashes, in which short repeats are not worth encoding. `Z_FILTERED` ignores them.
            deflater = zlib.compressobj(wbits=_GZIP, strategy=zlib.Z_FILTERED)
            sizes[number] = file.write(deflater.compress(source.read(block_bytes)) + deflater.flush())
        file.seek(0)
        file.write(_first_member(size_bytes, block_bytes, sizes))
    plain.unlink()


class _BlockReader(io.RawIOBase):
    """A seekable reader of a compressed segment. It uses `pread`, so a forked process has its own file position."""

    def __init__(self, path: Path) -> None:
        self.name = str(path)
        self._file = -1
        self._file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self._position = 0
        self._last = -1, b""
        try:
            self._read_first_member()
        except BaseException:
            self.close()
            raise

    def _read_first_member(self) -> None:
        fixed_bytes = len(_BEGINNING) + _FIELD.size
        data = os.pread(self._file, fixed_bytes + 4 * BLOCKS_MAX + len(_EMPTY), 0)
        if len(data) < fixed_bytes or not data.startswith(_BEGINNING):
            raise self._damaged("the header is invalid, so this is not a segment that AIP has compressed")
        *_, version, self._size_bytes, self._block_bytes = _FIELD.unpack_from(data, len(_BEGINNING))
        if version > VERSION:
            raise FromLater(f"{self.name} has version {version} of its format, which this AIP does not know")
        count = -(-self._size_bytes // max(self._block_bytes, 1))
        if self._block_bytes > BLOCK_BYTES_MAX or count > BLOCKS_MAX or fixed_bytes + 4 * count > len(data):
            raise self._damaged("its table of blocks is damaged")
        sizes = list(Struct(f"<{count}I").unpack_from(data, fixed_bytes))
        first = _first_member(self._size_bytes, self._block_bytes, sizes)
        self._offsets = list(accumulate(sizes, initial=len(first)))
        if not data.startswith(first) or self._offsets[-1] != os.fstat(self._file).st_size:
            raise self._damaged("the file is damaged: its blocks do not match its table of blocks")

    def _block(self, number: int) -> bytes:
        if self._last[0] != number:
            begins, ends = self._offsets[number : number + 2]
            size_bytes = min(self._block_bytes, self._size_bytes - number * self._block_bytes)
            inflater = zlib.decompressobj(_GZIP)
            try:
                block = inflater.decompress(os.pread(self._file, ends - begins, begins), size_bytes + 1)
            except zlib.error as error:
                raise self._damaged(f"the block at byte {begins} is damaged ({error})") from None
            if len(block) != size_bytes or not inflater.eof or inflater.unused_data:
                raise self._damaged(f"the block at byte {begins} has the wrong size")
            self._last = number, block
        return self._last[1]

    def _damaged(self, why: str) -> Corrupt:
        return Corrupt(f"{self.name}: {why}", hint="restore the file from a backup; see `aip audit verify`")

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._size_bytes:
            return 0
        number, at = divmod(self._position, self._block_bytes)
        part = memoryview(self._block(number))[at : at + len(buffer)]
        buffer[: len(part)] = part
        self._position += len(part)
        return len(part)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size_bytes)[whence]
        return self._position

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1
        super().close()


def open_file(path: Path) -> BinaryIO:
    """Open a plain or compressed segment for reading. Reading a damaged compressed segment raises `Corrupt`."""
    return io.BufferedReader(_BlockReader(path), BLOCK_BYTES) if is_compressed(path) else path.open("rb")


def is_compressed(path: Path | str) -> bool:
    return str(path).endswith(SUFFIX)


def read_at(file: BinaryIO, size_bytes: int, offset: int) -> bytes:
    """Read bytes at `offset` from a segment opened by `open_file`. This is safe in a forked process."""
    if not is_compressed(file.name):
        return os.pread(file.fileno(), size_bytes, offset)
    file.seek(offset)
    return file.read(size_bytes)
