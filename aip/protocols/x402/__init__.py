"""x402 version 2: agents without a key pay for a call over HTTP (https://github.com/x402-foundation/x402, `specs/`).

    client                              gateway                             facilitator
    POST without a payment         →    402, PAYMENT-REQUIRED: the terms
    POST, PAYMENT-SIGNATURE        →    the payment fits the terms     →    /verify: it is signed, and the wallet has the money
                                        the agent is called
                                        the payment is settled         →    /settle: the money has moved
                                   ←    200, PAYMENT-RESPONSE

The scheme is `exact`, using EIP-3009: the payer signs an authorization to transfer an amount of a token to one address, valid
until a given time. Only the facilitator talks to the chain. Receiving payments requires only an address, not a wallet's key.

`payment.py` reads and writes the three headers, `facilitator.py` sends the two requests.
"""
