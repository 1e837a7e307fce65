"""Credentials: signed statements about agents that third parties can check (W3C Verifiable Credentials 2.0).

    issue(…)                 creates a credential, signed by its issuer
    verify(credential, …)    returns its claims, if a trusted issuer signed it and it is still valid
    present(…)               wraps credentials for their subject to show to one receiver, once
    verify_presentation(…)   checks such a presentation at the receiver

| kind | the issuer says of the agent |
|---|---|
| identity | who it is, and to whom it belongs |
| capability | what it can do |
| reputation | how well it has worked |
| authorization | what it may do |

`verify` guarantees that the document follows the data model, that one of the issuers passed by the caller signed it, and that
it is valid now and not revoked. A document cannot choose which issuers are trusted, or where their keys are looked up.

`verify_presentation` guarantees that the holder made the presentation for this receiver within the last `PRESENTATION_S`, and
that every credential in it is about the holder. The receiver is responsible for accepting each nonce only once.

Limits: there is no JSON-LD processor. Terms are read as the known `CONTEXTS` define them, and documents with other contexts are
refused, so a document cannot redefine a term. Enveloped credentials (JWT) are not supported.

Source: W3C Verifiable Credentials Data Model 2.0, sections 4 and 7.1.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from . import proof
from .did import Keys, ProofRefused, did_of, keys_of, method_of
from .proof import AUTHENTICATION, LEEWAY_S, Json, SigningKey, time_of, time_text

V2 = "https://www.w3.org/ns/credentials/v2"
# This JSON-LD context covers all terms that no other context defines.
UNDEFINED_TERMS = "https://www.w3.org/ns/credentials/undefined-terms/v2"
CONTEXTS = frozenset({V2, UNDEFINED_TERMS})
CREDENTIAL, PRESENTATION = "VerifiableCredential", "VerifiablePresentation"
ENVELOPED = "EnvelopedVerifiableCredential"
MAY = "may"  # The claim that limits an authorization to the listed capabilities, each as AGENT.CAPABILITY.
PRESENTATION_S = 300.0
CREDENTIALS_MAX = 16  # The maximum number of credentials in one presentation.
# 16 base64 characters hold 96 random bits, enough to avoid collisions.
NONCE_CHARS_MIN, NONCE_CHARS_MAX = 16, 200
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:[^\s<>\"{}|\\^`]+\Z")
# The properties whose values must have a `type` (data model, section 4.5).
_TYPED = ("credentialStatus", "termsOfUse", "evidence", "refreshService", "credentialSchema")
_LANGUAGE_VALUE = frozenset({"@value", "@language", "@direction"})

Issuers = Mapping[str, Keys]  # The keys of each trusted issuer, by DID.


class Kind(StrEnum):
    IDENTITY = "identity"
    CAPABILITY = "capability"
    REPUTATION = "reputation"
    AUTHORIZATION = "authorization"

    @property
    def type(self) -> str:
        return f"Agent{self.value.title()}Credential"


@dataclass(frozen=True, slots=True)
class Verified:
    """The contents of a credential, after `verify`."""

    issuer: str
    subject: str  # The subject's DID, or "" if the credential names none.
    types: tuple[str, ...]
    claims: Mapping[str, Any]
    valid_until: float | None
    statuses: tuple[Json, ...]  # The credential's entries in status lists (`status.py`).


# Issue ----------------------------------------------------------------------------------------------------------------


def issue(
    key: SigningKey,
    kind: Kind,
    subject: str,
    claims: Mapping[str, Any],
    *,
    name: str,
    now: float,
    until: float | None = None,
    status: Mapping[str, Any] | None = None,
) -> Json:
    """Issue a credential about the agent `subject` (a DID), signed with `key`. `name` is the credential's id, a URL."""
    credential: Json = {
        "@context": [V2, UNDEFINED_TERMS],
        "id": name,
        "type": [CREDENTIAL, kind.type],
        "issuer": did_of(key.public_key()),
        "validFrom": time_text(now),
        "credentialSubject": {**claims, "id": subject},
    }
    if until is not None:
        credential["validUntil"] = time_text(until)
    if status is not None:
        credential["credentialStatus"] = dict(status)
    return signed(credential, key, now)


def endorse(key: SigningKey, successor: str, now: float) -> Json:
    """Issue a credential, signed with `key`, which states that the DID `successor` replaces the DID of `key`."""
    did = did_of(key.public_key())
    document = {
        "@context": [V2, UNDEFINED_TERMS],
        "type": [CREDENTIAL, "IssuerSuccessionCredential"],
        "issuer": did,
        "validFrom": time_text(now),
        "credentialSubject": {"id": successor, "replaces": did},
    }
    return signed(document, key, now)


