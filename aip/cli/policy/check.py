"""`aip policy test | check | explain`, and the helpers that read and evaluate a policy for them."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from ...errors import AIPError, Corrupt, NotFound, UsageError
from ...storage import stores
from ..framework import text
from ..framework.command import Command
from ..framework.exit_code import ExitCode
from ..framework.output import Column, show_rows, show_value
from ..framework.session import Session, current_session

if TYPE_CHECKING:
    from ...governance.policy.bundle import Bundle
    from ...governance.policy.engine import PolicyEngine

PATH = click.Path(path_type=Path)
PROBLEMS_SHOWN_MAX = 20
INPUT_BYTES_MAX = 2**20  # The size limit of one input document.
CONFIG = click.option("--config", type=PATH, help="A JSON file that replaces data.aip.config.")
PLANS = click.option(
    "--plan",
    "plans",
    type=PATH,
    multiple=True,
    help="Refuse rules that name a tool or an argument which these plans lack. It starts their MCP servers.",
)

TEST_COLUMNS = (
    Column("TEST", lambda row: row["name"]),
    Column("FILE", lambda row: row["file"]),
    Column("RESULT", lambda row: "passed" if row["passed"] else row["problem"]),
)


# Policies -------------------------------------------------------------------------------------------------------------


def read_bundle(path: Path | None, config: Path | None) -> Bundle:
    """Read the policy at `path`. Without a path, return the active policy, or else AIP's default policy."""
    from aip.actors.guard.rule_conditions import check_conditions

    from ...governance.policy import rollout

    session = current_session()
    with rejections_shown(session):
        if path is not None:
            bundle = rollout.read(path, config)
            check_conditions(bundle)
            return bundle
        active = rollout.active_bundle(session.home)
        if active is None:
            return rollout.read(rollout.shipped(), config)
        return rollout.with_config(active, config)


def describe(bundle: Bundle) -> dict[str, Any]:
    from ...governance.policy.rules import RuleBook, config_of

    config, book = config_of(bundle.data), RuleBook(bundle.data)
    return {
        "revision": bundle.revision,
        "digest": bundle.digest,
        "mode": config.get("mode", ""),
        "roots": list(bundle.roots),
        "modules": len(bundle.served),
        "data_files": list(bundle.data_files),
        "signed_by": bundle.signed_by,
        "rules": msgspec.to_builtins(book.rules),
        "untrusted": msgspec.to_builtins(book.untrusted),
    }


def show_rules(session: Session, described: dict[str, Any]) -> None:
    for rule in described["rules"]:
        condition = "".join(
            f" {key} {' '.join(rule[key].split())}" for key in ("when", "unless") if rule[key]
        )
        words = f"{', '.join(rule['capability'])}{condition}{remembered(rule)}: {rule['then']}{logged(rule['mode'])}"
        session.write(text.line(f"rule    {rule['name']}: {words}"))
    if (then := described["untrusted"]["then"]) != "allow":
        session.write(f"rule    writes after untrusted text: {then}{logged(described['untrusted']['mode'])}")


def remembered(rule: dict[str, Any]) -> str:
    """Describe two optional settings of a policy rule, as text.

    `total` is a running sum over several calls. `origin` says where the values of a call's arguments must come from.
    """
    total, words = rule["total"], ""
    if total:
        words = f" (total of {total['of']} by {' and '.join(total['by'])} per {total['per']})".replace(
            " per ever", ""
        )
    if rule["origin"] is not None:
        roles = ", ".join(f"{name}: {role}" for name, role in sorted(rule["origin"].items()))
        words += f" (origin {roles or 'typed'})"
    return words


def logged(mode: str) -> str:
    return ", only logged" if mode == "log" else ""


