"""The answers of facilitators in use, and the logins that they need."""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from pydantic import ValidationError
from x402_facilitator import Facilitator as Served, serving

from aip.errors import UsageError
from aip.governance.effects.vault import Vault
from aip.protocols.x402.errors import FacilitatorFailed, PaymentNeeded
from aip.protocols.x402.facilitator import Facilitator
from aip.protocols.x402.login import login_headers
from aip.protocols.x402.payment import State
from aip.protocols.x402.settings import FacilitatorSettings

# As x402-rs writes them (`handlers.rs` of its local facilitator).
INVALID = {"isValid": False, "invalidReason": "insufficient_funds", "invalidReasonDetails": "…", "payer": ""}
UNSETTLED = {
    "success": False,
    "network": "",
    "transaction": "",
    "errorReason": "insufficient_funds",
    "payer": "",
}
COINBASE = "https://api.cdp.coinbase.com/platform/v2/x402"
Answering = Callable[[int, Any], Facilitator]


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with serving({}) as facilitator:
        yield facilitator


@pytest.fixture
async def answering(served: Served) -> AsyncIterator[Answering]:
    client = Facilitator(served.url)

    def answer(status: int, body: Any) -> Facilitator:
        served.instead = dict.fromkeys(("verify", "settle"), lambda _: (status, json.dumps(body).encode()))
        return client

    yield answer
    await client.close()


@pytest.mark.parametrize("status", [200, 400, 402, 412])
async def test_a_payment_that_is_not_valid_is_refused_with_its_reason(
    answering: Answering, status: int
) -> None:
    with pytest.raises(PaymentNeeded, match="insufficient_funds"):
        await answering(status, INVALID).verify(b"{}", "0x1")


@pytest.mark.parametrize(
    ("status", "body", "said"),
    [
        (500, INVALID, "status 500"),
        (429, INVALID, "status 429"),
        (400, {"isValid": True}, "status 400"),
        (400, {"errorType": "invalid_request"}, "status 400"),
        (404, {"success": False}, "status 404"),
        (401, "Unauthorized", "needs a login"),
        (403, INVALID, "needs a login"),
    ],
)
async def test_other_errors_are_not_the_payers(
    answering: Answering, status: int, body: Any, said: str
) -> None:
    with pytest.raises(FacilitatorFailed, match=said):
        await answering(status, body).verify(b"{}", "0x1")


@pytest.mark.parametrize(
    ("status", "body", "state"),
    [
        (400, UNSETTLED, State.REFUSED),
        (412, INVALID, State.REFUSED),
        (401, "Unauthorized", State.UNSENT),
        (500, UNSETTLED, State.UNKNOWN),
        (409, UNSETTLED, State.UNKNOWN),
        (400, UNSETTLED | {"transaction": "0x1"}, State.UNKNOWN),
        (400, UNSETTLED | {"errorReason": "settlement_pending"}, State.UNKNOWN),
        (400, INVALID | {"success": True}, State.UNKNOWN),
        (400, [], State.UNKNOWN),
    ],
)
async def test_only_a_definite_rejection_fails_a_settlement(
    answering: Answering, status: int, body: Any, state: State
) -> None:
    assert (await answering(status, body).settle(b"{}", "0x1", "eip155:1")).state is state


def headers_with(value: str, url: str = f"{COINBASE}/settle", **login: Any) -> dict[str, str]:
    settings = FacilitatorSettings(url=f"{COINBASE}/", **login)
    return login_headers(settings, Vault(lambda _: value, lambda: 0.0), url, 1_700_000_000.5)


@pytest.mark.parametrize("form", ["base64", "PEM", "PEM in JSON"])
def test_coinbase_gets_a_signed_token_for_one_request(form: str) -> None:
    key: Any
    if form == "base64":
        key = ed25519.Ed25519PrivateKey.generate()
        text = base64.b64encode(key.private_bytes_raw() + key.public_key().public_bytes_raw()).decode()
    else:
        key = ec.generate_private_key(ec.SECP256R1())
        text = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()).decode()
        text = json.dumps(text)[1:-1] if form == "PEM in JSON" else text
    first, second = (
        jwt.decode_complete(
            headers_with(text, coinbase_key_id="k-1", coinbase_key="secret:CDP")[
                "Authorization"
            ].removeprefix("Bearer "),
            key.public_key(),
            ["EdDSA" if form == "base64" else "ES256"],
            {"verify_exp": False},
            audience="cdp_service",
        )
        for _ in range(2)
    )
    assert first["payload"] == {
        "iss": "cdp", "sub": "k-1", "aud": ["cdp_service"], "nbf": 1_700_000_000, "exp": 1_700_000_120,
        "uris": ["POST api.cdp.coinbase.com/platform/v2/x402/settle"],
    }  # fmt: skip
    assert first["header"]["kid"] == "k-1"
    assert first["header"]["nonce"] != second["header"]["nonce"]


def test_a_login_goes_to_its_own_facilitator_only() -> None:
    headers = {"X-Key": "secret:KEY"}
    assert headers_with("open-sesame", headers=headers) == {"X-Key": "open-sesame"}
    assert headers_with("open-sesame", f"{COINBASE}.example/settle", headers=headers) == {}


@pytest.mark.parametrize(
    "login", [{"headers": {"X-Key": "secret:KEY"}}, {"coinbase_key_id": "k-1", "coinbase_key": "secret:KEY"}]
)
def test_an_unfit_secret_is_refused_and_not_repeated(login: dict[str, Any]) -> None:
    with pytest.raises(UsageError) as refused:
        headers_with("open\nsesame", **login)
    assert "sesame" not in str(refused.value)


@pytest.mark.parametrize(
    "login",
    [
        {"url": COINBASE},
        {"headers": {"X-Key": "k"}},
        {"url": "http://pay.example", "headers": {"X-Key": "k"}},
        {"url": COINBASE, "coinbase_key": "secret:KEY"},
        {"url": COINBASE, "coinbase_key_id": "k", "coinbase_key": "the key itself"},
        {
            "url": COINBASE,
            "coinbase_key_id": "k",
            "coinbase_key": "secret:K",
            "headers": {"authorization": "x"},
        },
    ],
)
def test_invalid_facilitator_login_is_refused(login: dict[str, Any]) -> None:
    with pytest.raises(ValidationError):
        FacilitatorSettings(**login)
