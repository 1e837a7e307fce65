"""`aip rehearse`: reruns recorded turns with a changed plan folder, and prints the differences.

`aip submit --rehearsal` uses this module's class `Gate` to refuse an update whose rehearsal did not pass.
"""

from __future__ import annotations

import hashlib
import runpy
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..base.formats.amounts import dollars
from ..errors import UsageError
from ..orchestration.rehearsals.reporting import growth, report, violations
from ..runtime.durable.blocked_io import BLOCKED_HINT
from .framework import text
from .framework.arguments import (
    AMOUNT,
    RUN,
    TIME,
    RunAddress,
    budget_of,
    collect_inputs,
    input_option,
    side_effects_option,
    threshold_options,
)
from .framework.command import Command
from .framework.exit_code import ExitCode, of_run
from .framework.output import show_value
from .framework.session import Session

if TYPE_CHECKING:
    from ..client.api.platform import PlatformAPI
    from ..results.rehearsal_report import RehearsalReport

Pairs = tuple[tuple[str, str], ...]
# How often and how many times to check whether a paused rehearsal's turns have ended.
POLL_S, POLLS_MAX = 0.2, 300
LINES_MAX = 10  # The maximum number of lines per kind of change, and for skipped turns. `-o json` has all.


@click.command(
    "rehearse",
    cls=Command,
    examples="""
    aip rehearse desk --since 7d --budget usd=3
    aip rehearse desk --rules-only --check
    aip rehearse desk --rating bad --scorer scorers.py:polite --min polite=0.9 --max actions=5%
    aip rehearse --resume last --budget usd=5
    aip rehearse --show last -o json
    """,
)
@click.argument("path", type=click.Path(path_type=Path), default=".")
@click.option("--since", type=TIME, default="7d", show_default=True, help="Turns since then: 36h, or a date.")
@click.option("--agent", default="", metavar="NAME", help="Only turns of this agent of the plan.")
@click.option("--rating", type=click.Choice(["good", "bad"]), help="Only turns that were rated so.")
@click.option("--limit", type=click.IntRange(1), default=1000, show_default=True, help="The latest turns.")
@click.option(
    "--noise", type=click.IntRange(0), default=20, show_default=True, help="Turns to run unchanged too."
)
@click.option("--rules-only", is_flag=True, help="Take the model's answers from the record, at no cost.")
@click.option("--budget", type=AMOUNT, multiple=True, help="The most to spend, such as usd=3; repeatable.")
@side_effects_option
@input_option()
@click.option("--show", type=RUN, help="Report an earlier rehearsal, as far as it has come.")
@click.option("--resume", type=RUN, help="Continue an earlier rehearsal, and report it.")
@click.option("--check", is_flag=True, help="Exit with 1 beyond a threshold. --max and --min imply it.")
@threshold_options
def rehearse(
    session: Session,
    path: Path,
    since: float,
    rating: str | None,
    budget: tuple[tuple[str, int], ...],
    inputs: Pairs,
    show: RunAddress | None,
    resume: RunAddress | None,
    check: bool,
    at_most: Pairs,
    at_least: Pairs,
    scorers: tuple[str, ...],
    **options: Any,
) -> None:
    """Try a changed prompt, model or rule on recorded turns, without effects.

    PATH is a service's plan, or its folder. The model is called for real, tools return their recorded results, and your code
    runs in a sandbox. Ctrl-C pauses the rehearsal.
    """
    from ..orchestration.parse import resolve_inputs
    from .dev import plan_file
    from .plan.check import parse_file
    from .run.follow import explain, show_progress
    from .run.view import read

    ctx, earlier = click.get_current_context(), show or resume
    for name in ("path", "since", "rating", "inputs", *options, *(("budget", "resume") if show else ())):
        if earlier and ctx.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            raise UsageError(
                f"--{'show' if show else 'resume'} cannot be combined with {name.replace('_', '-')}",
                hint="leave out one of the two arguments",
            )
    gate, limits = Gate(at_most, at_least, scorers), budget_of(budget, ("usd_micro", "tokens", "model_calls"))
    if not earlier:
        path = plan_file(path)
        values = resolve_inputs(parse_file(path), collect_inputs(inputs), Path.cwd())
        options["inputs"] = {name: value for name, value in values.items() if value is not None}
    with session.started_platform() as platform:
        if earlier:
            run = _find(platform, earlier)
            # Before resuming, wait for running turns to end. Otherwise a turn that had exceeded the old budget could fail after
            # the resume and pause the run again.
            for _ in range(POLLS_MAX):
                view = read(platform.run(run))
                if show or view.state != "paused" or view.at_rest:
                    break
                time.sleep(POLL_S)
            if resume and not view.terminal and (limits or view.state == "paused"):
                platform.resume(run, limits)
        else:
            run = platform.rehearse(
                path, since_s=session.clock() - since, budget=limits or None, rating=rating or "", **options
            )
        try:
            session.say(f"run {run}")
            if not show:
                show_progress(session, platform, run)
        except KeyboardInterrupt:
            platform.pause(run, "Ctrl-C")
            session.say(f"paused\n  next  aip rehearse --resume {run}   or   aip cancel {run}")
            ctx.exit(ExitCode.INTERRUPTED)
        view = replace(read(last := platform.run(run)), moved_by=last.get("moved_by", ""))
        is_checked = check or bool(at_most or at_least)
        result = gate.judge(platform, run, is_checked)
        show_value(session, result, lambda: session.write(_render(result)))
        if view.terminal:
            explain(session, platform, view)
        else:
            session.say(f"{view.state}: {text.line(view.reason or 'not finished')}")
            more = f" --budget {view.lacking_unit}=AMOUNT" if view.cause and view.budget else ""
            session.say(f"  next  aip rehearse --resume {run}{more}")
    ctx.exit(of_run(view.state, view.cause) or (ExitCode.FAILED if result["violations"] else ExitCode.OK))


