"""Proofs on JSON documents: W3C Data Integrity 1.0 with the suite `eddsa-jcs-2022`, and JSON Web Signatures over canonical
JSON.

    sign(document, key, method, created=…)     the document with one more proof
    verify(document, keys, now)                its proofs, if all of them hold

A proof signs SHA-256 of its own canonical options, then SHA-256 of the canonical document (RFC 8785). Several proofs are a
*set*. A proof with `previousProof` also signs the proofs that it names, which makes a *chain*.

`verify` guarantees: every proof is by a key that `keys` has for its method, for this purpose, and over all of the
document; none was made later than `now` or has expired. It does not say whether the signer may claim what the document says:
the caller compares the methods with the issuer (`credential.py`).

Limits: other suites are refused, also beside a proof that holds. Contexts are compared as text, never fetched.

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
DOCUMENT_BYTES_MAX = 256 * 2**10  # A status list of a million entries has 170 KB, if no bit repeats.
PROOFS_MAX = 16  # Each costs a hash of the document. A quorum of signers fits.
LEEWAY_S = 60.0  # Between two clocks that are set by the network.
JWS_ALGORITHM = "EdDSA"
_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:\d\d)\Z", re.ASCII)


class Signable(msgspec.Struct, frozen=True):
    """A document before it is signed. The head has the options of a proof, or a JWS header. Both parts are canonical JSON."""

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
    """A key that has to see a document, not only its hash, such as one that nodes hold."""

    def public_key(self) -> Ed25519PublicKey: ...

    def sign_document(self, document: Signable) -> bytes: ...


SigningKey = Ed25519PrivateKey | DocumentSigner


def _signature(key: SigningKey, document: Signable) -> bytes:
    return key.sign(document.message) if isinstance(key, Ed25519PrivateKey) else key.sign_document(document)


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


# Documents ------------------------------------------------------------------------------------------------------------


def read_document(data: bytes, most: int = DOCUMENT_BYTES_MAX) -> Json:
    """A JSON object, of which every reader sees the same content. Raises `ProofRefused`."""
    if len(data) > most:
        raise ProofRefused(f"document too large: {len(data)} bytes, limit {most}", reason="size")
    try:
        value = json.loads(data.decode(), object_pairs_hook=_unique, parse_constant=_no_number)
        canonical(value)  # Raises for numbers that readers round, and for values that are too deep.
    except RecursionError:
        raise ProofRefused("the document is too deep", reason="size") from None
    except (ValueError, NotCanonical) as error:
        raise ProofRefused(f"the document is not plain JSON: {error}", reason="form") from None
    if not isinstance(value, dict):
        raise ProofRefused("the document is no JSON object", reason="form")
    return value


def _unique(members: Sequence[tuple[str, Any]]) -> Json:
    """Readers differ in which of two members of one name counts (RFC 8259, section 4)."""
    found = dict(members)
    if len(found) < len(members):
        names = [name for name, _ in members]
        twice = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"the name {twice[:60]!r} is there twice")
    return found


def _no_number(text: str) -> Any:
    raise ValueError(f"{text} is no JSON number")


def time_text(at: float) -> str:
    return datetime.fromtimestamp(int(at), UTC).isoformat().replace("+00:00", "Z")


def time_of(text: object) -> float:
    """Seconds since the Unix epoch of an XML Schema dateTimeStamp. Raises `ProofRefused`."""
    try:
        if isinstance(text, str) and _TIME.match(text):
            return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        pass
    raise ProofRefused(
        f"not a time with a zone: {str(text)[:60]!r}", reason="form", hint="2027-01-31T12:00:00Z"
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
    """The document with a proof by `method`, behind those that it has. `options` are further members of the proof."""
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
    """The proofs of the document, if each of them holds. Raises `ProofRefused`."""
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
    """The proofs of a document, which may be one, a list or none. Raises `ProofRefused`."""
    found = document.get("proof", [])
    proofs = found if isinstance(found, list) else [found]
    if len(proofs) > PROOFS_MAX:
        raise ProofRefused(f"too many proofs: {len(proofs)}, limit {PROOFS_MAX}", reason="size")
    if not all(isinstance(proof, dict) for proof in proofs):
        raise ProofRefused("a proof is no JSON object", reason="form")
    return proofs


def signed_bytes(document: Mapping[str, Any], proof: Mapping[str, Any], proofs: Iterable[Json]) -> bytes:
    """The 64 bytes that a proof signs. Raises `ProofRefused`."""
    return _signable(document, proof, proofs).message


def _signable(document: Mapping[str, Any], proof: Mapping[str, Any], proofs: Iterable[Json]) -> Signable:
    options = {name: value for name, value in proof.items() if name != "proofValue"}
    content = covered(document, proof, proofs)
    try:
        return Signable("proof", canonical(options), canonical(content))
    except NotCanonical as error:
        raise ProofRefused(f"the document has no canonical form: {error}", reason="form") from None


def covered(document: Mapping[str, Any], proof: Mapping[str, Any], proofs: Iterable[Json]) -> Json:
    """The part of the document that a proof signs: all but the proofs that it does not name."""
    content = {name: value for name, value in document.items() if name != "proof"}
    if "@context" in proof:
        content["@context"] = _first_contexts(document.get("@context"), proof["@context"])
    if (previous := proof.get("previousProof")) is not None:
        names = previous if isinstance(previous, list) else [previous]
        matching = [one for one in proofs if one.get("id") in names and one is not proof]
        found = [one["id"] for one in matching if isinstance(one["id"], str)]
        if not names or not len(names) == len(matching) == len(set(found)):
            raise ProofRefused("a proof names a previous one that is not there once", reason="signature")
        content["proof"] = matching
    return content


def _first_contexts(present: Any, signed: Any) -> Any:
    """The contexts that were signed. Others may have been added behind them, which does not change what they say."""
    have, were = (one if isinstance(one, list) else [one] for one in (present, signed))
    if have[: len(were)] != were:
        raise ProofRefused("the document has other contexts than its proof", reason="context")
    return signed


def _check_options(proof: Mapping[str, Any], now: float, purpose: str) -> None:
    if (proof.get("type"), proof.get("cryptosuite")) != (TYPE, SUITE):
        suite = str(proof.get("cryptosuite", proof.get("type")))[:60]
        raise ProofRefused(f"proofs of the kind {suite!r} are not read", reason="key", hint=f"only {SUITE}")
    if proof.get("proofPurpose") != purpose:
        raise ProofRefused(f"the proof is not made for {purpose}", reason="purpose")
    created = time_of(proof["created"]) if "created" in proof else -math.inf
    expires = time_of(proof["expires"]) if "expires" in proof else math.inf
    if created > now + LEEWAY_S:
        raise ProofRefused(f"the proof is of the future: {proof['created']}", reason="early")
    if now >= expires:
        raise ProofRefused(f"the proof has expired: {proof['expires']}", reason="expired")


# JSON Web Signatures --------------------------------------------------------------------------------------------------


def sign_jws(document: Mapping[str, Any], key: SigningKey, method: str) -> dict[str, str]:
    """A signature over the canonical document, which stays outside of it, as A2A's cards have them (A2A 1.0, 8.4)."""
    head = canonical({"alg": JWS_ALGORITHM, "typ": "JOSE", "kid": method})
    signature = _signature(key, Signable("jws", head, canonical(document)))
    return {"protected": base64url(head), "signature": base64url(signature)}


def verify_jws(document: Mapping[str, Any], signature: Mapping[str, Any], keys: Keys) -> str:
    """The method whose signature holds. A `jku` or `jwk` that it names for itself is ignored. Raises `ProofRefused`."""
    import jwt  # Not at the top: every process of the platform has this module, and plans may bring a version of their own.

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
