"""Signed bundles: every file covered, by a trusted key, under that key's own algorithm."""

from __future__ import annotations

import base64
import json

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from policies_for_tests import files

from aip.governance.policy.bundle import from_files, pack, unpack
from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.signature import SIGNATURES, PrivateKey, Trust, file_hash, sign

KEYS: dict[str, PrivateKey] = {
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "RS256": rsa.generate_private_key(65537, 2048),
}


def trust(key: PrivateKey, name: str = "ops", scope: str = "") -> Trust:
    pem = key.public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return Trust.from_pem({name: pem}, scope)


@pytest.mark.parametrize("algorithm", KEYS)
def test_bundle_signed_by_a_trusted_key_is_accepted(algorithm: str) -> None:
    key = KEYS[algorithm]
    signed = from_files(sign(files(), key, "ops", "prod"), trust(key, scope="prod"))
    assert signed.signed_by == "ops"
    assert unpack(pack(signed), trust(key, scope="prod")) == signed


def test_signing_does_not_make_it_another_bundle() -> None:
    assert from_files(sign(files(), KEYS["EdDSA"], "ops")).digest == from_files(files()).digest


def test_reformatted_json_keeps_its_signature_and_other_json_does_not() -> None:
    signed = sign(files(), KEYS["EdDSA"], "ops")
    name = "aip/roles/data.json"
    reordered = json.dumps(dict(reversed(json.loads(signed[name]).items())), indent=4).encode()
    assert from_files({**signed, name: reordered}, trust(KEYS["EdDSA"])).signed_by == "ops"
    with pytest.raises(BundleRejected, match=f"{name} is not the file"):
        from_files({**signed, name: b'{"guest": ["greet", "pay"]}'}, trust(KEYS["EdDSA"]))


def forged(signed: dict[str, bytes], header: dict[str, str]) -> dict[str, bytes]:
    (token,) = json.loads(signed[SIGNATURES])["signatures"]
    _, payload, signature = token.split(".")
    head = base64.urlsafe_b64encode(json.dumps(header).encode()).rstrip(b"=").decode()
    return {**signed, SIGNATURES: json.dumps({"signatures": [f"{head}.{payload}.{signature}"]}).encode()}


SIGNED = sign(files(), KEYS["EdDSA"], "ops")
REFUSED = {
    "no signature": (files(), "not signed"),
    "a changed rule": ({**SIGNED, "aip/rules.rego": b"package aip\nallow := true"}, "not the file"),
    "a file more": ({**SIGNED, "aip/more.rego": b"package aip"}, "not covered"),
    "a file less": ({k: v for k, v in SIGNED.items() if "test" not in k}, "not in the bundle"),
    "another key": (sign(files(), ed25519.Ed25519PrivateKey.generate(), "ops"), "does not verify"),
    "an unknown key": (sign(files(), KEYS["EdDSA"], "mallory"), "not trusted"),
    "another scope": (sign(files(), KEYS["EdDSA"], "ops", "dev"), "scope"),
    "no algorithm": (forged(SIGNED, {"alg": "none"}), "is for EdDSA"),
    "another algorithm": (forged(SIGNED, {"alg": "HS256"}), "is for EdDSA"),
    "a changed header": (forged(SIGNED, {"alg": "EdDSA", "kid": "x"}), "does not verify"),
    "two signatures": ({**SIGNED, SIGNATURES: b'{"signatures": ["a.b.c", "a.b.c"]}'}, "cannot be read"),
    "no token": ({**SIGNED, SIGNATURES: b'{"signatures": ["abc"]}'}, "cannot be read"),
}


@pytest.mark.parametrize(("signed", "words"), REFUSED.values(), ids=REFUSED)
def test_bundle_with_an_invalid_signature_is_refused(signed: dict[str, bytes], words: str) -> None:
    with pytest.raises(BundleRejected, match=words):
        from_files(signed, trust(KEYS["EdDSA"]))


def test_json_is_hashed_parsed_ordered_and_without_html_escapes() -> None:
    """As OPA's `bundle/hash.go` walks a document: keys sorted, numbers as written, no white space."""
    spaced = '{ "b": [1.0, 1e3, null, true], "a": "<é\u2028&>" }'.encode()
    ordered = b'{"a":"<\xc3\xa9\\u2028&>","b":[1.0,1e3,null,true]}'
    assert file_hash("x/data.json", spaced, "SHA-256") == file_hash("as bytes", ordered, "SHA-256")


def test_data_yaml_is_hashed_as_the_json_that_it_becomes_and_data_yml_as_bytes() -> None:
    """As OPA's `bundle/verify.go`: `IsStructuredDoc` names data.yaml, and not data.yml."""
    text = b"b: [1.0, 0x10, yes]\na: x\n"
    assert file_hash("data.yaml", text, "SHA-256") == file_hash(
        "as bytes", b'{"a":"x","b":[1,16,true]}', "SHA-256"
    )
    assert file_hash("data.yml", text, "SHA-256") == file_hash("as bytes", text, "SHA-256")
    signed = sign({**files(), "data.yaml": b"aip: {blocked: [eve]}"}, KEYS["EdDSA"], "ops")
    reformatted = {**signed, "data.yaml": b"aip:\n  blocked:\n  - eve\n"}
    assert from_files(reformatted, trust(KEYS["EdDSA"])).signed_by == "ops"
