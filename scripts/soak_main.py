"""`scripts/soak`: a platform with a gateway and a short retention time, under a steady load and `kill -9`.

It prints a line a minute, then one for each figure and check. The exit code is 1 if one failed.
"""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import click
import msgspec

ROOT = Path(__file__).resolve().parent.parent
sys.path[:0] = [str(ROOT), str(ROOT / "scripts")]

from acceptance_checks.user import Failed, User  # noqa: E402
from acceptance_main import fresh_user, run_check  # noqa: E402
from soak_parts.kills import Kills  # noqa: E402
from soak_parts.load import DONE_WITHIN_S, Load  # noqa: E402
from soak_parts.meter import SAMPLE_EVERY_S, Meter  # noqa: E402
from soak_parts.verdict import Figure, Quarters, Sample  # noqa: E402

from aip.actors.launch.ray_head import free_port  # noqa: E402
from aip.client.interface import Place  # noqa: E402
from aip.client.remote import RemotePlatform  # noqa: E402
from aip.settings import Home  # noqa: E402

RETENTION_DAYS = 300 / 86_400  # Longer than a restart: a client must still find its run.
RETENTION = ("runs_days", "conversations_days", "code_days", "audit_days")


@click.command(
    help="Check that a platform under a steady load and kill -9 loses no work, repeats none, and stops growing.\n\n"
    "No figure of the last quarter of the time may be over 10 % above that of the second. Logs and journals need a quarter "
    "of an hour to reach their limits at the rate 1, so a short test fails on them."
)
@click.option(
    "--minutes",
    default=60.0,
    show_default=True,
    type=click.FloatRange(2),
    help="The measured time. The last kills take a few minutes more.",
)
@click.option(
    "--rate",
    default=1.0,
    show_default=True,
    type=click.FloatRange(0.5, 20),
    help="1 is 15 runs, 30 messages, 60 calls, 20 chat turns and 10 memories a minute.",
)
@click.option("--seed", default=0, show_default=True, help="For the order and times of the kills.")
@click.option("--keep", is_flag=True, help="Leave the folder behind, with all samples in work/samples.jsonl.")
def main(minutes: float, rate: float, seed: int, keep: bool) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # So that the platform is ended on the way out.
    with _model() as model_port, fresh_user(here=True, keep=keep) as user:
        try:
            passed = soak(user, model_port, minutes * 60, rate, seed)
        except (Failed, subprocess.TimeoutExpired) as error:
            raise click.ClickException(str(error)) from None
    click.echo(f"{sum(passed)} of {len(passed)} checks passed")
    sys.exit(not all(passed))


def soak(user: User, model_port: int, duration_s: float, rate: float, seed: int) -> list[bool]:
    home, port = Home(user.home), free_port()

    def start() -> None:
        user.aip("up", code=0, timeout_s=DONE_WITHIN_S)
        user.aip("gateway", "up", "--port", port, code=0, timeout_s=DONE_WITHIN_S)

    plans = _prepare(user, model_port)
    start()
    service = user.aip("submit", plans / "service.yaml", "--detach", code=0).stdout.strip()
    key = user.aip("project", "key", "default", "--role", "admin", code=0).stdout.strip()
    with RemotePlatform(Place(url=f"http://127.0.0.1:{port}", key=key)) as platform:
        load = Load(home, platform, plans / "run.yaml", user.folder / "ledger", rate)
        kills = Kills(home, load, f"run-{service}", start, seed)
        load.start()
        load.wait_for_each()
        user.expect(not load.wrong, "; ".join(load.wrong))
        meter = Meter(home, lambda: sum(load.done.values()), lambda sample: _record(user, sample))
        meter.start()
        kills.each(until_s=meter.began_s + duration_s / 8)
        kills.short_lived(until_s=meter.began_s + duration_s)
        meter.stop()
        kills.each()
        kills.all_of_ray()
        load.stop()
    click.echo("killed: " + ", ".join(f"{name} {count}" for name, count in sorted(kills.killed.items())))
    click.echo(f"repeated requests: {dict(load.repeats)}")

    def work_is_done_once(user: User) -> str:
        user.expect(not load.wrong, "; ".join(load.wrong))
        return ", ".join(f"{kind} {count}" for kind, count in load.done.items()) + f"; {load.check_ledger()}"

    def audit_log_verifies(user: User) -> str:
        user.aip("down", code=0)
        return user.aip("audit", "verify", code=0).stdout.strip().splitlines()[0]

    passed = list(_judge_growth(meter.samples, duration_s, kills))
    checks: tuple[Callable[[User], str], ...] = (work_is_done_once, audit_log_verifies)
    return passed + [run_check(check.__name__, check, user) for check in checks]


def _prepare(user: User, model_port: int) -> Path:
    """Write the settings, and return the folder of the plans."""
    Home(user.home).make()
    settings = {"retention": dict.fromkeys(RETENTION, RETENTION_DAYS)}
    (user.home / "aip.yaml").write_text(json.dumps(settings), encoding="utf-8")
    plans = user.folder / "plans"
    shutil.copytree(ROOT / "scripts/soak_parts/plans", plans, ignore=shutil.ignore_patterns("__*"))
    service = plans / "service.yaml"
    service.write_text(service.read_text("utf-8").replace("MODEL_PORT", str(model_port)), encoding="utf-8")
    return plans


@contextmanager
def _model() -> Iterator[int]:
    command = [sys.executable, str(ROOT / "scripts/bench_peers/chat_endpoint.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as model:
        assert model.stdout is not None
        yield int(model.stdout.readline())


def _record(user: User, sample: Sample) -> None:
    with (user.folder / "samples.jsonl").open("a", encoding="utf-8") as file:
        file.write(msgspec.json.encode(sample).decode() + "\n")
    if sample.at_s % 60 < SAMPLE_EVERY_S:
        click.echo(
            f"{sample.at_s // 60:3.0f} min: {sample.operations} operations, {sample.disk_mib:.1f} MiB on disk, "
            f"{sample.memory_mib:.0f} MiB in memory, {sample.open_files} open files, {sample.cpu_s:.0f} s of processor time"
        )


def _judge_growth(samples: list[Sample], duration_s: float, kills: Kills) -> Iterator[bool]:
    try:
        quarters = Quarters(samples, duration_s)
    except ValueError as error:
        click.echo(f"FAILED  growth: {error}")
        yield False
        return
    for figure in (*quarters.folders(), *quarters.processes(), *quarters.totals()):
        click.echo(f"{'ok' if figure.is_level else 'FAILED':8}{_described(figure)}")
        yield figure.is_level
    ended = quarters.ended(kills.is_run, kills.victims)
    click.echo(
        f"FAILED  ended by themselves: {', '.join(ended)}" if ended else "ok      no process ended by itself"
    )
    yield not ended


def _described(figure: Figure) -> str:
    change = f" ({figure.last / figure.second - 1:+.1%})" if figure.second else ""
    digits = 1 if figure.unit else 0
    return (
        f"{figure.name}: {figure.second:.{digits}f}, then {figure.last:.{digits}f} {figure.unit}".rstrip()
        + change
    )


if __name__ == "__main__":
    main()
