"""Shows how the folders of a new run or version are read: `knowledge` and `skills`."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from ...errors import AIPError
from ..framework import text
from ..framework.output import progress_bar
from ..framework.session import Session

if TYPE_CHECKING:
    from ...client.interface import PlatformAPI

BEGIN_S_MAX = 5.0  # A run that waits for room has only its log.
POLL_S = 0.05
WAIT_S_MAX = 3_600.0


def show_indexing(session: Session, platform: PlatformAPI, run_id: str) -> None:
    until_s = time.monotonic() + BEGIN_S_MAX
    # Only a view from the run's own process names the folders.
    while "fsyncs" not in (view := platform.run(run_id)):
        if view["state"] not in ("accepted", "running", "serving") or time.monotonic() > until_s:
            return
        time.sleep(POLL_S)
    for name, address in view.get("folders", {}).items():
        part: dict[str, Any] = {}
        warnings: list[str] = []
        try:
            with progress_bar(session, name) as show:
                for part in platform.stream(address, "indexing", timeout_s=WAIT_S_MAX):
                    warnings += part.get("warnings", ())
                    if "done" in part:
                        show(part["done"], part["files"])
        except AIPError as error:
            part = {"summary": f"no report, see `aip logs {run_id}`: {error.message}"}
        for warning in warnings:
            session.say(text.line(f"warning: {warning}", text.BLOCK_CHARS_MAX))
        session.say(text.line(f"{name}: {part['summary']}", text.BLOCK_CHARS_MAX))
