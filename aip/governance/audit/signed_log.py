"""Reads the signed part of an audit log on disk: its latest checkpoints, its public keys, and the entries up to a checkpoint."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

from ...errors import Corrupt, NotFound, UsageError
from . import segments, signed_note
from .entry import decode_head
from .merkle_tree import Tree, Unverified, leaf_hash, open_tree


class NotVerified(Corrupt):
    """An export, a proof or a log does not match what was signed. `details["problems"]` lists each problem."""

    code = "state.corrupt.not_verified"


class SignedLog:
    """A read-only view of a log up to a signed checkpoint. It ignores later entries, so a platform may write meanwhile.

    By default it uses the log's latest checkpoint. With `witnessed` it uses the latest one that witnesses cosigned, which may
    cover slightly fewer entries. With `note_text` it uses that older checkpoint.
    """

    def __init__(self, path: Path, *, witnessed: bool = False, note_text: str = "") -> None:
        self.path = path
        file = segments.witnessed_path(path) if witnessed else segments.checkpoint_path(path)
        if not note_text and not file.is_file():
            raise NotFound(
                f"the log {path} has no {'witnessed' if witnessed else 'signed'} checkpoint yet",
                hint="a running platform signs one every second and sends it to its witnesses: run `aip up`, then try again",
            )
        self.note = note_text or file.read_text(encoding="utf-8", errors="replace")
        try:
            checkpoint = signed_note.parse(self.note)
        except Unverified as error:
            raise NotVerified(
                f"{file} is not a checkpoint: {error.message}", hint="see `aip audit verify`"
            ) from None
        self.origin, self.size, self.root = checkpoint.origin, checkpoint.size, checkpoint.root

    @cached_property
    def tree(self) -> Tree:
        """The log's Merkle tree. If a copy of the log lacks the tree's files, the tree is computed from the entries."""
        folder = segments.tree_path(self.path)
        if folder.is_dir():
            return open_tree(folder, self.size)
        return Tree.of(leaf_hash(line) for line in self.lines(0, self.size))

    def lines(self, first: int, end: int) -> Iterator[bytes]:
        """Yield the lines of the entries [first, end) without newlines, except those that retention has dropped."""
        following = first
        for line in segments.lines(self.path, first):
            if not line.endswith(b"\n"):
                break  # Ignore a torn last line, whose write was never confirmed.
            index = decode_head(line).index
            if index >= end:
                return
            following = index + 1
            yield line[:-1]
        if following < end:
            # Entries are missing at the end, so the log was truncated. Retention cannot be the cause, since it drops only the
            # oldest entries.
            raise NotVerified(
                f"the log {self.path} ends with entry {following - 1}, but its checkpoint signs {self.size} entries: it was cut",
                hint="see `aip audit verify`",
            )

    def line(self, index: int) -> bytes:
        if not 0 <= index < self.size:
            raise NotFound(
                f"the entry is out of range: the log's checkpoint signs entries 0 to {self.size - 1}, not {index}",
                hint="an entry is signed within a second of being written",
            )
        line = next(self.lines(index, index + 1), None)
        if line is None:
            raise NotFound(
                f"the body of entry {index} was dropped by retention",
                hint="only its hash is kept",
            )
        return line


def own_checkpoint(path: Path) -> signed_note.Checkpoint | None:
    """Return the log's latest checkpoint, or None. Raises `Unverified` if none of the log's public keys signed it."""
    return _signed(segments.checkpoint_path(path), verifiers(path))


def witnessed_checkpoint(path: Path) -> signed_note.Checkpoint | None:
    """Return the latest checkpoint that witnesses cosigned, or None."""
    return _signed(segments.witnessed_path(path), verifiers(path))


def _signed(file: Path, keys: list[signed_note.Verifier]) -> signed_note.Checkpoint | None:
    try:
        return signed_note.verify(file.read_text(), keys)
    except FileNotFoundError:
        return None
    except (UnicodeDecodeError, Unverified) as error:
        raise Unverified(f"{file.name}: {error}") from None


def verifiers(path: Path) -> list[signed_note.Verifier]:
    """Read the log's public keys from the file beside the log."""
    return _keys(segments.verifier_path(path))


def witness_verifiers(path: Path) -> list[signed_note.Verifier]:
    """Return the public keys of all witnesses that ever cosigned a checkpoint of this log."""
    return _keys(segments.witnesses_path(path))


def _keys(path: Path) -> list[signed_note.Verifier]:
    try:
        text = path.read_text()
    except FileNotFoundError:
        return []
    try:
        return [signed_note.Verifier.parse(line) for line in text.splitlines() if line]
    except UsageError as error:
        raise Unverified(f"{path.name}: {error}") from None
