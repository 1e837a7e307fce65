"""Proofs on JSON documents: W3C Data Integrity 1.0 with the suite `eddsa-jcs-2022`, and JSON Web Signatures over canonical
JSON.

    sign(document, key, method, created=…)     returns the document with one more proof
    verify(document, keys, now)                returns its proofs, if all of them verify

A proof signs two SHA-256 hashes: first that of its own options, then that of the document. Both are hashed as canonical JSON
(RFC 8785). Several proofs are a *set*. A proof with `previousProof` also signs the proofs named there, which makes a *chain*.

Each proof names its key by a verification method (a key id). `verify` guarantees that each proof was made with the matching key
in `keys`. Each proof also has the expected `purpose`, and covers the entire document. No proof was made after `now`, and none
has expired.

`verify` does not check whether the signer may make the document's claims. The caller must check that the keys belong to the
issuer (`credential.py`).

Limits: other suites are refused, even alongside a valid proof. The URLs in `@context` are compared as text, never fetched.

Sources: W3C Verifiable Credential Data Integrity 1.0, 4.2 to 4.6; Data Integrity EdDSA Cryptosuites 1.0, 3.3; RFC 7515.
"""

from __future__ import annotations

import base64
import hashlib
import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Literal, Protocol

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from ..base.formats.canonical_json import NotCanonical, canonical
from .did import Keys, ProofRefused, from_multibase, to_multibase

Json = dict[str, Any]

TYPE, SUITE = "DataIntegrityProof", "eddsa-jcs-2022"
ASSERTION, AUTHENTICATION = "assertionMethod", "authentication"
# The size limit of a document. It fits a status list of a million entries, which takes 170 KB if incompressible.
DOCUMENT_BYTES_MAX = 256 * 2**10
# The maximum number of proofs per document, since each proof requires hashing the document. It allows a quorum of signers.
PROOFS_MAX = 16
LEEWAY_S = 60.0  # The tolerated skew between network-synchronized clocks.
JWS_ALGORITHM = "EdDSA"
_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:\d\d)\Z", re.ASCII)


class Signable(msgspec.Struct, frozen=True):
    """A document ready for signing.

    `body` is the document. `head` holds the proof's options or the JWS header, depending on `form`. Both are canonical JSON.
    """

    form: Literal["proof", "jws"]
    head: bytes
    body: bytes

    @property
    def message(self) -> bytes:
        """The bytes to sign."""
        if self.form == "jws":
            return f"{base64url(self.head)}.{base64url(self.body)}".encode()
        return hashlib.sha256(self.head).digest() + hashlib.sha256(self.body).digest()


class DocumentSigner(Protocol):
    """A signer that needs to see the document rather than only its hash, such as a key shared among nodes."""

    def public_key(self) -> Ed25519PublicKey: ...

    def sign_document(self, document: Signable) -> bytes: ...


SigningKey = Ed25519PrivateKey | DocumentSigner


def _signature(key: SigningKey, document: Signable) -> bytes:
    return key.sign(document.message) if isinstance(key, Ed25519PrivateKey) else key.sign_document(document)


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


# Documents ------------------------------------------------------------------------------------------------------------


def read_document(data: bytes, most: int = DOCUMENT_BYTES_MAX) -> Json:
    """Parse a JSON object strictly, so that every JSON parser would see the same content. Raises `ProofRefused`."""
    if len(data) > most:
        raise ProofRefused(f"document too large: {len(data)} bytes, limit {most}", reason="size")
    try:
        value = json.loads(data.decode(), object_pairs_hook=_unique, parse_constant=_no_number)
        canonical(value)  # This rejects numbers that parsers would round, and too deep nesting.
    except RecursionError:
        raise ProofRefused("the document is too deep", reason="size") from None
    except (ValueError, NotCanonical) as error:
        raise ProofRefused(f"the document is not plain JSON: {error}", reason="form") from None
    if not isinstance(value, dict):
        raise ProofRefused("the document is not a JSON object", reason="form")
    return value


