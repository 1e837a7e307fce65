"""A witness: an independent party that cosigns the checkpoints of audit logs (C2SP tlog-witness).

A log could show different histories to two readers, or be rolled back and then grow again. A hash chain and a signature reveal
neither, but a witness does. The witness stores each log's last checkpoint. It cosigns a new checkpoint only with a proof that
the new one extends the stored one. So all readers see the same log if they require the witness's cosignature.

A request holds the new checkpoint, the proof, and the log size at which the proof starts (the old size).

    request                                                result
    an unknown log name                                    UnknownLog          (404 in the HTTP form of the protocol)
    no signature by the log's key, or a wrong one          NotTheLog           (403)
    an old size above the checkpoint's                     BadRequest          (400)
    an old size other than the stored one                  Conflict            (409), which gives the size to retry with
    another root at the same size: a split view            Inconsistent        (422)
    a proof that does not hold: history was changed        Inconsistent        (422)
    a checkpoint that extends the stored one               a cosignature, after the new checkpoint is stored

`Witness` does no I/O itself: storage (`WitnessStore`) and the time are arguments. `WitnessStore.keep` must store a checkpoint
durably before it returns. Only one `Witness` may use a store at a time, since nothing may be stored between checking and
`keep`. An inconsistent checkpoint is passed to `WitnessStore.evidence`, together with the stored one. The pair proves that one
key signed two contradicting statements.

A witness does not read, judge or store entries. After losing its store it trusts the first checkpoint that it sees. If the
witness and the log run under one user account, the witness does not protect against that user.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from ...base.system.private_file import append_private, write_private
from ...errors import AIPError, UsageError
from .merkle_tree import EMPTY_ROOT, PROOF_HASHES_MAX, Unverified, verify_consistency
from .signed_note import Checkpoint, Signer, Verifier, open_note, parse


class WitnessRefused(AIPError):
    """The witness refuses to cosign this checkpoint of the audit log."""

    code = "witness.refused"


class UnknownLog(WitnessRefused):
    """The witness does not know the log that the checkpoint names."""

    code = "witness.unknown_log"


class NotTheLog(WitnessRefused):
    """The checkpoint is not signed by the log that it names."""

    code = "witness.not_the_log"


class BadRequest(WitnessRefused):
    """The request to the witness is invalid."""

    code = "witness.bad_request"


class Conflict(WitnessRefused):
    """The log's consistency proof does not start at the checkpoint that the witness last stored.

    `details["size"]` is the number of entries in the stored checkpoint.
    """

    code = "witness.conflict"
    retryable = True


class Inconsistent(WitnessRefused):
    """The checkpoint does not extend the one that the witness stored, so the log has two histories."""

    code = "witness.inconsistent"
    default_hint = "the log was restored from a copy, cut or rewritten: `aip audit verify`"


class WitnessStore(Protocol):
    """A witness's storage, which keeps the latest signed checkpoint of each log."""

    def kept(self, origin: str) -> str | None: ...

    def keep(self, origin: str, note: str) -> None:
        """Store a log's latest signed checkpoint, durably before returning."""

    def evidence(self, origin: str, kept: str, refused: str) -> None:
        """Store two signed checkpoints of one log that contradict each other."""


class Witness:
    def __init__(self, signer: Signer, memory: WitnessStore) -> None:
        self._signer = signer
        self._memory = memory

    @property
    def verifier(self) -> Verifier:
        return self._signer.verifier

    def add_checkpoint(
        self, old_size: int, proof: Sequence[bytes], note: str, log: Verifier | None, now_s: int
    ) -> str:
        """Check a checkpoint signed with the key `log`, and return the witness's cosignature line. Raises `WitnessRefused`."""
        checkpoint = _by_the_log(note, log)
        if not 0 <= old_size <= checkpoint.size or len(proof) > PROOF_HASHES_MAX:
            raise BadRequest(
                f"invalid proof from size {old_size} to {checkpoint.size} with {len(proof)} hashes"
            )
        stored = self._memory.kept(checkpoint.origin)
        before = parse(stored) if stored is not None else Checkpoint(checkpoint.origin, 0, EMPTY_ROOT)
        if old_size != before.size:
            raise Conflict(
                f"the proof starts at the wrong size: the last checkpoint seen here has {before.size} entries",
                size=before.size,
            )
        try:
            _check_continues(before, checkpoint, proof)
        except Unverified as error:
            self._memory.evidence(checkpoint.origin, stored or "", note)
            raise Inconsistent(f"{checkpoint.origin}: {error}", size=before.size) from None
        line = self._signer.line(checkpoint.text, now_s)
        self._memory.keep(checkpoint.origin, note + line)
        return line


def _by_the_log(note: str, log: Verifier | None) -> Checkpoint:
    try:
        claimed = parse(note)
        if log is None or log.name != claimed.origin:
            raise UnknownLog(f"{claimed.origin} is not a log that is witnessed here")
        open_note(note, [log])
    except Unverified as error:
        raise NotTheLog(str(error)) from None
    return claimed


def _check_continues(before: Checkpoint, after: Checkpoint, proof: Sequence[bytes]) -> None:
    if before.size == 0:
        if proof:
            raise Unverified("unexpected hashes: the proof must be empty if the previous log was empty")
        return
    verify_consistency(before.size, after.size, before.root, after.root, proof)


LOGS_MAX = 1_000  # A witness accepts any new log, so this limit keeps unknown callers from filling its disk.
# The evidence file stops growing at this size. The first contradiction is proof enough.
EVIDENCE_BYTES_MAX = 2**20


class WitnessFolder:
    """A witness's storage in files: each log's latest checkpoint, its public key, and any contradicting checkpoints."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)

    def trusted(self, log: Verifier) -> Verifier:
        """Return the public key stored for this log. For a new log, store the given key and trust it (trust on first use)."""
        path = self._path(log.name, ".vkey")
        try:
            return Verifier.parse(path.read_text())
        except FileNotFoundError:
            if sum(1 for _ in self._folder.glob("*.vkey")) >= LOGS_MAX:
                raise UsageError(f"this witness keeps {LOGS_MAX} logs already, and accepts no more") from None
            write_private(path, f"{log}\n", replace=True)
            return log

    def kept(self, origin: str) -> str | None:
        try:
            return self.path(origin).read_text(encoding="utf-8")
        except FileNotFoundError:
            return None

    def keep(self, origin: str, note: str) -> None:
        write_private(self.path(origin), note, replace=True)

    def evidence(self, origin: str, kept: str, refused: str) -> None:
        path = self._path(origin, ".evidence")
        if not path.exists() or path.stat().st_size < EVIDENCE_BYTES_MAX:
            append_private(path, f"{kept}\n{refused}\n".encode())

    def path(self, origin: str) -> Path:
        """Return the path of a log's latest signed checkpoint, which `aip audit verify --checkpoint` can read."""
        return self._path(origin, ".note")

    def _path(self, origin: str, suffix: str) -> Path:
        """Return the path of one of a log's files. The file name is a hash of the origin, which can be any line of text."""
        return self._folder / f"{hashlib.sha256(origin.encode()).hexdigest()}{suffix}"
