"""A plan's own rules, which apply in addition to the operator's policy (docs/guides/rules.md).

`client/deployment/plan_rules.py` stores these rules as `PlanRules` in the run's specification. The run's messages refer to the
rules by the label `PLAN_RULES`. Each guard combines them with the policy in a `BookWithPlan` (`actors/guard/plan_rules.py`).

A plan's rules only tighten the policy:

- The policy decides as if the plan's rules did not exist. The plan's denials and required approvals are then added.
- A plan may restrict writes after a run has read untrusted text, and may list exemptions (`allow`, `reads`, `trusted`).
  These exemptions never lift a restriction of the policy or of a calling plan.
- The plan's running totals and trusted values are stored under the plan's name, apart from those of the policy and other plans.

The rules of a plan also bind the runs that its tasks and schedules start, and their children (`BoundRules`). Each
plan's rules are judged by themselves, so an inner plan can add restrictions, but lift none. An inherited total keeps the name of
the plan that declares it, and so is one sum for all these runs.

The rules of a plan's latest release bind its earlier runs in the same way (`BoundRules.under`), so a release can tighten them but
not loosen them.

An agent's name in a restriction also stands for the agent's class. It covers each agent of that class that has none of the names
that the plan gives to the class, such as a spawned agent, or one that a child plan names differently.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import msgspec
from msgspec.structs import asdict, replace

from .rules import (
    LISTS,
    NO_TREATMENT,
    RULES,
    UNTRUSTED_TEXT,
    Concern,
    InheritedRule,
    Rule,
    RuleBook,
    UntrustedText,
)

DIGEST_CHARS = 32


class PlanRules(msgspec.Struct, frozen=True):
    """The rules that a plan declares. `setting` is the plan's `untrusted` option as text: `deny`, `approval …` or ""."""

    plan: str
    rules: tuple[Rule, ...] = ()
    untrusted: UntrustedText = NO_TREATMENT
    setting: str = ""

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    def book(self) -> RuleBook:
        """Return a `RuleBook` with only the plan's rules, for checks and listings."""
        config = msgspec.to_builtins({RULES: self.rules, UNTRUSTED_TEXT: self.untrusted})
        return RuleBook({"aip": {"config": config}})


class BoundRules(PlanRules, frozen=True, omit_defaults=True):
    """The rules in force for a run: those of its plan, and in `outer` those that it inherits, the nearest plan's first."""

    binds_inner_runs: bool = False
    agents: dict[str, tuple[str, ...]] = {}  # The names that the plan gives to each class, by its type name.
    conversation: str = ""  # For inherited rules that remember, the run that counts as the conversation.
    outer: tuple[BoundRules, ...] = ()

    def inherited(self, conversation: str) -> tuple[BoundRules, ...]:
        """Return the rules that bind a run which this run starts. This plan's rules take `conversation` for that run's."""
        if not self.binds_inner_runs:
            return self.outer
        books = replace(self, outer=()), *self.outer
        return tuple(book._sharing(conversation) if book.plan == self.plan else book for book in books)

    def _sharing(self, conversation: str) -> BoundRules:
        # Without a conversation, the children of all runs of this plan have equal rules, which guards load only once.
        has_use = any(
            _reads_calls(rule) or (rule.total and "conversation" in rule.total.by) for rule in self.rules
        )
        return replace(self, conversation=conversation if has_use else "")

    def under(self, latest: BoundRules) -> BoundRules:
        """Return these rules together with those of the plan's `latest` release. A restriction that both have is judged once."""
        own = [replace(rule, file="", line=0) for rule in self.rules]
        added = tuple(
            rule for rule in latest.rules if rule.then == "allow" or replace(rule, file="", line=0) not in own
        )
        return replace(self, outer=(replace(latest, rules=added, agents=self.agents),))


def _reads_calls(rule: Rule) -> bool:
    """Return whether the rule may read the earlier calls or the known values of a conversation."""
    return rule.origin is not None or any(name in f"{rule.when} {rule.unless}" for name in LISTS)


_decoder = msgspec.json.Decoder(BoundRules)


def decode_rules(encoded: bytes) -> BoundRules:
    """Decode `PlanRules` or `BoundRules`. Empty bytes mean that there are no rules."""
    return _decoder.decode(encoded) if encoded else BoundRules("")


def rules_digest(encoded: bytes) -> str:
    return hashlib.sha256(encoded).hexdigest()[:DIGEST_CHARS]


def rules_label(run: str, encoded: bytes) -> str:
    """Return the value of the `PLAN_RULES` message label: the run's id and the digest of its plan's rules."""
    return f"{run} {rules_digest(encoded)}"


