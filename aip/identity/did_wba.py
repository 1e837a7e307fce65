"""`did:wba`: identifiers of agents whose keys are in a document on their own host (ANP-03). `did:web` is read in the same way.

    did:wba:agents.example.com                        https://agents.example.com/.well-known/did.json
    did:wba:agents.example.com%3A8800:billing:e1_…    https://agents.example.com:8800/billing/e1_…/did.json

The last path segment is `e1_` followed by the thumbprint of the key that signed the document, so the host cannot substitute
another key. Documents with keys on other curves (`k1_`) are not supported.

Sources: ANP-03 1.1, 2.2 and 2.5; RFC 7638; RFC 8037, appendix A.3.
"""

from __future__ import annotations

import hashlib
import re
from base64 import urlsafe_b64decode
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from . import proof
from .did import DID_WEB, Keys, ProofRefused, keys_for, to_multibase

DID_WBA = "did:wba:"
BOUND = "e1_"
_SEGMENT = re.compile(r"[A-Za-z0-9._-]{1,128}\Z")
_HOST = re.compile(r"[a-z0-9.-]{1,253}(:[0-9]{1,5})?\Z")
_BASE64_SIGNATURE = re.compile(r"[A-Za-z0-9_-]{86}\Z")


def document_url(did: str) -> str:
    """Return the URL of the document of a `did:wba` or `did:web`. Raises `ProofRefused`."""
    host, *path = did.removeprefix(DID_WBA).removeprefix(DID_WEB).split(":")
    host = unquote(host).lower()
    is_path = all(_SEGMENT.match(segment) and segment.strip(".") for segment in path)
    if not did.startswith((DID_WBA, DID_WEB)) or not _HOST.match(host) or not is_path:
        raise ProofRefused(
            f"not a did:wba: {did[:200]!r}", reason="did", hint="such as did:wba:agents.example.com"
        )
    return f"https://{host}/{'/'.join(path or ['.well-known'])}/did.json"


def authentication_keys(document: Mapping[str, Any], did: str, now: float) -> Keys:
    """Return the keys with which a DID document's subject signs its requests. Raises `ProofRefused`."""
    if document.get("id") != did:
        raise ProofRefused(
            f"the document is for {str(document.get('id'))[:200]}, not for {did}", reason="did"
        )
    if did.startswith(DID_WBA) and (last := did.rpartition(":")[2]) != did.split(":")[2]:
        if not last.startswith(BOUND):
            raise ProofRefused(
                f"{did[:300]} names no key thumbprint",
                reason="did",
                hint="its last part must begin with e1_",
            )
        _check_binding(document, last, now)
    return keys_for(document, proof.AUTHENTICATION)


def _check_binding(document: Mapping[str, Any], bound: str, now: float) -> None:
    """Raise `ProofRefused` unless the document is signed by the key whose thumbprint is in the DID."""
    keys = keys_for(document, proof.ASSERTION)
    signers = [
        keys[item["verificationMethod"]] for item in proof.verify(_with_multibase(document), keys, now)
    ]
    if bound not in [f"{BOUND}{thumbprint(key)}" for key in signers]:
        raise ProofRefused("the document is not signed by the key that its DID names", reason="did")


def thumbprint(key: Ed25519PublicKey) -> str:
    """Return the JSON Web Key thumbprint (RFC 7638) of a public key."""
    x = proof.base64url(key.public_bytes_raw())
    return proof.base64url(hashlib.sha256(f'{{"crv":"Ed25519","kty":"OKP","x":"{x}"}}'.encode()).digest())


def _with_multibase(document: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the document's signature to W3C's multibase form. ANP's SDK (`anp` 1.0.7, proof/proof.py) writes base64url."""
    entry = document.get("proof")
    if isinstance(entry, dict) and _BASE64_SIGNATURE.match(str(entry.get("proofValue"))):
        entry = {**entry, "proofValue": to_multibase(urlsafe_b64decode(f"{entry['proofValue']}=="))}
    return {**document, "proof": entry or []}
