"""Published test data of the formats that credentials are made of; `vectors/README.md` names the sources."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from aip.identity import proof
from aip.identity.credential import V2, check_credential, check_presentation, verify
from aip.identity.did import ProofRefused, did_of, from_multibase, key_of, keys_of
from aip.identity.status import LIST_BYTES_MAX, decoded

VECTORS = Path(__file__).parent / "vectors"
EDDSA = VECTORS / "eddsa"
EXAMPLES = "https://www.w3.org/ns/credentials/examples/v2"
NOW = 1_800_000_000.0


def load(name):
    return json.loads((EDDSA / name).read_bytes())


def private_key(pair):
    """A key in Multikey: two bytes that name its kind, then the seed."""
    return Ed25519PrivateKey.from_private_bytes(from_multibase(pair["privateKeyMultibase"])[2:])


def did(pair):
    return f"did:key:{pair['publicKeyMultibase']}"


# eddsa-jcs-2022


def test_a_proof_is_the_published_one_byte_for_byte():
    options, unsigned, pair = (
        load("eddsa-jcs-2022/proofConfigJCS.json"),
        load("unsigned.json"),
        load("keyPair.json"),
    )
    assert did_of(private_key(pair).public_key()) == did(pair)
    hashes = (EDDSA / "eddsa-jcs-2022/combinedHashJCS.txt").read_text().strip()
    assert proof.signed_bytes(unsigned, options, []).hex() == hashes
    signed = proof.sign(
        unsigned, private_key(pair), options["verificationMethod"], created=options["created"]
    )
    assert signed == load("eddsa-jcs-2022/signedJCS.json")


def test_the_published_proof_verifies_and_a_changed_document_does_not():
    signed, keys = load("eddsa-jcs-2022/signedJCS.json"), keys_of(did(load("keyPair.json")))
    assert proof.verify(signed, keys, NOW)
    with pytest.raises(ProofRefused, match="is invalid"):
        proof.verify(signed | {"name": "another"}, keys, NOW)


def test_the_published_credential_is_refused_because_its_key_is_not_its_issuers():
    signed, keys = load("eddsa-jcs-2022/signedJCS.json"), keys_of(did(load("keyPair.json")))
    for issuers in ({}, {signed["issuer"]: {}}, {did(load("keyPair.json")): keys}):
        with pytest.raises(ProofRefused) as refused:
            verify(signed, issuers, NOW, is_revoked=lambda _: False, contexts=frozenset({V2, EXAMPLES}))
        assert refused.value.details["reason"] == "issuer"


@pytest.mark.parametrize("number", [1, 2])
def test_a_chained_proof_covers_the_published_document(number):
    """The published chains are signed in the suite `eddsa-rdfc-2022`. What a chained proof covers is the same in each."""
    options = load(f"proof-set-chain/proofChainConfig{number}.json")
    signed = load(f"proof-set-chain/signedProofChain{number}.json")
    wanted = load(f"proof-set-chain/proofChainTempDoc{number}.json")
    assert proof.covered(signed, options, signed["proof"]) == wanted


def test_sets_and_chains_are_made_of_the_published_keys_and_break_where_a_proof_is_taken_out():
    pairs = load("proof-set-chain/multiKeyPairs.json")
    keys = {method: key for pair in pairs.values() for method, key in keys_of(did(pair)).items()}
    document = load("unsigned.json")
    for pair, published in zip(
        pairs.values(), load("proof-set-chain/signedProofChain2.json")["proof"], strict=True
    ):
        options = {name: published[name] for name in ("id", "previousProof") if name in published}
        document = proof.sign(
            document,
            private_key(pair),
            published["verificationMethod"],
            created=published["created"],
            **options,
        )
    assert len(proof.verify(document, keys, NOW)) == 4
    one, two, three, last = document["proof"]
    assert proof.verify(document | {"proof": [one]}, keys, NOW)  # Proofs of a set stand for themselves.
    assert proof.verify(document | {"proof": two}, keys, NOW)
    for broken in (
        [one, three],
        [three],
        [one, two, last],
        [one, one, two, three],
        [one, two | {"created": one["created"][:-1] + "+00:00"}, three],
    ):
        with pytest.raises(ProofRefused):
            proof.verify(document | {"proof": broken}, keys, NOW)


def test_another_suite_is_refused():
    signed = load("proof-set-chain/signedProofSet2.json")
    with pytest.raises(ProofRefused, match="eddsa-rdfc-2022"):
        proof.verify(signed, {}, NOW)


# Data model 2.0

DOCUMENTS = json.loads((VECTORS / "vc-data-model-2.0.json").read_bytes())
ISSUER = "did:example:issuer"
# Only JSON-LD processing could find these problems, which are in definitions of the document's own. `verify` refuses them all.
ONLY_JSON_LD = {
    "credential-redef-type-fail",
    "credential-redef-type2-fail",
    "credential-type-mapped-nonurl-fail",
    "credential-type-unmapped-fail",
}
# The suite has no verdict on holders who show credentials about others. `verify_presentation` refuses them.
NO_VERDICT = {name for name in DOCUMENTS if name.endswith(("-mismatch", "-no-holder"))}
GOOD = {name for name in DOCUMENTS if name.endswith("-ok")}


def as_submitted(name):
    """The document as the suite submits it: with an issuer (`createRequestBody`), and dates for the words that stand for them."""
    text = json.dumps(DOCUMENTS[name])
    document = json.loads(
        text.replace("PAST DATE", "2020-01-01T00:00:00Z").replace("FUTURE DATE", "2040-01-01T00:00:00Z")
    )
    if name.startswith("presentation"):
        return document, check_presentation
    issuer = document.setdefault("issuer", ISSUER)
    if isinstance(issuer, dict):
        issuer.setdefault("id", ISSUER)
    return document, check_credential


@pytest.mark.parametrize("name", sorted(GOOD))
def test_a_good_document_is_accepted(name):
    document, check = as_submitted(name)
    check(document)


@pytest.mark.parametrize("name", sorted(set(DOCUMENTS) - GOOD - ONLY_JSON_LD - NO_VERDICT))
def test_a_bad_document_is_refused(name):
    document, check = as_submitted(name)
    with pytest.raises(ProofRefused):
        check(document)


@pytest.mark.parametrize("name", sorted(ONLY_JSON_LD))
def test_a_document_with_definitions_of_its_own_is_refused_when_it_is_verified(name):
    document, check = as_submitted(name)
    check(document)
    with pytest.raises(ProofRefused) as refused:
        verify(document, {ISSUER: {}}, NOW, is_revoked=lambda _: False)
    assert refused.value.details["reason"] == "context"


# Ed25519


def test_signatures_have_the_published_verdicts():
    tests = json.loads((VECTORS / "ed25519.json").read_bytes())
    assert len(tests) == 151
    for public, number, message, signature, result in tests:
        key = key_of(did_of(Ed25519PublicKey.from_public_bytes(bytes.fromhex(public))))
        try:
            key.verify(bytes.fromhex(signature), bytes.fromhex(message))
            found = "valid"
        except InvalidSignature:
            found = "invalid"
        assert found == result, number


# Bitstring Status List


def test_the_published_list_is_empty():
    """The example in section 2.2 of the specification."""
    bits = decoded("uH4sIAAAAAAAAA-3BMQEAAADCoPVPbQwfoAAAAAAAAAAAAAAAAAAAAIC3AYbSVKsAQAAA")
    assert bits == bytes(16_384)
    assert len(bits) < LIST_BYTES_MAX
