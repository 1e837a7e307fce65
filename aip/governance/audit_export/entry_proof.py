"""Prove that a signed log holds an entry, with a small text file: a C2SP tlog-proof (c2sp.org/tlog-proof@v1).

    c2sp.org/tlog-proof@v1
    extra eyJhdCI6…                            the entry's log line; other tools ignore it, and AIP trusts it only once verified
    index 73894
    gSKyXoYZUgZ6jduWYrkDOARinOMGJveXjgMkBTcdPlQ=        the inclusion proof, from the leaf's sibling up

    aip.example/audit                          the checkpoint, verbatim
    …

A `flush` entry summarises a batch of messages by the Merkle root of their records. For such an entry, `extra` may have a second
line. That line holds one message's record, and the proof that the batch includes it.

A root log collects the checkpoints of several logs (`root_log.py`). If this log belongs to a root log, a second proof in the
same format follows. The second proof has this log's checkpoint as its `extra`, and ends with the root log's checkpoint. Then
only the root log's public key is needed.

Any tool that reads the format can check the tree and the signatures. Verification costs O(log n) and needs two public keys at
most.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from ...base.formats.canonical_json import from_base64
from ...errors import NotFound
from ...runtime.envelope import Envelope, decode_record
from ..audit import signed_note
from ..audit.entry import LINE_BYTES_MAX, line_hash
from ..audit.merkle_tree import PROOF_HASHES_MAX, Unverified, inclusion_proof, leaf_hash, verify_inclusion
from ..audit.message_records import MessageRecords, path_of, root_of
from ..audit.root_log import ShardProof, verify_shard
from ..audit.signed_log import NotVerified, SignedLog

MAGIC = "c2sp.org/tlog-proof@v1"
SUFFIX = ".tlog-proof"
# A proof may hold a log entry and a message's record, both in Base64. It also needs room for about 160 hashes and three
# checkpoints.
PROOF_CHARS_MAX = 3 * LINE_BYTES_MAX + 4 * signed_note.NOTE_BYTES_MAX


@dataclass(frozen=True, slots=True)
class Proved:
    """A log entry whose proof was verified, with the checkpoint that covers it."""

    entry: dict[str, Any]
    checkpoint: signed_note.Checkpoint
    witnesses: dict[str, int]
    # The proved message, with the fields that `runtime.envelope.record` keeps.
    message: Envelope | None = None


class _Message(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The audit record of one message, with the proof that it belongs to a batch of records.

    `index` is the record's position in the batch. `path` leads to the batch's Merkle root, which a `flush` entry in the log
    states.
    """

    record: bytes
    index: int
    path: list[bytes]


def prove(log: SignedLog, index: int, message: str = "") -> str:
    """Return the proof that the log's checkpoint covers the entry at `index`.

    If the entry summarises a batch of messages (kind `flush`), `message` may give the id of a message to prove as well.

    Raises `NotVerified` if the log does not match its checkpoint, `NotFound` if the message is not kept.
    """
    line = log.line(index)
    proof = inclusion_proof(log.tree, index)
    try:
        verify_inclusion(leaf_hash(line), index, log.size, proof, log.root)
    except Unverified as error:
        problem = f"the log on disk does not match its signed checkpoint: {error.message}"
        raise NotVerified(problem, hint="see `aip audit verify`") from None
    extra = line + b"\n" + _message(log, msgspec.json.decode(line), message) if message else line
    return _text(extra, index, proof, log.note)


def prove_under(log: SignedLog, index: int, message: str, shard: ShardProof, root_note: str) -> str:
    """Return the proof that `log` holds entry `index` (see `prove`), followed by a proof that a root log covers `log`.

    A root log collects several logs' checkpoints (`root_log.py`). `shard` has the data for the second proof, and `root_note` is
    the root log's signed checkpoint.
    """
    return f"{prove(log, index, message)}\n{_text(shard.checkpoint.text.encode(), shard.index, shard.path, root_note)}"


def _text(extra: bytes, index: int, path: Sequence[bytes], checkpoint: str) -> str:
    hashes = "".join(f"{base64.b64encode(digest).decode()}\n" for digest in path)
    return f"{MAGIC}\nextra {base64.b64encode(extra).decode()}\nindex {index}\n{hashes}\n{checkpoint}"


