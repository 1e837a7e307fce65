"""Signatures of HTTP requests (RFC 9421) with digests of their bodies (RFC 9530), by Ed25519 keys that a DID names.

    signed = read(fields, "POST", url, now)      the signature, whose key has to be looked up
    signed.verify(keys, body)

`read` and `verify` guarantee: the key that `keys` has for `signed.method` signed this method, this URL and this body, within the
last `WINDOW_S`. The caller makes sure that the URL is its own, since another server could pass the request on, and that
`signed.once` counts only once.

Limits: one signature a request. Components are the derived ones of `_DERIVED` and header fields without parameters.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

from cryptography.exceptions import InvalidSignature

from .did import Keys, ProofRefused
from .proof import LEEWAY_S

INPUT, SIGNATURE, DIGEST = "signature-input", "signature", "content-digest"
COVERED = ("@method", "@target-uri")  # Each signature covers them, and the digest of a body if there is one.
WINDOW_S = 300.0  # The longest that ANP-02 recommends.
COMPONENTS_MAX = 32
_HASHES = {"sha-256": hashlib.sha256, "sha-512": hashlib.sha512}

_TEXT = r'"[ !#-\[\]-~]*"'  # A string of RFC 8941 without escapes.
_INPUT = re.compile(
    rf"([a-z][a-z0-9_.*-]{{0,63}})=(\(((?: *{_TEXT})*) *\)((?:;[a-z]+=(?:[0-9]{{1,15}}|{_TEXT}))*))", re.ASCII
)
_PARAMETER = re.compile(rf";([a-z]+)=([0-9]+|{_TEXT})", re.ASCII)
_BYTES = re.compile(r"([a-z0-9_.*-]{1,64})=:([A-Za-z0-9+/]{0,128}={0,2}):", re.ASCII)
_NUMBERS, _TEXTS = frozenset({"created", "expires"}), frozenset({"nonce", "alg", "keyid", "tag"})


@dataclass(frozen=True, slots=True)
class SignedRequest:
    method: str  # The verification method, a DID with a fragment.
    base: bytes  # The signed text.
    signature: bytes
    nonce: str
    created_s: int
    digest: str | None  # Of the body; None where the signature does not cover one.

    @property
    def did(self) -> str:
        return self.method.partition("#")[0]

    @property
    def once(self) -> str:
        """The part of a request that must not come twice: the signer's nonce, or without one the signature itself."""
        return f"{self.method} {self.nonce or base64.b64encode(self.signature).decode()}"

    def verify(self, keys: Keys, body: bytes) -> None:
        """Raises `ProofRefused`."""
        if self.digest is not None:
            _check_digest(self.digest, body)
        elif body:
            raise ProofRefused(
                "the signature does not cover the body", reason="digest", hint=f"cover {DIGEST}"
            )
        if self.method not in keys:
            raise ProofRefused(f"{self.did} has no key {self.method[:300]} for authentication", reason="key")
        try:
            keys[self.method].verify(self.signature, self.base)
        except InvalidSignature:
            raise ProofRefused("the signature of the request is invalid", reason="signature") from None


def read(fields: Mapping[str, str], verb: str, url: str, now: float) -> SignedRequest:
    """The signature of a request. `fields`: its headers by lower-case names. Raises `ProofRefused`."""
    found = _INPUT.fullmatch(fields.get(INPUT, "").strip())
    given = _BYTES.fullmatch(fields.get(SIGNATURE, "").strip())
    if found is None or given is None or given[1] != found[1]:
        raise ProofRefused(
            "the request has not one signature with its input", reason="form", hint="see RFC 9421"
        )
    components = [one[1:-1] for one in re.findall(_TEXT, found[3])]
    parameters = _parameters(found[4])
    _check_time(parameters, now)
    if not parameters.get("keyid", "").partition("#")[2]:
        raise ProofRefused("the signature names no key", reason="form", hint="keyid is a DID with a fragment")
    if parameters.get("alg", "ed25519") != "ed25519":
        raise ProofRefused(f"signed by {parameters['alg'][:60]}", reason="key", hint="only ed25519 counts")
    if missing := set(COVERED) - set(components):
        raise ProofRefused(f"the signature does not cover {', '.join(sorted(missing))}", reason="signature")
    if len(components) > COMPONENTS_MAX or len(set(components)) < len(components):
        raise ProofRefused("a component is covered twice, or too many are", reason="form")
    base = _base(components, found[2], fields, verb, url)
    digest = fields.get(DIGEST, "") if DIGEST in components else None
    signature, nonce = _from_base64(given[2]), parameters.get("nonce", "")
    return SignedRequest(parameters["keyid"], base, signature, nonce, int(parameters["created"]), digest)


def _parameters(text: str) -> dict[str, str]:
    found = [(name, value.strip('"')) for name, value in _PARAMETER.findall(text)]
    parameters = dict(found)
    quoted = {name for name, value in _PARAMETER.findall(text) if value.startswith('"')}
    if len(parameters) < len(found) or quoted - _TEXTS or (parameters.keys() - quoted) - _NUMBERS:
        raise ProofRefused("the signature has parameters that are not known here", reason="form")
    return parameters


def _check_time(parameters: Mapping[str, str], now: float) -> None:
    created = int(parameters.get("created", 0))
    if not now - WINDOW_S - LEEWAY_S < created < now + LEEWAY_S:
        reason = "early" if created > now else "expired"
        raise ProofRefused(f"the request was not signed within the last {WINDOW_S:g} s", reason=reason)
    if int(parameters.get("expires", created + WINDOW_S)) <= now - LEEWAY_S:
        raise ProofRefused("the signature of the request has expired", reason="expired")


def _check_digest(field: str, body: bytes) -> None:
    digests = [_BYTES.fullmatch(one.strip()) for one in field.split(",")]
    known = [one for one in digests if one is not None and one[1] in _HASHES]
    if not known:
        raise ProofRefused(
            "the request has no digest that is known here", reason="digest", hint="send sha-256"
        )
    for one in known:
        if not hmac.compare_digest(_HASHES[one[1]](body).digest(), _from_base64(one[2])):
            raise ProofRefused("the digest is of another body", reason="digest")


def _base(components: list[str], parameters: str, fields: Mapping[str, str], verb: str, url: str) -> bytes:
    """The signature base (RFC 9421, 2.5)."""
    parts = urlsplit(url)
    derived = {
        "@method": verb.upper(),
        "@target-uri": url,
        "@authority": parts.netloc.lower(),
        "@scheme": parts.scheme,
        "@path": parts.path or "/",
        "@query": f"?{parts.query}",
    }
    lines = []
    for name in components:
        value = derived.get(name) if name.startswith("@") else fields.get(name)
        if value is None:
            raise ProofRefused(
                f"the signature covers {name[:60]!r}, which the request has not", reason="signature"
            )
        lines.append(f'"{name}": {value.strip()}')
    lines.append(f'"@signature-params": {parameters}')
    return "\n".join(lines).encode()


def _from_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error:
        raise ProofRefused(f"not base64: {text[:60]!r}", reason="form") from None