def warn_of_names(session: Session, bundle: Bundle, plans: Sequence[Path] = ()) -> list[str]:
    """Return a warning for each unknown tool or argument name in the policy's rules.

    The known names come from the plan files in `plans`. If `plans` is empty, they come from the deployed agents.
    """
    from ...governance.policy.rules import RuleBook

    if (book := RuleBook(bundle.data)).is_empty:
        return []
    from aip.actors.guard.rule_names import KnownTool, unknown_names, unknown_server_tools
    from aip.actors.records.deployed_types import deployed_types

    from ...base.ids import plain_type

    tools: list[KnownTool] = []
    if plans:
        from .plan_tools import tools_of

        tools = [tool for plan in plans for tool in tools_of(session, plan)]
    else:
        # Reading the deployed agents may fail (a locked or damaged journal). That must not keep the policy from loading.
        with suppress(AIPError, OSError):
            for name, deployed in deployed_types(stores.REGISTRY.at(session.home)).items():
                tools += [
                    KnownTool((plain_type(name),), *pair)
                    for pair in deployed.manifest["capabilities"].items()
                ]
    unchecked = [] if plans else unknown_server_tools(book, tools)
    warnings = [*dict.fromkeys(unknown_names(book, tools, unchecked))]
    if not session.machine:
        for warning in warnings if tools or plans else ():
            session.say(text.line(f"warning: {warning}"))
        if unchecked:
            session.say(
                text.line(
                    f"not checked, since only a running MCP server knows its tools: {', '.join(unchecked)}"
                )
            )
        if (warnings or unchecked) and not plans:
            session.say(
                "the names in the rules are checked fully with --plan PLAN, which also asks its MCP servers"
            )
    return warnings if tools or plans else []


def refuse_unknown_names(warnings: Sequence[str], plans: Sequence[Path]) -> None:
    from ...governance.policy.decision import BundleRejected

    if warnings and plans:
        raise BundleRejected(
            f"the rules have {text.count(len(warnings), 'name')} that the plans lack: {warnings[0]}",
            hint="correct the names, or pass --plan for every plan that the rules cover. Omit --plan if the rules use "
            "names known only at run time: a framework's tools, tools behind `aip mcp guard`, and `ctx.effect` names",
            warnings=list(warnings),
        )


@contextmanager
def rejections_shown(session: Session) -> Iterator[None]:
    """If a policy is rejected inside this block, print its further problems, since the error names only the first."""
    from ...governance.policy.decision import BundleRejected

    try:
        yield
    except BundleRejected as error:
        if not session.machine:
            for problem in error.details.get("problems", [])[1:PROBLEMS_SHOWN_MAX]:
                session.say(text.line(problem))
        raise


@dataclass(frozen=True, slots=True)
class LoadedPolicy:
    """A policy bundle together with the engine that has loaded it."""

    bundle: Bundle
    engine: PolicyEngine

    def decide(self, document: Any, id: str = "") -> dict[str, Any]:
        from ...governance.policy.engine import decide
        from ...governance.policy.spellings import decide_tool

        result = decide_tool(self.bundle, document, lambda doc: decide(self.engine, doc, id=id))
        decision: dict[str, Any] = msgspec.to_builtins(result)
        return decision


def load(bundle: Bundle) -> LoadedPolicy:
    """Load a policy into an engine. It passes the load gate first, since bad Rego can abort the process that compiles it."""
    from ...governance.policy import rollout
    from ...governance.policy.load_gate import pass_gate, ready_engine

    pass_gate(bundle, rollout.read(rollout.shipped()))
    return LoadedPolicy(bundle, ready_engine(bundle))


# Commands -------------------------------------------------------------------------------------------------------------