def _unique(members: Sequence[tuple[str, Any]]) -> Json:
    """Reject duplicate names in an object, since JSON parsers disagree on which value wins (RFC 8259, section 4)."""
    unique = dict(members)
    if len(unique) < len(members):
        names = [name for name, _ in members]
        twice = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"the name {twice[:60]!r} appears twice")
    return unique


def _no_number(text: str) -> Any:
    raise ValueError(f"{text} is not a JSON number")


def time_text(at: float) -> str:
    return datetime.fromtimestamp(int(at), UTC).isoformat().replace("+00:00", "Z")


def time_of(text: object) -> float:
    """Parse an XML Schema dateTimeStamp into seconds since the Unix epoch. Raises `ProofRefused`."""
    try:
        if isinstance(text, str) and _TIME.match(text):
            return datetime.fromisoformat(text).timestamp()
    except ValueError, OverflowError:
        pass
    raise ProofRefused(
        f"not a time with a zone: {str(text)[:60]!r}",
        reason="form",
        hint="write it like 2027-01-31T12:00:00Z",
    )


# Data Integrity -------------------------------------------------------------------------------------------------------


def sign(
    document: Mapping[str, Any],
    key: SigningKey,
    method: str,
    *,
    created: str,
    purpose: str = ASSERTION,
    **options: Any,
) -> Json:
    """Return the document with a new proof by `method` after its existing proofs. `options` become members of the proof."""
    proofs = proofs_of(document)
    proof = {
        "type": TYPE,
        "cryptosuite": SUITE,
        "created": created,
        "verificationMethod": method,
        "proofPurpose": purpose,
        **options,
    }
    if "@context" in document:
        proof["@context"] = document["@context"]
    proof["proofValue"] = to_multibase(_signature(key, _signable(document, proof, proofs)))
    return {**document, "proof": [*proofs, proof] if proofs else proof}


def verify(document: Mapping[str, Any], keys: Keys, now: float, *, purpose: str = ASSERTION) -> list[Json]:
    """Verify every proof of the document, and return the proofs. Raises `ProofRefused`."""
    proofs = proofs_of(document)
    if not proofs:
        raise ProofRefused("the document has no proof", reason="signature")
    for proof in proofs:
        _check_options(proof, now, purpose)
        method = proof.get("verificationMethod")
        key = keys.get(method) if isinstance(method, str) else None
        if key is None:
            raise ProofRefused(
                f"the proof is by {str(method)[:200]}, whose key is not known here", reason="key"
            )
        signature = from_multibase(proof.get("proofValue"))
        try:
            key.verify(signature, signed_bytes(document, proof, proofs))
        except InvalidSignature:
            raise ProofRefused(
                f"the signature of {method} is invalid: the document was changed", reason="signature"
            ) from None
    return proofs


def proofs_of(document: Mapping[str, Any]) -> list[Json]:
    """Return a document's proofs as a list, whether it has none, one or several. Raises `ProofRefused`."""
    value = document.get("proof", [])
    proofs = value if isinstance(value, list) else [value]
    if len(proofs) > PROOFS_MAX:
        raise ProofRefused(f"too many proofs: {len(proofs)}, limit {PROOFS_MAX}", reason="size")
    if not all(isinstance(proof, dict) for proof in proofs):
        raise ProofRefused("a proof is not a JSON object", reason="form")
    return proofs


def signed_bytes(document: Mapping[str, Any], proof: Mapping[str, Any], proofs: Iterable[Json]) -> bytes:
    """Return the 64 bytes that a proof signs. Raises `ProofRefused`."""
    return _signable(document, proof, proofs).message


