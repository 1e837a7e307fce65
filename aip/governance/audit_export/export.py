"""Writes selected audit log entries to an export file, and a proof to a second file. `verify_export.py` verifies both.

Guarantees
  - Every exported record was made from a log entry, and the log's signed checkpoint covers that entry.
  - The records are in the log's order. If the export is *complete*, no entry of its range is missing.
  - The proof names the policy revision in force at the range's start, and each later revision, with their log entries.
Limits
  - Omitted entries (gaps) appear only as hashes, so nobody can check that they did not match the filter. If that matters,
    export a range without filters.
  - The policy revision named for the range's start may be outdated, since a gap could hide a newer activation.
  - Processes may not have reported every event. Events lost on their way to the log are counted (`lost`).

An export covers a range of entry indexes. The range starts at the selected period's first entry, and ends at its last entry.
Many processes report to the log, so entries are not strictly in time order. The range may therefore include entries from
outside the period. Entries deleted for their age form a gap. The export is streamed, so its memory use does not grow with the
number of entries.

The proof is a file beside the export, `FILE.proof.jsonl`:

    line                   content
    {"is":"header", …}     the request, the signed checkpoint, the format of the export
    {"is":"gap", …}        the Merkle subtree roots that replace the omitted entries (`merkle_tree.Frontier`)
    {"is":"context", …}    the earlier entry that activated the policy revision in force at the start of the range
    {"is":"end", …}        the number of entries, times, policy revisions, and the digest of the export file

The `gap` and `context` lines are in log order. Every index that they do not cover is an entry of the export. `verify_export`
checks the values in the `header` and `end` lines against the export, and stops at the first difference.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from ...base.formats.canonical_json import from_base64
from ...errors import NotFound
from ..audit import entry_fields
from ..audit.entry import LINE_BYTES_MAX
from ..audit.merkle_tree import GAP_NODES_MAX, HASH_BYTES, Frontier, gap_nodes
from ..audit.signed_log import NotVerified, SignedLog
from ..audit.signed_note import NOTE_BYTES_MAX
from .formats import Csv, Format, JsonLines
from .ocsf import Ocsf

FORMATS: dict[str, type[Format]] = {form.name: form for form in (JsonLines, Csv, Ocsf)}

PROOF_SUFFIX = ".proof.jsonl"
PROOF_VERSION = 1
# The longest line of a proof embeds a log entry as a JSON string, and escaping may double its size.
PROOF_LINE_BYTES_MAX = 2 * LINE_BYTES_MAX + 2 * NOTE_BYTES_MAX
CONTEXTS_MAX = 1_000  # The maximum number of policy revisions that a proof lists.

COMPLETE = (
    "Every entry of the log from {first} to {last} is in this export, {entries} in all, in the log's order. "
    "The log had {size} entries when its checkpoint was signed."
)
PARTIAL = (
    "This export holds {entries} of the {range} entries of the log from {first} to {last}: those that fit what was asked for. "
    "The others are proved to exist, as hashes; that none of them fits is the word of whoever exported. "
    "The log had {size} entries when its checkpoint was signed."
)


class Revision(msgspec.Struct, frozen=True):
    """A policy revision, activated by the log entry at `index`."""

    index: int
    at: float
    revision: str


class Header(msgspec.Struct, frozen=True, tag_field="is", tag="header"):
    aip_export: int
    form: str
    form_version: int
    file: str
    made_at: float
    made_by: str
    asked: dict[str, Any]
    first: int
    """The export covers the entries [first, end), all of which the checkpoint covers."""
    end: int
    checkpoint: str


class Gap(msgspec.Struct, frozen=True, tag_field="is", tag="gap"):
    first: int
    end: int
    nodes: list[str]

    def digests(self) -> list[bytes]:
        return [from_base64(node) for node in self.nodes]


class Context(msgspec.Struct, frozen=True, tag_field="is", tag="context"):
    index: int
    entry: str


class End(msgspec.Struct, frozen=True, tag_field="is", tag="end"):
    entries: int
    left_out: int
    lost: int
    """The number of events that producers lost, according to the `audit.gap` entries in the export."""
    first_at: float | None
    last_at: float | None
    revisions: list[Revision]
    statement: str
    bytes: int
    sha256: str


_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Header | Gap | Context | End, strict=True)


def proof_path(export: Path) -> Path:
    return export.with_name(export.name + PROOF_SUFFIX)


def write_part(file: BinaryIO, part: Header | Gap | Context | End) -> None:
    file.write(_encoder.encode(part) + b"\n")


def read_proof(file: BinaryIO) -> Iterator[Header | Gap | Context | End]:
    """Yield each line of an export's proof file, decoded. Raises `NotVerified` if a line is malformed or out of place."""
    ended = False
    number = 0
    for number, line in enumerate(iter(lambda: file.readline(PROOF_LINE_BYTES_MAX), b""), 1):
        if not line.endswith(b"\n"):
            raise NotVerified(f"the proof is cut off or too long in line {number}")
        try:
            part = _decoder.decode(line)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise NotVerified(f"line {number} of the proof cannot be read: {error}") from None
        if ended or isinstance(part, Header) != (number == 1):
            raise NotVerified(
                f"line {number} of the proof does not belong there: the header must be first and the end last"
            )
        _check(part, number)
        ended = isinstance(part, End)
        yield part
    if not ended:
        raise NotVerified(f"the proof ends after line {number}, without its last line: it was cut off")