def _message(log: SignedLog, entry: dict[str, Any], sought: str) -> bytes:
    records = MessageRecords(log.path).of(entry)
    for index, record in enumerate(records):
        if decode_record(record).id == sought:
            return msgspec.json.encode(_Message(record, index, path_of(records, index)))
    raise NotFound(
        f"entry {entry['index']} has no message {sought}",
        hint="`aip audit query --messages` lists the messages of each entry",
    )


def verify_proof(text: str, trusted: Sequence[signed_note.Verifier], witnesses_min: int = 0) -> Proved:
    """Verify the proof of an entry. Raises `NotVerified`, which names the problem."""
    inner, under_root, outer = text.partition(f"\n\n{MAGIC}\n")
    extra, index, proof, checkpoint_text = _parts(inner + "\n" if under_root else text)
    line, _, message = extra.partition(b"\n")
    try:
        if under_root:
            checkpoint, witnesses = _under_root(checkpoint_text, f"{MAGIC}\n{outer}", trusted, witnesses_min)
        else:
            checkpoint = signed_note.verify(checkpoint_text, trusted, witnesses_min)
            witnesses = signed_note.open_note(checkpoint_text, trusted).witnessed
        verify_inclusion(leaf_hash(line), index, checkpoint.size, proof, checkpoint.root)
    except Unverified as error:
        raise NotVerified(
            f"the proof of entry {index}: {error.message}", hint="is --trust the key of this log?"
        ) from None
    entry = msgspec.json.decode(line)
    if not isinstance(entry, dict) or entry.get("index") != index or entry.get("hash") != line_hash(line):
        raise NotVerified(f"leaf {index} of the log is not an entry with that index and a correct hash")
    return Proved(entry, checkpoint, witnesses, _proved_message(entry, message) if message else None)


def _under_root(
    stated: str, outer: str, trusted: Sequence[signed_note.Verifier], witnesses_min: int
) -> tuple[signed_note.Checkpoint, dict[str, int]]:
    """Verify that a root log, which collects other logs' checkpoints, holds the checkpoint `stated`. `outer` is the proof.

    Return a pair: the parsed `stated`, and a dict of the witnesses who cosigned the root log's checkpoint. The dict maps each
    witness's name to the time of its signature.
    """
    leaf, index, path, root_text = _parts(outer)
    root = signed_note.verify(root_text, trusted, witnesses_min)
    checkpoint = verify_shard(ShardProof(signed_note.parse(stated), index, root.size, tuple(path)), root)
    if checkpoint.text.encode() != leaf:
        raise Unverified("the root log holds a different checkpoint of the log")
    return checkpoint, signed_note.open_note(root_text, trusted).witnessed


def _proved_message(entry: dict[str, Any], told: bytes) -> Envelope:
    try:
        message = msgspec.json.decode(told, type=_Message)
        root, count = root_of(entry), entry["detail"].get("admitted")
        if root is None or not isinstance(count, int):
            raise Unverified(f"entry {entry['index']} is not a flush entry, so it has no messages to prove")
        verify_inclusion(leaf_hash(message.record), message.index, count, message.path, root)
        return decode_record(message.record)
    except Unverified as error:
        raise NotVerified(f"the message of entry {entry['index']}: {error.message}") from None
    except msgspec.DecodeError as error:
        raise NotVerified(f"the message of entry {entry['index']} is invalid: {error}") from None


def _parts(text: str) -> tuple[bytes, int, list[bytes], str]:
    if len(text) > PROOF_CHARS_MAX:
        raise NotVerified("the file is too long to be the proof of an entry")
    head, gap, checkpoint = text.partition("\n\n")
    magic, *lines = head.split("\n")
    try:
        if magic != MAGIC or not gap:
            raise ValueError("the proof's header is missing")
        extra, index, *hashes = lines
        if not extra.startswith("extra ") or not index.startswith("index ") or len(hashes) > PROOF_HASHES_MAX:
            raise ValueError("the proof lacks the entry, its index or its hashes")
        number = int(index.removeprefix("index "))
        if index != f"index {number}" or number < 0:
            raise ValueError("the entry's index is not a valid number")
        line = from_base64(extra.removeprefix("extra "))
        return line, number, [from_base64(text) for text in hashes], checkpoint
    except ValueError as error:
        raise NotVerified(
            f"not the proof of an entry: {error}", hint=f"a proof is a text that begins with {MAGIC}"
        ) from None
