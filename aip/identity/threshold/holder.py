"""A share holder: stores one node's key shares, and uses them only for requests that it has verified.

    request                          condition
    cosign an audit log checkpoint   the checkpoint extends the last one that this holder saw, and the timestamp is current
    sign a document                  the audit log has an entry for that document, proven by such a checkpoint
    distribute (deal) new shares     the audit log has an entry for that dealing, proven by such a checkpoint
    switch to newer shares (epoch)   all new holders have confirmed their shares. Also, this holder took part in the dealing,
                                     or enough current holders took part to include at least one honest holder

Guarantees
  - A new share is on disk before it is confirmed. The same file keeps the old share until all holders have confirmed.
  - A signing nonce exists only in memory and belongs to one message. It is removed from the list of nonces before use.
    So neither a crash nor a restored backup can cause a nonce to be reused.

Limits: a holder checks the audit log's name and history. It does not check the key that signs the log, because a restored data
directory may have lost that key. Use of the data directory's encryption key is not logged, since that key is needed before the
log opens.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

import msgspec
from cachetools import FIFOCache

from ...base.system import sync_file
from ...base.system.private_file import is_draft, make_folder, shred, write_private
from ...errors import Corrupt
from ...governance.audit import signed_note
from ...governance.audit.merkle_tree import leaf_hash, verify_inclusion
from ...governance.audit.signed_note import COSIGNATURE, KEY_BYTES, Checkpoint, Signer, Verifier
from ...governance.audit.witness import Witness, WitnessFolder, WitnessStore
from ...storage.crypto import sealed_box
from ..proof import LEEWAY_S, Signable, read_document
from . import frost, requests
from .dealing import Participant, Terms, is_box_key
from .groups import Entropy, GroupName
from .records import (
    Committee,
    HolderRefused,
    Identity,
    KeyRecord,
    SharedKey,
    Signed,
    encode,
    name_of,
    read_json,
)

# The maximum number of unused signing nonces to keep. Dropping older ones is safe: signatures are made one at a time, so those
# signatures have already ended without this holder.
NONCES_MAX = 16
# The maximum number of keys for which one node holds shares. A data directory needs two keys. Unused keys may remain from an
# interrupted key generation, or from an earlier data directory at the same path.
KEYS_MAX = 100
_DAMAGED = "remove this node's folder `shares`, and run `aip keys refresh`"

_requests: msgspec.msgpack.Decoder[requests.Request] = msgspec.msgpack.Decoder(requests.Request)


class Holding(msgspec.Struct, frozen=True):
    """A holder's state for one key."""

    record: KeyRecord | None = None
    share: bytes | None = None
    # A new key and this holder's share of it, kept here until all holders are known to have confirmed their shares.
    pending: tuple[SharedKey, bytes] | None = None
    format: Literal[1] = 1


class HolderStore(Protocol):
    seed: bytes  # The seed of the holder's identity key.

    def ids(self) -> list[str]: ...

    def read(self, id: str) -> Holding: ...

    def write(self, id: str, holding: Holding) -> None:
        """Store a key's state atomically and durably."""

    def remove(self, id: str) -> None: ...

    def checkpoints(self, id: str) -> WitnessStore: ...


@dataclass(frozen=True, slots=True)
class _PendingSignature:
    request: requests.Commit
    message: bytes
    nonces: frost.Pair
    commitment: frost.Pair


