"""Decentralized identifiers: keys as names, agents' keys, and documents of hosts."""

from __future__ import annotations

from contextlib import suppress

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given, strategies as st

from aip.errors import UsageError
from aip.identity.did import (
    ProofRefused,
    agent_key,
    did_document,
    did_of,
    document_url,
    from_multibase,
    issuers_of,
    key_of,
    keys_of,
    method_of,
    to_multibase,
    web_did,
)

SEED = bytes(32)
KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32))).public_key()


@given(st.binary(max_size=80))
def test_bytes_read_back_from_base_58(data):
    assert from_multibase(to_multibase(data)) == data


@given(st.text(max_size=200) | st.text("z1239ABCxyz", max_size=200).map("z".__add__))
def test_multibase_text_is_canonical(text):
    with suppress(ProofRefused):
        assert to_multibase(from_multibase(text)) == text


def test_did_key_decodes_to_its_public_key():
    assert key_of(did_of(KEY)).public_bytes_raw() == KEY.public_bytes_raw()


def test_another_kind_of_key_is_refused():
    point = ec.generate_private_key(ec.SECP256R1()).public_key().public_numbers()
    p256 = to_multibase(b"\x80\x24" + bytes([2 + point.y % 2]) + point.x.to_bytes(32, "big"))
    for did in (f"did:key:{p256}", "did:web:example.com", "did:key:z6Mk"):
        with pytest.raises(ProofRefused) as refused:
            key_of(did)
        assert refused.value.details["reason"] == "key"


def test_an_agent_keeps_its_key_when_its_code_changes():
    first, second = ("greeter@aaaaaaaaaaaa/ada", "greeter@bbbbbbbbbbbb/ada")
    assert did_of(agent_key(SEED, first).public_key()) == did_of(agent_key(SEED, second).public_key())


def test_agents_of_other_names_projects_and_platforms_have_other_keys():
    addresses = (
        "greeter/ada",
        "greeter/bob",
        "clerk/ada",
        "greeter@acme.aaaaaaaaaaaa/ada",
        "greeter@beta.aaaaaaaaaaaa/ada",
    )
    found = {did_of(agent_key(seed, one).public_key()) for one in addresses for seed in (SEED, b"1" * 32)}
    assert len(found) == 2 * len(addresses)


@pytest.mark.parametrize(
    "url", ["https://agents.example.com", "https://example.com:8443", "http://127.0.0.1:8700/"]
)
def test_a_host_has_a_did_whose_document_vouches_for_its_key(url):
    did = web_did(url)
    assert document_url(did) == f"https://{url.partition('://')[2].strip('/')}/.well-known/did.json"
    found = issuers_of(did_document(did, KEY))
    assert set(found) == {did, did_of(KEY)}
    assert [key.public_bytes_raw() for key in found[did].values()] == [KEY.public_bytes_raw()]


@pytest.mark.parametrize(
    "did", ["did:web:", "did:web:a%2Fb", "did:web:a%40b", "did:web:example.com:path", "did:key:z6Mk"]
)
def test_did_without_a_valid_host_is_never_fetched(did):
    with pytest.raises(UsageError):
        document_url(did)


def test_keys_for_other_purposes_and_of_other_controllers_do_not_issue():
    document = did_document("did:web:example.com", KEY)
    (method,) = document["verificationMethod"]
    for changed in (
        document | {"assertionMethod": [], "authentication": [method["id"]]},
        document | {"verificationMethod": [method | {"controller": "did:web:other.example"}]},
        document | {"verificationMethod": [method | {"publicKeyMultibase": "zDnae"}]},
        document | {"verificationMethod": "x"},
        document | {"verificationMethod": [method] * 100},
        {},
    ):
        with pytest.raises(ProofRefused):
            issuers_of(changed)


def test_a_did_key_has_one_method():
    did = did_of(KEY)
    assert list(keys_of(did)) == [method_of(did)] == [f"{did}#{did.removeprefix('did:key:')}"]
