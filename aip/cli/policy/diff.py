"""`aip policy diff OLD NEW`: finds decisions that differ between two policies.

A textual diff does not help: moving a rule changes nothing, while changing one number may allow an action. So both policies are
evaluated on the same inputs. The inputs are recorded, or are generated from values that the policies mention. Finding no
difference is evidence, not proof, so the number of inputs is printed.

A rule may have a condition on a call's arguments. An input contains only the result of that condition, and not the arguments.
Evaluation therefore cannot reveal a changed condition, so such rules are compared by their text.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

import click

from ...errors import InvalidPayload, NotFound, UsageError
from ..framework import text
from ..framework.command import Command
from ..framework.exit_code import ExitCode
from ..framework.output import show_value
from ..framework.session import Session
from .check import INPUT_BYTES_MAX, PATH, load, logged, read_bundle, remembered

INPUTS_MAX = 100_000  # An engine needs minutes for this many inputs.
CHANGES_KEPT_MAX = 1_000  # The maximum number of changes kept with their inputs. All changes are counted.
# The kinds of change, most severe first.
SEVERITY = ("opened", "closed", "obliges_otherwise", "says_otherwise")
SHOWN_MAX = 10  # The maximum number of changes shown as text. `-o json` prints all that were kept.


@click.command(
    "diff",
    cls=Command,
    examples="""
    aip policy diff policies new-policies
    aip policy diff policies policies --new-config policies/strict/config.json
    aip policy diff old.tar.gz new.tar.gz --inputs recorded.ndjson -o json
    """,
)
@click.argument("old", metavar="OLD", type=PATH)
@click.argument("new", metavar="NEW", type=PATH)
@click.option("--old-config", type=PATH, help="A JSON file that replaces data.aip.config of OLD.")
@click.option("--new-config", type=PATH, help="A JSON file that replaces data.aip.config of NEW.")
@click.option("--inputs", "given", type=PATH, help="A file with one input document a line.")
@click.option(
    "-n",
    "--count",
    type=click.IntRange(1, INPUTS_MAX),
    default=2_000,
    show_default=True,
    help="How many inputs to generate.",
)
@click.option("--seed", type=int, default=1, show_default=True, help="The same seed gives the same inputs.")
def diff(
    session: Session,
    old: Path,
    new: Path,
    old_config: Path | None,
    new_config: Path | None,
    given: Path | None,
    count: int,
    seed: int,
) -> None:
    """Find decisions that differ between two policies.

    OLD and NEW are folders or archives. Rules about a call's arguments are compared by their text. Exit code 1 if any decision
    or any such rule differs, otherwise 0.
    """
    from ...governance.policy.input_generator import generate

    before, after = load(read_bundle(old, old_config)), load(read_bundle(new, new_config))
    if given is not None:
        inputs: Iterable[Any] = documents(given)
    else:
        # Generate half of the inputs from each policy, since a role may occur in only one of them.
        pools = zip(*(generate(side.bundle, seed) for side in (before, after)), strict=True)
        inputs = islice(chain.from_iterable(pools), count)
    counts, changes = compare(before, after, inputs)
    changed = {kind: number for kind, number in counts.items() if kind != "same"}
    was, now = written_rules(before.bundle.data), written_rules(after.bundle.data)
    rules = [{"change": "removed", "rule": rule} for key, rule in was.items() if key not in now]
    rules += [{"change": "added", "rule": rule} for key, rule in now.items() if key not in was]
    changed |= {"rules": len(rules)} if rules else {}
    result = {"inputs": counts.total(), "changed": changed, "changes": changes, "rules": rules}
    show_value(session, result, lambda: _show(session, counts, changes, rules))
    click.get_current_context().exit(ExitCode.FAILED if changed else ExitCode.OK)


def written_rules(data: Any) -> dict[Any, str]:
    """Describe each rule and each `untrusted` setting in a policy's `data`, so that two policies can be compared.

    Return a mapping from a comparison key to a line of text. A rule gets one entry per capability. Changing only order or
    whitespace in the policy leaves the keys the same.
    """
    import msgspec

    from ...governance.policy.rules import RuleBook
    from ...orchestration.expressions.cel import Node, parse

    def shape(node: Node) -> tuple[Any, ...]:
        return node.kind, node.name, node.variable, *map(shape, node.children)

    book, entries = RuleBook(data), dict[Any, str]()
    for rule in book.rules:
        conditions = {key: expr for key, expr in (("when", rule.when), ("unless", rule.unless)) if expr}
        then = {
            "approval": f" by {', '.join(sorted(rule.approvers))} within {rule.expires}"
            + (", not by its requester" if rule.exclude_requester else "")
            + (", also by its requester" if rule.allows_requester else ""),
            "rego": f" as {rule.name}",
        }
        outcome = (
            rule.then + then.get(rule.then, "") + logged(rule.mode) + remembered(msgspec.to_builtins(rule))
        )
        words = "".join(f" {key} {' '.join(expr.split())}" for key, expr in conditions.items())
        shapes = tuple((key, shape(parse(expr))) for key, expr in conditions.items())
        entries |= {(pattern, outcome, shapes): f"{pattern}: {outcome}{words}" for pattern in rule.capability}
    for name in ("sources", "trusted", "writes", "reads", "approvers"):
        entries |= {(name, item): f"untrusted.{name}: {item}" for item in getattr(book.untrusted, name)}
    for kind, fields in book.untrusted.known.items():
        entries |= {(kind, field, "known"): f"untrusted.known.{kind}: {field}" for field in fields}
    treatment = book.untrusted.then + logged(book.untrusted.mode)
    return entries | {treatment: f"untrusted: {treatment}"}


def compare(before: Any, after: Any, inputs: Iterable[Any]) -> tuple[Counter[str], list[dict[str, Any]]]:
    """Evaluate the policies `before` and `after` on the inputs.

    Return the number of inputs per kind of change, and up to `CHANGES_KEPT_MAX` changed decisions, most severe first.
    """
    counts: Counter[str] = Counter()
    changes: list[dict[str, Any]] = []
    for document in inputs:
        old, new = before.decide(document), after.decide(document)
        kind = change(old, new)
        counts[kind] += 1
        if kind != "same" and len(changes) < CHANGES_KEPT_MAX:
            changes.append({"change": kind, "input": document, "old": old, "new": new})
    return counts, sorted(changes, key=lambda item: SEVERITY.index(item["change"]))


def change(old: dict[str, Any], new: dict[str, Any]) -> str:
    """Return the most severe kind of difference between two decisions, or "same"."""
    if old["allow"] != new["allow"]:
        return "opened" if new["allow"] else "closed"
    if old["obligations"] != new["obligations"]:
        return "obliges_otherwise"
    rules = [[reason["rule"] for reason in side["reasons"]] for side in (old, new)]
    return "same" if rules[0] == rules[1] else "says_otherwise"


def documents(path: Path) -> Iterator[Any]:
    """Yield the input documents from a file that has one JSON document per line."""
    try:
        with path.open("rb") as file:
            for number in range(1, INPUTS_MAX + 1):
                line = file.readline(INPUT_BYTES_MAX + 1)
                if not line:
                    return
                if len(line) > INPUT_BYTES_MAX:
                    raise UsageError(f"{path}:{number}: the line is longer than {INPUT_BYTES_MAX} bytes")
                if line.strip():
                    yield _document(line, f"{path}:{number}")
    except OSError as error:
        raise NotFound(f"cannot read {path}: {error.strerror}") from error


def _document(line: bytes, place: str) -> Any:
    """Parse an input document and fill in its missing fields, as a platform would pass it to the policy."""
    from ...governance.policy.input import plain, read_input

    try:
        return plain(read_input(json.loads(line)))
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{place}: not JSON: {error}", hint="write one input document per line") from None
    except InvalidPayload as error:
        raise UsageError(f"{place}: {error.message}", hint=error.hint) from None


def _show(
    session: Session, counts: Counter[str], changes: list[dict[str, Any]], rules: list[dict[str, str]]
) -> None:
    for rule in rules:
        session.write(text.line(f"{rule['change']:7}  {rule['rule']}"))
    total = text.count(counts.total(), "input")
    if counts["same"] == counts.total():
        session.write(f"no {'other ' if rules else ''}decision differs on {total}")
        return
    kinds = ", ".join(
        f"{number} {kind.replace('_', ' ')}" for kind, number in counts.most_common() if kind != "same"
    )
    session.write(f"{kinds}, of {total}")
    for item in changes[:SHOWN_MAX]:
        session.write(text.line(f"{item['change'].replace('_', ' ')}: {text.compact_json(item['input'])}"))
        for side in ("old", "new"):
            names = ", ".join(dict.fromkeys(reason["rule"] for reason in item[side]["reasons"])) or "no rule"
            session.write("  " + text.line(f"{side}  {'allow' if item[side]['allow'] else 'deny'}  {names}"))
