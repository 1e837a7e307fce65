"""`scripts/cluster/ray-up [--workers N] [--min-workers N] [--tls] [--plan FILE] [--trucks N] [--json]`: a cluster's whole life.

From the host `desk`, by the documented commands alone: `aip cluster launch` brings up Ray on `head` and workers, over ssh;
`aip submit --address` runs a plan there whose agents say where they are; `ray down` ends it, and the hosts are looked through
for what is left. `--plan` has one more run there, of a plan of yours.
`--trucks` runs `examples/fleet` there with one attempt for each task.
Each command is printed before it runs. Exit code 0 means that all of it held; 3 that this machine cannot do it, with the reason.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click
from hosts import HOME, Host, Hosts, NotHere, alone, missing

ROOT = Path(__file__).resolve().parents[2]
CANNOT = 3
JOIN_TIMEOUT_S = 240.0
GONE_TIMEOUT_S = 90.0  # Workers give a lost head 20 s before they leave, their helpers notice later still.
SECRETS = f"{HOME}/.aip/clusters/lab"
AIP = f"""#!/bin/sh
export PYTHONPATH={ROOT}
exec {sys.executable} -m aip.cli "$@"
"""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The measured times and results, for programs."""

    launched_s: float
    joined_s: float
    answered_s: float
    hosts: list[str]
    trips: int | None
    left: dict[str, list[str]]


class Shell:
    """A shell on the host `desk`."""

    def __init__(self, host: Host, say: Callable[[str], None]) -> None:
        self._host = host
        self._say = say
        self._environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",  # As an activated environment has it.
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN_PATH": f"{SECRETS}/token",
            "RAY_USAGE_STATS_ENABLED": "0",
        }

    def run(self, command: str, *, shown: bool = True) -> str:
        """Run a command, and return its output. Raises `Broken` with the end of the output if it fails."""
        if shown:
            self._say(f"desk$ {command}")
        done = self._host.run(
            "bash", "-c", command, env=self._environment, check=False, capture_output=True, timeout=600
        )
        if done.returncode:
            said = "\n".join((done.stdout + done.stderr).strip().splitlines()[-30:])
            raise Broken(f"`{command}` ended with exit code {done.returncode}:\n{said}")
        return str(done.stdout)


class Broken(Exception):
    """Something did not hold."""


def prepare(host: Host) -> None:
    """The command `aip`, which an installed package has and a checkout has not."""
    place = host.root / "usr" / "local" / "bin" / "aip"
    place.write_text(AIP)
    place.chmod(0o755)


def run_scenario(
    hosts: Hosts,
    workers: int,
    least: int,
    tls: bool,
    more: Path | None,
    trucks: int | None,
    say: Callable[[str], None],
) -> Outcome:
    names = ["desk", "head", *(f"worker-{number}" for number in range(1, workers + 1))]
    desk, head, *others = machines = [hosts.add(name) for name in names]
    for host in machines:
        prepare(host)
    described = {
        "name": "lab",
        "provider": "local",
        "hosts": {"head": head.address, "workers": [host.address for host in others]},
        "workers": {"min": least},
        "user": "root",
        "key": "~/.ssh/id_ed25519",
        "environment": str(Path(sys.executable).parent.parent),
        "dashboard": "0.0.0.0",  # Of a network that ends at the bridge.
        "tls": tls,
    }
    (desk.root / HOME[1:] / "cluster.yaml").write_text(json.dumps(described))
    shell = Shell(desk, say)

    began_s = time.monotonic()
    shell.run("aip cluster launch cluster.yaml --yes")
    launched_s = time.monotonic() - began_s
    say(f"      the head is up after {launched_s:.0f} s")
    manifest = f"{SECRETS}.yaml"
    try:
        until(lambda: slots(shell, manifest) >= least * 2000, JOIN_TIMEOUT_S, "the workers joined")
        joined_s = time.monotonic() - began_s
        say(f"      {least} worker(s) joined after {joined_s:.0f} s")
        asked_s = time.monotonic()
        plan = ROOT / "scripts" / "cluster" / "where" / "plan.yaml"
        answer = json.loads(shell.run(f"aip submit {plan} --address http://{head.address}:8265"))
        answered_s = time.monotonic() - asked_s
        say(f"      agents answered from {', '.join(sorted(set(answer['hosts'])))} after {answered_s:.0f} s")
        trips = drive_fleet(shell, desk, head, trucks, say) if trucks else None
        if trucks:
            say(f"      the workers now have {slots(shell, manifest):.0f} slots")
        if more is not None:
            began_s = time.monotonic()
            said = shell.run(f"aip submit {more} --address http://{head.address}:8265 --files brought")
            say(
                f"      {more.parent.name} ended well after {time.monotonic() - began_s:.0f} s: {said[:300].strip()}"
            )
            brought = sorted((desk.root / HOME[1:] / "brought").iterdir())
            say(
                f"      its files are here: {', '.join(f'{one.name} {one.stat().st_size}' for one in brought)}"
            )
    finally:
        shell.run(f"ray down -y {manifest}")
    left = until_quiet([head, *others])
    return Outcome(launched_s, joined_s, answered_s, answer["hosts"], trips, left)


