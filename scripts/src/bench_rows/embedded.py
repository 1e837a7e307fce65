"""An application with one agent on `aip.embed`. `bench_peers/in_process.py` measures it, and its peer too."""

from __future__ import annotations

import sys
from pathlib import Path

from .peers import Beside, Peer, run_script
from .row import Row, measured

ROWS = {
    "ready, first start": Beside("ready, on a new data directory", 0.5),
    "first answer, first start": Beside("first answer, on a new data directory", 0.5),
    "ready, restart": Beside("ready, after a restart", 0.5),
    "first answer, restart": Beside("first answer, after a restart", 0.5),
    "step": Beside("processor time of a recorded step", 1 / 3),
    "memory": Beside("memory after the work", 1.0),
    "idle": Beside("processor time when idle"),
}
PEER = Peer(
    "DBOS with pydantic-ai",
    "in_process.py",
    ("pydantic-ai-slim[openai,dbos]==2.*", "psutil==7.*"),
    ROWS,
    arguments=("peer_embedded.py", "pydantic_ai"),
)


def rows() -> list[Row]:
    printed = run_script(Path(sys.executable), PEER.script, "embedded_aip/program.py", "aip")
    figures = {figure["measure"]: figure for figure in printed}
    return [
        measured("embedded", beside.row, figures[name]["values"], figures[name]["unit"])
        for name, beside in ROWS.items()
    ]