def _check(part: Header | Gap | Context | End, number: int) -> None:
    if isinstance(part, Header):
        if part.aip_export != PROOF_VERSION:
            raise NotVerified(
                f"the proof has version {part.aip_export}, and this AIP reads {PROOF_VERSION}",
                hint="verify it with the version of AIP that made it",
            )
        if len(part.checkpoint) > NOTE_BYTES_MAX:
            raise NotVerified("the checkpoint in the proof is too long to be valid")
    if isinstance(part, Gap):
        if not 0 <= part.first < part.end or len(part.nodes) > GAP_NODES_MAX:
            raise NotVerified(f"line {number} of the proof is not a valid gap (a range of omitted entries)")
        try:
            good = all(len(node) == HASH_BYTES for node in part.digests())
        except ValueError:
            good = False
        if not good:
            raise NotVerified(f"line {number} of the proof holds something that is not a hash")


@dataclass(slots=True)
class Tally:
    """Running totals of exported entries, computed when an export is written and again when it is verified."""

    entries: int = 0
    lost: int = 0
    first_at: float | None = None
    last_at: float | None = None
    revisions: list[Revision] = field(default_factory=list)

    def entry(self, entry: entry_fields.Entry) -> None:
        self.entries += 1
        at = float(entry["at"])
        self.first_at = at if self.first_at is None else min(self.first_at, at)
        self.last_at = at if self.last_at is None else max(self.last_at, at)
        if entry["kind"] == "audit.gap":
            detail = entry_fields.detail_of(entry)
            self.lost += int(detail.get("to", 0)) - int(detail.get("from", 0)) + 1
        self.context(entry)

    def context(self, entry: entry_fields.Entry) -> None:
        """Record the policy revision that an entry activates, whether or not the entry is exported."""
        if (revision := entry_fields.revision_of(entry)) and len(self.revisions) < CONTEXTS_MAX:
            self.revisions.append(Revision(int(entry["index"]), float(entry["at"]), revision))


@dataclass(frozen=True, slots=True)
class Scope:
    """The range [first, end) of log entries that an export covers.

    One policy revision was in force when the range began. `revision_before` is the index of the entry that activated it, if
    known.
    """

    first: int
    end: int
    revision_before: int | None


def scope_of(entries: Iterable[dict[str, Any]], selection: entry_fields.Selection) -> Scope:
    """Return the range of entries in the selected period. Raises `NotFound` if there are none."""
    first = end = revision = None
    for entry in entries:
        if selection.in_time(entry):
            index = int(entry["index"])
            first = index if first is None else first
            end = index + 1
        elif first is None and entry_fields.revision_of(entry):
            revision = int(entry["index"])
    if first is None or end is None:
        raise NotFound(
            "the log has no entry in that time range",
            hint="try other periods with `aip audit query --since … --until …`",
        )
    return Scope(first, end, revision)


def proof_end(tally: Tally, first: int, end: int, size: int, written: int, sha256: str) -> End:
    text = COMPLETE if tally.entries == end - first else PARTIAL
    return End(
        entries=tally.entries,
        left_out=end - first - tally.entries,
        lost=tally.lost,
        first_at=tally.first_at,
        last_at=tally.last_at,
        revisions=tally.revisions,
        statement=text.format(entries=tally.entries, first=first, last=end - 1, range=end - first, size=size),
        bytes=written,
        sha256=sha256,
    )


