"""`scripts/soak`: a platform with a gateway and a short retention time, under a steady load and faults.

It prints a line a minute and one for each fault, then one for each figure and check. The exit code is 1 if one failed.
"""

from __future__ import annotations

import random
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click
import msgspec

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT))

from acceptance.main import fresh_user, run_check  # noqa: E402
from acceptance.user import OUTPUT_SHOWN_CHARS, Failed, User  # noqa: E402

from aip.actors.launch.ray_head import free_port  # noqa: E402
from aip.storage.settings import Home  # noqa: E402
from soak.faults import REPLACED_WITHIN_S, Fault, Faults  # noqa: E402
from soak.life import operations  # noqa: E402
from soak.load import Load, expect_none  # noqa: E402
from soak.manager import Manager  # noqa: E402
from soak.meter import SAMPLE_EVERY_S, Meter  # noqa: E402
from soak.payables import Payables, lost_work, wrong_payments  # noqa: E402
from soak.project import clients, deploy, project  # noqa: E402
from soak.restore import Outcome, lose_and_restore, summary  # noqa: E402
from soak.verdict import Figure, Quarters, Sample  # noqa: E402


def _faults(context: click.Context, _option: click.Parameter, given: Sequence[str]) -> Sequence[Fault | str]:
    try:
        if context.params.get("machines"):
            from soak.machines.partial import fault_names  # Only this form needs psycopg.

            return fault_names(given)
        return [Fault.parse(one) for one in given]
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command(
    help="Check that a platform under a steady load and faults loses no work, repeats none, heals itself, and stops growing.\n\n"
    "No figure of the last quarter of the time may be over 10 % above that of the second. Logs and journals need a quarter "
    "of an hour to reach their limits at the rate 1, so a short test fails on them.",
    epilog="\b\nExamples:\n  scripts/soak --minutes 60 --seed 7\n  scripts/soak --minutes 0 --last-faults 6\n"
    "  scripts/soak --fault kill:broker --fault freeze:gateway --fault outage:20\n"
    "  scripts/soak --restores 20 --embedded\n  scripts/soak --life 8 --embedded\n  scripts/soak --machines 20\n"
    "  scripts/soak --machines 1 --fault partial\n  scripts/soak --machines 1 --fault outage:30 --fault release",
)
@click.option(
    "--minutes",
    default=60.0,
    show_default=True,
    type=click.FloatRange(0),
    help="The time in which growth is measured; 0 leaves that out. The last faults take half an hour more.",
)
@click.option(
    "--last-faults",
    type=click.IntRange(0),
    metavar="COUNT",
    help="Only so many of the last faults, which --seed chooses. By default each happens once.",
)
@click.option(
    "--rate",
    default=1.0,
    show_default=True,
    type=click.FloatRange(0.25, 20),
    help="1 is 120 invoices, 15 runs, 30 messages, 60 calls, 20 chat turns and 10 memories a minute.",
)
@click.option("--seed", default=0, show_default=True, help="For the order and times of the faults.")
@click.option(
    "--fault",
    "only",
    multiple=True,
    callback=_faults,
    metavar="KIND:TARGET",
    help="Only these faults, and no measure of growth: kill:PROCESS, freeze:PROCESS or outage:SECONDS. "
    "With --machines: lost-holder, disturbed-standby, disturbed-holder, restart or release, which a seed has by default; "
    "full-tablespace, stalled-commits, outage:SECONDS, publication, snapshot or full-pool; or partial for these six.",
)
@click.option(
    "--restores",
    default=0,
    type=click.IntRange(0),
    metavar="SEEDS",
    help="In place of all else: take a backup, lose the data directory and restore it, for so many seeds from --seed on.",
)
@click.option(
    "--life",
    default=0,
    type=click.IntRange(0),
    metavar="ROUNDS",
    help="In place of all else: deploy, update, roll back, cancel, collect, back up and restart, in so many rounds.",
)
@click.option(
    "--machines",
    default=0,
    is_eager=True,  # It decides which faults there are.
    type=click.IntRange(0),
    metavar="SEEDS",
    help="In place of all else: run a shop on three machines with one PostgreSQL, for so many seeds of faults from --seed on.",
)
@click.option("--json", "as_json", is_flag=True, help="With --machines: print one JSON object at the end.")
@click.option(
    "--mutant",
    is_flag=True,
    help="With --machines: let the workers wait for no commit, so that the checks must fail.",
)
@click.option(
    "--embedded", is_flag=True, help="With --restores or --life: run the platform by `aip.embed`, not on Ray."
)
@click.option("--keep", is_flag=True, help="Leave the folder behind, with all samples in work/samples.jsonl.")
def main(
    minutes: float,
    last_faults: int | None,
    rate: float,
    seed: int,
    only: list[Any],  # Each is a `Fault`, or a name with --machines.
    restores: int,
    life: int,
    machines: int,
    as_json: bool,
    mutant: bool,
    embedded: bool,
    keep: bool,
) -> None:
    if sum(map(bool, (restores, life, machines or only))) > 1:
        raise click.UsageError(
            "choose one of --restores, --life, --machines and --fault; only the last two go together"
        )
    if last_faults is not None and (restores or life or machines or only):
        raise click.UsageError("--last-faults excludes --restores, --life, --machines and --fault")
    if (as_json or mutant) and not machines:
        raise click.UsageError("--json and --mutant need --machines")
    if embedded and not (restores or life):
        raise click.UsageError("--embedded needs --restores or --life")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # So that the platform is ended on the way out.
    try:
        if machines:
            from soak.machines.checks import prove  # Only this form needs psycopg.

            passed = prove(
                range(seed, seed + machines), only, rate, as_json=as_json, is_mutant=mutant, keep=keep
            )
        elif restores:
            passed = restore(range(seed, seed + restores), rate, embedded, keep)
        elif life:
            with fresh_user(here=True, keep=keep) as user:
                passed = live(user, life, rate, seed, embedded)
        else:
            with fresh_user(here=True, keep=keep) as user:
                passed = soak(user, 0.0 if only else minutes * 60, rate, seed, only, last_faults)
    except (Failed, subprocess.TimeoutExpired) as error:
        raise click.ClickException(str(error)) from None
    click.echo(f"{sum(passed)} of {len(passed)} checks passed", err=as_json)
    sys.exit(not all(passed))