def signed(document: Mapping[str, Any], key: SigningKey, now: float) -> Json:
    """Return the document with its issuer's proof added. Raises `ProofRefused` if it violates the data model."""
    check_credential(document)
    return proof.sign(document, key, method_of(did_of(key.public_key())), created=time_text(now))


# Verify ---------------------------------------------------------------------------------------------------------------


def verify(
    credential: Mapping[str, Any],
    issuers: Issuers,
    now: float,
    *,
    is_revoked: Callable[[Verified], bool],
    contexts: frozenset[str] = CONTEXTS,
) -> Verified:
    """Verify a credential and return its contents, or raise `ProofRefused`.

    `is_revoked` is called last, once the issuer and the signature have been verified.
    """
    check_credential(credential)
    _check_contexts(credential, contexts)
    issuer = id_of(credential["issuer"])
    if issuer not in issuers:
        raise ProofRefused(f"the issuer {issuer[:200]} is not trusted here", reason="issuer")
    # Proofs added by other signers must verify too, but only the issuer's proof establishes trust.
    methods = {str(item.get("verificationMethod")) for item in proof.proofs_of(credential)}
    trusted = issuers[issuer]
    if not methods & trusted.keys():
        raise ProofRefused(f"no proof is by a key of the issuer {issuer[:200]}", reason="issuer")
    others = {method: key for method in methods - trusted.keys() for key in _self_described(method)}
    proof.verify(credential, {**others, **trusted}, now)
    since, until = (
        time_of(credential[name]) if name in credential else None for name in ("validFrom", "validUntil")
    )
    if since is not None and now < since - LEEWAY_S:
        raise ProofRefused(
            f"the credential is not valid yet: it is valid from {credential['validFrom']} on", reason="early"
        )
    if until is not None and now >= until:
        raise ProofRefused(f"the credential expired at {credential['validUntil']}", reason="expired")
    subject = credential["credentialSubject"]
    if isinstance(subject, list):
        raise ProofRefused("a credential about several subjects is not supported", reason="form")
    verified = Verified(
        issuer,
        str(subject.get("id", "")),
        tuple(_many(credential["type"])),
        {name: value for name, value in subject.items() if name != "id"},
        until,
        tuple(_many(credential.get("credentialStatus", []))),
    )
    if is_revoked(verified):
        raise ProofRefused("the issuer has revoked the credential", reason="revoked")
    return verified


def _self_described(method: str) -> list[Any]:
    """Return a list with the key embedded in a `did:key` verification method, or an empty list for other methods."""
    did = method.partition("#")[0]
    return [keys_of(did)[method]] if did.startswith("did:key:") and method == method_of(did) else []


def _check_contexts(document: Mapping[str, Any], known: frozenset[str]) -> None:
    for context in _many(document["@context"]):
        if not isinstance(context, str) or context not in known:
            raise ProofRefused(f"the context {str(context)[:100]} is not known here", reason="context")


# Presentations --------------------------------------------------------------------------------------------------------


def present(
    credentials: Sequence[Mapping[str, Any]],
    key: SigningKey,
    audience: str,
    nonce: str,
    now: float,
) -> Json:
    """Build a signed presentation of credentials about the holder of `key`, valid only for the receiver `audience`."""
    holder = did_of(key.public_key())
    presentation = {
        "@context": [V2],
        "type": [PRESENTATION],
        "holder": holder,
        "verifiableCredential": list(credentials),
    }
    return proof.sign(
        presentation,
        key,
        method_of(holder),
        created=time_text(now),
        expires=time_text(now + PRESENTATION_S),
        purpose=AUTHENTICATION,
        domain=audience,
        challenge=nonce,
    )


@dataclass(frozen=True, slots=True)
class Presented:
    holder: str
    nonce: str
    credentials: tuple[Verified, ...]


def verify_presentation(
    presentation: Mapping[str, Any],
    audience: str,
    issuers: Issuers,
    now: float,
    *,
    is_revoked: Callable[[Verified], bool],
) -> Presented:
    """Verify a presentation for `audience` and each credential in it. Raises `ProofRefused`."""
    check_presentation(presentation)
    _check_contexts(presentation, CONTEXTS)
    holder = id_of(presentation.get("holder", ""))
    if len(proof.proofs_of(presentation)) != 1:
        raise ProofRefused("a presentation must have one proof, that of its holder", reason="form")
    (options,) = proof.verify(presentation, keys_of(holder), now, purpose=AUTHENTICATION)
    if options.get("domain") != audience:
        raise ProofRefused(
            f"the presentation is for {str(options.get('domain'))[:200]}, not for {audience}",
            reason="audience",
        )
    if "created" not in options or now - time_of(options["created"]) > PRESENTATION_S + LEEWAY_S:
        raise ProofRefused(f"the presentation is older than {PRESENTATION_S:g} s", reason="expired")
    nonce = options.get("challenge")
    if not isinstance(nonce, str) or not NONCE_CHARS_MIN <= len(nonce) <= NONCE_CHARS_MAX:
        raise ProofRefused(
            "the presentation's nonce is missing or has an invalid length",
            reason="form",
            hint=f"`challenge` must have {NONCE_CHARS_MIN} to {NONCE_CHARS_MAX} random characters",
        )
    enclosed = _many(presentation.get("verifiableCredential", []))
    if not 0 < len(enclosed) <= CREDENTIALS_MAX:
        raise ProofRefused(f"a presentation must have 1 to {CREDENTIALS_MAX} credentials", reason="size")
    subjects = [item.get("credentialSubject") for item in enclosed]
    if any(not isinstance(subject, dict) or subject.get("id") != holder for subject in subjects):
        raise ProofRefused("a credential is about someone other than the holder", reason="holder")
    verified = tuple(verify(item, issuers, now, is_revoked=is_revoked) for item in enclosed)
    return Presented(holder, nonce, verified)


