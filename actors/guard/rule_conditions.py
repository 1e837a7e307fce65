"""Checks and evaluates the conditions of a policy's rules, in the expression language of plans."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from aip.errors import AIPError, UsageError
from aip.governance.policy.bundle import Bundle
from aip.governance.policy.decision import BundleRejected
from aip.governance.policy.rules import Rule, RuleBook
from aip.governance.policy.spellings import texts_in
from aip.principals import address_parts, is_address, is_same, spellings_by, unlisted_spelling

SPELLINGS_MAX = 8  # Of the person's address in the arguments of one call. Each costs an evaluation.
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
    results: dict[str, bool | None] = {}
    failure = ""
    for rule in rules:
        try:
            results[rule.name] = _applies(rule, scope, is_validated)
        except AIPError as error:
            results[rule.name] = None
            failure = failure or f"the rule {rule.name} cannot be evaluated: {error.message[:400]}"
    return results, failure


def _applies(rule: Rule, scope: Mapping[str, Any], is_validated: bool) -> bool:
    """Whether a rule applies, whatever capitals its conditions have in the person's address.

    A spelling counts if its result differs from that of an unlisted one. Those in the arguments only make a rule stricter.
    """
    from aip.orchestration.strict_conditions import holds_strictly

    person = scope.get("person") or {}
    own = person.get("id", "")

    def holds_for(text: str, id: str) -> bool:
        asked = scope if id == own else {**scope, "person": {**person, "id": id}}
        return holds_strictly(text, asked, is_validated=is_validated)

    def holds(text: str, id: str) -> bool:
        ids = spellings_by(address_parts([text]), id) if "@" in id else [id]
        found = {holds_for(text, one) for one in dict.fromkeys((id, ids[-1]))}
        return found.pop() if len(found) == 1 else not holds_for(text, unlisted_spelling([id, *ids]))

    def applies(id: str) -> bool:
        conditions = (rule.when, True), (rule.unless, False)
        return all(holds(text, id) is wanted for text, wanted in conditions if text)

    if applies(own):
        return True
    if rule.then == "allow" or not is_address(own) or "person" not in f"{rule.when} {rule.unless}":
        return False
    others = _spellings_in(scope["args"], own)
    return any(map(applies, others)) and not applies(unlisted_spelling([own, *others]))


def _spellings_in(arguments: Any, id: str) -> list[str]:
    """The other spellings of an id that are arguments, whole or as a bare address. Raises `UsageError`."""
    ids = (id[: -len(text)] + text for text in texts_in(arguments) if len(text) <= len(id) and "@" in text)
    found = sorted({one for one in ids if one != id and is_same(one, id)})
    if len(found) > SPELLINGS_MAX:
        raise UsageError(
            f"the arguments spell the person's address in {len(found):,} ways, limit {SPELLINGS_MAX}"
        )
    return found
