"""The clients of chat front ends, since neither protocol has a conformance suite: `openai` for Python and for Node, and
`@ag-ui/client`, which checks the shape and the order of events.

Python's is installed with AIP. The suite is a folder with those of Node:

    npm install --prefix front-ends openai@6.49.0 @ag-ui/client@1.0.5

The scenarios are in tests/conformance (`openai_client.py`, `openai_client.mjs`, `ag_ui_client.mjs`). They talk to `desk.py`.
"""

from __future__ import annotations

import json
import shutil
import sys
from importlib.metadata import version
from pathlib import Path

import psutil

from .forwarder import HOST
from .outcome import NotInstalled

CLIENTS = Path(__file__).resolve().parents[3] / "tests" / "conformance"


def python_client() -> tuple[str, list[str]]:
    """The name of its row, and its command."""
    return f"openai {version('openai')} for Python", [sys.executable, str(CLIENTS / "openai_client.py")]


def node_client(node: str, suite: str, package: str, script: str) -> tuple[str, list[str]]:
    """The name of its row, and its command. Raises `NotInstalled`."""
    program, described = shutil.which(node), Path(suite, "node_modules", package, "package.json")
    if program is None:
        raise NotInstalled(f"there is no {node} on PATH: install Node, or give --node")
    if not described.exists():
        raise NotInstalled(
            f"{suite} lacks {package}: npm install --prefix {suite} {package}, or give --suite"
        )
    name = f"{package} {json.loads(described.read_text())['version']} for Node"
    return name, [program, str(CLIENTS / script), str(Path(suite).resolve())]


def kill_replicas(port: int) -> None:
    """End the processes that listen on the port of the suite's gateway."""
    found = psutil.net_connections("tcp4")
    for pid in {one.pid for one in found if one.status == psutil.CONN_LISTEN and one.laddr == (HOST, port)}:
        if pid:
            psutil.Process(pid).kill()
