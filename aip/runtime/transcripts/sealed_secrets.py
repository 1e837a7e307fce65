"""Keeps resolved secrets out of stored transcripts, and gives them back to a replay (semantics U4).

An entry that has a secret is stored with `[secret]***` in the secret's place, which is what every reader sees. The mask has the
length of the text that it covers, so the entry and the payloads in it stay valid MessagePack. The covered texts lie beside it,
encrypted with a key that only the platform's processes have.

A secret's name would not do as a reference. After a rotation the replay would get another value than the first attempt, and its
later steps would no longer match their records.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from ...errors import AIPError, Corrupt
from ...redaction import REDACTED, RESOLVED

if TYPE_CHECKING:
    from ...storage.at_rest.sealing import Cipher


class _Sealed(msgspec.Struct, array_like=True, tag="x"):
    masked: bytes
    covered: bytes  # The encrypted offsets and texts.


_HEAD = b"\x93\xa1x"  # Each encoded `_Sealed` begins with its length and its tag.
_decode = msgspec.msgpack.Decoder(_Sealed).decode


def sealed(entry: bytes, key: bytes) -> bytes:
    """Return the stored form of an encoded entry, which is the entry itself if it has no secret."""
    if not (covered := [(start, entry[start:end]) for start, end in RESOLVED.spans_in(entry)]):
        return entry
    masks = [(start, REDACTED.encode().ljust(len(text), b"*")[: len(text)]) for start, text in covered]
    encrypted = _cipher(key).seal(msgspec.msgpack.encode(covered))
    return msgspec.msgpack.encode(_Sealed(_overwritten(entry, masks), encrypted))


def masked(stored: bytes) -> bytes:
    """Return the encoded entry that a reader sees."""
    return _decode(stored).masked if stored.startswith(_HEAD) else stored


def unsealed(stored: bytes, key: bytes) -> bytes:
    """Return the encoded entry as it was given to `sealed`. Raises `Corrupt` if that had another key."""
    if not stored.startswith(_HEAD):
        return stored
    entry = _decode(stored)
    try:
        covered = msgspec.msgpack.decode(_cipher(key).open(entry.covered), type=list[tuple[int, bytes]])
    except AIPError:
        raise Corrupt(
            "a recorded step has a secret that this platform's key cannot decrypt, so its work cannot be replayed",
            hint="restore platform/effects.key from a backup of this data directory",
        ) from None
    for (
        _,
        text,
    ) in covered:  # The secret may have been rotated, and its old value must stay out of reports too.
        RESOLVED.add(text.decode(errors="replace"), "from a transcript")
    return _overwritten(entry.masked, covered)


def _overwritten(data: bytes, texts: list[tuple[int, bytes]]) -> bytes:
    changed = bytearray(data)
    for start, text in texts:
        changed[start : start + len(text)] = text
    return bytes(changed)


def _cipher(key: bytes) -> Cipher:
    from ...storage.at_rest.sealing import Seal  # Imported late, since few entries have a secret.

    return Seal(key.hex()).cipher("transcripts", "secrets")