def _find(platform: PlatformAPI, typed: RunAddress) -> str:
    if "rehearsal" not in platform.run(run := typed.find(platform)):
        raise UsageError(f"{run} is not a rehearsal", hint="find its id with `aip run list`")
    return run


class Gate:
    """The thresholds and scorers that a rehearsal must pass. They are validated up front, before any money is spent."""

    def __init__(self, at_most: Pairs, at_least: Pairs, scorers: tuple[str, ...]) -> None:
        self._at_most, self._at_least, self._scorers = (
            dict(at_most),
            dict(at_least),
            dict(map(_scorer, scorers)),
        )
        if len([*self._at_most, *self._at_least, *self._scorers]) < len([*at_most, *at_least, *scorers]):
            raise UsageError("a threshold or a scorer's name is given twice", hint="give each once")
        for name in {metric.partition(".")[0] for metric in self._at_least} - self._scorers.keys():
            raise UsageError(f"--min {name} has no scorer of that name", hint=f"add --scorer FILE.py:{name}")
        if not (untried := self._at_most.pop("untried", "0")).isdecimal():
            raise UsageError(
                f"the value of `--max untried=N` must be a whole number, not {untried!r}",
                hint="write it like --max untried=1",
            )
        self._untried_max = int(untried)
        violations(report([]), self._at_most, self._at_least)

    def judge(self, platform: PlatformAPI, run: str, is_checked: bool = True) -> dict[str, Any]:
        view, cases = platform.run(run), platform.rehearsal_cases(run)
        summary = report(cases, self._scorers)
        unlimited = dict.fromkeys(("skipped", *summary["changes"]), "100%")
        reasons = violations(summary, self._at_most if is_checked else unlimited, self._at_least)
        if view["state"] != "succeeded":
            reasons.insert(0, f"the rehearsal has not finished ({view['state']})")
        if len(untried := view["rehearsal"]["untried"]) > self._untried_max and is_checked:
            reasons.append(
                f"untried: {text.count(len(untried), 'change')}, the maximum is {self._untried_max}"
            )
        about = {
            "run": run,
            "untried": untried,
            "state": view["state"],
            "rules_only": view["rehearsal"]["rules_only"],
        }
        return {**about, "is_checked": is_checked, "violations": reasons, "report": summary, "cases": cases}

    def admit(self, session: Session, platform: PlatformAPI, typed: RunAddress, plan: Path) -> None:
        """Check that the rehearsal run `typed` passed, and otherwise exit the command with a failure.

        Also fail if the file `plan` or its folder differs from the version that was rehearsed.
        """
        from ..compute.bundle import digest_of, files_of

        run, folder = _find(platform, typed), plan.resolve().parent
        result, tried = self.judge(platform, run), platform.run(run)["rehearsal"]
        # Scoring the rehearsal (above) may take minutes. Hash the plan's files afterwards, to catch edits made during that
        # time.
        here = digest_of(folder, files_of(folder)), hashlib.sha256(plan.read_bytes()).hexdigest()
        if here != (tried["code"], tried["plan"]):
            result["violations"].append(f"{plan} or a file beside it differs from what was rehearsed")
        if result["violations"]:
            show_value(session, result, lambda: session.write(_render(result)))
            session.say(
                "not updated\n  next  rehearse again, or accept a change with --max, such as --max actions=3"
            )
            click.get_current_context().exit(ExitCode.FAILED)
        session.say(f"{run} passed: {_headline(result)}")
        if tried["has_new_rules"] and not tried.get("keeps_policy"):
            session.say("warning: an update does not load the rehearsed rules; `aip policy reload` does")


