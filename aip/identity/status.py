"""Status lists: an issuer publishes which of its credentials are revoked (W3C Bitstring Status List 1.0).

A status list is itself a credential, with `ENTRIES` bits. Each credential names the list and its index in it. A verifier
fetches the same list for all credentials, so the issuer does not learn which one is being verified.

`is_revoked` guarantees that the list is signed by the credential's issuer, is valid now, and is the list that the credential
names. If the list cannot be read, the credential is refused. `decoded` never unpacks more than `LIST_BYTES_MAX`, whatever the
compressed list claims.

`IssuedCredentials` is the state of an issuer. Indexes are drawn at random, so that an index does not reveal when its credential
was issued.
"""

from __future__ import annotations

import base64
import binascii
import gzip
import random
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from ..errors import UsageError
from ..runtime.journal.records import Record
from . import credential
from .credential import CREDENTIAL, V2, Issuers, Verified
from .did import ProofRefused, did_of
from .proof import Json, SigningKey, base64url, time_text

ENTRIES = 131_072  # The specification's minimum list size, which hides each credential among many.
LIST_BYTES_MAX = 2**20  # Enough for eight million credentials in one list.
# The maximum number of credentials valid at once, so that finding a free index takes two tries on average.
ISSUED_MAX = ENTRIES // 2
STATUSES_MAX = 4  # The maximum number of status lists per credential, since each must be fetched.
LIST_TYPE, ENTRY_TYPE = "BitstringStatusListCredential", "BitstringStatusListEntry"
REVOCATION = "revocation"
# The kinds of status list that can make a credential invalid.
REFUSING = frozenset({REVOCATION, "suspension"})


# Lists ----------------------------------------------------------------------------------------------------------------


