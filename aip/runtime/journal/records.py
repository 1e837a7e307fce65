"""The byte format of a journal's records, segments and snapshots. `log.py` documents the guarantees.

Files of a journal's folder (numbers are little-endian; CRC is zlib's CRC-32)
    segment-<first index>.log
        head       magic 8s | first index u64 | term u64 | CRC of the record before u32 | CRC of this head u32
        records    mark 2s | CRC u32 | length u32 | term u64 | index u64 | kind u8 | payload
    snapshot-<index>.snap
        magic 8s | index u64 | term u64 | length u64 | CRC u32 | state
    page-<number>.page
        a part of the state that a snapshot names (`pages.py`)

A record's CRC covers everything after it and is seeded with the CRC of its segment's head, so a record is valid only in its own
segment. Each head contains the CRC of the preceding record, so a segment is valid only in its own journal. `mark` is two fixed
bytes, so that the search for valid records after a bad one runs at the speed of `bytes.find`.

A magic ends with the version of the file's contents, which the journal's owner defines (`Form`): `AIPjrnl9`, `AIPjrn10`. Files
of a later version are refused with `FromLater`, and never treated as damage. A flipped bit in a version digit is recognised as
damage, because the rest of the file verifies under a known version.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from struct import Struct
from zlib import crc32

import msgspec

from ...errors import Corrupt, FromLater

INDEX_MAX = 2**63 - 1
# The maximum number of bytes to checksum when searching for a valid record after a corrupt one. Only data crafted to look like
# records needs more, and such a file is refused.
SEARCH_BYTES_MAX = 2**30

# The version's digits overwrite the end of the magic string, of which five letters must remain to identify the file type.
VERSION_MAX = 999

_MAGIC_BYTES = 8
_SEGMENT_MAGIC = b"AIPjrnl"
_SNAPSHOT_MAGIC = b"AIPsnap"
_MARK = b"\xa1\x9e"
_SEGMENT_HEAD = Struct("<8sQQI")
_SNAPSHOT_HEAD = Struct("<8sQQQ")
_PREFIX = Struct("<2sI")  # The start of each record: two fixed marker bytes, and the CRC.
_BODY = Struct("<IQQB")  # length, term, index, kind
_CRC = Struct("<I")

SEGMENT_HEAD_BYTES = _SEGMENT_HEAD.size + _CRC.size
RECORD_HEAD_BYTES = _PREFIX.size + _BODY.size


class Record(msgspec.Struct, frozen=True, gc=False):
    """One event in a journal. Its `kind` (0 to 255) and payload are defined by the journal's owner."""

    term: int
    index: int
    kind: int
    payload: bytes


class Snapshot(msgspec.Struct, frozen=True, gc=False):
    """The state after applying all records up to `index`. The last of them was written in `term`."""

    term: int
    index: int
    state: bytes
    version: int = 1


class Found(msgspec.Struct, frozen=True, gc=False):
    """A valid record read from a segment, with its CRC and the offset at which it ends."""

    record: Record
    crc: int
    end: int


def corrupt(name: str, offset: int, why: str) -> Corrupt:
    return Corrupt(
        f"{name} at byte {offset}: {why}",
        hint="restore the folder from a replica or a backup; AIP does not guess at state",
        file=name,
        offset=offset,
    )


def _magic(family: bytes, version: int) -> bytes:
    digits = b"%d" % version
    return family[: _MAGIC_BYTES - len(digits)] + digits


def _version(data: bytes, family: bytes) -> int:
    """Return the version in a file's magic; 0 if the magic is not of this family."""
    magic = data[:_MAGIC_BYTES]
    version = int(magic[len(magic.rstrip(b"0123456789")) :] or 0)
    return version if version <= VERSION_MAX and magic == _magic(family, version) else 0


def segment_version(head: bytes) -> int:
    return _version(head, _SEGMENT_MAGIC)


def _from_later(name: str, version: int) -> FromLater:
    return FromLater(f"{name} has version {version} of its format, which this AIP does not know", file=name)


# Names


def segment_name(first_index: int) -> str:
    return f"segment-{first_index:020d}.log"


def snapshot_name(index: int) -> str:
    return f"snapshot-{index:020d}.snap"


def page_name(number: int) -> str:
    return f"page-{number:020d}.page"


def pages(names: Iterable[str]) -> dict[int, str]:
    """Return the page files among these names, keyed by number in ascending order."""
    return _numbered(names, "page-", ".page")


def segments(names: Iterable[str]) -> dict[int, str]:
    """Return the segment files among these names, keyed by first index in ascending order."""
    return _numbered(names, "segment-", ".log")