def _signable(document: Mapping[str, Any], proof: Mapping[str, Any], proofs: Iterable[Json]) -> Signable:
    options = {name: value for name, value in proof.items() if name != "proofValue"}
    content = covered(document, proof, proofs)
    try:
        return Signable("proof", canonical(options), canonical(content))
    except NotCanonical as error:
        raise ProofRefused(f"the document has no canonical form: {error}", reason="form") from None


def covered(document: Mapping[str, Any], proof: Mapping[str, Any], proofs: Iterable[Json]) -> Json:
    """Return the content that a proof signs: the document without proofs, except those named in `previousProof`."""
    content = {name: value for name, value in document.items() if name != "proof"}
    if "@context" in proof:
        content["@context"] = _first_contexts(document.get("@context"), proof["@context"])
    if (previous := proof.get("previousProof")) is not None:
        names = previous if isinstance(previous, list) else [previous]
        matching = [other for other in proofs if other.get("id") in names and other is not proof]
        ids = [other["id"] for other in matching if isinstance(other["id"], str)]
        if not names or not len(names) == len(matching) == len(set(ids)):
            raise ProofRefused(
                "a proof names a previous proof that is missing or duplicated", reason="signature"
            )
        content["proof"] = matching
    return content


def _first_contexts(present: Any, signed: Any) -> Any:
    """Check that the document's `@context` list (`present`) begins with the proof's list (`signed`), and return `signed`."""
    have, were = (value if isinstance(value, list) else [value] for value in (present, signed))
    if have[: len(were)] != were:
        raise ProofRefused(
            "the document's `@context` does not begin with the contexts that its proof signed",
            reason="context",
        )
    return signed


def _check_options(proof: Mapping[str, Any], now: float, purpose: str) -> None:
    if (proof.get("type"), proof.get("cryptosuite")) != (TYPE, SUITE):
        suite = str(proof.get("cryptosuite", proof.get("type")))[:60]
        raise ProofRefused(
            f"proofs of the kind {suite!r} are not supported", reason="key", hint=f"only {SUITE} is supported"
        )
    if proof.get("proofPurpose") != purpose:
        raise ProofRefused(
            f"the proof has the wrong `proofPurpose`: it is not made for {purpose}", reason="purpose"
        )
    created = time_of(proof["created"]) if "created" in proof else -math.inf
    expires = time_of(proof["expires"]) if "expires" in proof else math.inf
    if created > now + LEEWAY_S:
        raise ProofRefused(f"the proof is dated in the future: {proof['created']}", reason="early")
    if now >= expires:
        raise ProofRefused(f"the proof has expired: {proof['expires']}", reason="expired")


# JSON Web Signatures --------------------------------------------------------------------------------------------------


def sign_jws(document: Mapping[str, Any], key: SigningKey, method: str) -> dict[str, str]:
    """Create a detached JWS over the canonical document, as A2A agent cards use (A2A 1.0, 8.4)."""
    head = canonical({"alg": JWS_ALGORITHM, "typ": "JOSE", "kid": method})
    signature = _signature(key, Signable("jws", head, canonical(document)))
    return {"protected": base64url(head), "signature": base64url(signature)}


def verify_jws(document: Mapping[str, Any], signature: Mapping[str, Any], keys: Keys) -> str:
    """Verify a detached JWS and return its signing method. Any `jku` or `jwk` header is ignored. Raises `ProofRefused`."""
    # Import PyJWT late: a plan may bundle its own version, which an import at module load would shadow.
    import jwt

    payload = jwt.utils.base64url_encode(canonical(document)).decode()
    text = f"{signature.get('protected')}.{payload}.{signature.get('signature')}"
    try:
        method = str(jwt.get_unverified_header(text).get("kid", ""))
        if method not in keys:
            raise ProofRefused(f"signed by {method[:200]!r}, whose key is not known here", reason="key")
        jwt.PyJWS().decode(text, keys[method], [JWS_ALGORITHM])
    except jwt.PyJWTError as error:
        raise ProofRefused(f"the signature is invalid: {error}", reason="signature") from None
    return method