class Holder:
    """Holds one node's key shares, and handles one request at a time.

    With `unseals`, the holder answers requests for its part of the data directory's encryption key. The flag is set only while
    a platform starts.
    """

    def __init__(
        self, store: HolderStore, clock: Callable[[], float], entropy: Entropy, *, unseals: bool = False
    ) -> None:
        self._store = store
        self._clock = clock
        self._entropy = entropy
        self._unseals = unseals
        self.identity = Identity(store.seed)
        self._witness_key = Signer(f"aip/holder/{name_of(self.identity.public)}", store.seed, COSIGNATURE)
        self._participant: Participant | None = None
        self._promises: FIFOCache[bytes, _PendingSignature] = FIFOCache(NONCES_MAX)

    def answer(self, payload: bytes) -> bytes:
        """Handle an encoded request and return the response. Raises `HolderRefused`, or the error of an invalid proof."""
        try:
            request = _requests.decode(payload)
        except ValueError as error:
            raise HolderRefused(f"the payload is not a request for a holder: {error}") from None
        return encode(self._answer(request))

    def _answer(self, request: requests.Request) -> object:
        match request:
            case requests.Hello(session, records):
                return self.identity.sign("hello", session, encode(self._presence(records)))
            case requests.Offer(session):
                self._participant = Participant(self.identity, session, self._entropy)
                return self._participant.offer
            case requests.DealShares(session, terms, proof):
                return self._dealing(session).deal(terms, self._share_to_deal(terms, proof))
            case requests.CheckDeals(session, deals):
                return self._dealing(session).check(deals)
            case requests.AnswerComplaints(session, checks):
                return self._dealing(session).answer(checks)
            case requests.SumShares():
                return self._sum(request)
            case requests.Commit():
                return self._commit(request)
            case requests.Sign():
                return self._sign(request)
            case requests.Unseal():
                return self._unseal(request)

    def _presence(self, records: tuple[KeyRecord, ...]) -> requests.Presence:
        held, later = [], []
        for record in records:
            holding = self._settle(record)
            if holding.record is None:
                continue
            if holding.record.key == record.key and holding.share is not None:
                held.append(record.committee.id)
            elif holding.record.committee.epoch > record.committee.epoch:
                later.append(holding.record)
        return requests.Presence(tuple(held), tuple(later))

    def _settle(self, record: KeyRecord) -> Holding:
        """Switch to `record` if it is newer than the stored record of its key and can be trusted.

        Return the key's stored state.
        """
        new, holding = record.committee, self._store.read(record.committee.id)
        old, pending = holding.record.committee if holding.record else None, holding.pending
        if old is not None and new.epoch <= old.epoch:
            return holding
        share = pending[1] if pending is not None and pending[0] == record.key else None
        has_dealt = self._participant is not None and self._participant.committee == new
        is_vouched = old is not None and (has_dealt or len({*old.holders} & {*new.holders}) > old.faulty_max)
        if (share is None and not is_vouched) or not record.is_confirmed():
            return holding
        holding = Holding(
            record, share, pending if pending and pending[0].committee.epoch > new.epoch else None
        )
        self._store.write(new.id, holding)
        if has_dealt:
            # Discard the shares that this holder dealt, since together they reveal its old share.
            self._participant = None
        if share is not None:
            self._remove_other_sharings(record.key)
        return holding

    def _remove_other_sharings(self, key: SharedKey) -> None:
        """Erase this holder's obsolete shares of `key`.

        A key recovery or an interrupted distribution of shares can leave such shares behind. They are stored under other ids
        than the current share, so a refresh would never overwrite them.
        """
        for id in set(self._store.ids()) - {key.committee.id}:
            other = self._store.read(id)
            shared = other.record.key if other.record else other.pending[0] if other.pending else None
            if shared is not None and shared.public == key.public:
                self._store.remove(id)

    def _dealing(self, session: bytes) -> Participant:
        if self._participant is None or self._participant.session != session:
            raise HolderRefused(
                "unknown session for dealing key shares: this holder was restarted, or has joined another session"
            )
        return self._participant

    def _share_to_deal(self, terms: Terms, proof: requests.LogProof | None) -> bytes | None:
        new, holding = terms.committee, self._store.read(terms.committee.id)
        if holding.record is not None:
            old = holding.record.committee
            if new.epoch <= old.epoch or (new.group, new.log) != (old.group, old.log):
                raise HolderRefused(
                    f"cannot deal new key shares: their epoch is not a valid successor to this holder's, {old.epoch}"
                )
        elif len({new.id, *self._store.ids()}) > KEYS_MAX:
            raise HolderRefused(f"key limit reached: this holder has shares of {KEYS_MAX} keys already")
        if new.log:
            self._verify(new, proof, requests.dealing_entry(terms))
        return holding.share if holding.record is not None and holding.record.key == terms.source else None

    def _sum(self, request: requests.SumShares) -> Signed:
        key, share, confirmation = self._dealing(request.session).sum(request.answers)
        self._participant, id = None, key.committee.id
        self._store.write(id, msgspec.structs.replace(self._store.read(id), pending=(key, share)))
        return confirmation

    def _commit(self, request: requests.Commit) -> frost.Pair:
        key, share = self._share(request.id, request.epoch, "ed25519")
        if isinstance(subject := request.subject, Signable):
            self._verify(key.committee, request.proof, requests.signing_entry(subject))
            message = subject.message
        elif abs(subject - self._clock()) > LEEWAY_S:
            raise HolderRefused(
                "clock mismatch: the cosignature would state another time than this holder's clock shows"
            )
        else:
            message = signed_note.cosigned(self._verify(key.committee, request.proof, None).text, subject)
        nonces, commitment = frost.commit(share, self._entropy)
        self._promises[request.session] = _PendingSignature(request, message, nonces, commitment)
        return commitment

    def _sign(self, request: requests.Sign) -> bytes:
        promise = self._promises.pop(request.session, None)
        if promise is None:
            raise HolderRefused("cannot sign: the nonces of this signature were used, or lost in a restart")
        key, share = self._share(promise.request.id, promise.request.epoch, "ed25519")
        index, commitments = key.committee.index(self.identity.public), request.commitments
        if (
            commitments.get(index) != promise.commitment
            or len(commitments) < key.committee.need
            or not all(1 <= signer <= len(key.committee.holders) for signer in commitments)
            or not all(frost.is_commitment(pair) for signer, pair in commitments.items() if signer != index)
        ):
            raise HolderRefused(
                "cannot sign: the commitments are too few, lie outside the group, or lack this holder's commitment"
            )
        return frost.Signing(key.public, promise.message, commitments).sign(index, share, promise.nonces)

    def _unseal(self, request: requests.Unseal) -> bytes:
        if not self._unseals or not is_box_key(request.public):
            raise HolderRefused(
                "request refused: the data directory's key is given out only at a start of the platform, and only encrypted"
            )
        from . import bls

        _, share = self._share(request.id, request.epoch, "bls12-381")
        part = bls.sign(share, requests.UNSEALING)
        return sealed_box.seal(request.public, part, self._entropy(sealed_box.KEY_BYTES))

    def _share(self, id: str, epoch: int, group: GroupName) -> tuple[SharedKey, bytes]:
        holding = self._store.read(id)
        if holding.record is None or holding.share is None or holding.record.committee.group != group:
            raise HolderRefused("this holder has no share of that key")
        if (held := holding.record.committee.epoch) != epoch:
            raise HolderRefused(
                f"wrong key epoch: this holder has a share of epoch {held}, not of epoch {epoch}"
            )
        return holding.record.key, holding.share

    def _verify(
        self, committee: Committee, proof: requests.LogProof | None, entry: requests.Entry | None
    ) -> Checkpoint:
        """Verify the audit log checkpoint in `proof`, and that it includes `entry`. Store it as the last checkpoint seen."""
        if proof is None or (checkpoint := signed_note.parse(proof.note)).origin != committee.log:
            raise HolderRefused(f"the request has no checkpoint of the audit log {committee.log}")
        if entry is not None:
            verify_inclusion(
                leaf_hash(proof.line), proof.index, checkpoint.size, proof.inclusion, checkpoint.root
            )
            logged = read_document(proof.line)
            if any(logged.get(name) != value for name, value in msgspec.structs.asdict(entry).items()):
                raise HolderRefused("the entry in the audit log is about something else than this request")
        witness = Witness(self._witness_key, self._store.checkpoints(committee.id))
        log = Verifier.parse(proof.log_key)
        witness.add_checkpoint(proof.old_size, proof.consistency, proof.note, log, int(self._clock()))
        return checkpoint


