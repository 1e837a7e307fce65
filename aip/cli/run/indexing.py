"""Reports how a run's `knowledge` and `skills` folders were indexed, for `aip run documents` and `aip submit`."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import click

from ...errors import AIPError, NotFound
from ..framework import text
from ..framework.arguments import RUN, RunAddress
from ..framework.command import Command
from ..framework.output import progress_bar, show_value
from ..framework.session import Session

if TYPE_CHECKING:
    from ...client.api.platform import PlatformAPI

BEGIN_S_MAX = 5.0  # How long to wait for a run to start; it may be queued for free slots.
BEGIN_WITH_FOLDERS_S_MAX = 30.0
POLL_S = 0.05
WAIT_S_MAX = 3_600.0


def show_indexing(session: Session, platform: PlatformAPI, run_id: str) -> None:
    if (folders := _folders(platform, run_id, BEGIN_S_MAX)) is None and _has_folders(platform, run_id):
        folders = _folders(platform, run_id, BEGIN_WITH_FOLDERS_S_MAX)
        if folders is None:
            session.say(f"warning: its documents are not read yet; see aip run documents {run_id}")
    for name, address in (folders or {}).items():
        try:
            report = _report(session, platform, name, address)
        except AIPError as error:
            summary = f"no report, see `aip run documents {run_id}`: {error.message}"
            report = {"name": name, "summary": summary, "warnings": []}
        _print(session.say, report)


@click.command(
    "documents",
    cls=Command,
    examples="""
    aip run documents last
    aip run documents last -o json
    """,
)
@click.argument("address", metavar="RUN", type=RUN)
def documents(session: Session, address: RunAddress) -> None:
    """Show what a running plan has indexed from its `knowledge` and `skills` folders, and each skipped file or page."""
    with session.platform() as platform:
        run_id = address.find(platform)
        if not (folders := _folders(platform, run_id, BEGIN_WITH_FOLDERS_S_MAX)):
            raise NotFound(
                f"run {run_id} has no indexed documents: it has ended, has not started, or has no `knowledge` or `skills`",
                hint=f"name a running plan with `knowledge` or `skills`; for a run that has ended, see aip logs {run_id}",
            )
        reports = [_report(session, platform, name, agent) for name, agent in folders.items()]

    def render() -> None:
        for report in reports:
            _print(session.write, report)

    show_value(session, reports, render)


def _folders(platform: PlatformAPI, run_id: str, wait_s: float) -> Mapping[str, str] | None:
    """Return the agent address of each of a run's folders, by name, or None if the run does not start within `wait_s`."""
    until_s = time.monotonic() + wait_s
    # Only a view from the run's own process lists the run's folders. Wait for such a view, recognizable by its key "fsyncs".
    while "fsyncs" not in (view := platform.run(run_id)):
        if view["state"] not in ("accepted", "running", "serving"):
            return {}
        if time.monotonic() > until_s:
            return None
        time.sleep(POLL_S)
    return view.get("folders", {})


def _has_folders(platform: PlatformAPI, run_id: str) -> bool:
    """Return whether a run has knowledge or skills folders. Through a gateway this is unknown, and the result is False."""
    from aip.actors.records.run_spec import read_spec

    home = getattr(platform, "home", None)
    return home is not None and bool(read_spec(home, run_id).folders())


def _report(session: Session, platform: PlatformAPI, name: str, address: str) -> dict[str, Any]:
    summary, warnings = "", []
    with progress_bar(session, name) as show:
        for part in platform.stream(address, "indexing", timeout_s=WAIT_S_MAX):
            summary = part.get("summary", "")
            warnings += part.get("warnings", ())
            if "done" in part:
                show(part["done"], part["files"])
    return {"name": name, "summary": summary, "warnings": warnings}


def _print(write: Callable[[str], None], report: Mapping[str, Any]) -> None:
    for line in (
        *(f"warning: {warning}" for warning in report["warnings"]),
        f"{report['name']}: {report['summary']}",
    ):
        write(text.line(line, text.BLOCK_CHARS_MAX))