def drive_fleet(shell: Shell, desk: Host, head: Host, trucks: int, say: Callable[[str], None]) -> int:
    """Run `examples/fleet` with so many trucks in each of its ten cities, and return their trips."""
    folder = shutil.copytree(ROOT / "examples" / "fleet", desk.root / HOME[1:] / "fleet")
    with (folder / "plan.yaml").open("a") as plan:
        plan.write("defaults: {retry: {attempts: 1}}\n")
    began_s = time.monotonic()
    said = shell.run(f"aip submit fleet/plan.yaml -i trucks={trucks} --address http://{head.address}:8265")
    trips: int = json.loads(said)["trips"]
    say(f"      {10 * trucks} trucks counted {trips} trips after {time.monotonic() - began_s:.0f} s")
    if trips != 10 * trucks:
        raise Broken("the trucks did not each count one trip")
    return trips


def slots(shell: Shell, manifest: str) -> float:
    """Agents that the cluster takes by now, in Ray's words."""
    status = shell.run(f"ray exec {manifest} 'ray status'", shown=False)
    rows = [line.split() for line in status.splitlines() if line.strip().endswith(" agent_slots")]
    return sum(float(row[0].partition("/")[2]) for row in rows)


def until(holds: Callable[[], bool], timeout_s: float, what: str) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not holds():
        if time.monotonic() > deadline_s:
            raise Broken(f"it did not come true within {timeout_s:g} s that {what}")
        time.sleep(2)


def until_quiet(hosts: list[Host]) -> dict[str, list[str]]:
    """Wait until no process of the platform runs on the hosts; return those that outlast the timeout."""
    deadline_s = time.monotonic() + GONE_TIMEOUT_S
    while True:
        left = {host.name: found for host in hosts if (found := host.processes())}
        if not left or time.monotonic() > deadline_s:
            return left
        time.sleep(1)


@click.command()
@click.option("--workers", type=click.IntRange(1, 8), default=1, show_default=True)
@click.option(
    "--min-workers", type=click.IntRange(0), help="The others start on demand (default: none does)."
)
@click.option("--tls", is_flag=True, help="With certificates between the nodes.")
@click.option(
    "--plan",
    "more",
    type=click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path),
    help="Run this plan there, too.",
)
@click.option(
    "--trucks", type=click.IntRange(1), help="Run examples/fleet there, with so many trucks in a city."
)
@click.option("--json", "machine", is_flag=True, help="One JSON object on stdout; the report goes to stderr.")
def main(
    workers: int, min_workers: int | None, tls: bool, more: Path | None, trucks: int | None, machine: bool
) -> None:
    """A cluster by `ray up` on this machine, from nothing to nothing."""

    def say(line: str) -> None:
        click.echo(line, err=machine)

    why = missing()
    if why:
        click.echo(f"ray-up: {why}", err=True)
        sys.exit(CANNOT)
    alone()
    try:
        with Hosts(say) as hosts:
            least = workers if min_workers is None else min(min_workers, workers)
            outcome = run_scenario(hosts, workers, least, tls, more, trucks, say)
    except NotHere as error:
        click.echo(f"ray-up: {error}", err=True)
        sys.exit(CANNOT)
    except Broken as error:
        click.echo(f"ray-up: {error}", err=True)
        sys.exit(1)
    if machine:
        found: dict[str, Any] = asdict(outcome)
        click.echo(json.dumps(found))
    if outcome.left:
        say(f"left behind: {outcome.left}")
        sys.exit(1)
    say("nothing is left on any host")


if __name__ == "__main__":
    main()