def encoded(places: Iterable[int]) -> str:
    """Encode a status list with the given bits set. Index 0 is the highest bit of the first byte."""
    bits = bytearray(ENTRIES // 8)
    for place in places:
        bits[place // 8] |= 0x80 >> place % 8
    return "u" + base64url(gzip.compress(bytes(bits), mtime=0))


def decoded(text: object) -> bytes:
    """Decode a status list into its bits. Raises `ProofRefused` if it is malformed or has an invalid size."""
    if not isinstance(text, str) or not text.startswith("u"):
        raise ProofRefused("the status list is not in multibase base64url", reason="status")
    inflater = zlib.decompressobj(wbits=31)
    try:
        packed = base64.b64decode(text[1:] + "=" * (-len(text[1:]) % 4), b"-_", validate=True)
        bits = inflater.decompress(packed, LIST_BYTES_MAX)
    except binascii.Error, ValueError, zlib.error:
        raise ProofRefused("the status list cannot be unpacked", reason="status") from None
    if not inflater.eof:
        raise ProofRefused(
            f"the status list is cut short or unpacks to more than {LIST_BYTES_MAX} bytes", reason="size"
        )
    if len(bits) * 8 < ENTRIES:
        raise ProofRefused(f"a status list must have at least {ENTRIES} entries", reason="status")
    return bits


def entry(url: str, place: int) -> Json:
    """Build a credential's `credentialStatus` entry for its index in the list at `url`."""
    return {
        "type": ENTRY_TYPE,
        "statusPurpose": REVOCATION,
        "statusListIndex": str(place),
        "statusListCredential": url,
    }


def list_credential(
    url: str, places: Iterable[int], key: SigningKey, now: float, until: float | None
) -> Json:
    """Build the signed status list to publish at `url`, in which the credentials at the indexes `places` are revoked."""
    document: Json = {
        "@context": [V2],
        "id": url,
        "type": [CREDENTIAL, LIST_TYPE],
        "issuer": did_of(key.public_key()),
        "validFrom": time_text(now),
        "credentialSubject": {
            "id": f"{url}{'-' if '#' in url else '#'}list",
            "type": "BitstringStatusList",
            "statusPurpose": REVOCATION,
            "encodedList": encoded(places),
        },
    }
    if until is not None:
        document["validUntil"] = time_text(until)
    return credential.signed(document, key, now)


def is_revoked(found: Verified, issuers: Issuers, now: float, read: Callable[[str], Json]) -> bool:
    """Return whether a status list revokes or suspends the credential. `read` fetches a list by URL. Raises `ProofRefused`."""
    if len(found.statuses) > STATUSES_MAX:
        raise ProofRefused(f"the credential is in more than {STATUSES_MAX} status lists", reason="size")
    return any(_is_set(status, found.issuer, issuers, now, read) for status in found.statuses)


def _is_set(
    status: Mapping[str, Any], issuer: str, issuers: Issuers, now: float, read: Callable[[str], Json]
) -> bool:
    if status.get("type") != ENTRY_TYPE or status.get("statusSize", 1) != 1:
        raise ProofRefused(
            f"the status of kind {str(status.get('type'))[:60]!r} cannot be checked", reason="status"
        )
    purpose, url, place = (
        str(status.get(name)) for name in ("statusPurpose", "statusListCredential", "statusListIndex")
    )
    if purpose not in REFUSING:
        return False
    document = read(url)
    listed = credential.verify(document, {issuer: issuers[issuer]}, now, is_revoked=lambda _: False)
    if LIST_TYPE not in listed.types or document.get("id") != url:
        raise ProofRefused(f"the document at {url[:200]} is not the status list", reason="status")
    purposes = listed.claims.get("statusPurpose")
    if purpose not in (purposes if isinstance(purposes, list) else [purposes]):
        raise ProofRefused(f"the status list's `statusPurpose` does not include {purpose}", reason="status")
    bits = decoded(listed.claims.get("encodedList"))
    if not place.isdecimal() or len(place) > 10 or int(place) >= len(bits) * 8:
        raise ProofRefused(
            f"the credential's index in the status list is invalid: {place[:20]}", reason="status"
        )
    return bool(bits[int(place) // 8] & 0x80 >> int(place) % 8)


# The issuer's state ---------------------------------------------------------------------------------------------------


class Issued(msgspec.Struct, frozen=True, array_like=True):
    place: int
    id: str  # The credential's id.
    address: str  # The agent's address, including its code version.
    epoch: int  # The sequence number of the newest kill order when the credential was issued.
    until: float
    document: bytes
    revoked: bool = False


_encode = msgspec.msgpack.Encoder().encode
_issued = msgspec.msgpack.Decoder(Issued)
_all_issued = msgspec.msgpack.Decoder(list[Issued])


class IssuedCredentials:
    """An issuer's credentials by status list index, rebuilt from its journal."""

    ISSUED, REVOKED = 1, 2

    def __init__(self) -> None:
        self.by_place: dict[int, Issued] = {}

    def new_place(self, rng: random.Random, now: float) -> int:
        """Pick a random free index, reusing those of expired credentials. Raises `UsageError` if the list is full."""
        if len(self.by_place) >= ISSUED_MAX:
            self.by_place = {place: item for place, item in self.by_place.items() if item.until > now}
        if len(self.by_place) >= ISSUED_MAX:
            raise UsageError(
                f"limit of {ISSUED_MAX} valid credentials reached", hint="issue them for a shorter time"
            )
        while (place := rng.randrange(ENTRIES)) in self.by_place:
            pass
        return place

    def issued(self, one: Issued) -> tuple[int, bytes]:
        """Register a newly issued credential, and return the journal record for it as (kind, payload)."""
        self.by_place[one.place] = one
        return self.ISSUED, _encode(one)

    def revoked(self, place: int) -> tuple[int, bytes]:
        self.by_place[place] = msgspec.structs.replace(self.by_place[place], revoked=True)
        return self.REVOKED, place.to_bytes(4, "big")

    def apply(self, record: Record) -> None:
        if record.kind == self.ISSUED:
            self.issued(_issued.decode(record.payload))
        elif record.kind == self.REVOKED:
            self.revoked(int.from_bytes(record.payload, "big"))

    def snapshot(self) -> bytes:
        return _encode(list(self.by_place.values()))

    def restore(self, snapshot: bytes) -> None:
        self.by_place = {item.place: item for item in _all_issued.decode(snapshot)}
