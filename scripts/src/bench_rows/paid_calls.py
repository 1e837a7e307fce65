"""Sales over HTTP, in turn: calls of the seller's own, the same calls sold to a project, and paid by strangers over HTTP 402.

Payments are signed beforehand. The facilitator is that of the tests; the time that it works is left out.
"""

from __future__ import annotations

import json
import runpy
import time
from collections.abc import Iterable, Mapping
from http.client import HTTPConnection, HTTPMessage
from typing import Any

import msgspec
from conformance import x402

from aip.actors.launch.ray_head import free_port
from aip.actors.serving import deployment as serving
from aip.gateway.settings import FILE_NAME
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import Offer, mint

from .row import Row, measured, quantile, spread
from .stage import Stage

HOST = "127.0.0.1"
PATH = "/v1/offers/default/paid"
UNSOLD = "/v1/agents/echo/own/echo"
BUYER = "gamma"
ROUNDS = 9
CALLS = 50  # In each round.
GOAL = 5.0  # Times the call with a key.


class Client:
    """One connection."""

    def __init__(self, port: int) -> None:
        self._http = HTTPConnection(HOST, port, timeout=60)

    def ask(
        self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None
    ) -> tuple[int, HTTPMessage, Any]:
        data = None if body is None else json.dumps(body)
        self._http.request(method, path, data, headers or {})
        answer = self._http.getresponse()
        return answer.status, answer.headers, json.loads(answer.read())

    def p50_us(self, name: str, values: Iterable[str], path: str = PATH) -> float:
        """Of one call for each value of a header."""
        taken = []
        for value in values:
            began = time.perf_counter()
            status, _, answer = self.ask("POST", path, {"n": 7}, {name: value})
            taken.append(time.perf_counter() - began)
            if status != 200 or (answer if path == UNSOLD else answer["answer"]) != 7:
                raise RuntimeError(f"a call was answered {status}: {answer}")
        return 1e6 * quantile(taken, 0.5)


def rows(stage: Stage) -> list[Row]:
    port, chain_port = free_port(), free_port()
    (stage.home.root / FILE_NAME).write_text(x402.settings(chain_port))
    stage.platform.deploy(stage.plan("paid", "").parent, "agents:Echo")
    with ProjectStore(stage.home).changed(lambda changes: None) as page:
        page.create(BUYER, time.time())
        record, key = mint(BUYER, Role.OPERATOR, "user:bench", time.time())
        page.add_key(record)
        record, own_key = mint(DEFAULT, Role.OPERATOR, "user:bench", time.time())
        page.add_key(record)
        page.put(
            msgspec.structs.replace(
                page.project(DEFAULT), offers={"paid": Offer("echo", "echo", 1, anyone=True)}
            )
        )
    stage.platform.transfer("outside:owner", f"project:{BUYER}", 1_000_000)
    serving.up(stage.home, serving.Deployment("aip.gateway.app:replica", ({"host": HOST, "port": port},)))
    with x402.facilitating(chain_port):
        gateway, chain = Client(port), Client(chain_port)
        unsold, with_key, paid = [], [], []
        for _ in range(ROUNDS + 1):
            unsold.append(gateway.p50_us("Authorization", [f"Bearer {own_key}"] * CALLS, UNSOLD))
            with_key.append(gateway.p50_us("Authorization", [f"Bearer {key}"] * CALLS))
            payments = _signed(gateway, chain)
            before_s = _worked_s(chain)
            took_us = gateway.p50_us("PAYMENT-SIGNATURE", payments)
            paid.append(took_us - 1e6 * (_worked_s(chain) - before_s) / CALLS)
    reference = spread(with_key[1:]).median  # The first round starts agents and connections.
    unsold_us = spread(unsold[1:]).median
    return [
        measured(
            "economy",
            "sold call over HTTP, p50",
            with_key[1:],
            "us",
            reference="the same call over HTTP without a sale",
            reference_value=unsold_us,
        ),
        measured(
            "economy",
            "call paid over HTTP 402, p50",
            paid[1:],
            "us",
            reference="the same, bought with a key",
            reference_value=reference,
            goal=GOAL * reference,
        ),
    ]


def _signed(gateway: Client, chain: Client) -> list[str]:
    """Payments whose signatures the facilitator has seen: to check one takes it some 10 ms."""
    wallets = runpy.run_path(str(x402.FACILITATOR))
    required = wallets["decoded"](gateway.ask("POST", PATH)[1]["PAYMENT-REQUIRED"])
    payments = [wallets["Wallet"](1).payload(required) for _ in range(CALLS)]
    for one in payments:
        chain.ask("POST", "/verify", {"paymentPayload": one, "paymentRequirements": one["accepted"]})
    return [wallets["encoded"](one) for one in payments]


def _worked_s(chain: Client) -> float:
    return float(chain.ask("GET", "/balances")[2]["worked_s"])