def snapshots(names: Iterable[str]) -> dict[int, str]:
    """Return the snapshot files among these names, keyed by index in ascending order."""
    return _numbered(names, "snapshot-", ".snap")


def needed(by_first_index: dict[int, str], base: int) -> dict[int, str]:
    """Return the segments that may hold records after index `base`. A segment ends where the next begins."""
    firsts = list(by_first_index)
    return {
        first: by_first_index[first]
        for first, next_first in zip(firsts, [*firsts[1:], INDEX_MAX + 1], strict=False)
        if next_first > base + 1
    }


def _numbered(names: Iterable[str], prefix: str, suffix: str) -> dict[int, str]:
    by_number = {}
    for name in names:
        if not name.startswith(prefix):
            continue
        digits = name[len(prefix) : -len(suffix)]
        if name == f"{prefix}{digits}{suffix}" and digits.isascii() and digits.isdigit():
            by_number[int(digits)] = name
    return dict(sorted(by_number.items()))


# Records


def encode_record(parts: list[bytes], seed: int, record: tuple[int, int, int, bytes]) -> int:
    """Append the encoded (term, index, kind, payload) record to `parts`, and return its CRC."""
    term, index, kind, payload = record
    body = _BODY.pack(len(payload), term, index, kind)
    crc = crc32(payload, crc32(body, seed))
    parts += (_PREFIX.pack(_MARK, crc), body, payload)
    return crc


def record_at(data: bytes, offset: int, seed: int) -> Found | None:
    """Return the record at this offset; None if it is incomplete or its CRC is wrong."""
    payload_at = offset + RECORD_HEAD_BYTES
    if payload_at > len(data):
        return None
    mark, crc = _PREFIX.unpack_from(data, offset)
    body_at = offset + _PREFIX.size
    length, term, index, kind = _BODY.unpack_from(data, body_at)
    end = payload_at + length
    if mark != _MARK or end > len(data):
        return None
    payload = data[payload_at:end]
    if crc32(payload, crc32(data[body_at:payload_at], seed)) != crc:
        return None
    return Found(Record(term, index, kind, payload), crc, end)


def valid_behind(data: bytes, offset: int, seed: int) -> int | None:
    """Return the offset of the first valid record after the bad record at `offset`, or None."""
    budget_bytes = SEARCH_BYTES_MAX
    at = data.find(_MARK, offset + 1)
    while at >= 0:
        if at + RECORD_HEAD_BYTES <= len(data):
            (length,) = _CRC.unpack_from(data, at + _PREFIX.size)
            budget_bytes -= length if at + length <= len(data) else 0
        if budget_bytes < 0 or record_at(data, at, seed) is not None:
            return at
        at = data.find(_MARK, at + 1)
    return None


# Segments


@dataclass(frozen=True, slots=True)
class SegmentHead:
    first_index: int
    term: int  # The Raft term (leader epoch) of the record that precedes this segment.
    previous_crc: int  # The CRC of the record that precedes this segment.
    version: int = 1  # The format version of the segment's contents.

    def encode(self) -> bytes:
        magic = _magic(_SEGMENT_MAGIC, self.version)
        head = _SEGMENT_HEAD.pack(magic, self.first_index, self.term, self.previous_crc)
        return head + _CRC.pack(crc32(head))

    @property
    def seed(self) -> int:
        """The initial value for the CRCs of the segment's records."""
        return _CRC.unpack_from(self.encode(), _SEGMENT_HEAD.size)[0]  # type: ignore[no-any-return]


def decode_head(name: str, first_index: int, data: bytes, newest: int = 1) -> SegmentHead:
    """Decode a segment's head, of version `newest` at most. Heads are written atomically, so a bad head means damage."""
    if len(data) < SEGMENT_HEAD_BYTES:
        raise corrupt(name, 0, "the head of the segment is cut off")
    magic, first, term, previous_crc = _SEGMENT_HEAD.unpack_from(data)
    version = _version(data, _SEGMENT_MAGIC)
    head = SegmentHead(first, term, previous_crc, version)
    if version > newest:
        rest = data[len(magic) : SEGMENT_HEAD_BYTES]
        ours = (SegmentHead(first, term, previous_crc, number) for number in range(1, newest + 1))
        if all(candidate.encode()[len(magic) :] != rest for candidate in ours):
            raise _from_later(name, version)
    if not version or head.encode() != data[:SEGMENT_HEAD_BYTES]:
        raise corrupt(name, 0, "the head of the segment does not verify")
    if first != first_index:
        raise corrupt(name, 0, f"the head says first index {first}, the name says {first_index}")
    return head


