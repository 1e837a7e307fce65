"""The requests that a share holder accepts, and the audit entries that it requires for them."""

from __future__ import annotations

import hashlib
from typing import Any

import msgspec

from ..proof import Signable, read_document
from .dealing import Terms
from .frost import Pair
from .records import HolderRefused, KeyId, KeyRecord, Signed, digest_of, name_of

DOCUMENT_BYTES_MAX = 16 * 2**20  # The size limit for signing. An agent card may have large schemas.
PROOF_MESSAGE_BYTES = 64
NAME_CHARS_MAX = 200  # The maximum length of a value that an audit entry quotes from a document.
UNSEALING = b"aip/at-rest/1/nodes"  # The BLS signature over this message is the data directory's key.


class Entry(msgspec.Struct, frozen=True):
    """The fields of an audit entry that a holder checks."""

    kind: str
    subject: str
    detail: dict[str, Any]


def signing_entry(document: Signable) -> Entry:
    """Build the audit entry that must be logged before `document` is signed.

    Raises `ProofRefused` if the document's body is not a JSON object.
    """
    if document.form == "jws" and len(document.message) <= PROOF_MESSAGE_BYTES:
        raise HolderRefused(
            "cannot sign a JWS this short: it could pass for the hashes that are signed for another document"
        )
    body = read_document(document.body, DOCUMENT_BYTES_MAX)
    kind, about = body.get("type", "card"), body.get("credentialSubject")
    detail = {
        "type": (" ".join(map(str, kind)) if isinstance(kind, list) else str(kind))[:NAME_CHARS_MAX],
        "about": str(about.get("id", "") if isinstance(about, dict) else "")[:NAME_CHARS_MAX],
        "digest": hashlib.sha256(document.message).hexdigest(),
    }
    return Entry("keys.signing", str(body.get("id", body.get("name", "")))[:NAME_CHARS_MAX], detail)


def dealing_entry(terms: Terms) -> Entry:
    committee = terms.committee
    detail = {
        "epoch": committee.epoch,
        "is_new": terms.source is None,
        "holders": [name_of(holder) for holder in committee.holders],
        "recovery": committee.recovery.id,
        "digest": digest_of(terms).hex(),
    }
    return Entry("keys.dealing", committee.id, detail)


class LogProof(msgspec.Struct, frozen=True):
    """An audit log checkpoint (`note`) with two Merkle proofs.

    `inclusion` proves that the log contains the entry `line`. `consistency` proves that the log extends its earlier state of
    `old_size` entries, which the share holder last saw.
    """

    note: str
    log_key: str
    line: bytes = b""
    index: int = 0
    inclusion: tuple[bytes, ...] = ()
    old_size: int = 0
    consistency: tuple[bytes, ...] = ()


class _Request(msgspec.Struct, frozen=True, tag=True):
    session: bytes  # A random id shared by all steps of one operation.


class Hello(_Request, frozen=True):
    """Sends a holder the current key records. The response is a signed `Presence`."""

    records: tuple[KeyRecord, ...]


class Presence(msgspec.Struct, frozen=True):
    held: tuple[str, ...]  # The ids of the keys of which this holder has a share.
    later: tuple[KeyRecord, ...]  # The holder's records that have a later epoch than those it was sent.


class Offer(_Request, frozen=True):
    pass


class DealShares(_Request, frozen=True):
    terms: Terms
    proof: LogProof | None


class CheckDeals(_Request, frozen=True):
    deals: tuple[Signed, ...]


class AnswerComplaints(_Request, frozen=True):
    checks: tuple[Signed, ...]


class SumShares(_Request, frozen=True):
    answers: tuple[Signed, ...]


class Commit(_Request, frozen=True):
    """Asks a share holder to commit to its nonces. This is round one of a FROST threshold signature.

    To sign a document, `subject` is that document. To cosign the audit log checkpoint in `proof`, `subject` is the timestamp
    for the signature.
    """

    id: KeyId
    epoch: int
    subject: Signable | int
    proof: LogProof


class Sign(_Request, frozen=True):
    commitments: dict[int, Pair]


class Unseal(_Request, frozen=True):
    """Asks a share holder for its part of the data directory's encryption key.

    The holder encrypts its reply with `public`, the requester's public key.
    """

    id: KeyId
    epoch: int
    public: bytes


Request = Hello | Offer | DealShares | CheckDeals | AnswerComplaints | SumShares | Commit | Sign | Unseal