@dataclass(frozen=True, slots=True)
class ExportRequest:
    """The parameters of an export: the selected entries, the format, the file name, and the author and creation time."""

    selection: entry_fields.Selection
    form: str
    file: str
    made_at: float
    made_by: str


def write_export(
    log: SignedLog,
    order: ExportRequest,
    out: BinaryIO,
    proof: BinaryIO,
    seen: Callable[[dict[str, Any]], None] = lambda entry: None,
) -> End:
    """Write the export to `out` and its proof to `proof`; `seen` is called with each exported entry.

    Raises `NotVerified` if the log does not match its signed checkpoint.
    """
    scope = scope_of(map(_decode, log.lines(0, log.size)), order.selection)
    form = FORMATS[order.form]()
    everything = order.selection.everything_in_time
    write_part(proof, _header(log, order, scope, form))
    work = _Export(log, form, out, proof)
    work.write(form.begin())
    if scope.revision_before is not None:
        before = next(log.lines(scope.revision_before, scope.revision_before + 1))
        work.context(scope.revision_before, before)
    for line in log.lines(scope.first, scope.end):
        entry = _decode(line)
        index = int(entry["index"])
        if everything or order.selection.in_kind(entry):
            work.record(index, line, entry)
            seen(entry)
        elif entry_fields.revision_of(entry) and work.contexts < CONTEXTS_MAX:
            work.context(index, line)
    work.write(form.end(log.note, order.made_at))
    return work.end(scope)


def _header(log: SignedLog, order: ExportRequest, scope: Scope, form: Format) -> Header:
    return Header(
        aip_export=PROOF_VERSION,
        form=form.name,
        form_version=form.version,
        file=order.file,
        made_at=order.made_at,
        made_by=order.made_by,
        asked=order.selection.stated(),
        first=scope.first,
        end=scope.end,
        checkpoint=log.note,
    )


def _decode(line: bytes) -> dict[str, Any]:
    try:
        entry = msgspec.json.decode(line)
    except msgspec.DecodeError as error:
        raise NotVerified(
            f"an entry of the log cannot be read: {error}", hint="see `aip audit verify`"
        ) from None
    if not isinstance(entry, dict):
        raise NotVerified("a line of the log is not an entry (a JSON object)", hint="see `aip audit verify`")
    return entry


class _Export:
    """The state of an export while it is written."""

    def __init__(self, log: SignedLog, form: Format, out: BinaryIO, proof: BinaryIO) -> None:
        self._log, self._form, self._out, self._proof = log, form, out, proof
        self._tree = Frontier()
        self._tally = Tally()
        self._sha256, self._size = hashlib.sha256(), 0
        self.contexts = 0

    def write(self, data: bytes) -> None:
        self._out.write(data)
        self._sha256.update(data)
        self._size += len(data)

    def record(self, index: int, line: bytes, entry: dict[str, Any]) -> None:
        self._skip_to(index)
        self._tree.append_leaf(line)
        self._tally.entry(entry)
        self.write(self._form.encode(line, entry))

    def context(self, index: int, line: bytes) -> None:
        self._skip_to(index)
        self._tree.append_leaf(line)
        self._tally.context(_decode(line))
        self.contexts += 1
        write_part(self._proof, Context(index, line.decode()))

    def _skip_to(self, index: int) -> None:
        first = self._tree.size
        if first > index:
            raise NotVerified(
                f"entry {index} of the log is out of order after entry {first - 1}",
                hint="see `aip audit verify`",
            )
        if first < index:
            nodes = gap_nodes(self._log.tree, first, index)
            self._tree.append_gap(index, nodes)
            write_part(self._proof, Gap(first, index, [base64.b64encode(node).decode() for node in nodes]))

    def end(self, scope: Scope) -> End:
        self._skip_to(self._log.size)
        if self._tree.root() != self._log.root:
            raise NotVerified(
                "the log on disk does not match its signed checkpoint: nothing was exported",
                hint="see `aip audit verify`",
            )
        end = proof_end(
            self._tally, scope.first, scope.end, self._log.size, self._size, self._sha256.hexdigest()
        )
        write_part(self._proof, end)
        return end
