"""Terms and payments of x402, as its three headers have them. Pure."""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from enum import StrEnum
from typing import Any

import msgspec

from ...base.formats.amounts import dollars
from .errors import PaymentMalformed, PaymentNeeded

REQUIRED, SIGNATURE, RESPONSE = "PAYMENT-REQUIRED", "PAYMENT-SIGNATURE", "PAYMENT-RESPONSE"
VERSION = 2
SCHEME = "exact"
HEADER_BYTES_MAX = 8_192  # A payment has some 1,200.
NETWORK = r"eip155:[1-9][0-9]{0,31}"  # CAIP-2: chains on which EIP-3009 exists.
ADDRESS = r"0x[0-9a-fA-F]{40}"
_HASH = r"0x[0-9a-fA-F]{64}"
_NUMBER = r"[0-9]{1,78}"  # As uint256 has.
_SIGNATURE = r"0x([0-9a-fA-F]{2})+"  # 65 bytes; that of a wallet with a contract is longer.
_FORMS = {
    "from": ADDRESS,
    "to": ADDRESS,
    "value": _NUMBER,
    "validAfter": _NUMBER,
    "validBefore": _NUMBER,
    "nonce": _HASH,
}
_FIT = ("scheme", "network", "asset", "pay_to", "amount")


class Terms(msgspec.Struct, frozen=True, rename="camel"):
    """What a call costs, and where to pay: `PaymentRequirements`. The token has six decimals, so its unit is a micro-dollar."""

    network: str
    asset: str
    amount: str
    pay_to: str
    max_timeout_seconds: int  # The time for which a payment is signed.
    extra: dict[str, Any] = {}  # Name and version of the token's contract, which the payer signs (EIP-712).
    scheme: str = SCHEME


class Payment(msgspec.Struct, frozen=True):
    """A payment that fits its terms. Only the facilitator knows whether it is good."""

    id: str  # The same for each copy of one signature: a contract takes each nonce of a payer once.
    payer: str
    usd_micro: int
    begins_at: float
    ends_at: float
    network: str
    request: bytes  # The body of both requests to the facilitator.

    def left_s(self, now: float, settle_s: float) -> float:
        """Seconds that a call may take if the payment must be good for `settle_s` after it. Raises `PaymentNeeded`."""
        if self.begins_at > now:
            raise PaymentNeeded("the payment is not valid yet", hint="check your clock", reason="early")
        if self.ends_at - settle_s <= now:
            raise PaymentNeeded(
                f"the payment has expired, or does within {settle_s:g} s",
                hint="sign a new one, for the time that PAYMENT-REQUIRED says",
                reason="expired",
            )
        return self.ends_at - settle_s - now


class State(StrEnum):
    PAID = "paid"
    REFUSED = "refused"
    UNSENT = "unsent"
    UNKNOWN = "unknown"


class Outcome(msgspec.Struct, frozen=True):
    """What came of a settlement. `word` is the transaction, or what was wrong."""

    state: State
    word: str


def required(terms: Terms, url: str, description: str, error: str) -> str:
    """The header that asks for a payment: `PaymentRequired`."""
    resource = {"url": url, "description": description, "mimeType": "application/json"}
    return _header({"x402Version": VERSION, "error": error, "resource": resource, "accepts": [terms]})


def response(network: str, payer: str, transaction: str, reason: str = "") -> str:
    """The header that says whether a payment was settled: `SettlementResponse`."""
    said = {"success": not reason, "transaction": transaction, "network": network, "payer": payer}
    return _header(said | ({"errorReason": reason} if reason else {}))


def read(header: str, terms: Terms) -> Payment:
    """The payment in a header, for these terms. Raises `PaymentMalformed`, and `PaymentNeeded` if it does not fit.

    It may have expired, since a payment in doubt is sent again: see `Payment.left_s`.
    """
    given = _decoded(header)
    if given.get("x402Version") != VERSION:
        raise PaymentMalformed(f"the payment is not of x402 version {VERSION}")
    try:
        accepted = msgspec.convert(given.get("accepted"), Terms)
        signature = given["payload"]["signature"]
        fields = {name: given["payload"]["authorization"][name] for name in _FORMS}
    except (msgspec.ValidationError, KeyError, TypeError) as error:
        raise PaymentMalformed(
            f"the payment lacks something: {error}", hint="it has `accepted`, and a `payload` by EIP-3009"
        ) from None
    for name, form in {"signature": _SIGNATURE, **_FORMS}.items():
        said = signature if name == "signature" else fields[name]
        if not isinstance(said, str) or not re.fullmatch(form, said):
            raise PaymentMalformed(f"`{name}` of the payment has another form")
    _check_accepted(accepted, terms)
    _check_signed(fields, terms)
    payer = fields["from"].lower()
    one = f"{terms.network} {terms.asset} {payer} {fields['nonce']}".lower()
    # Only what was checked goes on, so that nobody reads the payment in another way.
    checked = {
        "x402Version": VERSION,
        "accepted": terms,
        "payload": {"signature": signature, "authorization": fields},
    }
    asked = {"x402Version": VERSION, "paymentPayload": checked, "paymentRequirements": terms}
    return Payment(
        hashlib.sha256(one.encode()).hexdigest()[:32],
        payer,
        int(terms.amount),
        float(fields["validAfter"]),
        float(fields["validBefore"]),
        terms.network,
        msgspec.json.encode(asked),
    )


def _check_accepted(accepted: Terms, terms: Terms) -> None:
    for name in _FIT:
        said, wanted = getattr(accepted, name), getattr(terms, name)
        if said != wanted and name == "amount":
            raise _other_price(wanted)
        if said != wanted:
            raise PaymentNeeded(
                f"the payment is for the {name} {said[:100]!r}, not {wanted}",
                hint="pay as PAYMENT-REQUIRED says now",
                reason=name,
            )


def _check_signed(fields: dict[str, str], terms: Terms) -> None:
    """Check what the payer has signed, which need not be what the payment says that it accepts."""
    if int(fields["value"]) != int(terms.amount):
        raise _other_price(terms.amount)
    if fields["to"].lower() != terms.pay_to.lower():
        raise PaymentNeeded(f"the payment goes to {fields['to']}, not to {terms.pay_to}", reason="pay_to")


def _other_price(amount: str) -> PaymentNeeded:
    return PaymentNeeded(
        f"the call costs {dollars(int(amount))}, and the payment has another amount",
        hint="the price may have changed: pay as PAYMENT-REQUIRED says now",
        reason="amount",
    )


def _header(value: Any) -> str:
    return base64.b64encode(msgspec.json.encode(value)).decode()


def _decoded(header: str) -> dict[str, Any]:
    if len(header) > HEADER_BYTES_MAX:
        raise PaymentMalformed(
            f"the payment has {len(header)} bytes, more than {HEADER_BYTES_MAX}",
            hint="leave out extensions that the terms do not name",
        )
    try:
        found = msgspec.json.decode(base64.b64decode(header.encode(), validate=True))
    except (binascii.Error, UnicodeEncodeError):
        raise PaymentMalformed("the payment is no base64") from None
    except (msgspec.DecodeError, RecursionError):
        raise PaymentMalformed("the payment is not JSON") from None
    if not isinstance(found, dict):
        raise PaymentMalformed("the payment is no JSON object")
    return found
