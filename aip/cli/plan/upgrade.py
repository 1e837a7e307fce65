"""`aip plan upgrade`: moves a plan to the newest version, and lists the lines of the plan and its code to decide on."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from ...base.versions import VERSIONS, newest
from ...errors import NotFound, PlanInvalid, UsageError, UserError
from ..framework import text
from ..framework.command import Command
from ..framework.exit_code import ExitCode
from ..framework.output import show_value
from ..framework.session import Session
from .check import PLAN, effect_warnings, parse_file, read_file

if TYPE_CHECKING:
    from ...runtime.durable.api_versions import Guess
    from ...storage.settings import Home

TRANSCRIPTS_MAX = 2_000  # Only this many of the plan's latest transcripts are read.
LINES_SHOWN = 10
FAILED = "some failed"
NO_TESTS = 5  # pytest's exit code when it finds no tests.


@click.command(
    "upgrade",
    cls=Command,
    examples="""
    aip plan upgrade plan.yaml --dry-run
    aip plan upgrade plan.yaml
    aip plan upgrade plan.yaml --to aip/v2
    aip plan upgrade plan.yaml --no-tests -o json
    """,
)
@click.argument("path", metavar="[PLAN]", type=PLAN, default="plan.yaml")
@click.option("--dry-run", is_flag=True, help="Report everything, and leave the file as it is.")
@click.option(
    "--tests",
    type=click.Path(exists=True, path_type=Path),
    help="The tests to run; by default the plan's folder.",
)
@click.option("--no-tests", is_flag=True, help="Run no tests, and read only the recorded work.")
@click.option(
    "--to",
    type=click.Choice([*VERSIONS][1:]),
    default=[*VERSIONS][-1],
    help="The version to write; by default the newest.",
)
def upgrade(session: Session, path: Path, dry_run: bool, tests: Path | None, no_tests: bool, to: str) -> None:
    """Move a plan to aip/v3, and list the lines that have to change or need a decision.

    The command first looks for lines of code that work only under aip/v1. For this it runs the project's tests with pytest, and
    reads the plan's local transcripts. It lists each such line with a fix, and each line of the plan whose meaning changes.

    Then it writes the version. A plan of aip/v1 also gets its defaults as explicit settings, and a reference to a rules.yaml that
    lies next to it. Work that has begun finishes under its own version. Exit code 1 if a line has to change, or if a test failed.
    """
    from ...base.system.private_file import write_private
    from ...client.deployment.plan_rules import inner_files, rules_to_name
    from ...orchestration.parse.plan_upgrade import upgraded

    if tests is not None and no_tests:
        raise UsageError("--tests and --no-tests contradict each other", hint="give only one of them")
    plan, before = parse_file(path), read_file(path)
    folder = path.resolve().parent
    after = upgraded(before, str(path), rules_to_name(plan, folder), to)
    has_new_rows = after.text != before and VERSIONS[to].mcp_tools_are_effects
    refused, decisions = _in_plan(session, after.text, path) if has_new_rows else ([], [])
    of_tests, outcome = ([], "not run") if no_tests else _of_tests(session, folder, tests)
    logs = [] if session.is_remote else list(islice(_recorded(session.home, plan.name), TRANSCRIPTS_MAX))
    guesses = sorted({*refused, *of_tests, *_without_known(of_tests, logs)}, key=_order)
    is_written = after.text != before and not dry_run
    if is_written:
        if read_file(path) != before:
            raise UsageError(
                f"{path} has changed while the tests ran, and is left as it is", hint="try again"
            )
        write_private(path.resolve(), after.text, replace=True, mode=stat.S_IMODE(path.stat().st_mode))
    result: dict[str, Any] = {
        "plan": str(path),
        "version": newest(plan.behaviours, VERSIONS[to]).version,
        "written": is_written,
        "settings": after.settings,
        "tests": outcome,
        "transcripts": len(logs),
        "guesses": [guess._asdict() for guess in guesses],
        "decisions": [decision._asdict() for decision in decisions],
        "inner_plans": sorted(inner_files(plan)),
    }
    show_value(session, result, lambda: _render(session, result, after.text != before))
    click.get_current_context().exit(ExitCode.FAILED if guesses or outcome == FAILED else ExitCode.OK)


def _in_plan(session: Session, text: bytes, path: Path) -> tuple[list[Guess], list[Guess]]:
    """Return the lines of the upgraded plan `text` that have to change, and those that need a decision."""
    from ...client.deployment.version_decisions import decisions, refusals
    from ...orchestration.parse import Problem, parse
    from ...runtime.durable.api_versions import Guess

    found: tuple[list[Problem], list[Problem]]
    try:
        plan = parse(text, str(path))
    except PlanInvalid as error:
        found = [Problem(**problem) for problem in error.details["problems"]], []
    else:
        found = [*refusals(plan, path)], [*decisions(plan)]
        with suppress(UserError):  # `aip plan check` reports code that cannot be imported.
            found[1].extend(effect_warnings(session, plan, path))
    refused, open_lines = (
        sorted(
            (Guess(f"{each.file}:{each.line}", each.message, each.suggestion) for each in problems),
            key=_order,
        )
        for problems in found
    )
    return refused, open_lines


def _render(session: Session, result: dict[str, Any], has_changed: bool) -> None:
    done = "now has {}" if result["written"] else "would get {}" if has_changed else "has {} already"
    session.write(text.line(f"{result['plan']} {done.format(result['version'])}"))
    for key, value in result["settings"].items():
        session.write(text.line(f"  + {key}: {value if isinstance(value, str) else json.dumps(value)}"))
    if result["settings"]:
        session.write("These are its former defaults. Remove each one that it does not need.")
    if (rules := result["settings"].get("rules")) is not None:
        session.write(
            text.line(f"Only `rules` is new: {rules} now goes with the plan. Try it with `aip plan check`.")
            if rules
            else "The rules beside it do not suit a plan, and stay for `aip policy reload`."
        )
    for inner in result["inner_plans"]:
        session.write(text.line(f"{inner} has a version of its own: upgrade it too"))
    for kind, label in (("guesses", "hint"), ("decisions", "decide")):
        for guess in result[kind]:
            session.write(text.line(f"{guess['place'] or 'somewhere'}: {guess['text']}"))
            session.write(text.line(f"  {label}: {guess['cure']}"))
    latest = "the latest " if result["transcripts"] == TRANSCRIPTS_MAX else ""
    session.write(
        f"{text.count(len(result['guesses']), 'place')} to change, {len(result['decisions'])} to decide on; "
        f"tests: {result['tests']}; read {latest}{text.count(result['transcripts'], 'transcript')}. "
        "Code that neither has run is not checked."
    )
    if result["written"]:
        session.write("Run `aip plan check` and your tests again: they now follow the new version.")


def _of_tests(session: Session, folder: Path, tests: Path | None) -> tuple[list[Guess], str]:
    from ...runtime.durable.api_versions import Guess
    from ...runtime.durable.guesses import VARIABLE

    if importlib.util.find_spec("pytest") is None:
        raise UsageError(
            "pytest is not installed, so the tests cannot run", hint="install it, or give --no-tests"
        )
    session.say(f"running the tests in {tests or folder}")
    with TemporaryDirectory(prefix="aip-upgrade-") as scratch:
        (file := Path(scratch, "guesses")).touch()
        ended = subprocess.run(  # noqa: S603 - the command is fixed
            [sys.executable, "-m", "pytest", "-q", str(tests.resolve() if tests else folder)],
            cwd=folder,
            env={**os.environ, VARIABLE: str(file)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
        )
        guesses = [Guess(*json.loads(line)) for line in file.read_text(encoding="utf-8").splitlines()]
    outcome = {0: "passed", NO_TESTS: "none found"}.get(ended.returncode, FAILED)
    if outcome == FAILED:
        lines = (ended.stdout + ended.stderr).decode(errors="replace").splitlines()
        session.say(
            "\n".join(["a test that fails may hide a guess; pytest's last lines:", *lines[-LINES_SHOWN:]])
        )
    return guesses, outcome


def _recorded(home: Home, plan: str) -> Iterator[list[Guess]]:
    """For each `aip/v1` transcript of the plan, newest first, yield the source lines that would not work under `aip/v2`."""
    from aip.actors.records.run_spec import plan_name, read_spec

    from ...orchestration.stored_runs.transcript_reader import LISTED_MAX
    from ...orchestration.stored_runs.transcripts import transcript_reader
    from ...runtime.inference.recorded_guesses import guesses_in
    from ...runtime.transcripts.transcript import Transcript, decode_entry

    @cache
    def is_of_plan(run: str) -> bool:
        try:
            return bool(run) and plan_name(read_spec(home, run)) == plan
        except NotFound:
            return False

    reader = transcript_reader(home)
    before: str | None = "" if home.state.is_dir() else None
    while before is not None:
        page = reader.transcripts(limit=LISTED_MAX, before=before)
        for row in page["transcripts"]:
            if is_of_plan(row["run"]) and (log := reader.log(row["id"])):
                transcript, work = (
                    Transcript(map(decode_entry, log.entries)),
                    f"{row['agent']}.{row['capability']}",
                )
                if transcript.attempts and transcript.behaviours.infers_steps:
                    yield list(guesses_in(transcript, log.work.idempotency_key, work))
        before = page["next"]


def _without_known(of_tests: list[Guess], logs: list[list[Guess]]) -> Iterator[Guess]:
    """Yield the incompatible source lines that the transcripts (`logs`) revealed and the tests (`of_tests`) did not."""
    reported = {(guess.place, guess.cure) for guess in of_tests} | {guess.text for guess in of_tests}
    for guess in (guess for log in logs for guess in log):
        if (guess.place, guess.cure) not in reported and (":" in guess.place or guess.text not in reported):
            yield guess


def _order(guess: Guess) -> tuple[str, int, str]:
    match = re.fullmatch(r"(.*):([0-9]+)", guess.place)
    return (match[1], int(match[2]), guess.text) if match else (guess.place, 0, guess.text)