# The data model -------------------------------------------------------------------------------------------------------


def check_credential(credential: Mapping[str, Any]) -> None:
    """Raise `ProofRefused` for a document that breaks the data model."""
    _check_head(credential, CREDENTIAL)
    issuer = credential.get("issuer")
    _require(_is_url(id_of(issuer)), "its issuer is not a URL")
    subjects = _many(credential.get("credentialSubject", []))
    _require(
        bool(subjects) and all(isinstance(item, dict) and item for item in subjects),
        "it has no claims about a subject",
    )
    for subject in subjects:
        _check_id(subject, "its subject")
    for name in _TYPED:
        for item in _many(credential.get(name, [])):
            _require(isinstance(item, dict) and _are_types(item.get("type")), f"its {name} has no type")
            _require(name != "credentialSchema" or "id" in item, f"its {name} has no id")
            _check_id(item, f"its {name}")
    _check_texts(credential)
    if isinstance(issuer, dict):
        _check_texts(issuer)
    since, until = (
        time_of(credential[name]) if name in credential else None for name in ("validFrom", "validUntil")
    )
    _require(since is None or until is None or since <= until, "it ends before it begins")


def check_presentation(presentation: Mapping[str, Any]) -> None:
    """Raise `ProofRefused` for a document that breaks the data model."""
    _check_head(presentation, PRESENTATION)
    _require(
        "holder" not in presentation or _is_url(id_of(presentation["holder"])), "its holder is not a URL"
    )
    for credential in _many(presentation.get("verifiableCredential", [])):
        _require(isinstance(credential, dict), "a credential in it is not an object")
        if credential.get("type") in (ENVELOPED, [ENVELOPED]):
            _require(
                str(credential.get("id")).startswith("data:"), "an enveloped credential is not a data: URL"
            )
        else:
            check_credential(credential)


def id_of(value: object) -> str:
    """Return the id of an issuer or holder, given as a URL or as an object with an `id`; "" if there is none."""
    id = value.get("id") if isinstance(value, Mapping) else value
    return id if isinstance(id, str) else ""


def _check_head(document: Mapping[str, Any], kind: str) -> None:
    contexts = document.get("@context")
    _require(isinstance(contexts, list) and contexts[:1] == [V2], f"its first context is not {V2}")
    assert isinstance(contexts, list)
    _require(all(isinstance(item, dict) or _is_url(item) for item in contexts), "a context is not a URL")
    types = document.get("type")
    _require(_are_types(types) and kind in _many(types), f"its type is not {kind}")
    _check_id(document, "it")
    for item in _many(document.get("proof", [])):
        _require(isinstance(item, dict) and _are_types(item.get("type")), "its proof has no type")


def _check_id(value: Mapping[str, Any], what: str) -> None:
    _require("id" not in value or _is_url(value["id"]), f"{what} has an id that is not a single URL")


def _check_texts(value: Mapping[str, Any]) -> None:
    """Check that `name` and `description` are strings or language-tagged values (data model, section 11.1)."""
    for name in ("name", "description"):
        for text in _many(value.get(name, [])):
            is_text = isinstance(text, str) or (
                isinstance(text, dict)
                and isinstance(text.get("@value"), str)
                and text.keys() <= _LANGUAGE_VALUE
            )
            _require(is_text, f"its {name} is not text")


def _are_types(value: object) -> bool:
    types = _many(value)
    return bool(types) and all(isinstance(name, str) and name for name in types)


def _many(value: Any) -> list[Any]:
    """Return a property's values as a list, wrapping a single value."""
    return value if isinstance(value, list) else [value]


def _is_url(value: object) -> bool:
    return isinstance(value, str) and _URL.match(value) is not None


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise ProofRefused(f"not a credential or presentation: {problem}", reason="form")
