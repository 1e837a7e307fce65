"""Credentials: signed statements about agents that third parties can check (W3C Verifiable Credentials 2.0).

    issue(…)                 a credential, signed by its issuer
    verify(credential, …)    what it says, if a trusted issuer said it, and says it still
    present(…)               credentials that their subject shows to one receiver, once
    verify_presentation(…)   the same, read by that receiver

| kind | the issuer says of the agent |
|---|---|
| identity | who it is, and to whom it belongs |
| capability | what it can do |
| reputation | how well it has worked |
| authorization | what it may do |

`verify` guarantees: the document follows the data model; its issuer is one that the *verifier* named, and made the
proof with a key of its own; it is valid now, and not revoked. A document cannot choose whom to trust, nor where to look for
keys.

`verify_presentation` guarantees: the holder made it for this receiver, within the last `PRESENTATION_S`, and every
credential in it is about the holder. It is for the receiver to accept a nonce only once.

Limits: there is no JSON-LD processor. Names are read as the known `CONTEXTS` define them, and documents with others are
refused, so a document cannot give a name another meaning. Enveloped credentials (JWT) are not read.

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
# Gives every other name a meaning of its own.
UNDEFINED_TERMS = "https://www.w3.org/ns/credentials/undefined-terms/v2"
CONTEXTS = frozenset({V2, UNDEFINED_TERMS})
CREDENTIAL, PRESENTATION = "VerifiableCredential", "VerifiablePresentation"
ENVELOPED = "EnvelopedVerifiableCredential"
MAY = "may"  # The claim that names capabilities, as AGENT.CAPABILITY, to which an authorization is limited.
PRESENTATION_S = 300.0
CREDENTIALS_MAX = 16  # In one presentation.
NONCE_CHARS_MIN, NONCE_CHARS_MAX = 16, 200  # 96 random bits in base 64, so that nobody hits on another's.
_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:[^\s<>\"{}|\\^`]+\Z")
_TYPED = ("credentialStatus", "termsOfUse", "evidence", "refreshService", "credentialSchema")  # Section 4.5.
_LANGUAGE_VALUE = frozenset({"@value", "@language", "@direction"})

Issuers = Mapping[str, Keys]  # The trusted ones, by DID.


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
    subject: str  # Its DID; "" where the credential names none.
    types: tuple[str, ...]
    claims: Mapping[str, Any]
    valid_until: float | None
    statuses: tuple[Json, ...]  # Its entries in status lists (`status.py`).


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
    """A credential about the agent `subject` (a DID), by the `did:key` of `key`. `name` is its own id, a URL."""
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
    """A credential in which an issuer names the DID that takes its place."""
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
    """A document with the proof of its issuer. Raises `ProofRefused` if it breaks the data model."""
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
    """Raises `ProofRefused`. `is_revoked` is asked last, about a credential whose issuer and signature are known to be good."""
    check_credential(credential)
    _check_contexts(credential, contexts)
    issuer = id_of(credential["issuer"])
    if issuer not in issuers:
        raise ProofRefused(f"the issuer {issuer[:200]} is not trusted here", reason="issuer")
    # Other signers may have added proofs of theirs, which have to hold too; the issuer's counts.
    methods = {str(one.get("verificationMethod")) for one in proof.proofs_of(credential)}
    own = issuers[issuer]
    if not methods & own.keys():
        raise ProofRefused(f"no proof is by a key of the issuer {issuer[:200]}", reason="issuer")
    others = {method: key for method in methods - own.keys() for key in _self_described(method)}
    proof.verify(credential, {**others, **own}, now)
    since, until = (
        time_of(credential[name]) if name in credential else None for name in ("validFrom", "validUntil")
    )
    if since is not None and now < since - LEEWAY_S:
        raise ProofRefused(f"the credential is valid from {credential['validFrom']} on", reason="early")
    if until is not None and now >= until:
        raise ProofRefused(f"the credential expired at {credential['validUntil']}", reason="expired")
    subject = credential["credentialSubject"]
    if isinstance(subject, list):
        raise ProofRefused("a credential about several subjects is not read", reason="form")
    found = Verified(
        issuer,
        str(subject.get("id", "")),
        tuple(_many(credential["type"])),
        {name: value for name, value in subject.items() if name != "id"},
        until,
        tuple(_many(credential.get("credentialStatus", []))),
    )
    if is_revoked(found):
        raise ProofRefused("the issuer has revoked the credential", reason="revoked")
    return found


def _self_described(method: str) -> list[Any]:
    """The key that a `did:key` method is made of; none for other methods."""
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
    """Credentials about the holder of `key`, for one receiver."""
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
    """Raises `ProofRefused`."""
    check_presentation(presentation)
    _check_contexts(presentation, CONTEXTS)
    holder = id_of(presentation.get("holder", ""))
    if len(proof.proofs_of(presentation)) != 1:
        raise ProofRefused("a presentation has one proof, that of its holder", reason="form")
    (made,) = proof.verify(presentation, keys_of(holder), now, purpose=AUTHENTICATION)
    if made.get("domain") != audience:
        raise ProofRefused(
            f"the presentation is for {str(made.get('domain'))[:200]}, not for {audience}", reason="audience"
        )
    if "created" not in made or now - time_of(made["created"]) > PRESENTATION_S + LEEWAY_S:
        raise ProofRefused(f"the presentation is older than {PRESENTATION_S:g} s", reason="expired")
    nonce = made.get("challenge")
    if not isinstance(nonce, str) or not NONCE_CHARS_MIN <= len(nonce) <= NONCE_CHARS_MAX:
        raise ProofRefused(
            "the presentation has no proper nonce",
            reason="form",
            hint=f"`challenge` has {NONCE_CHARS_MIN} to {NONCE_CHARS_MAX} random characters",
        )
    given = _many(presentation.get("verifiableCredential", []))
    if not 0 < len(given) <= CREDENTIALS_MAX:
        raise ProofRefused(f"a presentation has 1 to {CREDENTIALS_MAX} credentials", reason="size")
    subjects = [one.get("credentialSubject") for one in given]
    if any(not isinstance(one, dict) or one.get("id") != holder for one in subjects):
        raise ProofRefused("a credential is about somebody else than the holder", reason="holder")
    found = tuple(verify(one, issuers, now, is_revoked=is_revoked) for one in given)
    return Presented(holder, nonce, found)


# The data model -------------------------------------------------------------------------------------------------------


def check_credential(credential: Mapping[str, Any]) -> None:
    """Raise `ProofRefused` for a document that breaks the data model."""
    _check_head(credential, CREDENTIAL)
    issuer = credential.get("issuer")
    _require(_is_url(id_of(issuer)), "its issuer is no URL")
    subjects = _many(credential.get("credentialSubject", []))
    _require(
        bool(subjects) and all(isinstance(one, dict) and one for one in subjects),
        "it says nothing of a subject",
    )
    for subject in subjects:
        _check_id(subject, "its subject")
    for name in _TYPED:
        for one in _many(credential.get(name, [])):
            _require(isinstance(one, dict) and _are_types(one.get("type")), f"its {name} has no type")
            _require(name != "credentialSchema" or "id" in one, f"its {name} has no id")
            _check_id(one, f"its {name}")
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
    _require("holder" not in presentation or _is_url(id_of(presentation["holder"])), "its holder is no URL")
    for credential in _many(presentation.get("verifiableCredential", [])):
        _require(isinstance(credential, dict), "a credential in it is no object")
        if credential.get("type") in (ENVELOPED, [ENVELOPED]):
            _require(str(credential.get("id")).startswith("data:"), "an enveloped credential is no data: URL")
        else:
            check_credential(credential)


def id_of(value: object) -> str:
    """The id of an issuer or holder, which is a URL or an object that has one; "" where there is none."""
    found = value.get("id") if isinstance(value, Mapping) else value
    return found if isinstance(found, str) else ""


def _check_head(document: Mapping[str, Any], kind: str) -> None:
    contexts = document.get("@context")
    _require(isinstance(contexts, list) and contexts[:1] == [V2], f"its first context is not {V2}")
    assert isinstance(contexts, list)
    _require(all(isinstance(one, dict) or _is_url(one) for one in contexts), "a context is no URL")
    types = document.get("type")
    _require(_are_types(types) and kind in _many(types), f"its type is not {kind}")
    _check_id(document, "it")
    for one in _many(document.get("proof", [])):
        _require(isinstance(one, dict) and _are_types(one.get("type")), "its proof has no type")


def _check_id(value: Mapping[str, Any], what: str) -> None:
    _require("id" not in value or _is_url(value["id"]), f"{what} has an id that is not one URL")


def _check_texts(value: Mapping[str, Any]) -> None:
    """Names and descriptions are texts, also in several languages (section 11.1)."""
    for name in ("name", "description"):
        for text in _many(value.get(name, [])):
            is_text = isinstance(text, str) or (
                isinstance(text, dict)
                and isinstance(text.get("@value"), str)
                and text.keys() <= _LANGUAGE_VALUE
            )
            _require(is_text, f"its {name} is no text")


def _are_types(value: object) -> bool:
    types = _many(value)
    return bool(types) and all(isinstance(one, str) and one for one in types)


def _many(value: Any) -> list[Any]:
    """The values of a property, which may have one value instead of a list."""
    return value if isinstance(value, list) else [value]


def _is_url(value: object) -> bool:
    return isinstance(value, str) and _URL.match(value) is not None


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise ProofRefused(f"not a credential or presentation: {problem}", reason="form")
