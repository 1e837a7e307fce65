"""Reads and writes x402's three headers, which carry payment requirements, payments and settlement results. Does no I/O."""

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
HEADER_BYTES_MAX = 8_192  # A typical payment header has about 1,200 bytes.
NETWORK = r"eip155:[1-9][0-9]{0,31}"  # A CAIP-2 id of a chain that supports EIP-3009.
ADDRESS = r"0x[0-9a-fA-F]{40}"
_HASH = r"0x[0-9a-fA-F]{64}"
_NUMBER = r"[0-9]{1,78}"  # A uint256 has up to 78 digits.
_SIGNATURE = r"0x([0-9a-fA-F]{2})+"  # Usually 65 bytes, but longer for a smart contract wallet.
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
    """x402's `PaymentRequirements`: a call's price and recipient. The token has six decimals, so its unit is a micro-dollar."""

    network: str
    asset: str
    amount: str
    pay_to: str
    max_timeout_seconds: int  # How long a signed payment stays valid.
    extra: dict[str, Any] = {}  # The token contract's name and version, which the payer signs (EIP-712).
    scheme: str = SCHEME


class Payment(msgspec.Struct, frozen=True):
    """A payment that matches the requirements. Only the facilitator can tell whether it is valid and funded."""

    id: str  # The same for every copy of a payment, since a contract accepts each payer's nonce only once.
    payer: str
    usd_micro: int
    begins_at: float
    ends_at: float
    network: str
    request: bytes  # The body of the facilitator's `verify` and `settle` requests.

    def left_s(self, now: float, settle_s: float) -> float:
        """Return the seconds available for a call, leaving `settle_s` of the payment's validity to settle.

        Raises `PaymentNeeded`.
        """
        if self.begins_at > now:
            raise PaymentNeeded("the payment is not valid yet", hint="check your clock", reason="early")
        if self.ends_at - settle_s <= now:
            raise PaymentNeeded(
                f"the payment has expired, or expires within {settle_s:g} s",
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
    """The result of a settlement. `word` is the transaction hash, or the reason for the failure."""

    state: State
    word: str


def required(terms: Terms, url: str, description: str, error: str) -> str:
    """Build the `PaymentRequired` header, which asks for a payment."""
    resource = {"url": url, "description": description, "mimeType": "application/json"}
    return _header({"x402Version": VERSION, "error": error, "resource": resource, "accepts": [terms]})


def response(network: str, payer: str, transaction: str, reason: str = "") -> str:
    """Build the `SettlementResponse` header, which says whether a payment was settled."""
    fields = {"success": not reason, "transaction": transaction, "network": network, "payer": payer}
    return _header(fields | ({"errorReason": reason} if reason else {}))


def read(header: str, terms: Terms) -> Payment:
    """Parse a payment header. Raise `PaymentMalformed` if it is unreadable, or `PaymentNeeded` if it does not match `terms`.

    An expired payment is accepted here, since a client resends its payment if the settlement's outcome is unknown.
    `Payment.left_s` checks the expiry.
    """
    decoded = _decoded(header)
    if decoded.get("x402Version") != VERSION:
        raise PaymentMalformed(f"the payment is not of x402 version {VERSION}")
    try:
        accepted = msgspec.convert(decoded.get("accepted"), Terms)
        signature = decoded["payload"]["signature"]
        fields = {name: decoded["payload"]["authorization"][name] for name in _FORMS}
    except (msgspec.ValidationError, KeyError, TypeError) as error:
        raise PaymentMalformed(
            f"the payment is incomplete: {error}", hint="it needs `accepted`, and an EIP-3009 `payload`"
        ) from None
    for name, form in {"signature": _SIGNATURE, **_FORMS}.items():
        value = signature if name == "signature" else fields[name]
        if not isinstance(value, str) or not re.fullmatch(form, value):
            raise PaymentMalformed(f"`{name}` of the payment has the wrong format")
    _check_accepted(accepted, terms)
    _check_signed(fields, terms)
    payer = fields["from"].lower()
    identity = f"{terms.network} {terms.asset} {payer} {fields['nonce']}".lower()
    # Forward only the checked fields, so that the facilitator cannot read the payment differently.
    checked = {
        "x402Version": VERSION,
        "accepted": terms,
        "payload": {"signature": signature, "authorization": fields},
    }
    request = {"x402Version": VERSION, "paymentPayload": checked, "paymentRequirements": terms}
    return Payment(
        hashlib.sha256(identity.encode()).hexdigest()[:32],
        payer,
        int(terms.amount),
        float(fields["validAfter"]),
        float(fields["validBefore"]),
        terms.network,
        msgspec.json.encode(request),
    )


def _check_accepted(accepted: Terms, terms: Terms) -> None:
    for name in _FIT:
        actual, wanted = getattr(accepted, name), getattr(terms, name)
        if actual != wanted and name == "amount":
            raise _other_price(wanted)
        if actual != wanted:
            raise PaymentNeeded(
                f"the payment is for the {name} {actual[:100]!r}, not {wanted}",
                hint="pay as the current PAYMENT-REQUIRED header says",
                reason=name,
            )


def _check_signed(fields: dict[str, str], terms: Terms) -> None:
    """Raise `PaymentNeeded` if the amount or recipient in the signed `fields` differs from `terms`."""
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
            hint="leave out the x402 extensions that the PAYMENT-REQUIRED header does not list",
        )
    try:
        payment = msgspec.json.decode(base64.b64decode(header.encode(), validate=True))
    except binascii.Error, UnicodeEncodeError:
        raise PaymentMalformed("the payment is not base64") from None
    except msgspec.DecodeError, RecursionError:
        raise PaymentMalformed("the payment is not JSON") from None
    if not isinstance(payment, dict):
        raise PaymentMalformed("the payment is not a JSON object")
    return payment
