"""Decentralized identifiers: public keys as names (`did:key`), and documents that list the keys of a host (`did:web`).

    did:key:z6Mk…           an Ed25519 key in multibase: `z`, then base 58 of two bytes for its kind and the key itself
    did:key:z6Mk…#z6Mk…     its verification method, which proofs name
    did:web:example.com     the keys in https://example.com/.well-known/did.json

A `did:key` needs no registry: anyone who has the DID can verify its signatures. Each agent's key is derived on demand from one
seed and the agent's name, so no agent key is stored.

Sources: W3C Controlled Identifiers 1.0 (Multikey, multibase), the W3C CCG's did:key and did:web methods.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ..base.ids import base_type, check_address, project_of
from ..errors import Refused, UsageError

DID_KEY, DID_WEB = "did:key:", "did:web:"
ED25519 = b"\xed\x01"  # The multicodec prefix of an Ed25519 public key.
KEY_BYTES = 32
# The maximum length of a multibase string, since decoding takes quadratic time. A signature takes 88 characters.
MULTIBASE_CHARS_MAX = 128
METHODS_MAX = 32  # The maximum number of keys in one DID document.
DOCUMENT_PATH = "/.well-known/did.json"
_ALPHABET = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_DIGITS = {letter: number for number, letter in enumerate(_ALPHABET)}

Keys = Mapping[str, Ed25519PublicKey]  # Public keys by the verification method that a proof names.


class ProofRefused(Refused):
    """A credential, presentation or signed document does not verify. `details["reason"]` has a stable word for the cause.

    docs/reference/limits.md#credentials-and-their-refusals lists the words.
    """

    code = "refused.proof"


# Multibase ------------------------------------------------------------------------------------------------------------


def to_multibase(data: bytes) -> str:
    number, letters = int.from_bytes(data, "big"), []
    while number:
        number, digit = divmod(number, 58)
        letters.append(_ALPHABET[digit])
    zeros = len(data) - len(data.lstrip(b"\0"))
    return "z" + "1" * zeros + "".join(reversed(letters))


def from_multibase(text: object) -> bytes:
    """Decode a base58-btc multibase string. Raises `ProofRefused` if it is malformed."""
    if not isinstance(text, str) or not text.startswith("z") or len(text) > MULTIBASE_CHARS_MAX:
        raise ProofRefused(
            f"{str(text)[:60]!r} is not in multibase base58-btc", reason="form", hint="it must begin with z"
        )
    number = 0
    for letter in text[1:]:
        if letter not in _DIGITS:
            raise ProofRefused(f"{letter!r} is not a letter of base 58", reason="form")
        number = number * 58 + _DIGITS[letter]
    zeros = len(text) - 1 - len(text[1:].lstrip("1"))
    return bytes(zeros) + number.to_bytes((number.bit_length() + 7) // 8, "big")


# Keys -----------------------------------------------------------------------------------------------------------------


def did_of(key: Ed25519PublicKey) -> str:
    return DID_KEY + to_multibase(ED25519 + key.public_bytes_raw())


def method_of(did: str) -> str:
    """Return the verification method of a `did:key`."""
    return f"{did}#{did.removeprefix(DID_KEY)}"


def key_of(did: str) -> Ed25519PublicKey:
    """Return the public key encoded in a `did:key`. Raises `ProofRefused`."""
    if not did.startswith(DID_KEY):
        raise ProofRefused(f"{did[:100]!r} is not a did:key", reason="key")
    return _multikey(did.removeprefix(DID_KEY))


def _multikey(text: object) -> Ed25519PublicKey:
    data = from_multibase(text)
    if not data.startswith(ED25519) or len(data) != len(ED25519) + KEY_BYTES:
        raise ProofRefused(
            f"{str(text)[:100]} is an unsupported kind of key",
            reason="key",
            hint="only Ed25519 is supported: did:key:z6Mk…",
        )
    return Ed25519PublicKey.from_public_bytes(data.removeprefix(ED25519))


def keys_of(did: str) -> dict[str, Ed25519PublicKey]:
    """Return the single key of a `did:key`, keyed by its verification method. Raises `ProofRefused`."""
    return {method_of(did): key_of(did)}


# Agents ---------------------------------------------------------------------------------------------------------------


def agent_name(address: str) -> str:
    """Return the name from which an agent's key is derived: its address without the code version, such as `greeter@acme/ada`."""
    project = project_of(check_address(address))
    return f"{base_type(address)}{f'@{project}' if project else ''}/{address.partition('/')[2]}"


