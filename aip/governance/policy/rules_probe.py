"""Rejects a policy bundle if its Rego code ignores the rules in its rules.yaml.

The check starts from test inputs that the bundle allows. It changes them to trigger each rule, and verifies that the decisions
obey the rule.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from ...runtime.guard.sessions import UNTRUSTED
from .bundle import Bundle
from .decision import BundleRejected
from .decision_cache import input_fields_read
from .engine import PolicyEngine, decide
from .input_generator import generate
from .rules import WRITE_RULE, RuleBook

GENERATED_MAX = 1_000  # The maximum number of generated inputs searched for allowed calls.
PROBES = 5  # The number of allowed calls on which each rule is tried.


def refuse_ignored_rules(bundle: Bundle, engine: PolicyEngine) -> None:
    """Raise `BundleRejected` if the bundle's Rego does not enforce one of the bundle's rules."""
    book = RuleBook(bundle.data)
    if book.is_empty:
        return
    reads = input_fields_read(bundle)
    documents = islice(generate(bundle, 1), GENERATED_MAX)
    allowed = list(
        islice((document for document in documents if decide(engine, document, id="").allow), PROBES)
    )
    for rule, then, field, facts in _cases(book):
        decisions = (decide(engine, document | facts, id="") for document in allowed)
        is_obeyed = then not in ("deny", "approval") or all(
            not decision.allow
            or (
                then == "approval"
                and any(obligation.get("rule") == rule for obligation in decision.obligations)
            )
            for decision in decisions
        )
        if (field,) not in reads or not is_obeyed:
            raise BundleRejected(
                f"the Rego of this policy would ignore {rule} of its rules file",
                hint="copy rules.rego and untrusted.rego from the shipped policy, and use them in your "
                "`decision` rule as the shipped aip/decision.rego does; or load rules.yaml without Rego",
            )


def _cases(book: RuleBook) -> Iterator[tuple[str, str, str, dict[str, Any]]]:
    """Yield a test case for each enforced rule.

    A case is (rule id, the rule's action, an input field that the Rego must read, input values that trigger the rule).
    """
    for rule in (candidate for candidate in book.rules if candidate.mode == "enforce"):
        yield f"rules.{rule.name}", rule.then, "conditions", {"conditions": {rule.name: True}}
    if book.holds_untrusted:
        facts = {"conditions": {}, "writes": True, "session": {"labels": [UNTRUSTED]}}
        yield WRITE_RULE, book.untrusted.then, "writes", facts
