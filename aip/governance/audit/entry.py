"""The format of an audit log entry: a line of canonical JSON that contains the hash of the previous entry.

    {"at":1.5,"detail":{},"hash":"…","index":7,"kind":"effect.begun","number":3,"previous":"…","producer":"cell-1#2","subject":"…"}

`hash` is the SHA-256 of the line, without the newline and without the `hash` member. `previous` is the hash of the entry
before. The entry's leaf in the Merkle tree is the RFC 6962 leaf hash of the whole line, without the newline. Older AIP versions
did not follow RFC 8785, and spelled numbers differently. Their lines still verify, since both hashes cover the stored bytes.

`producer` is the process that reported the event, and `number` counts that producer's events. The log's own entries (`audit.…`)
have the number -1. A missing number becomes an `audit.gap` entry, and an event with a repeated number is skipped.

An event may be too long for a line, or have no canonical JSON form. It is then written in a shorter or plainer form. Refusing
it would block every later event of its producer.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Mapping
from json.encoder import encode_basestring
from typing import Any

import msgspec

from ...base.formats.canonical_json import NotCanonical, canonical, make_canonical, number
from ...errors import InvalidPayload

GENESIS = "0" * 64
LINE_BYTES_MAX = 1 << 20
# The maximum number of producers whose last event number is remembered. The least recently active is forgotten first.
PRODUCERS_MAX = 4_096
# The space for the producers' next event numbers in a segment's first line.
PRODUCERS_BYTES_MAX = LINE_BYTES_MAX // 4
GAP = "audit.gap"
SEGMENT = "audit.segment"
DROPPED = "audit.dropped"
ARCHIVED = "audit.archived"
ERASED = "audit.erased"
OWN_NUMBER = -1  # The `number` field of entries that the log writes itself.

_HASH_MEMBER = b',"hash":"'
_HASH_MEMBER_BYTES = len(_HASH_MEMBER) + 64 + 1
# At least this many bytes follow `"hash":"` in an entry's line. A backward search for that text can skip them.
_BEHIND_HASH_BYTES = len(
    f'{GENESIS}","index":0,"kind":"","number":0,"previous":"{GENESIS}","producer":"","subject":""}}'
)


class Note(msgspec.Struct, frozen=True, array_like=True):
    """An audit event as a producer reports it, before it becomes a log entry."""

    number: int
    at: float
    kind: str
    subject: str
    detail: dict[str, Any]


class Batch(msgspec.Struct, frozen=True, array_like=True):
    producer: str
    notes: list[Note]
    durable: bool = False
    # The records of admitted messages, keyed by the Merkle root in their `flush` event (`message_records.py`).
    flushes: dict[bytes, bytes] = {}


def batch_by(person: str, changes: Iterable[tuple[str, str, dict[str, Any]]], now: float) -> Batch:
    """Build a durable batch from a person's permission changes, each given as (kind, subject, detail).

    The batch gets a unique producer name, so it is written once even if it is sent twice.
    """
    notes = [
        Note(number, now, kind, subject, detail | {"by": person})
        for number, (kind, subject, detail) in enumerate(changes)
    ]
    return Batch(f"aip-{os.getpid()}-{os.urandom(4).hex()}", notes, durable=True)


class Head(msgspec.Struct, frozen=True, gc=False):
    """The fields of an entry that form the hash chain. Decoding skips the other fields."""

    at: float
    hash: str
    index: int
    kind: str
    number: int
    previous: str
    producer: str


decode_head = msgspec.json.Decoder(Head).decode


def line_hash(line: bytes) -> str:
    """Compute an entry's hash from the bytes of its line without the newline.

    The last occurrence of `,"hash":"` is the `hash` member itself: all later members are numbers or strings, and inside a
    string these quotes would be escaped.
    """
    at = line.rfind(_HASH_MEMBER)
    return hashlib.sha256(line[:at] + line[at + _HASH_MEMBER_BYTES :]).hexdigest() if at >= 0 else ""


def line_hashes(lines: Iterable[bytes]) -> list[str]:
    """Compute `line_hash` for many entries in one faster pass. Raises `ValueError` if a line lacks its `hash` member."""
    without = [
        line[: (at := line.rindex(_HASH_MEMBER, 0, -_BEHIND_HASH_BYTES))] + line[at + _HASH_MEMBER_BYTES :]
        for line in lines
    ]
    return [digest.hexdigest() for digest in map(hashlib.sha256, without)]


class AuditChain:
    """Turns audit events into hash-chained lines, which the caller writes in order. It does no I/O."""

    def __init__(
        self, index: int = 0, head: str = GENESIS, producers: Mapping[str, int] | None = None
    ) -> None:
        self.index = index
        self.head = head
        self._producers = dict(producers or {})

    def segment(self, at: float, after: str) -> bytes:
        """Return the first line of a new segment, which holds the state needed to continue the chain without earlier segments.

        `after` is the file name of the previous segment.
        """
        producers: dict[str, int] = {}
        room = PRODUCERS_BYTES_MAX
        # The segment's first line stores each producer's next event number, but may lack room for all producers. So start with
        # the most recently active.
        for producer, expected in reversed(self._producers.items()):
            room -= len(producer.encode()) + 30
            if room > 0:
                producers[producer] = expected
        recent = dict(reversed(producers.items()))
        return self.own(at, SEGMENT, after, {"begins": self.index, "producers": recent})

    def lines(self, batch: Batch) -> bytes:
        return b"".join([line + b"\n" for line in self.entered(batch)])

    def entered(self, batch: Batch) -> list[bytes]:
        """Append the batch to the chain and return its lines without newlines."""
        if any(note.number < 0 for note in batch.notes):
            raise InvalidPayload(
                "the number of an audit event must be 0 or more; negative numbers are for the log's own entries"
            )
        lines = []
        expected = self._producers.get(batch.producer)
        for note in batch.notes:
            if expected is not None and note.number < expected:
                continue  # This event is a duplicate of an entry that is already in the log.
            if expected is not None and note.number > expected:
                lost = {"from": expected, "to": note.number - 1}
                lines.append(self._line(batch.producer, OWN_NUMBER, note.at, GAP, batch.producer, lost))
            lines.append(
                self._line(batch.producer, note.number, note.at, note.kind, note.subject, note.detail)
            )
            expected = note.number + 1
        if expected is not None:
            self._expect(batch.producer, expected)
        return lines

    def own(self, at: float, kind: str, subject: str, detail: Mapping[str, Any]) -> bytes:
        """Append an entry whose producer is the log itself, and return its line."""
        return self._line("audit", OWN_NUMBER, at, kind, subject, detail)

    def mark(self, producer: str) -> tuple[int, str, str, int | None]:
        """Return a snapshot of the hash chain, which the method `back` can restore after a failed write.

        The tuple holds the next index, the last hash, `producer`, and that producer's next event number. The snapshot becomes
        invalid if another producer adds events.
        """
        return self.index, self.head, producer, self._producers.get(producer)

    def back(self, mark: tuple[int, str, str, int | None]) -> None:
        """Roll the chain back to `mark`, after the lines since then could not be written."""
        self.index, self.head, producer, expected = mark
        if expected is None:
            self._producers.pop(producer, None)
        else:
            self._producers[producer] = expected

    def follow(self, line: bytes) -> Head:
        """Advance the chain past a line that is already stored."""
        head = decode_head(line)
        self.index, self.head = head.index + 1, head.hash
        if head.number != OWN_NUMBER:
            self._expect(head.producer, head.number + 1)
        elif head.kind == SEGMENT:
            self._producers = dict(msgspec.json.decode(line)["detail"].get("producers", {}))
        return head

    def _expect(self, producer: str, next_number: int) -> None:
        self._producers.pop(producer, None)
        self._producers[producer] = next_number  # Reinserting keeps the most recently active producer last.
        if len(self._producers) > PRODUCERS_MAX:
            del self._producers[next(iter(self._producers))]

    def _line(
        self, producer: str, number_: int, at: float, kind: str, subject: str, detail: Mapping[str, Any]
    ) -> bytes:
        try:
            encoded = canonical(detail)
        except NotCanonical:
            encoded = canonical(make_canonical(detail))
        # Leave 8,000 bytes of the line for the entry's fields other than `detail`, which is far more than they need.
        if len(encoded) > LINE_BYTES_MAX - 8_000:
            encoded = canonical({"cut_bytes": len(encoded), "sha256": hashlib.sha256(encoded).hexdigest()})
        before = b'{"at":%s,"detail":%s' % (_moment(at).encode(), encoded)
        after = (
            f',"index":{self.index},"kind":{_short(kind)},"number":{number_},"previous":"{self.head}",'
            f'"producer":{_short(producer)},"subject":{_short(subject)}}}'
        ).encode()
        self.head = hashlib.sha256(before + after).hexdigest()
        self.index += 1
        return before + b',"hash":"' + self.head.encode() + b'"' + after


def _moment(at: float) -> str:
    try:
        return number(round(at, 6))
    except NotCanonical:
        return "0"  # The time is NaN or infinite, as a broken clock may return.


def _short(text: str) -> str:
    """Encode `text` as a JSON string, truncated to 1,000 characters."""
    return encode_basestring(text[:1_000].encode("utf-8", "replace").decode())
