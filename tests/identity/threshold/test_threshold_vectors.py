"""The cryptography of keys against published vectors (`tests/vectors/threshold/README.md`)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nacl.bindings import crypto_core_ed25519_add

from aip.errors import Corrupt
from aip.identity.threshold import bls, frost
from aip.identity.threshold.groups import ED25519
from aip.identity.threshold.sharing import is_share, polynomial, secret_of, share_at
from aip.storage.at_rest.sealing import VERSION, Cipher

TESTS = Path(__file__).parents[2]
ORDER_EIGHT = bytes.fromhex("26e8958fc2b227b045c3f489f2ef98f0d5dfac05d3c63339b13802886d53fc05")


def load(name: str):
    return json.loads((TESTS / "vectors" / "threshold" / name).read_text())


def raw(text: str) -> bytes:
    return bytes.fromhex(text.removeprefix("0x"))


def bls_cases(kind: str) -> list[tuple[str, dict[str, bytes], object]]:
    return [
        (name, {part: raw(text) for part, text in case["input"].items()}, case["output"])
        for name, case in load("bls12-381.json").items()
        if name.startswith(f"{kind}/")
    ]


def test_frost_gives_every_value_of_rfc_9591() -> None:
    vector = load("frost-ed25519-sha512.json")
    given = vector["inputs"]
    coefficients = [raw(given["group_secret_key"]), *map(raw, given["share_polynomial_coefficients"])]
    public = [ED25519.public(one) for one in coefficients]
    shares = {one["identifier"]: raw(one["participant_share"]) for one in given["participant_shares"]}
    assert public[0] == raw(given["group_public_key"])
    assert shares == {index: share_at(ED25519, coefficients, index) for index in (1, 2, 3)}
    assert all(is_share(ED25519, public, *one) for one in shares.items())
    assert secret_of(ED25519, shares) == coefficients[0]

    nonces, commitments, factors = {}, {}, {}
    for one in vector["round_one_outputs"]["outputs"]:
        index, drawn = one["identifier"], [one["binding_nonce_randomness"], one["hiding_nonce_randomness"]]
        nonces[index], commitments[index] = frost.commit(shares[index], lambda _, left=drawn: raw(left.pop()))
        assert nonces[index] == (raw(one["hiding_nonce"]), raw(one["binding_nonce"]))
        assert commitments[index] == (
            raw(one["hiding_nonce_commitment"]),
            raw(one["binding_nonce_commitment"]),
        )
        factors[index] = int.from_bytes(raw(one["binding_factor"]), "little")
    signing = frost.Signing(public[0], raw(given["message"]), commitments)
    parts = {index: signing.sign(index, shares[index], nonces[index]) for index in nonces}
    assert signing.binding_factors == factors
    assert parts == {
        one["identifier"]: raw(one["sig_share"]) for one in vector["round_two_outputs"]["outputs"]
    }
    assert all(signing.is_part(index, ED25519.public(shares[index]), part) for index, part in parts.items())
    assert signing.aggregate(parts.values()) == raw(vector["final_output"]["sig"])


def test_signatures_are_judged_as_wycheproof_says() -> None:
    for key, number, message, signature, result in json.loads(
        (TESTS / "identity/vectors/ed25519.json").read_text()
    ):
        assert frost.verifies(raw(key), raw(message), raw(signature)) is (result == "valid"), number


def test_the_cipher_of_sealed_files_does_as_wycheproof_says() -> None:
    for number, *texts, result in load("aes-256-gcm.json"):
        key, nonce, associated, message, encrypted, tag = map(raw, texts)
        cipher = Cipher(VERSION + bytes(8), key, "", lambda _, nonce=nonce: nonce)
        cipher._bound, sealed = associated, VERSION + bytes(8) + nonce + encrypted + tag
        if result == "valid":
            assert (cipher.seal(message), cipher.open(sealed)) == (sealed, message), number
        else:
            with pytest.raises(Corrupt):
                cipher.open(sealed)


def test_the_scalar_of_an_ordinary_key_signs_for_it() -> None:
    for seed in (bytes([one]) * 32 for one in range(20)):
        signature = frost.sign_alone(ED25519.of_seed(seed), b"text", os.urandom)
        Ed25519PrivateKey.from_private_bytes(seed).public_key().verify(signature, b"text")


def test_points_of_the_curve_outside_the_group_are_refused() -> None:
    good = mixed = ED25519.public(ED25519.scalar(5))
    for _ in range(7):
        assert not ED25519.is_point(mixed := crypto_core_ed25519_add(mixed, ORDER_EIGHT))
    assert crypto_core_ed25519_add(mixed, ORDER_EIGHT) == good
    assert not any(map(ED25519.is_point, (ED25519.identity, ORDER_EIGHT, b"\xff" * 32, good[:-1], b"")))
    assert not ED25519.is_scalar(ED25519.order.to_bytes(32, "little"))


def test_a_share_of_zero_breaks_no_arithmetic() -> None:
    commitments = [ED25519.public(ED25519.scalar(one)) for one in (-2, 1)]
    assert is_share(ED25519, commitments, 2, bytes(32))


def test_bls_shares_add_up_to_the_signatures_of_ethereum(thorough: bool) -> None:
    for name, given, output in [one for one in bls_cases("sign") if one[2]][:: 1 if thorough else 9]:
        coefficients = polynomial(bls.G1, given["privkey"], 3, os.urandom)
        parts = {one: bls.sign(share_at(bls.G1, coefficients, one), given["message"]) for one in (1, 3, 4)}
        assert bls.aggregate(parts) == raw(output), name


def test_bls_signatures_are_judged_as_ethereum_says(thorough: bool) -> None:
    for name, given, output in bls_cases("verify")[:: 1 if thorough else 7]:
        assert bls.verifies(given["pubkey"], given["message"], given["signature"]) is output, name


def test_bls_encodings_are_judged_as_ethereum_says_and_the_identity_is_no_key() -> None:
    for name, given, output in bls_cases("deserialization_G1"):
        assert bls.G1.is_point(given["pubkey"]) is (output and "infinity" not in name), name
    for name, given, output in bls_cases("deserialization_G2"):
        assert bls.is_signature(given["signature"]) is output, name


def test_deeply_nested_json_is_still_an_error_after_bls_was_used():
    """py-ecc raises the recursion limit so far that the stack overflows first."""
    program = (
        "import json; from aip.identity.threshold import bls\n"
        "assert bls.sign(bls.G1.scalar(7), b'message')\n"
        "try: json.loads('[' * 200_000)\n"
        "except RecursionError: print('refused')"
    )
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stdout) == (0, "refused\n"), ended.stderr
