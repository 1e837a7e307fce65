"""Credentials and presentations: what strangers believe, and each reason for which they do not."""

from __future__ import annotations

import gzip
import json
import math

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given, strategies as st

from aip.base.formats.canonical_json import canonical
from aip.identity import proof, status
from aip.identity.credential import (
    CREDENTIALS_MAX,
    PRESENTATION_S,
    Kind,
    issue,
    present,
    verify,
    verify_presentation,
)
from aip.identity.did import ProofRefused, did_of, keys_of, method_of
from aip.identity.proof import DOCUMENT_BYTES_MAX, PROOFS_MAX, read_document, sign_jws, time_text, verify_jws
from aip.identity.status import ENTRIES, LIST_BYTES_MAX, decoded, encoded, entry, is_revoked, list_credential

NOW = 1_800_000_000.0
ISSUER, ADA, MALLORY = (Ed25519PrivateKey.from_private_bytes(bytes([n]) * 32) for n in (1, 2, 3))
HERE, NONCE, LIST = (
    "https://agents.example.com",
    "0123456789abcdef",
    "https://partner.example/v1/credentials/status",
)


def did(key):
    return did_of(key.public_key())


TRUSTED = {did(ISSUER): keys_of(did(ISSUER))}


def issued(**options):
    given_ = {"name": "urn:uuid:1", "now": NOW, "until": NOW + 3_600} | options
    return issue(ISSUER, Kind.IDENTITY, did(ADA), {"department": "billing"}, **given_)


def read(credential, now=NOW, issuers=TRUSTED, is_revoked=lambda _: False):
    return verify(credential, issuers, now, is_revoked=is_revoked)


def reason(act, *arguments, **options):
    with pytest.raises(ProofRefused) as refused:
        act(*arguments, **options)
    return refused.value.details["reason"]


# Credentials


def test_issued_credential_reads_back_with_its_claims():
    found = read(json.loads(json.dumps(issued())))
    assert (found.issuer, found.subject, found.claims) == (did(ISSUER), did(ADA), {"department": "billing"})
    assert found.types == ("VerifiableCredential", "AgentIdentityCredential")
    assert found.valid_until == NOW + 3_600


def resigned(credential, key=ISSUER, **options):
    method = options.pop("method", method_of(did(key)))
    bare = {name: value for name, value in credential.items() if name != "proof"}
    return proof.sign(bare, key, method, **({"created": time_text(NOW)} | options))


def test_each_bad_credential_is_refused_with_its_reason():
    good = issued()
    assert reason(read, good | {"credentialSubject": {"id": did(ADA), "department": "board"}}) == "signature"
    assert reason(read, {name: good[name] for name in good if name != "proof"}) == "issuer"
    assert reason(read, good, issuers={}) == "issuer"
    assert reason(read, resigned(good, MALLORY)) == "issuer"  # Signed, but not by the issuer that it names.
    assert reason(read, resigned(good, MALLORY, method=method_of(did(ISSUER)))) == "signature"
    assert reason(read, good, now=NOW + 3_600) == "expired"
    assert reason(read, good, now=NOW - 3_600) == "early"
    assert (
        reason(read, resigned(good | {"@context": [*good["@context"], "https://example.com/v1"]}))
        == "context"
    )
    assert reason(read, good | {"@context": good["@context"][:1]}) == "context"
    assert reason(read, resigned(good, purpose="authentication")) == "purpose"
    assert reason(read, resigned(good, expires=time_text(NOW))) == "expired"
    assert reason(read, good | {"proof": [good["proof"]] * (PROOFS_MAX + 1)}) == "size"
    assert reason(read, good | {"proof": good["proof"] | {"cryptosuite": "none"}}) == "key"
    assert reason(read, good, is_revoked=lambda _: True) == "revoked"


def test_revocation_is_asked_only_about_a_credential_that_is_otherwise_good():
    def ask(_):
        raise AssertionError("the list of a stranger was read")

    assert reason(read, issued() | {"name": "changed"}, is_revoked=ask) == "signature"
    assert reason(read, issued(), issuers={}, is_revoked=ask) == "issuer"


