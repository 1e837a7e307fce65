"""`scripts/acceptance [--seeds N] [--first S] [--kills N] [--here] [--only WORD] [--keep]`: one line a check.

The exit code is 1 if one failed. Everything goes through the command `scripts/aip` of a fresh clone, with an AIP_HOME and a
current directory of its own; only processes are killed, and their journals read, from here. `--here` checks this checkout as it
is, without a clone. `--keep` leaves the folder behind, for looking.
"""

from __future__ import annotations

import contextlib
import json
import os
import pty
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import click

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT))

from acceptance import chaos, governance, market, memory, paid_calls, people, strangers  # noqa: E402
from acceptance.user import Failed, User  # noqa: E402

HELD, CANCELLED = 4, 5
RUN_TIMEOUT_S = 600.0
START_TIMEOUT_S = 60.0


def clean_environment_ships(user: User) -> str:
    started = time.monotonic()
    done = user.aip("submit", user.plan, code=0, timeout_s=RUN_TIMEOUT_S)
    user.expect(json.loads(done.stdout)["verdict"] == "ship", "the verdict is not ship")
    files = {path.name for path in (user.folder / "release-gate-report").iterdir() if path.is_file()}
    wanted = {"findings.json", "report.json", "report.sarif", "bom.cdx.json", "report.md", "report.html"}
    user.expect(files == wanted, f"the report's files are {sorted(files)}")
    user.expect(
        "critical path" in (user.folder / "release-gate-report/report.html").read_text(), "no timeline"
    )
    return f"{time.monotonic() - started:.1f} s"


def planted_faults_are_held(user: User) -> str:
    run = user.submit(HELD, environment=user.planted, output="planted")
    user.expect(user.findings("planted") == user.planted_findings(), "findings.json is not truth.json")
    return f"{len(user.planted_findings())} findings, {run}"


def approve_and_deny_end_a_held_run(user: User) -> str:
    for option, state, word in (("", "succeeded", "approved"), ("--deny", "failed", "denied")):
        run = user.submit(HELD, environment=user.planted, output=word)
        user.aip("approve", *filter(None, [option]), f"{run}/approve", code=0)
        user.until_state(run, state)
        user.expect(
            f"# Release gate: {word}" in (user.folder / word / "report.md").read_text(),
            f"not {word} in its report",
        )
    return ""


def a_baseline_shows_no_changes(user: User) -> str:
    user.submit(HELD, environment=user.planted, output="again", baseline="planted/report.json")
    user.submit(HELD, environment=user.planted, output="remembered")  # The last verdict is remembered.
    for output in ("again", "remembered"):
        text = (user.folder / output / "report.md").read_text()
        user.expect("0 new findings, 0 gone" in text, f"changes since the baseline in {output}")
    return ""


def an_edited_agent_gives_the_new_value(user: User) -> str:
    place = user.folder / "edited"
    user.aip("init", place, code=0)
    values = []
    for text in ("one", "two"):
        (place / "agents.py").write_text(
            "import aip\n\nclass Word(aip.Agent):\n    @aip.capability\n    async def say(self) -> str:\n"
            f"        return {text!r}\n"
        )
        (place / "plan.yaml").write_text(
            "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: word}\nagents: {word: {use: 'agents:Word'}}\n"
            "tasks: {say: {agent: word, capability: say}}\noutputs: {said: '${{ tasks.say.output }}'}\n"
        )
        values.append(json.loads(user.aip("submit", place / "plan.yaml", code=0).stdout)["said"])
    user.expect(values == ["one", "two"], f"said {values}")
    return ""


def chaos_option_changes_no_finding(user: User) -> str:
    large = user.folder / "large"  # The planted environment alone is over in a second.
    chaos.populate(user.planted, large)
    user.submit(HELD, environment=large, output="calm")
    user.submit(HELD, "--chaos", "1", environment=large, output="chaos")
    one, other = (user.folder / name / "findings.json" for name in ("calm", "chaos"))
    user.expect(one.read_bytes() == other.read_bytes(), "findings differ")
    killed = json.loads((user.folder / "chaos/report.json").read_text())["run"]["killed"]
    user.expect(bool(killed), "the report does not tell what was killed")
    return f"killed {', '.join(item['what'].partition(',')[0] for item in killed)}"


def ctrl_c_leaves_nothing_of_the_run(user: User) -> str:
    """SIGINT as a terminal sends it: to the foreground process group of a pty."""
    before = {run["run"] for run in user.runs()}
    child, terminal = pty.fork()
    if child == 0:
        os.chdir(user.folder)
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ignored where a shell started this in the background.
        command = user.command("submit", user.plan, "-i", "output=interrupted")
        os.execve(command[0], command, user.environment)
    screen = threading.Thread(target=_drain, args=(terminal,))
    screen.start()
    try:
        run = _new_run(user, before)
    finally:
        os.write(terminal, b"\x03")
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    screen.join(5)
    user.expect(code == CANCELLED, f"exit {code}")
    user.expect(user.show(run)["state"] == "cancelled", f"the run is {user.show(run)['state']}")
    user.until(lambda: not user.processes_of(run), f"something of {run} is left")
    return ""


