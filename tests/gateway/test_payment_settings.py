"""`payments` of gateway.yaml: what could not work is refused when a replica starts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from aip.errors import UsageError
from aip.gateway.settings import load
from aip.storage.settings import Home

PAYMENTS = {
    "facilitator": "https://x402.org/facilitator",
    "network": "eip155:84532",
    "asset": "0x036CbD53842c5426634e7929541eC2318f3dCF7e",
    "pay_to": "0x209693Bc6afc0C5328bA36FaF03C514EF312287C",
}


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"facilitator": "http://example.com"}, "facilitator"),
        ({"facilitator": "https://example.com/?key=1"}, "facilitator"),
        ({"network": "solana:mainnet"}, "network"),
        ({"asset": "USDC"}, "asset"),
        ({"pay_to": "me"}, "pay_to"),
        ({"network": "eip155:1"}, "the token is not known"),
        ({"token": {"name": "USDC"}}, "token.version"),
        ({"key": "0x12"}, "key"),
    ],
)
def test_settings_of_payments_that_cannot_work_are_refused(
    tmp_path: Path, wrong: dict[str, Any], message: str
) -> None:
    (tmp_path / "gateway.yaml").write_text(json.dumps({"payments": PAYMENTS | wrong}))
    with pytest.raises(UsageError, match=message):
        load(Home(tmp_path))


def test_the_token_of_other_networks_is_named(tmp_path: Path) -> None:
    more = {"network": "eip155:1", "token": {"name": "USD Coin", "version": "2"}}
    (tmp_path / "gateway.yaml").write_text(json.dumps({"payments": PAYMENTS | more}))
    payments = load(Home(tmp_path)).payments
    assert payments is not None
    assert payments.terms(5, 60).extra == {"name": "USD Coin", "version": "2"}
