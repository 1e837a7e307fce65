"""The audit log: one ordered record of refusals, effects, kill orders, decisions and admitted messages. Anybody can verify it.

A producer is a process that reports events to the log. A checkpoint is the log's signed statement of its size and Merkle root.
A witness is an independent party that cosigns checkpoints.

Guarantees
  - An entry cannot be changed, removed, added or moved unnoticed. Each entry names the one before it by its hash (`entry.py`),
    and all entries are leaves of one Merkle tree (RFC 6962, `merkle_tree.py`).
  - Anybody who holds an earlier signed checkpoint can detect that the log was truncated or rewritten (`signed_note.py`).
  - All readers see the same log, as long as one witness is honest (`witness.py`). A witness cosigns a checkpoint only if
    it extends the previous one.
  - Producers number their events. A missing number becomes an `audit.gap` entry: loss is recorded, never silent.
  - An effect waits until its entry is synced (`AuditFeed.record`), and fails if the log cannot be reached. Without an audit log
    there are no effects.
  - Personal values can be erased (`erasure.py`) and old files dropped (`segments.py`), without invalidating any proof. Each
    erasure and each drop is itself recorded as an entry.

Limits: the log does not show that a producer told the truth, or reported everything. One person may control the log, its
signing key and every witness. That person can rewrite the history, and only a checkpoint kept elsewhere reveals the change.

A cell does not write an entry for each message that it admits. It makes a small record of each message, and periodically writes
one `flush` entry. That entry holds the number of records and their Merkle root. The records are kept beside the log for a while
(`message_records.py`).

    the log is    modules
    written by    feed.py (in each process) -> log_writer.py (in the log's process, or offline)
    stored as     segments.py (compressed.py, archive.py), merkle_tree.py, message_records.py
    read by       index.py (queries), lookup.py (traces, open effects), entry_fields.py (fields of an entry),
                  `governance/audit_export` (exports, proofs, reports)
    verified by   verification.py; root_log.py signs one root for several logs
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from .entry import LINE_BYTES_MAX, AuditChain, Batch, Note
from .segments import entries, log_path, read, resume

if TYPE_CHECKING:
    from .verification import Report, verify

__all__ = [
    "LINE_BYTES_MAX",
    "AuditChain",
    "Batch",
    "Note",
    "Report",
    "entries",
    "log_path",
    "read",
    "resume",
    "select",
    "verify",
]


def select(
    entries: Iterable[dict[str, Any]], kinds: Iterable[str] = (), subject: str = ""
) -> Iterator[dict[str, Any]]:
    """Yield the entries whose kind starts with one of `kinds` and whose subject contains `subject`."""
    prefixes = tuple(kinds)
    for entry in entries:
        if (not prefixes or entry["kind"].startswith(prefixes)) and subject in entry["subject"]:
            yield entry


def __getattr__(name: str) -> Any:
    """Import the verification module on first use: every process writes entries, but few verify them."""
    if name in {"Report", "verify"}:
        from . import verification

        return getattr(verification, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
