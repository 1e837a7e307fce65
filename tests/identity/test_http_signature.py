"""Signed requests and `did:wba`: what ANP's own SDK makes is read, and what proves nothing is refused with its reason."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given, strategies as st
from signing_kit import sign

from aip.identity import proof
from aip.identity.did import ProofRefused, did_of, keys_of, method_of
from aip.identity.did_wba import authentication_keys, document_url
from aip.identity.http_signature import WINDOW_S, read

SDK = json.loads((Path(__file__).parent / "vectors" / "anp.json").read_bytes())
AGENT, HOST = SDK["documents"]
NOW = float(SDK["created"])
KEY = Ed25519PrivateKey.from_private_bytes(bytes(32))
METHOD = method_of(did_of(KEY.public_key()))
KEYS = keys_of(did_of(KEY.public_key()))
URL = "http://127.0.0.1:8700/anp/greeter"


def fields(headers: dict[str, str]) -> dict[str, str]:
    return {name.lower(): value for name, value in headers.items()}


def reason(call: Any, *arguments: Any) -> str:
    with pytest.raises(ProofRefused) as refused:
        call(*arguments)
    return str(refused.value.details["reason"])


@pytest.mark.parametrize("sent", SDK["requests"], ids=lambda one: str(one["method"]))
def test_requests_of_the_reference_sdk_are_read(sent: dict[str, Any]) -> None:
    signed = read(fields(sent["headers"]), sent["method"], sent["url"], NOW + 1)
    assert signed.did == AGENT["id"]
    signed.verify(authentication_keys(AGENT, signed.did, NOW + 1), sent["body"].encode())
    assert signed.once.endswith(" 00112233445566778899aabbccddeeff")


def test_a_signature_is_for_one_request_and_some_minutes() -> None:
    body = b'{"name": "Ada"}'
    sent = sign(KEY, METHOD, "POST", URL, body, NOW)
    read(sent, "POST", URL, NOW + WINDOW_S).verify(KEYS, body)
    assert reason(read(sent, "POST", URL, NOW).verify, KEYS, body + b" ") == "digest"
    assert (
        reason(read(sign(KEY, METHOD, "GET", URL, b"", NOW), "GET", URL, NOW).verify, KEYS, body) == "digest"
    )
    assert reason(read, sent, "POST", URL, NOW + 2 * WINDOW_S) == "expired"
    assert reason(read, sent, "POST", URL, NOW - WINDOW_S) == "early"
    for verb, url in (
        ("GET", URL),
        ("POST", f"{URL}?a=1"),
        ("POST", URL.replace("127.0.0.1", "evil.example")),
    ):
        assert reason(read(sent, verb, url, NOW).verify, KEYS, body) == "signature"
    assert reason(read(sent, "POST", URL, NOW).verify, {}, body) == "key"


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ('"content-digest"', '"@path"', "signature"),
        ('"@method"', '"@scheme"', "signature"),
        ('"@authority"', '"@method"', "signature"),
        ('"@authority"', '"x-more"', "signature"),
        ('"@authority"', '"@authority";sf', "signature"),
        ("sig1=(", "sig2=(", "signature"),
        (";keyid=", ';alg="rsa-pss-sha512";keyid=', "key"),
        (";keyid=", ";created=1;keyid=", "expired"),
        (";keyid=", ";more=1;keyid=", "signature"),
        ("#", "%", "form"),
        (";created=", ";tag=", "form"),
    ],
)
def test_input_that_covers_too_little_or_says_more_than_is_known_is_refused(
    old: str, new: str, why: str
) -> None:
    sent = sign(KEY, METHOD, "POST", URL, b"{}", NOW)
    assert old in sent["signature-input"]
    sent["signature-input"] = sent["signature-input"].replace(old, new, 1)
    assert reason(lambda: read(sent, "POST", URL, NOW).verify(KEYS, b"{}")) == why


@pytest.mark.parametrize("covered", [("@method",), ("@target-uri",)])
def test_a_valid_signature_that_covers_too_little_is_refused(covered: tuple[str, ...]) -> None:
    sent = sign(KEY, METHOD, "GET", URL, b"", NOW, covered)
    assert reason(read(sent, "GET", URL, NOW).verify, KEYS, b"") == "signature"


def test_a_signature_without_a_nonce_has_one_replay_key_however_it_is_spelt() -> None:
    sent = sign(KEY, METHOD, "GET", URL, b"", NOW)
    sent["signature-input"] = sent["signature-input"].replace(";nonce=", ";tag=")
    respelt = {name: value.replace("sig1=", "other=") + " " for name, value in sent.items()}
    assert read(sent, "GET", URL, NOW).once == read(respelt, "GET", URL, NOW).once


@given(st.integers(0, 2**32))
def test_damaged_headers_raise_only_proof_refused(seed: int) -> None:
    rng = random.Random(seed)
    sent = sign(KEY, METHOD, "POST", URL, b"{}", NOW)
    name = rng.choice(sorted(sent))
    at, text = rng.randrange(len(sent[name])), sent[name]
    damaged = (
        text[:at] + rng.choice(['"', ";", ":", "(", "a", "\x00", "é", ""]) + text[at + rng.randrange(3) :]
    )
    if damaged == text:
        return
    try:
        read({**sent, name: damaged}, "POST", URL, NOW).verify(KEYS, b"{}")
    except ProofRefused:
        return
    assert damaged.lower() == text.lower() or name == "signature-input", "only a label may differ"


def test_a_did_names_its_document_and_the_key_that_signed_it() -> None:
    assert document_url(AGENT["id"]).startswith("https://localhost:8800/agents/eve/e1_")
    assert document_url("did:wba:partner.example") == "https://partner.example/.well-known/did.json"
    assert document_url("did:web:partner.example:ada") == "https://partner.example/ada/did.json"
    for wrong in (
        "did:key:z6Mk",
        "did:wba:",
        "did:wba:a/b",
        "did:wba:a%2Fb",
        "did:wba:a:..",
        "did:wba:a:b%2F",
        "did:wba:a@b",
    ):
        assert reason(document_url, wrong) == "did"
    assert list(authentication_keys(HOST, HOST["id"], NOW)) == [f"{HOST['id']}#key-1"]
    assert reason(authentication_keys, AGENT, HOST["id"], NOW) == "did"
    other = json.loads(json.dumps(AGENT).replace("e1_--6IM5l0", "e1_aa6IM5l0"))
    assert reason(authentication_keys, other, other["id"], NOW) == "signature"
    plain = json.loads(json.dumps(HOST).replace("partner.example", "partner.example:ada"))
    assert reason(authentication_keys, plain, plain["id"], NOW) == "did"
    assert reason(authentication_keys, {**AGENT, "proof": None}, AGENT["id"], NOW) == "signature"


def test_a_host_cannot_put_its_own_key_in_the_place_of_an_agents() -> None:
    text = json.dumps({name: value for name, value in AGENT.items() if name != "proof"})
    swapped = json.loads(
        text.replace(AGENT["verificationMethod"][0]["publicKeyMultibase"], METHOD.partition("#")[2])
    )
    signed = proof.sign(swapped, KEY, AGENT["authentication"][0], created=proof.time_text(NOW))
    assert reason(authentication_keys, signed, AGENT["id"], NOW) == "did"
