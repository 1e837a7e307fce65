"""The command `scripts/bench failures`."""

from __future__ import annotations

import json
import signal
import tempfile
import time
from dataclasses import asdict
from pathlib import Path

import click

from . import report, run
from .catalog import SCENARIOS, SYSTEMS
from .trial import INTERRUPTED
from .verdict import Verdict


def interrupt(*_: object) -> None:
    INTERRUPTED.set()
    raise KeyboardInterrupt


@click.command()
@click.option("--peers", is_flag=True, help="Run other systems too, in environments under AIP_BENCH_HOME.")
@click.option(
    "--system",
    "names",
    multiple=True,
    type=click.Choice([system.name for system in SYSTEMS]),
    help="Run only this system. It may be repeated.",
)
@click.option(
    "--row",
    "numbers",
    multiple=True,
    type=click.Choice([str(scenario.number) for scenario in SCENARIOS]),
    metavar="NUMBER",
    help="Run only this scenario. It may be repeated.",
)
@click.option("--jobs", type=click.IntRange(1), default=run.JOBS, show_default=True, help="Trials at a time.")
@click.option(
    "--json", "as_json", is_flag=True, help="Print one JSON object a trial, in place of the tables."
)
@click.option(
    "--keep", type=click.Path(file_okay=False, path_type=Path), help="Keep logs and state in this folder."
)
@click.option(
    "--strict", is_flag=True, help="Exit with 1 if AIP is harmful, loud or not run in one of the first 24."
)
def main(
    peers: bool,
    names: tuple[str, ...],
    numbers: tuple[str, ...],
    jobs: int,
    as_json: bool,
    keep: Path | None,
    strict: bool,
) -> None:
    """Put an application that pays through failures, and compare the bank's ledger with what its callers saw."""
    systems = [s for s in SYSTEMS if (s.name in names or (peers and s.is_peer) or not (names or s.is_peer))]
    scenarios = [scenario for scenario in SCENARIOS if not numbers or str(scenario.number) in numbers]
    found: list[run.Result] = []
    began_s = time.monotonic()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, interrupt)
    with tempfile.TemporaryDirectory(prefix="aip-failures-") as scratch:
        for result in run.results(systems, scenarios, (keep or Path(scratch)).absolute(), jobs):
            found.append(result)
            row = f"{result.system} {result.scenario}{' with its cure' if result.cure else ''}"
            click.echo(f"bench: {row}, {result.title}: {result.verdict} ({result.took_s:.0f} s)", err=True)
            if as_json:
                click.echo(json.dumps(asdict(result)))
    if not as_json:
        click.echo(report.markdown(found))
    click.echo(f"bench: {len(found)} trials in {time.monotonic() - began_s:.0f} s", err=True)
    ours = {system.name for system in systems if not system.is_peer}
    ordinary = {scenario.number for scenario in scenarios if not scenario.is_extra}
    missed = (Verdict.HARM, Verdict.LOUD, Verdict.BROKEN)
    if strict and any(r.system in ours and r.scenario in ordinary and r.verdict in missed for r in found):
        raise SystemExit(1)
