"""Signatures of HTTP requests (RFC 9421) with digests of their bodies (RFC 9530), by Ed25519 keys that a DID names.

    signed = read(fields, "POST", url, now)      parses the signature; the caller then looks up its key
    signed.verify(keys, body)

`signed.method` is the id of the signing key, and must be in `keys`. `read` and `verify` guarantee that this key signed the
request's HTTP method, URL and body within the last `WINDOW_S`.

The caller has two duties. It must check that the URL is its own, since another server could forward the request. To prevent
replays, it must also refuse a repeated value of `signed.once`.

A request may have only one signature. http-message-signatures builds the signed text, and checks the signature and the digest.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import http_sf
from http_message_signatures import (
    HTTPMessageSignaturesException,
    HTTPMessageVerifier,
    MappingKeyResolver,
    algorithms,
)

from .did import Keys, ProofRefused
from .proof import LEEWAY_S

INPUT, SIGNATURE = "signature-input", "signature"
# Every signature must cover these, plus the body's digest if there is a body.
COVERED = ("@method", "@target-uri")
WINDOW_S = 300.0  # The longest validity that ANP-02 recommends.
COMPONENTS_MAX = 32


@dataclass(frozen=True, slots=True)
class Message:
    """A request, in the form that http-message-signatures reads."""

    method: str
    url: str
    headers: Mapping[str, str]


class _Verifier(HTTPMessageVerifier):
    def validate_created_and_expires(self, sig_input: Any, max_age: Any = None) -> None:
        """Do nothing, since `read` has checked the age by the caller's clock."""


@dataclass(frozen=True, slots=True)
class SignedRequest:
    method: str  # The verification method, a DID with a fragment.
    message: Message
    nonce: str  # The signer's nonce or, without a nonce, the signature itself.
    created_s: int

    @property
    def did(self) -> str:
        return self.method.partition("#")[0]

    @property
    def once(self) -> str:
        """The key for replay detection."""
        return f"{self.method} {self.nonce}"

    def verify(self, keys: Keys, body: bytes) -> None:
        """Raise `ProofRefused` unless the signature verifies with its key in `keys`, and covers a digest of the body."""
        if self.method not in keys:
            raise ProofRefused(f"{self.did} has no key {self.method[:300]} for authentication", reason="key")
        resolver = MappingKeyResolver(public_keys=keys, private_keys={})
        verifier = _Verifier(signature_algorithm=algorithms.ED25519, key_resolver=resolver)
        reason = "signature"
        try:
            verified = verifier.verify(self.message, require_components=COVERED)
            reason = "digest"
            verifier.verify_body(self.message, verified, body)
        except HTTPMessageSignaturesException as error:
            message = f"the {reason} of the request is invalid: {str(error)[:300]}".removesuffix(": ")
            raise ProofRefused(message, reason=reason) from None


def read(fields: Mapping[str, str], verb: str, url: str, now: float) -> SignedRequest:
    """Parse a request's signature and check its age. `fields` holds the headers by lower-case name. Raises `ProofRefused`."""
    match _members(fields.get(INPUT, "")), _members(fields.get(SIGNATURE, "")):
        case [([*components], {"keyid": str(method), "created": int(created)} as parameters)], [
            (bytes(signature), _)
        ] if method.partition("#")[2] and len(components) <= COMPONENTS_MAX:
            _check_time(created, parameters.get("expires"), now)
        case _:
            raise ProofRefused(
                f"the request must have exactly one signature, of at most {COMPONENTS_MAX} components",
                reason="form",
                hint="see RFC 9421; set `created`, and set `keyid` to a DID with a fragment",
            )
    if parameters.get("alg", "ed25519") != "ed25519":
        raise ProofRefused(
            f"the request is signed by {parameters['alg']!s:.60}, an unsupported algorithm",
            reason="key",
            hint="only ed25519 is supported",
        )
    nonce = parameters.get("nonce") or base64.b64encode(signature).decode()
    return SignedRequest(method, Message(verb.upper(), url, fields), nonce, created)


def _members(field: str) -> list[Any]:
    """Return the values of a dictionary header (RFC 9651), each with its parameters, or none if it is malformed."""
    try:
        parsed: Any = http_sf.parse(field.encode(), tltype="dictionary")
    except ValueError:
        return []
    return list(parsed.values())


def _check_time(created: int, expires: object, now: float) -> None:
    if not now - WINDOW_S - LEEWAY_S < created < now + LEEWAY_S:
        reason = "early" if created > now else "expired"
        raise ProofRefused(f"the request was not signed within the last {WINDOW_S:g} s", reason=reason)
    if isinstance(expires, int) and expires <= now - LEEWAY_S:  # The library refuses any other type.
        raise ProofRefused("the signature of the request has expired", reason="expired")
