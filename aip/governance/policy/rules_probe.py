"""Refuses a bundle whose Rego would ignore its rules: each rule is made to hold for calls that the bundle allows."""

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

GENERATED_MAX = 1_000  # Among which allowed calls are looked for.
PROBES = 5  # Allowed calls on which each rule is tried.


def refuse_ignored_rules(bundle: Bundle, engine: PolicyEngine) -> None:
    """Raises `BundleRejected`."""
    book = RuleBook(bundle.data)
    if book.is_empty:
        return
    reads = input_fields_read(bundle)
    documents = islice(generate(bundle, 1), GENERATED_MAX)
    allowed = list(islice((one for one in documents if decide(engine, one, id="").allow), PROBES))
    for rule, then, field, facts in _cases(book):
        decisions = (decide(engine, one | facts, id="") for one in allowed)
        is_obeyed = then not in ("deny", "approval") or all(
            not one.allow
            or (then == "approval" and any(duty.get("rule") == rule for duty in one.obligations))
            for one in decisions
        )
        if (field,) not in reads or not is_obeyed:
            raise BundleRejected(
                f"the Rego of this policy would ignore {rule}",
                hint="copy rules.rego and untrusted.rego of the shipped policy, and add them to your "
                "decision as its aip/decision.rego does; or load rules.yaml without Rego",
            )


def _cases(book: RuleBook) -> Iterator[tuple[str, str, str, dict[str, Any]]]:
    """Each rule's id, its outcome, the field of the input that it needs, and facts under which it holds."""
    for rule in (one for one in book.rules if one.mode == "enforce"):
        yield f"rules.{rule.name}", rule.then, "conditions", {"conditions": {rule.name: True}}
    if book.holds_untrusted:
        facts = {"conditions": {}, "writes": True, "session": {"labels": [UNTRUSTED]}}
        yield WRITE_RULE, book.untrusted.then, "writes", facts
