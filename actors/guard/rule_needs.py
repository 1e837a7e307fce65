"""Finds which running totals and which lists of earlier calls the conditions of policy rules read.

`earlier.order.exists(call, call.args.id == args.order && …)` can be true only for earlier calls whose `id` equals this call's
`order`. Only those calls are fetched, so the cost of a decision does not grow with the length of the conversation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from aip.base.formats.spelling import identity
from aip.errors import AIPError
from aip.governance.policy.origin import digest
from aip.governance.policy.rule_memory import Path
from aip.governance.policy.rule_series import Series, series_of
from aip.governance.policy.rules import (
    DENIED,
    EARLIER,
    GROUPINGS,
    LISTS,
    Concern,
    InheritedRule,
    Rule,
    RuleBook,
)
from aip.orchestration.expressions.cel import Node, path_of
from aip.orchestration.expressions.conditions import compiled
from aip.orchestration.expressions.expression import Reference
from aip.runtime.guard.checks import ALL_ARGUMENTS

from .rule_conditions import EFFECT


class Listed(NamedTuple):
    """A list that a rule reads, such as `earlier.order`."""

    root: str
    tool: str
    # Pairs of (field of an earlier call, field of the current call). An earlier call matters to the rule only if the two fields
    # of a pair have equal values.
    joins: tuple[tuple[Path, Path], ...]


class RuleNeeds(NamedTuple):
    remembers: bool
    lists: tuple[Listed, ...]
    digest: str  # A hash of the parts of the rule that affect its verdict.
    of_effect: frozenset[str]  # Each NAME that the rule reads as `effect.args.NAME`.
    of_call: frozenset[str]  # Each NAME that the rule reads as `args.NAME`.


class Needs:
    def __init__(self, book: RuleBook) -> None:
        self._of = {rule.id: _needs_of(rule) for rule in book.rules}
        self.lists = {
            list_name(listed.root, listed.tool) for needs in self._of.values() for listed in needs.lists
        }
        self._summing = [rule for rule in book.rules if rule.total]
        self.has_origins = any(rule.origin is not None for rule in book.rules)
        self._kinds = tuple(book.untrusted.known), tuple(book.plan_untrusted.known)
        self.shared_conversation = book.shared_conversation
        self.remembers = any(needs.remembers for needs in self._of.values())
        self.reads_effects = any(needs.of_effect for needs in self._of.values())
        self.only_logs = all(rule.mode == "log" for rule in book.rules if self.of(rule).remembers)

    def of(self, rule: Rule) -> RuleNeeds:
        return self._of[rule.id]

    def series(self, tenant: str) -> frozenset[Series]:
        return frozenset(filter(None, (series_of(rule, tenant, rule.plan) for rule in self._summing)))

    def kinds(self, rule: Rule) -> tuple[str, ...]:
        """Return the kinds of trusted values (`untrusted.known`) that `rule` can use.

        A plan's rule uses the kinds that the plan declares. Any other rule uses the policy's kinds.
        """
        return rule.kinds if isinstance(rule, InheritedRule) else self._kinds[bool(rule.plan)]

    def keeps_result(self, concern: Concern, capability: str) -> bool:
        return bool(concern.vouches and self.has_origins) or list_name(EARLIER, capability) in self.lists

    def keeps_denials(self, capability: str) -> bool:
        return list_name(DENIED, capability) in self.lists

    def is_listed(self, concern: Concern, capability: str) -> bool:
        """Return whether calls of this capability must be remembered for later calls."""
        return self.keeps_result(concern, capability) or self.keeps_denials(capability)


def list_name(root: str, tool: str) -> str:
    return f"{root}.{identity(tool)}"


def _needs_of(rule: Rule) -> RuleNeeds:
    try:
        expressions, references = (
            [compiled(text) for text in (rule.when, rule.unless) if text],
            references_of(rule),
        )
    except AIPError:  # Each evaluation will report this error.
        expressions, references = [], []
    paths = (reference.path for expression in expressions for reference in expression.references)
    read = Counter(path[:2] for path in paths if path[0] in LISTS and len(path) > 1)
    joins = [
        join for expression in expressions if expression.tree for join in _joins(expression.tree, frozenset())
    ]
    lists = []
    for (root, tool), count in read.items():
        pairs = tuple(pair for name, pair in joins if name == (root, tool))
        lists.append(Listed(root, tool, pairs if len(pairs) == count else ()))
    parts = rule.capability, rule.when, rule.unless, msgspec.to_builtins(rule.total), rule.origin, rule.then
    remembers = bool(lists or rule.total) or rule.origin is not None
    return RuleNeeds(
        remembers,
        tuple(lists),
        digest(*parts, *filter(None, [rule.plan])),
        frozenset((*ref.path[2:], ALL_ARGUMENTS)[0] for ref in references if ref.path[0] == EFFECT),
        frozenset(ref.path[1] for ref in references if ref.path[0] == "args" and len(ref.path) > 1),
    )


def references_of(rule: Rule) -> list[Reference]:
    """Return the paths that a rule's conditions and its `total` read. Raises `ExpressionInvalid`."""
    summed = (rule.total.of, *(key for key in rule.total.by if key not in GROUPINGS)) if rule.total else ()
    texts = filter(None, (rule.when, rule.unless, *summed))
    return [reference for text in texts for reference in compiled(text).references]


def _joins(node: Node, bound: frozenset[str]) -> Iterator[tuple[Path, tuple[Path, Path]]]:
    """Find where a condition searches earlier calls for a value that equals an argument of the current call.

    Such a search is an `exists`, `exists_one` or `filter`, as in `earlier.order.exists(call, call.args.id == args.order)`. For
    each search, yield (path of the list, (path within an earlier call, path of the current argument)).
    """
    if node.kind == "macro":
        selects = node.name in ("exists", "exists_one", "filter")
        listed, inner = path_of(node.children[0], bound), bound | {node.variable}
        if selects and len(listed) == 2 and listed[0] in LISTS:
            pairs = (
                (own[1:], given)
                for sides in _equalities(node.children[1])
                for left, right in (sides, sides[::-1])
                if (own := path_of(left, frozenset()))[:1] == (node.variable,)
                and (given := path_of(right, inner))[:1] == ("args",)
            )
            if pair := next(pairs, None):
                yield listed, pair
        bound = inner
    for child in node.children:
        yield from _joins(child, bound)


def _equalities(node: Node) -> Iterator[tuple[Node, ...]]:
    """Yield the two sides of each `==` that must hold for the condition to be true."""
    if (node.kind, node.name) == ("binary", "&&"):
        for child in node.children:
            yield from _equalities(child)
    elif (node.kind, node.name) == ("binary", "=="):
        yield node.children