@click.command(
    "test",
    cls=Command,
    examples="""
    aip policy test
    aip policy test policies -o json
    """,
)
@click.argument("path", metavar="[DIR]", type=PATH, required=False)
@CONFIG
def test(session: Session, path: Path | None, config: Path | None) -> None:
    """Run the tests of a policy. Exit code 3 if one fails."""
    from ...governance.policy.decision import BundleRejected
    from ...governance.policy.engine import engine_name
    from ...governance.policy.load_gate import try_out

    trial = try_out(read_bundle(path, config))
    if trial.problems and not trial.tests:
        raise BundleRejected(trial.problems[0], problems=list(trial.problems))
    rows = [
        {"name": test.name, "file": test.file, "passed": test.passed, "problem": test.problem}
        for test in trial.tests
    ]
    failed = [row for row in rows if not row["passed"]]
    if session.machine or failed:
        show_rows(session, rows if session.machine else failed, TEST_COLUMNS, nothing="")
    if not session.machine:
        passed = len(rows) - len(failed)
        session.write(
            f"{text.count(len(rows), 'test')}: {passed} passed, {len(failed)} failed ({engine_name()})"
        )
    click.get_current_context().exit(ExitCode.PLAN_INVALID if failed else ExitCode.OK)


@click.command(
    "check",
    cls=Command,
    examples="""
    aip policy check rules.yaml --plan plan.yaml
    aip policy check policies
    aip policy check policy.tar.gz --trust ops.pub.pem
    aip policy check policies --config policies/strict/config.json
    """,
)
@click.argument("path", metavar="[DIR]", type=PATH, required=False)
@CONFIG
@click.option(
    "--trust", type=PATH, help="The public key that must have signed it; the file's name is the key's id."
)
@PLANS
def check(
    session: Session,
    path: Path | None,
    config: Path | None,
    trust: Path | None,
    plans: tuple[Path, ...],
) -> None:
    """Check a policy as a platform does before activating it.

    Checks the layout, limits, signature, syntax, functions and tests. Of the shipped Rego with other rules or another
    configuration, only the configuration is tested. Exit code 3 if the policy is invalid, and 8 if its signature is invalid.
    """
    from ...governance.policy import rollout
    from ...governance.policy.engine import engine_name
    from ...governance.policy.load_gate import pass_gate

    bundle = read_bundle(path, config)
    signed_by = _verify_signature(bundle, trust) if trust else ""
    with rejections_shown(session):
        passed = pass_gate(bundle, rollout.read(rollout.shipped()))
    refuse_unknown_names(warnings := warn_of_names(session, bundle, plans), plans)
    result = {
        **describe(bundle),
        "signed_by": signed_by,
        "tests": len(passed),
        "engine": engine_name(),
        "warnings": warnings,
    }

    def render() -> None:
        tests = text.count(len(passed), "test")
        session.write(f"{text.line(bundle.revision)}: {tests} passed, no problem found")
        session.write(text.line(f"engine  {engine_name()}"))
        session.write(text.line(f"data    {', '.join(result['data_files']) or 'none'}"))
        show_rules(session, result)
        if signed_by:
            session.write(text.line(f"signed by {signed_by}"))

    show_value(session, result, render)


def _verify_signature(bundle: Bundle, key: Path) -> str:
    """Verify the policy's signature with the public key, and return the key's id. Raises `Corrupt` if that fails."""
    from ...governance.policy.decision import BundleRejected
    from ...governance.policy.signature import Trust, verify
    from ...storage.crypto.key_pair import name_of

    if not key.is_file():
        raise NotFound(f"there is no key at {key}", hint="`aip policy key FILE` creates one")
    name = name_of(key)
    try:
        return verify(bundle.files, Trust.from_pem({name: key.read_bytes()}))
    except BundleRejected as error:
        raise Corrupt(error.message, hint=error.hint) from error


