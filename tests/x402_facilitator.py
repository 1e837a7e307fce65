"""A facilitator of x402 for tests, and wallets that pay there. It checks signatures and keeps balances.

    with serving({wallet.address: 1_000_000}) as facilitator:
        facilitator.url, facilitator.balances

`python x402_facilitator.py PORT ADDRESS=AMOUNT …` serves one by itself. `GET /balances` has what it knows, also the
seconds that it has worked, so that a benchmark can leave them out.

Payments have the form of the official client: `x402/mechanisms/evm/exact/client.py` and `x402/http/utils.py` of x402 2.25 (PyPI).
Sources: EIP-3009 and EIP-712; FIPS 202 with the padding of Keccak; SEC 1 and SEC 2 for secp256k1.
"""

from __future__ import annotations

import base64
import hashlib
import json
import secrets
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock, Thread
from typing import Any

HOST = "127.0.0.1"
SIGNED_FIELDS = (
    ("address", "from"),
    ("address", "to"),
    ("uint256", "value"),
    ("uint256", "validAfter"),
    ("uint256", "validBefore"),
    ("bytes32", "nonce"),
)
DOMAIN = "EIP712Domain(string name,string version,uint256 chainId,address verifyingContract)"
TRANSFER = f"TransferWithAuthorization({','.join(' '.join(field) for field in SIGNED_FIELDS)})"

Json = dict[str, Any]

# Keccak-256 ---------------------------------------------------------------------------------------------------------------

_RATE = 136
_MASK = 2**64 - 1


def _round_constants() -> list[int]:
    found, state = [], 1
    for _ in range(24):
        constant = 0
        for bit in range(7):
            if state & 1:
                constant |= 1 << (2**bit - 1)
            state = (state << 1) ^ (0x171 if state & 0x80 else 0)
        found.append(constant)
    return found


_CONSTANTS = _round_constants()


def _turn(value: int, by: int) -> int:
    return ((value << by) | (value >> (64 - by))) & _MASK if by else value