def agent_key(seed: bytes, address: str) -> Ed25519PrivateKey:
    """Derive an agent's private key from the seed. The key is deterministic and survives upgrades of the agent's code."""
    derive = HKDF(hashes.SHA256(), KEY_BYTES, salt=None, info=b"aip agent\x01" + agent_name(address).encode())
    return Ed25519PrivateKey.from_private_bytes(derive.derive(seed))


# Documents ------------------------------------------------------------------------------------------------------------


def web_did(url: str) -> str:
    """Return the `did:web` of a host's URL. Raises `UsageError` if the URL has a path or no host."""
    parts = urlsplit(url)
    if not parts.netloc or parts.path.strip("/"):
        raise UsageError(
            f"a did:web needs a host without a path, not {url!r}", hint="such as https://example.com"
        )
    return DID_WEB + quote(parts.netloc, safe="")


def document_url(did: str) -> str:
    """Return the URL of a `did:web`'s document. Raises `UsageError`."""
    host, *path = map(unquote, did.removeprefix(DID_WEB).split(":"))
    if not did.startswith(DID_WEB) or not host or path or "/" in host or "@" in host:
        raise UsageError(f"not the did:web of a host: {did[:100]!r}", hint="such as did:web:example.com")
    return f"https://{host}{DOCUMENT_PATH}"


def did_document(did: str, key: Ed25519PublicKey) -> dict[str, Any]:
    """Build the DID document that publishes the platform's key under a `did:web`."""
    key_did = did_of(key)
    method = f"{did}#{key_did.removeprefix(DID_KEY)}"
    return {
        "@context": ["https://www.w3.org/ns/cid/v1"],
        "id": did,
        "alsoKnownAs": [key_did],
        "verificationMethod": [
            {
                "id": method,
                "type": "Multikey",
                "controller": did,
                "publicKeyMultibase": key_did.removeprefix(DID_KEY),
            }
        ],
        "assertionMethod": [method],
    }


def keys_for(document: Mapping[str, Any], purpose: str) -> dict[str, Ed25519PublicKey]:
    """Return `{verification method id: key}` for the keys that a DID document lists under `purpose`, such as `assertionMethod`.

    Only Ed25519 keys in Multikey format are included, and their `controller` must be the document's own DID. Raises
    `ProofRefused`.
    """
    did, methods = document.get("id"), document.get("verificationMethod")
    named = document.get(purpose)
    if not isinstance(did, str) or not isinstance(methods, list) or not isinstance(named, list):
        raise ProofRefused(
            f"not a DID document: its `id`, `verificationMethod` or `{purpose}` is missing or malformed",
            reason="form",
        )
    if len(methods) > METHODS_MAX or len(named) > METHODS_MAX:
        raise ProofRefused(f"the DID document has more than {METHODS_MAX} keys", reason="size")
    chosen = [item for item in named if isinstance(item, str)]
    keys: dict[str, Ed25519PublicKey] = {}
    for method in (*methods, *(item for item in named if isinstance(item, dict))):
        if (
            not isinstance(method, dict)
            or method.get("type") != "Multikey"
            or method.get("controller") != did
        ):
            continue
        name = str(method.get("id", ""))
        if name in chosen or method in named:
            with suppress(ProofRefused):
                key = _multikey(method.get("publicKeyMultibase"))
                keys[f"{did}{name}" if name.startswith("#") else name] = key
    if not keys:
        raise ProofRefused(f"{did[:100]} names no Ed25519 key for {purpose}", reason="key")
    return keys


def issuers_of(document: Mapping[str, Any]) -> dict[str, dict[str, Ed25519PublicKey]]:
    """Return the public keys that may sign credentials for a DID document, by issuer DID and then by verification method.

    The issuers are the document's own DID, and the `did:key` of each of its assertion keys. Raises `ProofRefused`.
    """
    keys = keys_for(document, "assertionMethod")
    return {document["id"]: keys} | {did: keys_of(did) for did in map(did_of, keys.values())}