@dataclass(slots=True)
class Chain:
    """Tracks the end of the log while its segments are read in order, to check that each record continues it."""

    term: int
    index: int
    crc: int

    def enter(self, name: str, head: SegmentHead) -> None:
        if head.first_index != self.index + 1:
            raise corrupt(
                name, 0, f"the segment begins at record {head.first_index}, the log ends at {self.index}"
            )
        if head.previous_crc != self.crc or head.term != self.term:
            raise corrupt(name, 0, "the segment does not continue the one before it")

    def walk(self, name: str, data: bytes, seed: int) -> Iterator[Found]:
        """Yield the valid records of a segment, up to its first bad byte or its end."""
        offset = SEGMENT_HEAD_BYTES
        while (entry := record_at(data, offset, seed)) is not None:
            record = entry.record
            if record.index != self.index + 1 or record.term < self.term:
                raise corrupt(
                    name,
                    offset,
                    f"record {record.index} of term {record.term} follows {self.index} of {self.term}",
                )
            self.term, self.index, self.crc, offset = record.term, record.index, entry.crc, entry.end
            yield entry


# Snapshots


def encode_snapshot(snapshot: Snapshot) -> tuple[bytes, bytes]:
    """Return a snapshot's head and state separately, so that a large state is not copied."""
    magic = _magic(_SNAPSHOT_MAGIC, snapshot.version)
    head = _SNAPSHOT_HEAD.pack(magic, snapshot.index, snapshot.term, len(snapshot.state))
    return head + _CRC.pack(crc32(snapshot.state, crc32(head))), snapshot.state


def decode_snapshot(data: bytes, index: int, newest: int = 1) -> Snapshot | None:
    """Decode a snapshot; return None if it does not verify. Raise `FromLater` if its version is above `newest`."""
    version = _version(data, _SNAPSHOT_MAGIC)
    if version > newest:
        rest = data[_MAGIC_BYTES:]
        ours = (_magic(_SNAPSHOT_MAGIC, number) + rest for number in range(1, newest + 1))
        if all(decode_snapshot(candidate, index, newest) is None for candidate in ours):
            raise _from_later(snapshot_name(index), version)
        return None
    if not version or len(data) < _SNAPSHOT_HEAD.size + _CRC.size:
        return None
    _, own_index, term, length = _SNAPSHOT_HEAD.unpack_from(data)
    snapshot = Snapshot(term, own_index, data[_SNAPSHOT_HEAD.size + _CRC.size :], version)
    if own_index != index or length != len(snapshot.state):
        return None
    return snapshot if encode_snapshot(snapshot)[0] == data[: _SNAPSHOT_HEAD.size + _CRC.size] else None


# Versions of the contents


def _same(data: bytes) -> bytes:
    return data


def _same_record(kind: int, payload: bytes) -> tuple[int, bytes]:
    return kind, payload


@dataclass(frozen=True, slots=True)
class Lift:
    """Migrates records and snapshots from one format version to the next. Its functions are pure, and map records one to one."""

    record: Callable[[int, bytes], tuple[int, bytes]] = _same_record  # Converts a record's kind and payload.
    state: Callable[[bytes], bytes] = _same  # Converts a snapshot's state.


@dataclass(frozen=True, slots=True)
class Form:
    """The version history of one kind of journal's contents.

        RUN = Form()                                     version 1, as it was first written
        RUN = Form((Lift(record=with_reason),))          version 2; `with_reason` makes a record of version 1 one of version 2

    When the meaning of a record or a state changes, append a `Lift`. Earlier lifts never change, since a journal of version 1
    passes through all of them. Adding a field with a default at the end of a record needs no lift. Existing files are not
    rewritten: a journal uses the new version from its next segment on. `tests/storage/journals` holds a journal of each kind
    and version, as that version wrote it.
    """

    lifts: tuple[Lift, ...] = ()

    def __post_init__(self) -> None:
        assert self.version <= VERSION_MAX

    @property
    def version(self) -> int:
        return 1 + len(self.lifts)

    def record(self, record: Record, version: int) -> Record:
        if version == self.version:
            return record
        kind, payload = record.kind, record.payload
        for lift in self.lifts[version - 1 :]:
            kind, payload = lift.record(kind, payload)
        return Record(record.term, record.index, kind, payload)

    def snapshot(self, snapshot: Snapshot) -> Snapshot:
        state = snapshot.state
        for lift in self.lifts[snapshot.version - 1 :]:
            state = lift.state(state)
        return Snapshot(snapshot.term, snapshot.index, state, self.version)


FIRST = Form()
