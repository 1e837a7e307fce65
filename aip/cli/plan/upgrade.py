"""`aip plan upgrade`: rewrites a plan of a former version, and lists its lines to change or to decide on."""

from __future__ import annotations

import json
import stat
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import PlanInvalid
from ...migrations.versions import API_VERSION
from ...storage.settings import DEFAULT_LIMITS
from ..framework import text
from ..framework.command import Command
from ..framework.exit_code import ExitCode
from ..framework.output import DrawnPlanInvalid, show_value
from ..framework.session import Session
from .check import PLAN, read_file

if TYPE_CHECKING:
    from ...orchestration.parse import Problem


@click.command(
    "upgrade",
    cls=Command,
    examples="""
    aip plan upgrade plan.yaml --dry-run
    aip plan upgrade plan.yaml
    aip plan upgrade plan.yaml -o json
    """,
)
@click.argument("path", metavar="[PLAN]", type=PLAN, default="plan.yaml")
@click.option("--dry-run", is_flag=True, help="Report everything, and leave the file as it is.")
def upgrade(session: Session, path: Path, dry_run: bool) -> None:
    """Rewrite a plan of a former version as aip/v3, and list the lines that have to change or need a decision.

    Comments stay. Defaults that have changed become explicit settings, and a rules.yaml next to the plan is named if its version
    has ignored that file. The agents' code is not checked. Exit code 1 if a line has to change.
    """
    from ...base.system.private_file import write_private
    from ...client.deployment.plan_rules import rules_to_name
    from ...migrations.plan_rewriter import former_inner_plans, upgraded
    from ...migrations.plans import stored_plan, version_of
    from ...orchestration.parse.document import read

    before, file, rules = read_file(path), str(path), None
    try:
        if has_changed := version_of(read(before, file, DEFAULT_LIMITS)) != API_VERSION:
            rules = rules_to_name(stored_plan(before, file), path.resolve().parent)
    except PlanInvalid as error:
        raise DrawnPlanInvalid(error, before) from None
    after = upgraded(before, file, rules)
    refused, decisions = _open_lines(after.text, file) if has_changed else ([], [])
    if is_written := has_changed and not dry_run:
        write_private(path.resolve(), after.text, replace=True, mode=stat.S_IMODE(path.stat().st_mode))
    result: dict[str, Any] = {
        "plan": file,
        "version": API_VERSION,
        "written": is_written,
        "settings": after.settings,
        "refused": [asdict(problem) for problem in refused],
        "decisions": [asdict(problem) for problem in decisions],
        "inner_plans": former_inner_plans(path),
    }
    show_value(session, result, lambda: _render(session, result, has_changed))
    click.get_current_context().exit(ExitCode.FAILED if refused else ExitCode.OK)


def _open_lines(source: bytes, file: str) -> tuple[list[Problem], list[Problem]]:
    """Return the lines of the upgraded plan `source` that have to change, and those that need a decision."""
    from ...client.deployment.memory_settings import shares_memory
    from ...migrations.plan_rewriter import CODE, decisions
    from ...models.llm_settings import NOT_SHARED, SHARED
    from ...orchestration.parse import Problem, parse

    try:
        plan = parse(source, file)
    except PlanInvalid as error:
        return [Problem(**problem) for problem in error.details["problems"]], []
    refused = [
        Problem.at(CODE, agent.position, SHARED % (name, agent.config["memory"]["name"]), NOT_SHARED)
        for name, agent in plan.agents.items()
        if shares_memory(plan, agent.config.get("memory"))
    ]
    return refused, sorted(decisions(plan), key=lambda problem: problem.line)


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
        session.write(text.line(f"{inner} has a former version too: run `aip plan upgrade {inner}`"))
    for kind, label in (("refused", "hint"), ("decisions", "decide")):
        for problem in result[kind]:
            session.write(text.line(f"{problem['file']}:{problem['line']}: {problem['message']}"))
            session.write(text.line(f"  {label}: {problem['suggestion']}"))
    if has_changed:
        session.write(
            f"{text.count(len(result['refused']), 'place')} to change, {len(result['decisions'])} to decide on. "
            "The agents' code is not checked."
        )
    if result["written"]:
        session.write("Run `aip plan check` and your tests: they now follow the new version.")