def _scorer(typed: str) -> tuple[str, Any]:
    file, _, name = typed.rpartition(":")
    try:
        if not Path(file).is_file():
            raise FileNotFoundError(file or typed)
        sys.path.append(str(Path(file).absolute().parent))
        scorer = runpy.run_path(file)[name]
        scorer = scorer() if isinstance(scorer, type) else scorer
        if not callable(getattr(scorer, "evaluate", scorer)):
            raise TypeError(f"{name} is neither a function nor an evaluator")
    except (Exception, SystemExit) as error:  # The user's code may raise anything, or exit.
        raise UsageError(
            f"cannot load the scorer {typed}: {error!r}", hint="write --scorer FILE.py:NAME"
        ) from error
    return name, scorer


def _headline(result: dict[str, Any]) -> str:
    how = (
        " with the model's recorded answers: prompt and model were not tried" if result["rules_only"] else ""
    )
    if hidden := sum("differences" in case for case in result["cases"]):
        how += f"; {hidden:,} of other people are counted without their content"
    return (
        f"{result['report']['compared']:,} of {text.count(result['report']['cases'], 'turn')} rehearsed{how}"
    )


def _render(result: dict[str, Any]) -> str:
    verdict = [f"not passed: {reason}" for reason in result["violations"]] or ["passed"] * result[
        "is_checked"
    ]
    untried = (f"  not tried: {change}" for change in result["untried"])
    lines = [_headline(result), *untried, *_lines(result["report"]), "", *verdict]
    return "\n".join(
        text.block(line, text.LINE_CHARS_MAX).replace("\n", " ").rstrip() for line in lines
    ).rstrip()


def _lines(found: RehearsalReport) -> Iterator[str]:
    def row(name: str, change: str, noise: str) -> str:
        return f"{name:<11} {change:<36} {noise if found['controls'] else ''}"

    def some(lines: list[str]) -> list[str]:
        return lines[:LINES_MAX] + [f"  and {len(lines) - LINES_MAX:,} more"] * (len(lines) > LINES_MAX)

    yield from some([f"  {count:,} skipped: {why}" for why, count in found["skipped"].items()])
    if not found["compared"]:
        return
    yield from (
        "",
        row("", "CHANGED", "NOISE (unchanged version)") if found["controls"] else "Noise was not measured.",
    )
    for kind, change in found["changes"].items():
        if kind == "answers":
            for name, unit, fmt in ("cost", "usd_micro", dollars), ("tokens", "tokens", "{:,}".format):
                old, new, sample, control = found["usage"][unit].values()
                yield row(name, f"{fmt(old)} -> {fmt(new)} ({growth(old, new)})", growth(sample, control))
        turns, beyond = len(change["transcripts"]), change["beyond_noise"]
        changed = text.count(turns, "turn") + (f", {beyond:,} beyond the noise" if beyond < turns else "")
        if turns or kind != "blocked":
            yield row(kind, changed, f"{change['noise']} of {found['controls']}")
        yield from some([f"  {line}" for line in change["lines"]])
        if turns and kind == "blocked":
            yield f"  next  {BLOCKED_HINT}"
    for name, means in found["scores"].items():
        scores = [f"{means[side]:.2f}" if side in means else "none" for side in found["usage"]["tokens"]]
        yield row(name, " -> ".join(scores[:2]), " -> ".join(scores[2:]))
    yield from (f"{name:<11} failed at {error}" for name, error in found["scorer_errors"].items())
    yield from ("", "Each turn is beside its record in `aip console`, and in -o json.")
