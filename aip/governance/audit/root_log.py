"""Signs one Merkle root for many audit logs, using a root log whose entries are the checkpoints of the other logs.

A platform may write several audit logs, for example one for each node or tenant. These logs are called shards. Each shard has
its own Merkle tree and signs its own checkpoints. A `RootLog` appends those checkpoints to one more Merkle tree, and signs a
checkpoint of that tree. Witnesses can cosign it like any other checkpoint. So an auditor needs to keep only one signature for
any number of shards. Two inclusion proofs link an entry to that signature:

    entry ──inclusion──► a shard's checkpoint ──inclusion──► the root log's checkpoint

A shard's new checkpoint is accepted only if it extends that shard's previous checkpoint. So all readers of the root log see the
same history of each shard. Verifying the two proofs needs no access to any log. The root log says nothing about freshness: if a
shard stops reporting, its last checkpoint simply stays.

Each leaf of the root log is the text of a shard's checkpoint, without signatures. The signatures are checked before the
checkpoint is accepted.

`RootFolder` keeps a root log on disk:

    file              content
    root.logs         the accepted checkpoints with their signatures, a line of JSON each
    root.checkpoint   the root's own checkpoint
    root.vkey         the root log's public key
    root.key          the root log's private key

An accepted checkpoint is durable before the root log signs it. So after a crash the signed root may be out of date, but it
never has to be retracted.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import msgspec

from ...base.system.private_file import append_private, write_private
from ...errors import Corrupt
from . import signed_note
from .merkle_tree import (
    Tree,
    Unverified,
    consistency_proof,
    inclusion_proof,
    leaf_hash,
    verify_consistency,
    verify_inclusion,
)
from .signed_log import SignedLog
from .signed_note import Checkpoint, Verifier, signer_of, verify

SHARDS_MAX = 10_000  # The maximum number of logs under one root, enough for one per node in any Ray cluster.
LEAVES = "root.logs"


@dataclass(frozen=True, slots=True)
class ShardProof:
    """A proof that a shard's checkpoint is entry `index` of a root log with `size` entries."""

    checkpoint: Checkpoint
    index: int
    size: int
    path: tuple[bytes, ...]


class RootLog:
    """The Merkle tree of the shards' checkpoints. It does no I/O: the caller stores accepted checkpoints for `replay`."""

    def __init__(self, origin: str) -> None:
        self.origin = origin
        self._tree = Tree()
        self._latest: dict[str, tuple[int, Checkpoint]] = {}

    def accept(self, note: str, shard: Verifier, proof: Sequence[bytes] = ()) -> int:
        """Accept a shard's checkpoint and return its index. Raises `Unverified` unless it extends the shard's previous one."""
        checkpoint = verify(note, [shard])
        latest = self._latest.get(checkpoint.origin)
        if latest is None and len(self._latest) >= SHARDS_MAX:
            raise Unverified(
                f"{checkpoint.origin} cannot be added: a root log has at most {SHARDS_MAX} shards"
            )
        if latest is not None and latest[1].size:
            before = latest[1]
            verify_consistency(before.size, checkpoint.size, before.root, checkpoint.root, proof)
            if before == checkpoint:
                # This checkpoint is already in the tree, so return its index and add no leaf.
                return latest[0]
        return self._enter(checkpoint)

    def replay(self, checkpoints: Iterable[Checkpoint]) -> None:
        """Restore the accepted checkpoints, in the same order, after a restart."""
        for checkpoint in checkpoints:
            self._enter(checkpoint)

    @property
    def shards(self) -> dict[str, Checkpoint]:
        """The last checkpoint of each shard, by origin."""
        return {origin: checkpoint for origin, (_, checkpoint) in self._latest.items()}

    def checkpoint(self) -> Checkpoint:
        return Checkpoint(self.origin, self._tree.size, self._tree.root())

    def prove(self, origin: str) -> ShardProof:
        """Return the proof that the root log holds the latest checkpoint of the log named `origin`."""
        if origin not in self._latest:
            raise Unverified(f"{origin} is not a shard of {self.origin}")
        index, checkpoint = self._latest[origin]
        return ShardProof(checkpoint, index, self._tree.size, tuple(inclusion_proof(self._tree, index)))

    def _enter(self, checkpoint: Checkpoint) -> int:
        index = self._tree.size
        self._tree.append([leaf_hash(checkpoint.text.encode())])
        self._latest[checkpoint.origin] = (index, checkpoint)
        return index