@click.command(
    "explain",
    cls=Command,
    examples="""
    aip policy explain input.json
    aip policy explain -
    aip policy explain --call support.refund --args '{"usd": 600}' --policy rules.yaml
    aip policy explain --from-audit 4711 --exit-code
    aip policy explain input.json --policy policies --config policies/strict/config.json
    """,
)
@click.argument("path", metavar="[FILE|-]", required=False)
@click.option(
    "--from-audit",
    metavar="ID",
    help="Use the input of a recorded decision: the number of an audit entry, or the decision's id.",
)
@click.option(
    "--call", metavar="AGENT.CAPABILITY", help="Decide about your own call of this, with its rules."
)
@click.option("--args", "arguments", metavar="JSON", help="The arguments of --call, with their defaults.")
@click.option(
    "--untrusted", is_flag=True, help="--call follows untrusted text, and writes unless `reads` lists it."
)
@click.option("--policy", "asked", type=PATH, help="Use this policy instead of the one in force.")
@CONFIG
@click.option("--exit-code", "by_code", is_flag=True, help="Exit with code 4 if the decision is deny.")
def explain(
    session: Session,
    path: str | None,
    from_audit: str | None,
    call: str | None,
    arguments: str | None,
    untrusted: bool,
    asked: Path | None,
    config: Path | None,
    by_code: bool,
) -> None:
    """Evaluate the policy on one input, and show the decision and the rules behind it."""
    from ...governance.policy.input import plain, read_input

    if [path, from_audit, call].count(None) != 2:
        raise UsageError("one input is required", hint="give a file, - for stdin, --call, or --from-audit ID")
    if call is None and (arguments is not None or untrusted):
        raise UsageError(
            "--args and --untrusted describe a call, but --call is missing",
            hint="add --call AGENT.CAPABILITY",
        )
    bundle = read_bundle(asked, config)
    if call is not None:
        from .call_input import input_of_call

        document = input_of_call(session, bundle, call, arguments or "{}", untrusted)
    else:
        document = _recorded_input(session, from_audit) if from_audit else _read_input(str(path))
    policy_input = plain(read_input(document))
    decision = load(bundle).decide(policy_input, id=from_audit or "")
    show_value(session, {**decision, "input": policy_input}, lambda: _show_decision(session, decision))
    click.get_current_context().exit(
        ExitCode.DENIED_OR_HELD if by_code and not decision["allow"] else ExitCode.OK
    )


def _read_input(path: str) -> Any:
    from ...governance.policy.rollout import read_json

    if path != "-":
        return read_json(Path(path), INPUT_BYTES_MAX)
    try:
        return json.loads(sys.stdin.read(INPUT_BYTES_MAX + 1))
    except (ValueError, RecursionError) as error:
        raise UsageError(f"stdin is not JSON: {error}") from error


def _recorded_input(session: Session, wanted: str) -> Any:
    """Return the input of a decision recorded in the audit log, by entry number or decision id."""
    from ...governance.audit import entries
    from ...governance.audit.erasure import Disclosure

    for entry in entries(session.home.audit, int(wanted) if wanted.isdecimal() else 0):
        detail = entry.get("detail") or {}
        if wanted not in (str(entry.get("index")), detail.get("decision"), detail.get("id")):
            continue
        detail = Disclosure.of(session.home)(entry).get("detail") or {}
        if not isinstance(detail.get("input"), dict):
            raise NotFound(
                f"audit entry {entry.get('index')} ({entry.get('kind')}) has no input document to evaluate the policy on",
                hint="choose a policy refusal that was not erased; list them with `aip audit tail --kind message.refused`",
            )
        return detail["input"]
    raise NotFound(
        f"there is no audit entry or decision {wanted}", hint="see `aip audit tail --kind message.refused`"
    )


def _show_decision(session: Session, decision: dict[str, Any]) -> None:
    is_held = any("rule" in item for item in decision["obligations"])
    session.write("allow after an approval" if is_held else "allow" if decision["allow"] else "deny")
    for reason in decision["reasons"]:
        place = f"  {reason['file']}:{reason['line']}" if reason["file"] else ""
        session.write("  " + text.line(f"{reason['rule']}: {reason['text']}{place}"))
    for obligation in decision["obligations"]:
        session.write("  " + text.line(f"obligation  {text.compact_json(obligation)}"))
    session.write(text.line(f"by {decision['revision']} ({decision['engine']})"))