def restore(seeds: range, rate: float, is_embedded: bool, keep: bool) -> list[bool]:
    outcomes: list[Outcome] = []

    def check(seed: int) -> str:
        with fresh_user(here=True, keep=keep) as user:
            outcomes.append(lose_and_restore(user, seed, rate, is_embedded))
        return str(outcomes[-1])

    passed = [run_check(f"seed {seed}", check, seed) for seed in seeds]
    click.echo("\n".join(summary(outcomes)))
    return passed


def live(user: User, rounds: int, rate: float, seed: int, is_embedded: bool) -> list[bool]:
    life = operations.Life(user, seed, rate, is_embedded, click.echo)
    life.live(rounds)
    click.echo(f"operations: {dict(life.done)}")
    passed = [run_check(check.__name__, check, life) for check in operations.CHECKS]
    return [*passed, run_check(audit_log_verifies.__name__, audit_log_verifies, user)]


def soak(
    user: User, duration_s: float, rate: float, seed: int, only: Sequence[Fault], last_faults: int | None
) -> list[bool]:
    samples: list[Sample] = []
    with _under_load(user, rate, seed) as faults:
        if duration_s:
            meter = Meter(
                faults.home,
                lambda: _operations(faults.load, faults.payables),
                lambda sample: _record(user, sample),
            )
            meter.start()
            faults.before(until_s=meter.began_s + duration_s / 8)
            faults.short_lived(until_s=meter.began_s + duration_s)
            meter.stop()
            samples = meter.samples
        if only:
            faults.inject(only)
        else:
            faults.afterwards(last_faults)
    click.echo(f"faults: {dict(Counter(one.kind for one in faults.done.elements()))}")
    click.echo(f"repeated requests: {dict(faults.load.repeats + faults.payables.repeats)}")
    passed = list(_judge_growth(samples, duration_s, faults)) if duration_s else []
    passed += [run_check(check.__name__, check, faults) for check in CHECKS]
    return [*passed, run_check(audit_log_verifies.__name__, audit_log_verifies, user)]


@contextmanager
def _under_load(user: User, rate: float, seed: int) -> Iterator[Faults]:
    """Start models, platform, services and clients. At the end the clients finish their work, and the platform stops."""
    with project(user) as vendor, Manager(user, free_port()) as manager:
        services = deploy(user, manager)
        with clients(user, manager, rate) as (load, payables):
            for client in (load, payables):
                client.start()
                client.wait_for_each()
                expect_none(client.wrong)
            home, rng = Home(user.home), random.Random(seed)
            yield Faults(home, manager, vendor, load, payables, services, rng, click.echo)
            payables.stop()
            load.stop()


