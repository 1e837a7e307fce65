"""Calls that anonymous clients pay for: `POST /v1/offers/PROJECT/NAME` without a key, by x402 (`aip.protocols.x402`).

This module builds the payment terms and checks that a payment matches them. `aip.actors.bank.paid_calls` asks a payment service
to verify and settle the payment, and calls the agent.
"""

from __future__ import annotations

import math
from contextlib import suppress

from starlette.background import BackgroundTask
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Scope

from ...base.formats.amounts import dollars
from ...errors import AIPError, NotFound
from ...governance.projects.project import ANYONE
from ...protocols.x402.errors import FacilitatorFailed, PaymentMalformed, PaymentNeeded, SettlementInDoubt
from ...protocols.x402.payment import REQUIRED, RESPONSE, SIGNATURE, Payment, Terms, read, required, response
from ..access.auth import Refusal, Stranger
from ..requests import int_parameter, json_response, read_arguments, service_of
from ..service import Service
from ..transport.disconnect import while_connected
from ..transport.openapi import Parameter
from ..transport.problem import problem_response

PATH = "/v1/offers/"
# A payment must be valid for the call's timeout plus this long, so that the payment provider has time to collect it.
SETTLE_S = 60.0

PAYMENT = Parameter(SIGNATURE, "Without a key: a payment for the terms in PAYMENT-REQUIRED", place="header")
PROBLEMS = [error.code for error in (PaymentNeeded, PaymentMalformed, FacilitatorFailed, SettlementInDoubt)]


def is_for_sale(service: Service, scope: Scope) -> bool:
    """Return whether anonymous clients can pay for this request."""
    path = scope["path"]
    if service.payments is None or scope["type"] != "http" or not path.startswith(PATH):
        return False
    with suppress(NotFound):
        service.projects.page().offer(path.removeprefix(PATH).rstrip("/"), ANYONE)
        return True
    return False


async def sell(request: Request, stranger: Stranger) -> Response:
    service, path = service_of(request), request.path_params
    offer = f"{path['project']}/{path['offer']}"
    timeout_s = min(int_parameter(request, "timeout_s", 60), service.limits.call_s)
    terms = _terms(service, offer, timeout_s)
    payment: Payment | None = None
    try:
        header = request.headers.get(SIGNATURE)
        if header is None:
            raise PaymentNeeded(f"a call of {offer} costs {dollars(int(terms.amount))}", reason="missing")
        payment = read(header, terms)
        arguments = await read_arguments(request)
        sold = await while_connected(request, service.sell(offer, payment, arguments, timeout_s))
    except (PaymentNeeded, PaymentMalformed) as error:
        if error.details.get("reason") != "missing":
            service.refusals.add(Refusal(error.code, stranger.address))
        return _refusal(error, terms, payment, f"{service.url}{PATH}{offer}")
    stranger.paid()
    answer = json_response({"answer": sold["answer"], "usd_micro": sold["usd_micro"]})
    answer.background = BackgroundTask(service.sent, sold["sale"])
    answer.headers[RESPONSE] = response(terms.network, payment.payer, sold["transaction"])
    return answer


def _terms(service: Service, offer: str, timeout_s: float) -> Terms:
    assert service.payments is not None  # `is_for_sale` has checked this.
    _, sold = service.projects.page().offer(offer, ANYONE)
    return service.payments.terms(sold.usd_micro, math.ceil(timeout_s + SETTLE_S))


def _refusal(error: AIPError, terms: Terms, payment: Payment | None, url: str) -> Response:
    """Return the HTTP response for `error`. If the client must pay first, a header tells it the price and how to pay."""
    refusal = problem_response(error)
    if isinstance(error, PaymentNeeded):
        refusal.headers[REQUIRED] = required(terms, url, f"A call of {url.partition(PATH)[2]}", error.message)
        if payment is not None and error.details.get("reason") == "settlement":
            refusal.headers[RESPONSE] = response(terms.network, payment.payer, "", error.details["word"])
    return refusal
