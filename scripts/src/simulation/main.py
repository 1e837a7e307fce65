"""`scripts/simulate NAME --seeds N [--first S] [--json] [--verbose SEED]`: exit 1 where a promise was broken.

`programs` also takes `--family NAME`.
`plans` takes `--host NAME`, `--keep FOLDER`, `--parallel N`, and `--against COMMIT` to run on that release instead.
`plans --lives` takes these too, `--life SEED`, and `--only KIND`.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from simulation import consensus, council, releases, replication, rollouts, simulate
from simulation.plans import generate, hosts
from simulation.plans.lives import batches
from simulation.plans.lives.cases import CASE_KINDS, EDITS
from simulation.plans.lives.generate import EVENT_KINDS, PIECE_KINDS
from simulation.programs import FAMILIES, simulate as simulate_program, tools


def raft(seed: int, *, verbose: bool = False) -> simulate.Result:
    """The core of Raft alone, then a home on a running group."""
    core = consensus.simulate(seed, verbose=verbose)
    if core.violations:
        return core
    result = replication.simulate(seed, verbose=verbose)
    result.events += core.events
    return result


SIMULATIONS: dict[str, Callable[..., simulate.Result]] = {
    "platform": simulate.simulate,
    "road": simulate.simulate,
    "lifecycle": partial(simulate.simulate, lifecycle=True),
    "durable": partial(simulate.simulate, durable=True),
    "load": partial(simulate.simulate, load=True),
    "acts": partial(simulate.simulate, acts=True),
    "programs": simulate_program,
    "tools": tools.simulate,
    "consensus": raft,
    "council": council.simulate,
    "rollouts": rollouts.simulate,
}
"""`road` is the former name of `platform`."""

LISTINGS_MAX = 3  # The files of so many failed jobs are printed. The others get only their differences.


@click.command(
    help="The runtime under faults, bursts or acts of users, a model's loop under crashes, acts over every road, "
    "generated programs, plans or tool calls against an outside ledger, "
    "a group that agrees by Raft, a council with liars, or an application's rollouts: "
    "on a virtual clock, with events drawn from seeds."
)
@click.argument("name", type=click.Choice([*SIMULATIONS, "plans"]))
@click.option("--seeds", default=300, show_default=True, type=click.IntRange(1), help="How many seeds.")
@click.option("--first", default=0, show_default=True, type=click.IntRange(0), help="The first seed.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object on stdout, nothing else.")
@click.option(
    "--verbose", "verbose_seed", type=click.IntRange(0), help="Run this seed alone and show all its events."
)
@click.option(
    "--replicas",
    type=click.Choice(["1", "3", "5"]),
    default="1",
    help="platform: with more, the control node loses its disk.",
)
@click.option(
    "--family",
    type=click.Choice(FAMILIES),
    help="programs: only this kind, not each in turn.",
)
@click.option(
    "--against",
    metavar="COMMIT",
    help="plans: run them on this release instead.",
)
@click.option(
    "--host",
    type=click.Choice([*hosts.CHOICES, "database"]),
    help="plans: where they run. The default, bulk, runs their calls on aip.testing, "
    "and the rest of each tenth on the embedded host. Lives run on embedded, which is their default, database or ray.",
)
@click.option(
    "--lives",
    is_flag=True,
    help="plans: take timers, topics, schedules and payments through edits, rollbacks, kills, cancellations and retention.",
)
@click.option(
    "--life",
    type=click.IntRange(0),
    help="plans --lives: draw the events from this seed, and not from the first seed of each batch.",
)
@click.option(
    "--only",
    multiple=True,
    type=click.Choice(batches.KINDS),
    metavar="KIND",
    help="plans --lives: draw only the named kinds of event, edit or work; repeatable. "
    f"Events: {', '.join(EVENT_KINDS)}. Edits: {', '.join(EDITS)}. "
    f"Work: {', '.join(CASE_KINDS | PIECE_KINDS)}. Example: --only release --only 'renamed effect'.",
)
@click.option(
    "--keep",
    type=click.Path(file_okay=False, path_type=Path),
    help="plans: leave their files, ledgers and data directories in this new folder.",
)
@click.option(
    "--parallel",
    default=1,
    show_default=True,
    type=click.IntRange(1),
    help="plans: batches of seeds that run at a time.",
)
def main(
    name: str,
    seeds: int,
    first: int,
    as_json: bool,
    verbose_seed: int | None,
    replicas: str,
    family: str | None,
    against: str | None,
    host: str | None,
    lives: bool,
    life: int | None,
    only: tuple[str, ...],
    keep: Path | None,
    parallel: int,
) -> None:
    if name == "plans":
        if family or replicas != "1":
            raise click.UsageError("--family and --replicas are not for the simulation `plans`")
        chosen = (
            range(first, first + seeds) if verbose_seed is None else range(verbose_seed, verbose_seed + 1)
        )
        if keep and keep.exists():
            raise click.UsageError(f"{keep} exists already: give --keep a new folder")
        if lives:
            row = whole_lives(host or "embedded", chosen, life, only, against, keep, verbose_seed, parallel)
            report(name, row, as_json)
        if life is not None or only or host == "database":
            raise click.UsageError("--life, --only and --host database need --lives")
        row = plans(hosts.shares_of(host or "bulk", chosen), against, keep, verbose_seed, parallel)
        report(name, row, as_json)
    if against or host or keep or parallel > 1 or lives or life is not None or only:
        raise click.UsageError(
            "--against, --host, --keep, --parallel, --lives, --life and --only are for the simulation `plans`"
        )
    run: Callable[..., simulate.Result] = SIMULATIONS[name]
    if family:
        if name != "programs":
            raise click.UsageError("--family is for the simulation `programs`")
        run = partial(run, family=family)
    if replicas != "1":
        if name not in ("platform", "road"):
            raise click.UsageError("--replicas is for the simulation `platform`")
        run = partial(run, replicas=int(replicas))
    if verbose_seed is not None:
        result = run(verbose_seed, verbose=True)
        show(result)
        sys.exit(bool(result.violations))
    row, failed = simulate.simulate_many(range(first, first + seeds), run)
    for result in failed:
        show(result)
    report(name, row, as_json)


def checkout_for(against: str | None) -> AbstractContextManager[Path]:
    """Return the checkout on which plans run: that of the commit, or else this one."""
    if not against:
        return nullcontext(hosts.ROOT)
    releases.check_runs_plans(against)
    return releases.checkout_of(against)


def plans(
    shares: list[hosts.Share], against: str | None, keep: Path | None, verbose_seed: int | None, parallel: int
) -> dict[str, Any]:
    """Run generated plans, show their faults on stderr, and return their row."""
    if verbose_seed is not None:
        shown = hosts.listing(generate.generate(verbose_seed), generate.service_of(verbose_seed))
        click.echo("\n".join(shown), err=True)
    try:
        with checkout_for(against) as checkout:
            row, wrong = hosts.simulate(shares, checkout, keep, parallel)
    except (releases.Unavailable, hosts.WorkerFailed) as error:
        raise click.ClickException(str(error)) from None
    for number, job in enumerate(wrong):
        click.echo("\n".join([*(job.listing() if number < LISTINGS_MAX else ()), *job.summary()]), err=True)
    return row


def whole_lives(
    host: str,
    seeds: range,
    life: int | None,
    only: tuple[str, ...],
    against: str | None,
    keep: Path | None,
    verbose_seed: int | None,
    parallel: int,
) -> dict[str, Any]:
    """Run generated lives, show the faults of each batch on stderr as it ends, and return their row."""
    if host not in batches.HOSTS:
        raise click.UsageError(f"--lives runs on one of the hosts {', '.join(batches.HOSTS)}")
    outcomes = []
    try:
        with checkout_for(against) as checkout:
            for outcome in batches.simulate(host, seeds, checkout, keep, parallel, life, only):
                outcomes.append(outcome)
                if verbose_seed is not None:
                    click.echo("\n".join(map(str, [*outcome.work.values(), *outcome.lines])), err=True)
                if outcome.wrong:
                    click.echo("\n".join(outcome.summary(against)), err=True)
    except (releases.Unavailable, hosts.WorkerFailed) as error:
        raise click.ClickException(str(error)) from None
    return batches.row_of(outcomes)


def report(name: str, row: dict[str, Any], as_json: bool) -> NoReturn:
    click.echo(
        json.dumps(row)
        if as_json
        else f"{name}: " + ", ".join(f"{key} {value}" for key, value in row.items())
    )
    sys.exit(bool(row["violations"]))


def show(result: simulate.Result) -> None:
    """A seed on stderr: its last events, then what was broken."""
    for at_s, text in result.tail:
        click.echo(f"{at_s:10.4f}  {text}", err=True)
    for violation in result.violations:
        click.echo(
            f"seed {result.seed} ({result.profile}): {violation.row} broken at {violation.at_s:.4f} s: {violation.text}",
            err=True,
        )
    click.echo(f"seed {result.seed}: {result.events} events, digest {result.digest}", err=True)


if __name__ == "__main__":
    main(prog_name="scripts/simulate")