def _new_run(user: User, before: set[str]) -> str:
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        for run in user.runs():
            if run["run"] not in before and run["state"] == "running":
                return str(run["run"])
    raise Failed("the run did not start")


def _drain(terminal: int) -> None:
    """Reads the terminal until its process ends: a full one would block it."""
    with contextlib.suppress(OSError):  # EIO: the other side is closed.
        while os.read(terminal, 1 << 16):
            pass


def wrong_input_is_named(user: User) -> str:
    done = user.aip("submit", user.plan, "-i", "enviroment=x", code=2)
    user.expect("environment" in done.stderr, "no suggestion")
    place = user.folder / "bad"
    place.mkdir()
    deep = "[" * 5_000 + "]" * 5_000
    for name, text in (("malformed", "tasks: [}"), ("deep", f"x: {deep}"), ("huge", "# " + "x" * (9 << 20))):
        (place / f"{name}.yaml").write_text(text)
        done = user.aip("submit", place / f"{name}.yaml", code=3)
        user.expect("Traceback" not in done.stderr, f"{name}: a traceback")
    return ""


def records_answer_after_down(user: User) -> str:
    run = user.submit(HELD, environment=user.planted, output="last")
    user.aip("down", code=0)
    user.expect(user.show(run)["state"] == "held", "run show")
    user.aip("logs", run, code=0)
    events = user.aip("run", "events", run, "-o", "ndjson", code=0).stdout.splitlines()
    user.expect(json.loads(events[0])["event"] == "run_accepted", "run events")
    return f"{len(events)} events"


CHECKS: tuple[Callable[[User], str], ...] = (
    clean_environment_ships,
    planted_faults_are_held,
    approve_and_deny_end_a_held_run,
    a_baseline_shows_no_changes,
    an_edited_agent_gives_the_new_value,
    chaos_option_changes_no_finding,
    ctrl_c_leaves_nothing_of_the_run,
    wrong_input_is_named,
    governance.a_policy_refuses_and_lets_pass,
    governance.kill_all_ends_a_running_gate,
    governance.tampering_with_the_log_is_named,
    people.people_act_with_their_own_rights,
    memory.an_assistant_knows_after_a_restart_what_it_was_told,
    memory.an_erased_person_is_in_no_file,
)


@contextmanager
def fresh_user(here: bool, keep: bool) -> Iterator[User]:
    place = Path(tempfile.mkdtemp(prefix="aip-acceptance-"))
    checkout = ROOT
    if not here:
        checkout = place / "clone"
        subprocess.run(["git", "clone", "--quiet", str(ROOT), str(checkout)], check=True)
    user = User(checkout, place)
    try:
        yield user
    finally:
        user.stop_platform()
        if keep:
            click.echo(f"left in {place}", err=True)
        else:
            shutil.rmtree(place, ignore_errors=True)


@click.command(help="The acceptance list of the main job.")
@click.option("--seeds", default=20, show_default=True, type=click.IntRange(0), help="Of the chaos part.")
@click.option("--first", default=0, show_default=True, type=click.IntRange(0), help="The first seed.")
@click.option(
    "--kills",
    default=20,
    show_default=True,
    type=click.IntRange(0),
    help="Of processes, while agents are sold.",
)
@click.option("--here", is_flag=True, help="This checkout as it lies, not a clone.")
@click.option("--only", default="", metavar="WORD", help="Checks with this word in their name.")
@click.option("--keep", is_flag=True, help="Leave the folder behind.")
def main(seeds: int, first: int, kills: int, here: bool, only: str, keep: bool) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # So that the platform is ended on the way out.
    with fresh_user(here, keep) as user:
        failed = [not run_check(check.__name__, check, user) for check in CHECKS if only in check.__name__]
        if seeds and only in "chaos":
            chaos_test = chaos.ChaosTest(user)
            for seed in range(first, first + seeds):
                failed.append(not run_check(f"chaos seed {seed}", chaos_test.run, seed))
        for name, check in _checks_apart(kills).items():
            if only in name:
                with user.another(name) as other:
                    failed.append(not run_check(name, check, other))
        if only in records_answer_after_down.__name__:
            failed.append(not run_check("records_answer_after_down", records_answer_after_down, user))
    click.echo(f"{len(failed) - sum(failed)} of {len(failed)} checks passed")
    sys.exit(any(failed))


def _checks_apart(kills: int) -> dict[str, Callable[[User], str]]:
    """The checks that need an empty home and folder, by name."""
    visit = strangers.a_strangers_agent_comes_in_until_it_is_revoked
    selling = (market.sales_under_kill_9, paid_calls.paid_calls_under_kill_9) if kills else ()
    return {visit.__name__: visit, **{one.__name__: partial(one, kills=kills) for one in selling}}


def run_check(name: str, check: Callable[[Any], str], given: Any) -> bool:
    try:
        note = check(given)
    except (Failed, subprocess.TimeoutExpired, OSError) as error:
        click.echo(f"FAILED  {name.replace('_', ' ')}: {error}")
        return False
    click.echo(f"ok      {name.replace('_', ' ')}{f' ({note})' if note else ''}")
    return True


if __name__ == "__main__":
    main(prog_name="scripts/acceptance")