def verify_shard(proof: ShardProof, root: Checkpoint) -> Checkpoint:
    """Verify `proof` against the root log's verified checkpoint, and return the shard's checkpoint. Raises `Unverified`."""
    if proof.size != root.size:
        raise Unverified(
            f"the proof is for a root log of {proof.size} entries, but its checkpoint has {root.size}"
        )
    leaf = leaf_hash(proof.checkpoint.text.encode())
    verify_inclusion(leaf, proof.index, root.size, proof.path, root.root)
    return proof.checkpoint


class RootFolder:
    """A root log stored in a folder. As a context manager, it signs a checkpoint when the block ends without an error.

    The folder is locked, so a second command waits for the first.
    """

    def __init__(self, folder: Path, entropy: Callable[[int], bytes]) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._folder, self._entropy = folder, entropy
        self._leaves = folder / LEAVES

    def __enter__(self) -> Self:
        self._file = os.open(self._leaves, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX)
            self._signer = signer_of(self._folder / "root.key", "aip/root", self._entropy)
            self._notes = self._read()
            self._log = RootLog(self._signer.name)
            self._log.replay(map(signed_note.parse, self._notes))
        except BaseException:
            os.close(self._file)
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                self._sign()
        finally:
            os.close(self._file)

    @property
    def logs(self) -> dict[str, Checkpoint]:
        """The last checkpoint of each log, by origin."""
        return self._log.shards

    @property
    def checkpoint(self) -> Checkpoint:
        return self._log.checkpoint()

    @property
    def checkpoint_path(self) -> Path:
        return self._folder / "root.checkpoint"

    @property
    def verifier_path(self) -> Path:
        return self._folder / "root.vkey"

    def accept(self, log: SignedLog, key: Verifier) -> None:
        """Accept the latest checkpoint of `log`. Raises `Unverified` if it does not extend the previous checkpoint."""
        before = self.logs[log.origin].size if log.origin in self.logs else 0
        if before > log.size:
            raise Unverified(
                f"an earlier checkpoint covered {before} entries of {log.origin}, the new one only {log.size}: a rollback"
            )
        proof = consistency_proof(log.tree, before, log.size) if 0 < before < log.size else []
        if self._log.accept(log.note, key, proof) == len(self._notes):
            append_private(self._leaves, msgspec.json.encode(log.note) + b"\n")
            self._notes.append(log.note)

    def prove(self, origin: str) -> tuple[str, ShardProof, str]:
        """Return a log's latest checkpoint, the proof that the root log contains it, and the root log's signed checkpoint."""
        proof = self._log.prove(origin)
        return self._notes[proof.index], proof, signed_note.sign(self.checkpoint, self._signer)

    def _sign(self) -> None:
        write_private(self.verifier_path, f"{self._signer.verifier}\n", replace=True)
        write_private(self.checkpoint_path, signed_note.sign(self.checkpoint, self._signer), replace=True)

    def _read(self) -> list[str]:
        data = self._leaves.read_bytes()
        end = data.rfind(b"\n") + 1
        os.ftruncate(self._file, end)  # Drop a partly written last line. No signature covers it yet.
        try:
            return [msgspec.json.decode(line, type=str) for line in data[:end].splitlines()]
        except msgspec.DecodeError as error:
            raise Corrupt(
                f"{self._leaves} is damaged: {error}",
                hint="restore the file from a copy, since a new root log would contradict the old one",
            ) from None
