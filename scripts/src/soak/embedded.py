"""Runs the soak's services and a gateway in one process, by `aip.embed`: `python embedded.py PLANS PORT`."""

from __future__ import annotations

import sys
from pathlib import Path

import uvicorn

import aip
from aip.gateway.app import application


def main(plans: Path, port: int) -> None:
    sys.path[0] = str(plans)  # The OpenAI Agents SDK is named `agents` too.
    with aip.embed(plans / "service.yaml") as platform:
        platform.submit(plans / "payables.yaml", {}, update=True)
        uvicorn.run(application(platform.home), port=port, log_level="warning", timeout_graceful_shutdown=1)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