class BookWithPlan(RuleBook):
    """The policy's rules combined with a plan's, and with those that the plan's run inherits.

    A plan may restrict the calls that change something after a run has read untrusted text. It may also exempt some calls from
    that restriction. If `lifts` is false, the exemptions of the run's own plan are ignored.
    """

    def __init__(self, policy: RuleBook, plan: BoundRules, *, lifts: bool) -> None:
        super().__init__({})
        self._policy, self._plan = policy, _PlanBook(plan, lifts=lifts)
        self._outer = [_PlanBook(outer, lifts=True) for outer in plan.outer]
        names = {rule.name for rule in plan.rules}
        for depth, outer in enumerate(self._outer, 1):
            outer.mark_inherited(depth, names)
            if any(map(_reads_calls, outer.plan.rules)):
                self.shared_conversation = outer.plan.conversation
        books = [policy, self._plan.book, *(outer.book for outer in self._outer)]
        self.rules = tuple(rule for book in books for rule in book.rules)
        self.untrusted, self.plan_untrusted = policy.untrusted, self._plan.book.untrusted
        self.tracks_untrusted = any(book.tracks_untrusted for book in books)
        self.holds_untrusted = policy.holds_untrusted
        self.excluding = tuple(rule.id for rule in self.rules if rule.exclude_requester)
        self.is_empty = all(book.is_empty for book in books)

    def _find(self, names: Iterable[str], capability: str, is_source: bool, writes: bool) -> Concern:
        names = tuple(names)
        of_policy = self._policy.concern(names, capability, is_source, writes)
        # The two False arguments replace the platform's own classification of the capability. So `listed` shows whether the
        # operator's policy explicitly lists the capability as returning untrusted text or as making changes.
        listed = self._policy.concern(names, capability, False, False)
        of_plan = self._plan.concern(names, capability, of_policy.is_source, of_policy.writes)
        concerns, treatments = [of_policy, of_plan], []
        is_source = of_plan.is_source or listed.is_source
        is_source |= of_policy.is_source and self._policy.tracks_untrusted
        writes = of_plan.writes or listed.writes
        for depth, outer in enumerate(self._outer, 1):
            tracks = outer.book.tracks_untrusted
            assumed = (of_policy.is_source, of_policy.writes) if tracks else (False, False)
            inherited = outer.concern(names, capability, *assumed)
            concerns.append(inherited)
            is_source |= inherited.is_source
            writes |= outer.concern(names, capability, False, False).writes
            if tracks and (inherited.writes or listed.writes):
                treatments.append((depth, outer.plan.setting, outer.book.untrusted))
        return Concern(
            tuple(rule for concern in concerns for rule in concern.rules),
            tuple(rule for concern in concerns for rule in concern.exemptions),
            is_source,
            of_policy.writes,
            tuple(field for concern in concerns for field in concern.vouches),
            writes,
            tuple(treatments),
        )


class _PlanBook:
    """One plan's rules, with its totals and trusted values under the plan's name."""

    def __init__(self, plan: BoundRules, *, lifts: bool) -> None:
        kinds = {kind: f"{kind} of {plan.plan}" for kind in plan.untrusted.known}
        listed = replace(plan.untrusted, known={kinds[kind]: plan.untrusted.known[kind] for kind in kinds})
        rules = tuple(
            replace(
                rule,
                plan=plan.plan,
                origin=rule.origin and {name: kinds.get(role, role) for name, role in rule.origin.items()},
            )
            for rule in plan.rules
            if lifts or rule.then != "allow"
        )
        self.plan = plan
        self.book = replace(
            plan, rules=rules, untrusted=listed if lifts else replace(listed, reads=(), trusted=())
        ).book()

    def mark_inherited(self, depth: int, names: set[str]) -> None:
        """Make the rules `InheritedRule`s whose ids differ from `names`, and add them to `names`."""
        rules, kinds = [], tuple(self.book.untrusted.known)
        for rule in self.book.rules:
            suffix = ""
            while rule.name + suffix in names:
                suffix += f"@{self.plan.plan}"
            names.add(rule.name + suffix)
            more = {"depth": depth, "suffix": suffix, "conversation": self.plan.conversation, "kinds": kinds}
            rules.append(InheritedRule(**{**asdict(rule), **more}))
        self.book.rules = tuple(rules)

    def concern(self, names: tuple[str, ...], capability: str, is_source: bool, writes: bool) -> Concern:
        """Return the rules for a call. Restrictions also apply under the names that the plan gives to the agent's class."""
        concern = self.book.concern(names, capability, is_source, writes)
        own = [name.partition("@")[0] for name in names]
        of_class = [alias for kind in own[:2] for alias in self.plan.agents.get(kind, ())]
        if not of_class or not set(of_class).isdisjoint(own):
            return concern
        strict = self.book.concern((*names, *of_class), capability, False, False)
        return concern._replace(
            rules=strict.rules,
            is_source=concern.is_source or strict.is_source,
            writes=concern.writes or strict.writes,
        )
