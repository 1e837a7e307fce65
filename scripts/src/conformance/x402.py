"""x402's own SDK as a client (https://pypi.org/project/x402, 2.25.0), since the protocol has no conformance suite: it buys from a
gateway, and tries to pay too little or twice.

The suite is a Python with the SDK, which cannot be installed beside AIP's own packages for sure:

    python3 -m venv x402 && x402/bin/pip install "x402[evm,httpx]==2.25.0"

The scenarios are in tests/conformance/x402_client.py. The facilitator is that of the tests (tests/x402_facilitator.py).
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from aip.governance.projects.project import Offer

from . import sdk
from .forwarder import HOST
from .outcome import Outcome

NAME = "x402 2.25.0 as a client"
ENTRY = "fixtures:AnpGreeter"
OFFERS = {"greet": Offer("anp-greeter", "greet", 2_000, anyone=True)}
TESTS = Path(__file__).resolve().parents[3] / "tests"
CLIENT, FACILITATOR = TESTS / "conformance" / "x402_client.py", TESTS / "x402_facilitator.py"
RICH = "0x7E5F4552091A69125d5DfCb7b8C2659029395Bdf"  # The address of the private key 1, which pays.
PAY_TO = "0x209693Bc6afc0C5328bA36FaF03C514EF312287C"


def find(suite: str) -> str:
    """The Python with the SDK. Raises `NotInstalled`."""
    return sdk.find(suite, "eth_account, httpx, x402", __name__)


def settings(port: int) -> str:
    """Those of the gateway, whose facilitator is on this machine."""
    asset = "0x036CbD53842c5426634e7929541eC2318f3dCF7e"
    payments = {"facilitator": f"http://{HOST}:{port}", "network": "eip155:84532", "asset": asset}
    return json.dumps({"payments": payments | {"pay_to": PAY_TO}})


def run(python: str, gateway_port: int, facilitator_port: int) -> Outcome:
    with facilitating(facilitator_port):
        return sdk.run(
            NAME, python, CLIENT, f"http://{HOST}:{gateway_port}", f"http://{HOST}:{facilitator_port}"
        )


@contextmanager
def facilitating(port: int, address: str = RICH) -> Iterator[None]:
    """Serve the facilitator of the tests, where this address has ten thousand dollars."""
    command = [sys.executable, str(FACILITATOR), str(port), f"{address}={10**10}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        server.stdout.readline()  # It serves.
        try:
            yield
        finally:
            server.terminate()