def test_a_second_signer_can_add_a_proof_and_its_proof_must_hold():
    both = proof.sign(issued(), MALLORY, method_of(did(MALLORY)), created=time_text(NOW))
    assert read(both).issuer == did(ISSUER)
    first, second = both["proof"]
    assert reason(read, both | {"proof": [first, second | {"created": time_text(NOW - 1)}]}) == "signature"
    assert reason(read, both | {"proof": [second]}) == "issuer"


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


@given(st.sampled_from(sorted(issued())), JSON)
def test_changing_any_credential_field_raises_only_proof_refused(name, value):
    good = issued()
    if good[name] != value:
        assert reason(read, good | {name: value})


@given(st.sampled_from(sorted(issued()["proof"])), JSON)
def test_changing_any_proof_field_raises_only_proof_refused(name, value):
    good = issued()
    if good["proof"][name] != value:
        assert reason(read, good | {"proof": good["proof"] | {name: value}})


def test_names_of_previous_proofs_are_texts():
    for names in ([], [[]], [{}], 1, {}, "urn:uuid:2", [None]):
        made = resigned(issued())
        made["proof"] = [
            made["proof"] | {"id": names if isinstance(names, str) else [], "previousProof": names}
        ] * 2
        assert reason(read, made) == "signature"


# Documents


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b'{"a": 1, "a": 2}', "form"),
        (b'{"a": {"b": 1, "b": 1}}', "form"),
        (b'{"a": NaN}', "form"),
        (b'{"a": 9007199254740993}', "form"),
        (b'{"a": "\\ud800"}', "form"),
        (b'{"a": \xff}', "form"),
        (b"[]", "form"),
        (b"eyJhbGciOiJub25lIn0.e30.", "form"),
        (b"", "form"),
        (b'{"a":' + b"[" * 200 + b"]" * 200 + b"}", "form"),
        (b'{"a":' + b"[" * 100_000 + b"]" * 100_000 + b"}", "size"),
        (b'{"a":"' + b"x" * DOCUMENT_BYTES_MAX + b'"}', "size"),
    ],
    ids=lambda value: repr(value)[:30],
)
def test_a_document_that_readers_could_understand_differently_is_refused(data, why):
    assert reason(read_document, data) == why


# Presentations


def shown(*credentials, key=ADA, audience=HERE, nonce=NONCE, now=NOW):
    return present(credentials or [issued()], key, audience, nonce, now)


def received(presentation, now=NOW, issuers=TRUSTED):
    return verify_presentation(presentation, HERE, issuers, now, is_revoked=lambda _: False)


def test_a_holder_shows_its_credentials_to_one_receiver():
    found = received(shown())
    assert (found.holder, found.nonce) == (did(ADA), NONCE)
    assert found.credentials[0].claims == {"department": "billing"}


def test_each_bad_presentation_is_refused_with_its_reason():
    assert reason(received, shown(audience="https://other.example")) == "audience"
    assert reason(received, shown(), now=NOW + PRESENTATION_S) == "expired"
    assert reason(received, shown(), now=NOW - PRESENTATION_S) == "early"
    assert reason(received, shown(nonce="short")) == "form"
    assert reason(received, shown(key=MALLORY)) == "holder"  # A stolen credential.
    assert reason(received, shown() | {"holder": did(MALLORY)}) == "key"
    assert reason(received, shown(*[issued()] * (CREDENTIALS_MAX + 1))) == "size"
    assert reason(received, shown() | {"verifiableCredential": []}) == "signature"
    assert reason(received, issued()) == "form"
    assert reason(received, shown(), issuers={}) == "issuer"
    made = shown()
    for name in ("domain", "challenge", "expires"):
        less = made | {"proof": {key: value for key, value in made["proof"].items() if key != name}}
        assert reason(received, less) == "signature"
    # A holder who grants itself more time.
    patient = {name: value for name, value in made.items() if name != "proof"}
    patient = resigned(
        patient, ADA, purpose="authentication", domain=HERE, challenge=NONCE, expires=time_text(NOW + 10**6)
    )
    assert received(patient)
    assert reason(received, patient, now=NOW + 2 * PRESENTATION_S) == "expired"


