"""A witness for audit logs, which cosigns a checkpoint only if it extends the last one the witness saw (C2SP tlog-witness).

A hash chain and a signature cannot reveal that a log shows two readers different histories, or was rolled back and grew again
from there. A witness can: it keeps the last checkpoint of each log, and cosigns a new one only with a proof that it extends the
stored one. All readers who require a witness's cosignature see the same log.

    request                                                result
    an unknown origin                                      UnknownLog          (404 in the HTTP form of the protocol)
    no signature by the log's key, or a wrong one          NotTheLog           (403)
    an old size above the checkpoint's                     BadRequest          (400)
    an old size other than the stored one                  Conflict            (409), which gives the size to retry with
    another root at the same size: a split view            Inconsistent        (422)
    a proof that does not hold: history was changed        Inconsistent        (422)
    a checkpoint that extends the stored one               a cosignature, after the new checkpoint is stored

`Witness` is pure: storage (`WitnessStore`) and the time are arguments. `WitnessStore.keep` must be durable when it returns, and a
store has one `Witness` at a time: nothing else may be stored between the check and `keep`. A checkpoint refused as inconsistent
goes to `WitnessStore.evidence`: two notes signed by one key that cannot both be true.

A witness does not read, judge or store entries. After losing its store it trusts the first checkpoint that it sees. A witness
that runs under the same user account as the log does not protect against that user.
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
    """The proof does not start at the witness's last stored checkpoint. `details["size"]` is that checkpoint's size."""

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
