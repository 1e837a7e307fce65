"""Signatures of HTTP requests (RFC 9421) with digests of their bodies (RFC 9530), by Ed25519 keys that a DID names.

    signed = read(fields, "POST", url, now)      parses the signature; the caller then looks up its key
    signed.verify(keys, body)

`signed.method` is the id of the signing key, and must be in `keys`. `read` and `verify` guarantee that this key signed the
request's HTTP method, URL and body within the last `WINDOW_S`.

The caller has two duties. It must check that the URL is its own, since another server could forward the request. To prevent
replays, it must also refuse a repeated value of `signed.once`.

Limits: one signature per request. Only the derived components in `_base` and header fields without parameters are supported.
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
# Every signature must cover these, plus the body's digest if there is a body.
COVERED = ("@method", "@target-uri")
WINDOW_S = 300.0  # The longest validity that ANP-02 recommends.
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
    digest: str | None  # The body's digest; None if the signature does not cover it.

    @property
    def did(self) -> str:
        return self.method.partition("#")[0]

    @property
    def once(self) -> str:
        """The key for replay detection: the signer's nonce or, without a nonce, the signature itself."""
        return f"{self.method} {self.nonce or base64.b64encode(self.signature).decode()}"

    def verify(self, keys: Keys, body: bytes) -> None:
        """Raise `ProofRefused` unless the digest matches the body and the signature verifies with its key in `keys`."""
        if self.digest is not None:
            _check_digest(self.digest, body)
        elif body:
            raise ProofRefused(
                "the signature does not cover the body", reason="digest", hint=f"sign the {DIGEST} header too"
            )
        if self.method not in keys:
            raise ProofRefused(f"{self.did} has no key {self.method[:300]} for authentication", reason="key")
        try:
            keys[self.method].verify(self.signature, self.base)
        except InvalidSignature:
            raise ProofRefused("the signature of the request is invalid", reason="signature") from None


def read(fields: Mapping[str, str], verb: str, url: str, now: float) -> SignedRequest:
    """Parse a request's signature and check its age. `fields` holds the headers by lower-case name. Raises `ProofRefused`."""
    inputs = _INPUT.fullmatch(fields.get(INPUT, "").strip())
    value = _BYTES.fullmatch(fields.get(SIGNATURE, "").strip())
    if inputs is None or value is None or value[1] != inputs[1]:
        raise ProofRefused(
            "the request must have exactly one signature with its input", reason="form", hint="see RFC 9421"
        )
    components = [quoted[1:-1] for quoted in re.findall(_TEXT, inputs[3])]
    parameters = _parameters(inputs[4])
    _check_time(parameters, now)
    if not parameters.get("keyid", "").partition("#")[2]:
        raise ProofRefused(
            "the signature names no key", reason="form", hint="set `keyid` to a DID with a fragment"
        )
    if parameters.get("alg", "ed25519") != "ed25519":
        raise ProofRefused(
            f"the request is signed by {parameters['alg'][:60]}, an unsupported algorithm",
            reason="key",
            hint="only ed25519 is supported",
        )
    if missing := set(COVERED) - set(components):
        raise ProofRefused(f"the signature does not cover {', '.join(sorted(missing))}", reason="signature")
    if len(components) > COMPONENTS_MAX or len(set(components)) < len(components):
        raise ProofRefused("the signature covers a component twice, or too many components", reason="form")
    base = _base(components, inputs[2], fields, verb, url)
    digest = fields.get(DIGEST, "") if DIGEST in components else None
    signature, nonce = _from_base64(value[2]), parameters.get("nonce", "")
    return SignedRequest(parameters["keyid"], base, signature, nonce, int(parameters["created"]), digest)


def _parameters(text: str) -> dict[str, str]:
    pairs = [(name, value.strip('"')) for name, value in _PARAMETER.findall(text)]
    parameters = dict(pairs)
    quoted = {name for name, value in _PARAMETER.findall(text) if value.startswith('"')}
    if len(parameters) < len(pairs) or quoted - _TEXTS or (parameters.keys() - quoted) - _NUMBERS:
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
    digests = [_BYTES.fullmatch(part.strip()) for part in field.split(",")]
    supported = [match for match in digests if match is not None and match[1] in _HASHES]
    if not supported:
        raise ProofRefused(
            "the request has no digest with a supported algorithm",
            reason="digest",
            hint="send a sha-256 Content-Digest",
        )
    for match in supported:
        if not hmac.compare_digest(_HASHES[match[1]](body).digest(), _from_base64(match[2])):
            raise ProofRefused("the digest does not match the body", reason="digest")


def _base(components: list[str], parameters: str, fields: Mapping[str, str], verb: str, url: str) -> bytes:
    """Build the signature base, the text that is signed (RFC 9421, 2.5)."""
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
                f"the signature covers {name[:60]!r}, which the request lacks", reason="signature"
            )
        lines.append(f'"{name}": {value.strip()}')
    lines.append(f'"@signature-params": {parameters}')
    return "\n".join(lines).encode()


def _from_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error:
        raise ProofRefused(f"not base64: {text[:60]!r}", reason="form") from None