def _permute(a: list[list[int]]) -> list[list[int]]:
    for constant in _CONSTANTS:
        c = [a[x][0] ^ a[x][1] ^ a[x][2] ^ a[x][3] ^ a[x][4] for x in range(5)]
        d = [c[x - 1] ^ _turn(c[(x + 1) % 5], 1) for x in range(5)]
        a = [[a[x][y] ^ d[x] for y in range(5)] for x in range(5)]
        x, y, current = 1, 0, a[1][0]
        for step in range(24):
            x, y = y, (2 * x + 3 * y) % 5
            current, a[x][y] = a[x][y], _turn(current, (step + 1) * (step + 2) // 2 % 64)
        a = [[a[x][y] ^ (~a[(x + 1) % 5][y] & a[(x + 2) % 5][y]) for y in range(5)] for x in range(5)]
        a[0][0] ^= constant
    return a


def keccak(data: bytes) -> bytes:
    padded = bytearray(data + b"\x01" + bytes(-(len(data) + 1) % _RATE))
    padded[-1] |= 0x80
    state = [[0] * 5 for _ in range(5)]
    for start in range(0, len(padded), _RATE):
        for lane in range(_RATE // 8):
            at = start + 8 * lane
            state[lane % 5][lane // 5] ^= int.from_bytes(padded[at : at + 8], "little")
        state = _permute(state)
    return b"".join(state[lane % 5][lane // 5].to_bytes(8, "little") for lane in range(4))


# secp256k1 ----------------------------------------------------------------------------------------------------------------

P = 2**256 - 2**32 - 977
N = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141
Point = tuple[int, int, int]  # Jacobian: x / z², y / z³.
G: Point = (
    0x79BE667EF9DCBBAC55A06295CE870B07029BFCDB2DCE28D959F2815B16F81798,
    0x483ADA7726A3C4655DA4FBFC0E1108A8FD17B448A68554199C47D08FFB10D4B8,
    1,
)


def _double(p: Point) -> Point:
    x, y, z = p
    s, m = 4 * x * y * y % P, 3 * x * x % P
    x3 = (m * m - 2 * s) % P
    return x3, (m * (s - x3) - 8 * y**4) % P, 2 * y * z % P


def _add(p: Point, q: Point) -> Point:
    if not p[2] or not q[2]:
        return q if not p[2] else p
    u1, u2 = p[0] * q[2] ** 2 % P, q[0] * p[2] ** 2 % P
    s1, s2 = p[1] * q[2] ** 3 % P, q[1] * p[2] ** 3 % P
    if u1 == u2:
        return _double(p) if s1 == s2 else (1, 1, 0)
    h, r = (u2 - u1) % P, (s2 - s1) % P
    x = (r * r - h**3 - 2 * u1 * h * h) % P
    return x, (r * (u1 * h * h - x) - s1 * h**3) % P, h * p[2] * q[2] % P


def _times(factor: int, p: Point) -> Point:
    found: Point = (1, 1, 0)
    for bit in bin(factor % N)[2:]:
        found = _double(found) if found[2] else found
        if bit == "1":
            found = _add(found, p)
    return found


def _affine(p: Point) -> tuple[int, int]:
    inverse = pow(p[2], -1, P)
    return p[0] * inverse**2 % P, p[1] * inverse**3 % P


def _address(p: Point) -> str:
    return "0x" + keccak(b"".join(one.to_bytes(32, "big") for one in _affine(p)))[12:].hex()


def sign(key: int, digest: bytes) -> str:
    """A signature as `eth_account` makes it: r, s and v."""
    k = int.from_bytes(hashlib.sha512(key.to_bytes(32, "big") + digest).digest(), "big") % N
    x, y = _affine(_times(k, G))
    r, odd = x % N, y & 1
    s = pow(k, -1, N) * (int.from_bytes(digest, "big") + r * key) % N
    if s > N // 2:
        s, odd = N - s, odd ^ 1
    return "0x" + r.to_bytes(32, "big").hex() + s.to_bytes(32, "big").hex() + f"{27 + odd:02x}"


@lru_cache(10_000)
def signer(signature: str, digest: bytes) -> str:
    """The address whose key has signed this; "" for no signature."""
    data = bytes.fromhex(signature.removeprefix("0x"))
    r, s = int.from_bytes(data[:32], "big"), int.from_bytes(data[32:64], "big")
    square = (r**3 + 7) % P
    y = pow(square, (P + 1) // 4, P)
    if len(data) != 65 or not 0 < r < N or not 0 < s <= N // 2 or y * y % P != square:
        return ""
    if y & 1 != data[64] - 27:
        y = P - y
    inverse, z = pow(r, -1, N), int.from_bytes(digest, "big")
    return _address(_add(_times(s * inverse, (r, y, 1)), _times(-z * inverse, G)))


def digest_of(authorization: Mapping[str, str], terms: Mapping[str, Any]) -> bytes:
    """What a payer signs (EIP-712)."""

    def word(kind: str, value: str) -> bytes:
        return (int(value) if kind == "uint256" else int(value, 16)).to_bytes(32, "big")

    chain, extra = terms["network"].partition(":")[2], terms["extra"]
    names = b"".join(keccak(extra[name].encode()) for name in ("name", "version"))
    domain = keccak(DOMAIN.encode()) + names + word("uint256", chain) + word("address", terms["asset"])
    fields = b"".join(word(kind, authorization[name]) for kind, name in SIGNED_FIELDS)
    return keccak(b"\x19\x01" + keccak(domain) + keccak(keccak(TRANSFER.encode()) + fields))


# Wallets ------------------------------------------------------------------------------------------------------------------


def encoded(value: Any) -> str:
    return base64.b64encode(json.dumps(value, separators=(",", ":")).encode()).decode()


def decoded(header: str) -> Json:
    found: Json = json.loads(base64.b64decode(header))
    return found


class Wallet:
    def __init__(self, key: int) -> None:
        self.key = key
        self.address = _address(_times(key, G))

    def payload(self, required: Json, **signed: Any) -> Json:
        """The `PaymentPayload` for the first of the terms. `signed` changes what is signed."""
        terms, now = required["accepts"][0], int(time.time())
        authorization = {
            "from": self.address,
            "to": terms["payTo"],
            "value": terms["amount"],
            "validAfter": str(now - 600),
            "validBefore": str(now + terms["maxTimeoutSeconds"]),
            "nonce": "0x" + secrets.token_hex(32),
        } | {name: str(value) for name, value in signed.items()}
        signature = sign(self.key, digest_of(authorization, terms))
        return {
            "x402Version": 2,
            "payload": {"authorization": authorization, "signature": signature},
            "accepted": terms,
            "resource": required["resource"],
        }

    def pay(self, required: str, **signed: Any) -> str:
        """The header PAYMENT-SIGNATURE for a header PAYMENT-REQUIRED."""
        return encoded(self.payload(decoded(required), **signed))


# The facilitator ----------------------------------------------------------------------------------------------------------

Answer = tuple[int, bytes]  # Status and body.


class Facilitator:
    """`instead` has answers that take the place of its own, by `verify` and `settle`: for facilitators that lie."""

    url = ""
    needs = ""  # The header Authorization without which it answers 401.
    is_idempotent = (
        False  # Whether a payment that was settled can be settled again, as with later versions of the SDK.
    )

    def __init__(self, balances: Mapping[str, int]) -> None:
        self.balances = dict(balances)
        self.instead: dict[str, Callable[[Json], Answer | None]] = {}
        self.asked: list[str] = []
        self.worked_s = 0.0
        self._used: dict[tuple[str, str], str] = {}  # Transactions, by payer and nonce.
        self._lock = Lock()

    def answer(self, what: str, body: Json) -> Answer:
        self.asked.append(what)
        given = self.instead[what](body) if what in self.instead else None
        if given is not None:
            return given
        with self._lock:
            said = self.verify(body) if what == "verify" else self.settle(body)
        return 200, json.dumps(said).encode()

    def verify(self, body: Json) -> Json:
        payment, terms = body["paymentPayload"]["payload"], body["paymentRequirements"]
        signed, now = payment["authorization"], time.time()
        payer = signed["from"].lower()
        reason = ""
        if signer(payment["signature"], digest_of(signed, terms)) != payer:
            reason = "invalid_exact_evm_payload_signature"
        elif signed["to"].lower() != terms["payTo"].lower():
            reason = "invalid_exact_evm_payload_recipient_mismatch"
        elif int(signed["value"]) != int(terms["amount"]):
            reason = "invalid_exact_evm_payload_authorization_value_mismatch"
        elif not int(signed["validAfter"]) <= now < int(signed["validBefore"]) - 6:
            reason = "invalid_exact_evm_payload_authorization_valid_before"
        elif (payer, signed["nonce"]) in self._used:
            reason = "invalid_exact_evm_nonce_already_used"
        elif self.balances.get(payer, 0) < int(signed["value"]):
            reason = "insufficient_funds"
        return {"isValid": not reason, "payer": payer} | ({"invalidReason": reason} if reason else {})

    def settle(self, body: Json) -> Json:
        found, terms = self.verify(body), body["paymentRequirements"]
        said = {"payer": found["payer"], "network": terms["network"]}
        signed = body["paymentPayload"]["payload"]["authorization"]
        before = self._used.get((found["payer"], signed["nonce"]))
        if before and self.is_idempotent:
            return said | {"success": True, "transaction": before}
        if not found["isValid"]:
            return said | {"success": False, "errorReason": found["invalidReason"], "transaction": ""}
        payer, payee, amount = found["payer"], signed["to"].lower(), int(signed["value"])
        self.balances[payer] -= amount
        self.balances[payee] = self.balances.get(payee, 0) + amount
        transaction = self._used[payer, signed["nonce"]] = "0x" + secrets.token_hex(32)
        return said | {"success": True, "transaction": transaction}


def _handler(facilitator: Facilitator) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def handle(self) -> None:
            with suppress(ConnectionError):  # Tests end their clients at any moment.
                super().handle()

        def do_POST(self) -> None:
            started = time.perf_counter()
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if facilitator.needs not in ("", self.headers["Authorization"]):
                self._send(401, b"Unauthorized")
                return
            status, data = facilitator.answer(self.path.rpartition("/")[2], body)
            facilitator.worked_s += time.perf_counter() - started
            self._send(status, data)

        def do_GET(self) -> None:
            known = {"balances": facilitator.balances, "worked_s": facilitator.worked_s}
            self._send(200, json.dumps(known).encode())

        def _send(self, status: int, data: bytes) -> None:
            head = f"HTTP/1.1 {status} \r\nContent-Type: application/json\r\nContent-Length: {len(data)}\r\n"
            location = f"Location: {facilitator.url}/elsewhere\r\n" if 300 <= status < 400 else ""
            self.wfile.write(f"{head}{location}\r\n".encode() + data)

        def log_message(self, format: str, *arguments: Any) -> None:
            pass

    return Handler


@contextmanager
def serving(balances: Mapping[str, int], port: int = 0) -> Iterator[Facilitator]:
    """A facilitator at a port of this machine, while the block runs."""
    facilitator = Facilitator(balances)
    server = ThreadingHTTPServer((HOST, port), _handler(facilitator))
    server.daemon_threads = True
    facilitator.url = f"http://{HOST}:{server.server_address[1]}"
    Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield facilitator
    finally:
        server.shutdown()
        server.server_close()


if __name__ == "__main__":
    given = (one.partition("=") for one in sys.argv[2:])
    with serving({address.lower(): int(amount) for address, _, amount in given}, int(sys.argv[1])):
        print("serving", flush=True)
        sys.stdin.read()  # Until whoever started it ends.
