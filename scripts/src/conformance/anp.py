"""ANP's own SDK as a client (https://pypi.org/project/anp, 1.0.7), since the protocol has no conformance suite: it finds, calls
and announces agents at a gateway, with signed requests.

The suite is a Python with the SDK, which cannot be installed beside AIP's own packages for sure:

    python3 -m venv anp && anp/bin/pip install anp==1.0.7 fastapi

The scenarios are in tests/conformance/anp_client.py.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from . import sdk
from .forwarder import HOST
from .outcome import Outcome

NAME = "anp 1.0.7 as a client"
ENTRY, TYPE = "fixtures:AnpGreeter", "anp-greeter"
CLIENT = Path(__file__).resolve().parents[3] / "tests" / "conformance" / "anp_client.py"


def find(suite: str) -> str:
    """The Python with the SDK. Raises `NotInstalled`."""
    return sdk.find(suite, "anp, fastapi", __name__)


def settings(port: int) -> str:
    """Those of the gateway: the DID of the client, whose document is on this machine."""
    rule = {"did": f"did:wba:localhost%3A{port}", "project": "default", "private": ["127.0.0.0/8"]}
    return json.dumps({"public": [TYPE], "dids": [rule]})


def run(python: str, gateway_port: int, documents_port: int) -> Outcome:
    with tempfile.TemporaryDirectory(prefix="aip-conformance-") as folder, _serving(folder, documents_port):
        return sdk.run(NAME, python, CLIENT, f"http://{HOST}:{gateway_port}", documents_port, folder)


@contextmanager
def _serving(folder: str, port: int) -> Iterator[None]:
    """Serve a folder over HTTP, on this machine only."""
    command = [sys.executable, "-m", "http.server", str(port), "--bind", HOST, "--directory", folder]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            yield
        finally:
            server.terminate()