def work_is_done_once(faults: Faults) -> str:
    load = faults.load
    expect_none(load.wrong)
    return ", ".join(f"{kind} {count}" for kind, count in load.done.items()) + f"; {load.check_ledger()}"


def invoices_are_done_or_listed(faults: Faults) -> str:
    payables = faults.payables
    expect_none([*payables.wrong, *lost_work(payables.invoices, payables.payments())])
    ends = Counter(
        f"{'chats' if one.is_chat else 'webhooks'} {one.state} {one.code}".strip()
        for one in payables.invoices
    )
    return ", ".join(f"{count} {end}" for end, count in sorted(ends.items()))


def nothing_is_paid_twice_or_unapproved(faults: Faults) -> str:
    invoices, payments = faults.payables.invoices, faults.payables.payments()
    expect_none(wrong_payments(invoices, payments))
    return f"{len(payments)} payments, {sum(one.was_in_doubt for one in invoices)} in doubt"


def no_process_stays_frozen(faults: Faults) -> str:
    expect_none(f"{name} stayed frozen for {REPLACED_WITHIN_S:.0f} s" for name in faults.stayed_frozen)
    return ""


def the_platform_restarts_only_with_ray(faults: Faults) -> str:
    """No person starts anything in this test, and the process manager may help only where Ray itself has ended."""
    if len(codes := faults.manager.restarts) > faults.needed_restarts:
        said = faults.manager.log.read_text(encoding="utf-8")[-OUTPUT_SHOWN_CHARS:]
        raise Failed(f"exit codes {codes}, of which {faults.needed_restarts} followed a kill of Ray\n{said}")
    return f"{len(codes)} times"


CHECKS: tuple[Callable[[Faults], str], ...] = (
    work_is_done_once,
    invoices_are_done_or_listed,
    nothing_is_paid_twice_or_unapproved,
    no_process_stays_frozen,
    the_platform_restarts_only_with_ray,
)


def audit_log_verifies(user: User) -> str:
    user.aip("down", code=0)
    return user.aip("audit", "verify", code=0).stdout.strip().splitlines()[0]


def _operations(load: Load, payables: Payables) -> tuple[int, int]:
    """All work that has ended, and its messages and webhooks. Conversations expire."""
    ended = [one for one in payables.invoices if one.ended_s]
    return sum(load.done.values()) + len(ended), load.done["message"] + sum(not one.is_chat for one in ended)


def _record(user: User, sample: Sample) -> None:
    with (user.folder / "samples.jsonl").open("a", encoding="utf-8") as file:
        file.write(msgspec.json.encode(sample).decode() + "\n")
    if sample.at_s % 60 < SAMPLE_EVERY_S:
        click.echo(
            f"{sample.at_s // 60:3.0f} min: {sample.operations} operations, {sample.disk_mib:.1f} MiB on disk, "
            f"{sample.memory_mib:.0f} MiB in memory, {sample.open_files} open files, {sample.cpu_s:.0f} s of processor time"
        )


def _judge_growth(samples: list[Sample], duration_s: float, faults: Faults) -> Iterator[bool]:
    try:
        quarters = Quarters(samples, duration_s)
    except ValueError as error:
        click.echo(f"FAILED  growth: {error}")
        yield False
        return
    for figure in (*quarters.folders(), *quarters.processes(), *quarters.totals()):
        click.echo(f"{'ok' if figure.is_level else 'FAILED':8}{_described(figure)}")
        yield figure.is_level
    ended = quarters.ended(faults.is_run, faults.victims)
    click.echo(
        f"FAILED  ended by themselves: {', '.join(ended)}" if ended else "ok      no process ended by itself"
    )
    yield not ended


def _described(figure: Figure) -> str:
    change = f" ({figure.last / figure.second - 1:+.1%})" if figure.second else ""
    change += f", up to {figure.kept:.1f} are kept by promise" if figure.kept else ""
    digits = 1 if figure.unit else 0
    return (
        f"{figure.name}: {figure.second:.{digits}f}, then {figure.last:.{digits}f} {figure.unit}".rstrip()
        + change
    )


if __name__ == "__main__":
    main(prog_name="scripts/soak")
