"""Verifies an export of the audit log with its proof file and a public key. No platform or network is needed.

The checks are:

    1  the checkpoint in the proof is signed by a trusted key (C2SP signed note)
    2  every record embeds a log line with a correct hash; consecutive entries are linked by their hashes
    3  every record is, byte for byte, the encoding of its entry
    4  the exported entries and the hashes of the omitted ones together give the checkpoint's Merkle root
    5  the statements of the proof (range, counts, times, policy revisions, digest) match the content

Verification stops at the first problem, and reports the problem with its line number. Memory use depends on the longest record,
not on the length of the export.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from ...errors import NotFound
from ..audit import signed_note
from ..audit.entry import GENESIS, LINE_BYTES_MAX, line_hash
from ..audit.merkle_tree import Frontier, Unverified
from ..audit.signed_log import NotVerified
from .export import (
    FORMATS,
    PROOF_SUFFIX,
    Context,
    End,
    Gap,
    Header,
    Revision,
    Tally,
    proof_end,
    proof_path,
    read_proof,
)
from .formats import Format

# The size limit for a line of an export. It allows for an entry with every byte escaped for JSON or CSV, plus the other fields.
RECORD_LINE_BYTES_MAX = 4 * LINE_BYTES_MAX


@dataclass(frozen=True, slots=True)
class Verified:
    """The result of verifying an export: its log, its range of entries and its totals."""

    file: str
    form: str
    origin: str
    size: int
    root: str
    witnesses: dict[str, int]
    first: int
    end: int
    complete: bool
    entries: int
    left_out: int
    lost: int
    first_at: float | None
    last_at: float | None
    revisions: list[Revision]
    statement: str
    asked: dict[str, Any]


def verify_export(export: Path, trusted: Sequence[signed_note.Verifier], witnesses_min: int = 0) -> Verified:
    """Verify an export. Raises `NotVerified`, which names the problem and its place."""
    proof = proof_path(export)
    for path in (export, proof):
        if not path.is_file():
            raise NotFound(
                f"there is no {path}",
                hint=f"an export and its proof must be side by side: FILE and FILE{PROOF_SUFFIX}",
            )
    with export.open("rb") as data, proof.open("rb") as file:
        parts = read_proof(file)
        header = next(parts, None)
        if not isinstance(header, Header):
            raise NotVerified("the proof is empty")
        signed = _signed(header.checkpoint, trusted, witnesses_min)
        return _Verification(export.name, data, header, signed).run(parts)


class _Verification:
    def __init__(self, name: str, data: BinaryIO, header: Header, signed: signed_note.VerifiedNote) -> None:
        self._name = name
        self._header = header
        self._checkpoint, self._witnesses = signed.checkpoint, signed.witnessed
        self._records = _Records(data, _form(header))
        self._tree = Frontier()
        self._tally = Tally()
        self._last: tuple[int, str] = (-1, GENESIS)

    def run(self, parts: Iterator[Header | Gap | Context | End]) -> Verified:
        self._records.begin()
        for part in parts:
            if isinstance(part, Gap):
                self._gap(part)
            elif isinstance(part, Context):
                self._context(part)
            elif isinstance(part, End):
                return self._end(part)
        raise NotVerified("the proof lacks its last line")  # Unreachable: `read_proof` raises first.

    def _gap(self, part: Gap) -> None:
        self._entries_to(part.first)
        if part.end > self._checkpoint.size:
            raise NotVerified(
                "a gap ends after the last entry: the proof leaves out more entries than the log had"
            )
        try:
            self._tree.append_gap(part.end, part.digests())
        except ValueError:
            raise NotVerified(
                f"the proof has the wrong number of hashes for the entries omitted before entry {part.end}"
            ) from None

    def _context(self, part: Context) -> None:
        self._entries_to(part.index)
        line = part.entry.encode()
        self._tally.context(self._entry(line, f"the context of entry {part.index}"))
        self._tree.append_leaf(line)

    def _entries_to(self, end: int) -> None:
        """Check the records of the entries before `end`."""
        if end < self._tree.size or end > self._checkpoint.size:
            raise NotVerified("the parts of the proof are not in the order of the log")
        header = self._header
        while self._tree.size < end:
            if not header.first <= self._tree.size < header.end:
                raise NotVerified(f"entry {self._tree.size} is outside the range that the export covers")
            line = self._records.next(self._tree.size, self._entry)
            self._tree.append_leaf(line)
            self._tally.entry(msgspec.json.decode(line))

    def _entry(self, line: bytes, where: str) -> dict[str, Any]:
        """Decode an entry, and check its hash, its index and the hash of the entry before."""
        try:
            entry = msgspec.json.decode(line)
            index, stated, previous = int(entry["index"]), str(entry["hash"]), str(entry["previous"])
            str(entry["kind"]), float(entry["at"])
        except (ValueError, KeyError, TypeError, msgspec.DecodeError) as error:
            raise NotVerified(f"{where}: not a log entry ({type(error).__name__})") from None
        if index != self._tree.size:
            raise NotVerified(
                f"{where}: entry {index} was found in place of entry {self._tree.size}; entries are missing, added or moved"
            )
        if line_hash(line) != stated:
            raise NotVerified(f"{where}: entry {index} does not match its hash; it was changed")
        if self._last[0] == index - 1 and previous != self._last[1]:
            raise NotVerified(f"{where}: entry {index} does not follow the entry before it")
        self._last = (index, stated)
        checked: dict[str, Any] = entry
        return checked

    def _end(self, stated: End) -> Verified:
        checkpoint, header, tally = self._checkpoint, self._header, self._tally
        self._entries_to(checkpoint.size)
        size, digest = self._records.end(header)
        if self._tree.root() != checkpoint.root:
            raise NotVerified(
                "the entries do not match the root that was signed: one was changed, or the proof is for another log"
            )
        actual = proof_end(tally, header.first, header.end, checkpoint.size, size, digest)
        for name in End.__struct_fields__:
            if getattr(actual, name) != getattr(stated, name):
                raise NotVerified(
                    f"the proof says `{name}` is {getattr(stated, name)!r}, but the export gives {getattr(actual, name)!r}"
                )
        return Verified(
            file=self._name,
            form=header.form,
            origin=checkpoint.origin,
            size=checkpoint.size,
            root=checkpoint.root.hex(),
            witnesses=self._witnesses,
            first=header.first,
            end=header.end,
            complete=not actual.left_out,
            entries=actual.entries,
            left_out=actual.left_out,
            lost=actual.lost,
            first_at=actual.first_at,
            last_at=actual.last_at,
            revisions=actual.revisions,
            statement=actual.statement,
            asked=header.asked,
        )


class _Records:
    """Reads the records of an export, and compares each with the encoding of its entry."""

    def __init__(self, data: BinaryIO, form: Format) -> None:
        self._data, self._form = data, form
        self._sha256 = hashlib.sha256()
        self._size = self._line = 0

    def begin(self) -> None:
        self._same(self._form.begin(), "the beginning")

    def next(self, index: int, check: Any) -> bytes:
        """Read the next record, which must be entry `index`, and return its log line. `check` decodes and verifies that line."""
        first = self._read()
        where = f"line {self._line} of the export"
        if not first:
            raise NotVerified(f"the export ends before entry {index}: it was cut off")
        try:
            line = self._form.extract(first)
        except ValueError as error:
            raise NotVerified(f"{where}: {error}") from None
        self._same(self._form.encode(line, check(line, where)), where, first)
        return line

    def end(self, header: Header) -> tuple[int, str]:
        self._same(self._form.end(header.checkpoint, header.made_at), "the end")
        if self._read():
            raise NotVerified(f"line {self._line} of the export is not covered by the proof: it was added")
        return self._size, self._sha256.hexdigest()

    def _same(self, wanted: bytes, where: str, found: bytes = b"") -> None:
        while len(found) < len(wanted) and (more := self._read()):
            found += more
        if found != wanted:
            raise NotVerified(f"{where}: the record does not match its entry; it was changed")

    def _read(self) -> bytes:
        line = self._data.readline(RECORD_LINE_BYTES_MAX)
        self._line += bool(line)
        self._size += len(line)
        self._sha256.update(line)
        return line


def _signed(
    text: str, trusted: Sequence[signed_note.Verifier], witnesses_min: int
) -> signed_note.VerifiedNote:
    try:
        signed_note.verify(text, trusted, witnesses_min)
        return signed_note.open_note(text, trusted)
    except Unverified as error:
        raise NotVerified(
            f"the checkpoint: {error.message}", hint="is --trust the key of this log?"
        ) from None


def _form(header: Header) -> Format:
    kind = FORMATS.get(header.form)
    form = kind() if kind is not None else None
    if form is None or form.version != header.form_version:
        raise NotVerified(
            f"this AIP does not write {header.form} version {header.form_version}, so it cannot compare the records",
            hint="verify the export with the version of AIP that made it",
        )
    return form
