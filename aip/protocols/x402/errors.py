"""The errors of paid calls."""

from ...errors import InvalidPayload, Refused, Undelivered


class PaymentNeeded(Refused):
    """An anonymous client's call has no payment, or its payment does not meet the requirements (402).

    `details["reason"]` names the fault, such as `missing` for a request without a payment.
    """

    code = "refused.payment"
    default_hint = "pay as the header PAYMENT-REQUIRED says (x402 version 2)"


class PaymentMalformed(InvalidPayload):
    """The header `PAYMENT-SIGNATURE` cannot be read (400)."""

    code = "payload.payment"
    default_hint = "PAYMENT-SIGNATURE has a PaymentPayload of x402 version 2 as JSON in base64"


class FacilitatorFailed(Undelivered):
    """The payment facilitator did not answer as x402 specifies. No money has moved."""

    code = "undelivered.facilitator"
    retryable = True
    default_hint = "send the same payment again; it was not used"


class SettlementInDoubt(Undelivered):
    """The payment facilitator did not answer a request to settle, so the money may or may not have moved.

    AIP repeats the request.
    """

    code = "undelivered.settlement"
    retryable = True
    default_hint = "send the same payment again later: it is settled once, and has its answer then"
