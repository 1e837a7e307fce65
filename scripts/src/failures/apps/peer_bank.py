# mypy: ignore-errors
# This runs in the environment of a peer, whose packages ours lacks.
"""The bank's client, which the applications on DBOS and Temporal share."""

import os

import httpx

URL, TIMEOUT_S = os.environ["BANK_URL"], int(os.environ["BANK_TIMEOUT_S"])
TLS = httpx.create_ssl_context()  # Making one for each request would block the loop.


class Declined(Exception):
    """The bank has refused a payment, and has not made it."""


class BankError(Exception):
    """The bank has answered with another error. Unlike that of httpx, this one can be pickled."""


async def post(path: str, timeout_s: float | None = TIMEOUT_S, **body: object) -> dict:
    async with httpx.AsyncClient(base_url=URL, timeout=timeout_s, verify=TLS) as client:
        response = await client.post(path, json=body)
    if response.status_code == httpx.codes.PAYMENT_REQUIRED:
        raise Declined(f"the bank has declined the payment to {body['to']}")
    if response.is_error:
        raise BankError(f"the bank has answered {response.status_code}")
    return response.json()