# Status lists


@given(st.sets(st.integers(0, ENTRIES - 1), max_size=20))
def test_a_list_has_the_bits_that_were_set(places):
    bits = decoded(encoded(places))
    assert {place for place in range(ENTRIES) if bits[place // 8] >> 7 - place % 8 & 1} == places


def listed(place, places, read=None, **options):
    given_ = {"key": ISSUER, "now": NOW, "until": NOW + 60} | options
    document = list_credential(LIST, places, **given_)
    found = verify(issued(status=entry(LIST, place)), TRUSTED, NOW, is_revoked=lambda _: False)
    return is_revoked(found, TRUSTED, NOW, read or (lambda url: document))


def test_a_credential_is_revoked_by_its_bit():
    assert listed(5, {5}) is True
    assert listed(5, {4, 6}) is False


def test_invalid_status_list_refuses_the_credential():
    assert reason(listed, 5, {5}, key=MALLORY) == "issuer"
    assert reason(listed, 5, (), now=NOW - 7_200, until=NOW - 3_600) == "expired"
    assert reason(listed, ENTRIES, ()) == "status"
    assert reason(listed, -1, ()) == "status"
    other = list_credential("https://partner.example/old", (), ISSUER, NOW, NOW + 60)
    assert reason(listed, 5, (), lambda url: other) == "status"
    assert reason(listed, 5, (), lambda url: issued()) == "status"
    unknown = verify(issued(status={"type": "Another"}), TRUSTED, NOW, is_revoked=lambda _: False)
    assert reason(is_revoked, unknown, TRUSTED, NOW, lambda url: {}) == "status"


def packed(data):
    return "u" + jwt.utils.base64url_encode(data).decode()


def test_a_list_is_unpacked_up_to_its_limit():
    bomb = gzip.compress(bytes(100 * LIST_BYTES_MAX))
    assert len(bomb) < LIST_BYTES_MAX
    assert reason(decoded, packed(bomb)) == "size"
    assert reason(decoded, packed(gzip.compress(bytes(ENTRIES // 8))[:-9])) == "size"
    for text in (None, "", "z", "uä", "u!", packed(b"plain"), packed(gzip.compress(b"short"))):
        assert reason(decoded, text) == "status"


def test_status_list_indexes_are_reused_after_credentials_expire(monkeypatch):
    import random

    monkeypatch.setattr(status, "ISSUED_MAX", 3)
    state, rng = status.IssuedCredentials(), random.Random(1)
    for until in (NOW - 1, NOW + 9, NOW + 9):
        state.issued(status.Issued(state.new_place(rng, NOW), "urn:uuid:1", "greeter/ada", 0, until, b""))
    assert state.new_place(rng, NOW) not in state.by_place
    state.issued(status.Issued(state.new_place(rng, NOW), "urn:uuid:1", "greeter/ada", 0, math.inf, b""))
    with pytest.raises(status.UsageError, match="limit of 3"):
        state.new_place(rng, NOW)


# JSON Web Signatures


def test_a_jws_holds_only_under_a_known_key():
    card, method = {"name": "greeter"}, method_of(did(ISSUER))
    keys, made = TRUSTED[did(ISSUER)], sign_jws(card, ISSUER, method)
    assert verify_jws(card, made, keys) == method
    assert reason(verify_jws, {"name": "clerk"}, made, keys) == "signature"
    assert reason(verify_jws, card, made, {}) == "key"
    for head in (
        {"alg": "none", "kid": method},
        {"alg": "HS256", "kid": method},
        {"alg": "ES256", "kid": method},
    ):
        protected = jwt.utils.base64url_encode(json.dumps(head).encode()).decode()
        assert reason(verify_jws, card, made | {"protected": protected}, keys) == "signature"
    assert reason(verify_jws, card, {}, keys) == "signature"


def test_a_credential_is_brought_into_canonical_form_once(monkeypatch):
    made, forms = issued(), []
    monkeypatch.setattr(proof, "canonical", lambda value: forms.append(value) or canonical(value))
    read(made)
    assert len(forms) == 2  # The document and the options of its one proof.
