"""The table `chunks`, which has a row for each write to a file, numbered in the order of the writes.

`data` is a sequence of *pieces*, each encrypted by itself and led by its length. So the server can merge small appends by
joining their rows, without the key. `summary` is the size and checksum of the whole file after the chunk. It is encrypted too,
since a checksum would help to guess a short secret. Each path has its own derived key. Paths, sizes and times stay readable.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import NamedTuple

from ...storage.at_rest.sealing import Cipher, Seal
from ..file_table import REMOVED, File
from .database import Connection
from .lease import THE_ROW

CIPHERS_MAX = 4_096  # The number of paths whose derived keys are kept.
LISTED_WITHIN_S = 300.0
_LENGTH, _SUMMARY = struct.Struct("<I"), struct.Struct("<QQ")


class Chunk(NamedTuple):
    number: int
    path: str
    blob: int
    start: int
    written_at_s: float
    summary: bytes
    data: bytes


@lru_cache(CIPHERS_MAX)
def _cipher(seal: Seal, path: str) -> Cipher:
    return seal.cipher(f"chunks/{path}", "")


def sealed(seal: Seal, path: str, data: bytes, size_bytes: int, checksum: int) -> tuple[bytes, bytes]:
    """Return the columns `summary` and `data` for a write."""
    cipher = _cipher(seal, path)
    piece = cipher.seal(data)
    return cipher.seal(_SUMMARY.pack(size_bytes, checksum)), _LENGTH.pack(len(piece)) + piece


def file_of(seal: Seal, path: str, blob: int, summary: bytes) -> File:
    """Return the file as it is after the chunk with this summary. Raises `Corrupt`."""
    return File(blob, *_SUMMARY.unpack(_cipher(seal, path).open(summary)))


def opened(seal: Seal, chunk: Chunk) -> bytes:
    """Return the bytes that a chunk adds to its file. Raises `Corrupt`."""
    cipher, pieces, at = _cipher(seal, chunk.path), [], 0
    while at < len(chunk.data):
        start = at + _LENGTH.size
        at = start + int.from_bytes(chunk.data[at:start], "little")
        pieces.append(cipher.open(chunk.data[start:at]))
    return b"".join(pieces)


async def read_files(connection: Connection) -> tuple[int, dict[str, File]]:
    """Return the number of the last visible chunk, and all files as they are after it."""
    rows = await connection.execute(
        f"""SELECT visible, path, blob, start, summary FROM {{schema}}.lease LEFT JOIN LATERAL (
              SELECT DISTINCT ON (path) path, blob, start, summary FROM {{schema}}.chunks
              WHERE number <= visible ORDER BY path DESC, number DESC
            ) AS last ON true WHERE {THE_ROW}""",  # noqa: S608 - only constants
        {},
        LISTED_WITHIN_S,
    )
    seal = connection.database.seal
    return rows[0][0], {
        path: file_of(seal, path, blob, summary)
        for _, path, blob, start, summary in rows
        if path is not None and start != REMOVED
    }
