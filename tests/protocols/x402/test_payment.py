"""Payments as the official client writes them, and as nobody should."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest
from hypothesis import given, strategies as st
from x402_facilitator import Wallet, decoded, digest_of, encoded, keccak, signer

from aip.protocols.x402.errors import PaymentMalformed, PaymentNeeded
from aip.protocols.x402.payment import HEADER_BYTES_MAX, Terms, read, required, response

# The examples of `specs/transports-v2/http.md` of x402.
TERMS = Terms(
    "eip155:84532",
    "0x036CbD53842c5426634e7929541eC2318f3dCF7e",
    "10000",
    "0x209693Bc6afc0C5328bA36FaF03C514EF312287C",
    60,
    {"name": "USDC", "version": "2"},
)
PAYER = "0x857b06519E91e3A54538791bDbb0E22373e36b66"
SIGNATURE = (
    "0x2d6a7588d6acca505cbf0d9a4a227e0c52c6c34008c8e8986a1283259764173608a2ce6496642e377d6da8dbbf5836e9"
    "bd15092f9ecab05ded3d6293af148b571c"
)
REQUIRED: dict[str, Any] = {
    "x402Version": 2,
    "error": "PAYMENT-SIGNATURE header is required",
    "resource": {
        "url": "https://api.example.com/premium-data",
        "description": "Access to premium market data",
        "mimeType": "application/json",
    },
    "accepts": [
        {
            "scheme": "exact",
            "network": TERMS.network,
            "amount": "10000",
            "asset": TERMS.asset,
            "payTo": TERMS.pay_to,
            "maxTimeoutSeconds": 60,
            "extra": {"name": "USDC", "version": "2"},
        }
    ],
}
PAYMENT: dict[str, Any] = {
    "x402Version": 2,
    "resource": REQUIRED["resource"],
    "accepted": REQUIRED["accepts"][0],
    "payload": {
        "signature": SIGNATURE,
        "authorization": {
            "from": PAYER,
            "to": TERMS.pay_to,
            "value": "10000",
            "validAfter": "1740672089",
            "validBefore": "1740672154",
            "nonce": "0xf3746613c2d920b5fdabc0856f2aeb2d4f88ee6037b8cc5d04a71a4462f13480",
        },
    },
}


def changed(value: Any, *path: str) -> dict[str, Any]:
    """The example with another value at a path."""
    found: dict[str, Any] = json.loads(json.dumps(PAYMENT))
    inner = found
    for name in path[:-1]:
        inner = inner[name]
    inner[path[-1]] = value
    return found


def test_the_terms_are_those_of_the_specification() -> None:
    shown = required(
        TERMS,
        REQUIRED["resource"]["url"],
        REQUIRED["resource"]["description"],
        REQUIRED["error"],
    )
    assert decoded(shown) == REQUIRED


def test_the_payment_of_the_specification_is_read() -> None:
    payment = read(encoded(PAYMENT), TERMS)
    assert (payment.payer, payment.usd_micro, payment.ends_at) == (PAYER.lower(), 10_000, 1_740_672_154.0)
    asked = json.loads(payment.request)
    assert asked["paymentPayload"]["payload"] == PAYMENT["payload"]
    assert asked["paymentRequirements"] == REQUIRED["accepts"][0]
    assert decoded(response(TERMS.network, PAYER, "0x12")) == {
        "success": True,
        "transaction": "0x12",
        "network": TERMS.network,
        "payer": PAYER,
    }


def test_the_facilitator_of_the_tests_checks_signatures_as_the_chain_does() -> None:
    assert keccak(b"").hex().startswith("c5d2460186f7233c927e7db2dcc703c0")
    digest = digest_of(PAYMENT["payload"]["authorization"], REQUIRED["accepts"][0])
    assert signer(SIGNATURE, digest) == PAYER.lower()
    assert signer(SIGNATURE, bytes(32)) != PAYER.lower()


@pytest.mark.parametrize(
    ("header", "message"),
    [
        ("", "not JSON"),
        ("%%%", "not base64"),
        ("é", "not base64"),
        (base64.b64encode(b"{").decode(), "not JSON"),
        (base64.b64encode(b"[" * 6_000).decode(), "not JSON"),
        (encoded([]), "not a JSON object"),
        ("A" * (HEADER_BYTES_MAX + 1), "more than 8192"),
        (encoded(changed(1, "x402Version")), "version 2"),
        (encoded(changed(None, "accepted")), "is incomplete"),
        (encoded(changed({}, "payload")), "is incomplete"),
        (encoded(changed([], "payload", "authorization")), "is incomplete"),
        (encoded(changed("0x1", "payload", "signature")), "`signature`"),
        (encoded(changed("-1", "payload", "authorization", "value")), "`value`"),
        (encoded(changed(10_000, "payload", "authorization", "value")), "`value`"),
        (encoded(changed("1e9", "payload", "authorization", "validBefore")), "`validBefore`"),
        (encoded(changed("0x12", "payload", "authorization", "nonce")), "`nonce`"),
    ],
)
def test_malformed_payment_is_refused(header: str, message: str) -> None:
    with pytest.raises(PaymentMalformed, match=message) as refused:
        read(header, TERMS)
    assert refused.value.hint


@pytest.mark.parametrize(
    ("path", "value", "reason"),
    [
        (("accepted", "scheme"), "upto", "scheme"),
        (("accepted", "network"), "eip155:8453", "network"),
        (("accepted", "asset"), PAYER, "asset"),
        (("accepted", "payTo"), PAYER, "pay_to"),
        (("accepted", "amount"), "9999", "amount"),
        (("payload", "authorization", "to"), PAYER, "pay_to"),
        (("payload", "authorization", "value"), "9999", "amount"),
        (("payload", "authorization", "value"), "10001", "amount"),
    ],
)
def test_a_payment_for_other_terms_is_refused(path: tuple[str, ...], value: str, reason: str) -> None:
    with pytest.raises(PaymentNeeded) as refused:
        read(encoded(changed(value, *path)), TERMS)
    assert refused.value.details["reason"] == reason
    assert refused.value.hint


def test_payment_is_valid_only_within_its_time_window() -> None:
    payment = read(encoded(PAYMENT), TERMS)
    assert payment.left_s(1_740_672_094.0, 30.0) == 30.0
    for now, reason in ((1_740_672_088.0, "early"), (1_740_672_124.0, "expired")):
        with pytest.raises(PaymentNeeded) as refused:
            payment.left_s(now, 30.0)
        assert refused.value.details["reason"] == reason


def test_copies_of_one_signature_are_one_payment() -> None:
    first = read(encoded(PAYMENT), TERMS)
    signed = PAYMENT["payload"]["authorization"]
    for copy in (
        changed("0x" + signed["nonce"][2:].upper(), "payload", "authorization", "nonce"),
        changed(PAYER.lower(), "payload", "authorization", "from"),
        changed("0x" + "00" * 65, "payload", "signature"),
        changed({"any": 1}, "extensions"),
        changed("any", "payload", "authorization", "salt"),
    ):
        assert read(encoded(copy), TERMS).id == first.id
    other = changed("0x" + "ab" * 32, "payload", "authorization", "nonce")
    assert read(encoded(other), TERMS).id != first.id


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=80),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=5,
)
PATHS = st.sampled_from(
    [
        *((name,) for name in PAYMENT),
        *(("accepted", name) for name in PAYMENT["accepted"]),
        *(("payload", name) for name in PAYMENT["payload"]),
        *(("payload", "authorization", name) for name in PAYMENT["payload"]["authorization"]),
    ]
)


@given(path=PATHS, value=VALUES)
def test_any_other_value_is_read_or_refused(path: tuple[str, ...], value: Any) -> None:
    try:
        payment = read(encoded(changed(value, *path)), TERMS)
    except PaymentMalformed, PaymentNeeded:
        return
    assert payment.usd_micro == 10_000


@given(data=st.binary(max_size=300) | st.text(max_size=300).map(str.encode))
def test_any_bytes_are_refused(data: bytes) -> None:
    for header in (data.decode("latin-1"), base64.b64encode(data).decode()):
        with pytest.raises(PaymentMalformed):
            read(header, TERMS)


def test_a_wallet_pays_as_the_terms_say() -> None:
    shown = required(TERMS, "https://example.com", "", "")
    payment = read(Wallet(7).pay(shown), TERMS)
    assert payment.payer == Wallet(7).address
