"""Checks and evaluates the conditions of a policy's rules, in the expression language of plans."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from aip.errors import AIPError
from aip.governance.policy.bundle import Bundle
from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.rules import Rule, RuleBook
from aip.principals import address_parts, spellings_by

ROOTS = ("args", "person")
PERSON = ("id", "kind", "issuer", "roles", "attributes")
HINT = (
    "a condition reads args.NAME, person.id, person.kind, person.issuer, person.roles and person.attributes"
)


def check_conditions(bundle: Bundle) -> None:
    """Raise `BundleRejected` for the first condition that is not an expression over arguments and person."""
    for rule in RuleBook(bundle.data).rules:
        from aip.orchestration.expression import Expression  # Policies without rules do without its engine.

        place = f"{rule.file}:{rule.line}" if rule.file else rule.name
        for text in filter(None, (rule.when, rule.unless)):
            try:
                paths = [one.path for one in Expression(text, None, is_condition=True).references]
            except AIPError as error:
                raise BundleRejected(f"{place}: {error.message}", hint=error.hint or HINT) from None
            for root, *rest in paths:
                if root not in ROOTS or (root == "person" and rest and rest[0] not in PERSON):
                    raise BundleRejected(f"{place}: unknown name `{'.'.join((root, *rest))}`", hint=HINT)


def evaluate(
    rules: Iterable[Rule], scope: Mapping[str, Any], is_validated: bool
) -> tuple[dict[str, bool | None], str]:
    """The result of each rule, None where its condition fails; and the first such failure."""
    from aip.orchestration.strict_conditions import holds_strictly

    results: dict[str, bool | None] = {}
    failure = ""
    for rule in rules:
        try:
            results[rule.name] = all(
                holds_strictly(text, _as_spelled_in(text, scope), is_validated=is_validated) is wanted
                for text, wanted in ((rule.when, True), (rule.unless, False))
                if text
            )
        except AIPError as error:
            results[rule.name] = None
            failure = failure or f"the rule {rule.name} cannot be evaluated: {error.message[:400]}"
    return results, failure


def _as_spelled_in(condition: str, scope: Mapping[str, Any]) -> Mapping[str, Any]:
    """Give the person's address the capitals that the condition has for it."""
    person = scope.get("person") or {}
    if "@" not in person.get("id", ""):
        return scope
    return {**scope, "person": {**person, "id": spellings_by(address_parts([condition]), person["id"])[-1]}}