class HolderFolder:
    """A file-based `HolderStore`: `holder.key`, plus `ID/share.json` and the last checkpoint for each key."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        make_folder(folder)
        path = folder / "holder.key"
        with suppress(FileExistsError):
            write_private(path, os.urandom(KEY_BYTES))
        self.seed = path.read_bytes()
        if len(self.seed) != KEY_BYTES:
            raise Corrupt(f"{path} is damaged", hint=_DAMAGED)

    def ids(self) -> list[str]:
        return [path.name for path in self._folder.iterdir() if path.is_dir()]

    def read(self, id: str) -> Holding:
        return read_json(self._folder / id / "share.json", Holding, _DAMAGED) or Holding()

    def write(self, id: str, holding: Holding) -> None:
        path = self._folder / id / "share.json"
        make_folder(path.parent)
        if not path.exists():
            write_private(path, msgspec.json.encode(holding), replace=True)
            return
        with path.open("r+b", buffering=0) as old:
            write_private(path, msgspec.json.encode(holding), replace=True)
            # Wipe the old share only if its file has no link left: a remaining hard link belongs to a backup.
            if not (status := os.fstat(old.fileno())).st_nlink:
                old.write(bytes(status.st_size))
                sync_file(old.fileno())
        for draft in filter(is_draft, list(path.parent.iterdir())):
            shred(draft)

    def remove(self, id: str) -> None:
        self.write(id, Holding())
        shutil.rmtree(self._folder / id)

    def checkpoints(self, id: str) -> WitnessStore:
        make_folder(self._folder / id)
        return WitnessFolder(self._folder / id)
