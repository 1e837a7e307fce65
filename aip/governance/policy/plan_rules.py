"""A plan's own rules, which apply in addition to the operator's policy (docs/guides/rules.md).

`client/deployment/plan_rules.py` stores these rules as `PlanRules` in the run's specification. The run's messages refer to the
rules by the label `PLAN_RULES`. Each guard combines them with the policy in a `BookWithPlan` (`actors/guard/plan_rules.py`).

A plan's rules only tighten the policy:

- The policy decides as if the plan's rules did not exist. The plan's denials and required approvals are then added.
- A plan may restrict writes after a run has read untrusted text, and may list exemptions (`allow`, `reads`, `trusted`).
  These exemptions never lift a restriction of the policy or of a calling plan.
- The plan's running totals and trusted values are stored under the plan's name, apart from those of the policy and other plans.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from .rules import NO_TREATMENT, RULES, UNTRUSTED_TEXT, Concern, Rule, RuleBook, UntrustedText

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


_decoder = msgspec.json.Decoder(PlanRules)


def decode_rules(encoded: bytes) -> PlanRules:
    """Decode a plan's rules. Empty bytes mean that the plan has no rules."""
    return _decoder.decode(encoded) if encoded else PlanRules("")


def rules_digest(encoded: bytes) -> str:
    return hashlib.sha256(encoded).hexdigest()[:DIGEST_CHARS]


def rules_label(run: str, encoded: bytes) -> str:
    """Return the value of the `PLAN_RULES` message label: the run's id and the digest of its plan's rules."""
    return f"{run} {rules_digest(encoded)}"


class BookWithPlan(RuleBook):
    """The policy's rules combined with a plan's.

    A plan may restrict the calls that change something after a run has read untrusted text. It may also exempt some calls from
    that restriction. If `lifts` is false, these exemptions are ignored.
    """

    def __init__(self, policy: RuleBook, plan: PlanRules, *, lifts: bool) -> None:
        super().__init__({})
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
        self._policy = policy
        self._plan = replace(
            plan, rules=rules, untrusted=listed if lifts else replace(listed, reads=(), trusted=())
        ).book()
        self.rules = (*policy.rules, *self._plan.rules)
        self.untrusted, self.plan_untrusted = policy.untrusted, self._plan.untrusted
        self.tracks_untrusted = policy.tracks_untrusted or self._plan.tracks_untrusted
        self.holds_untrusted = policy.holds_untrusted
        self.excluding = (*policy.excluding, *self._plan.excluding)
        self.is_empty = policy.is_empty and self._plan.is_empty

    def _find(self, names: Iterable[str], capability: str, is_source: bool, writes: bool) -> Concern:
        names = tuple(names)
        of_policy = self._policy.concern(names, capability, is_source, writes)
        # The two False arguments replace the platform's own classification of the capability. So `listed` shows whether the
        # operator's policy explicitly lists the capability as returning untrusted text or as making changes.
        listed = self._policy.concern(names, capability, False, False)
        of_plan = self._plan.concern(names, capability, of_policy.is_source, of_policy.writes)
        is_tracked_source = of_policy.is_source and self._policy.tracks_untrusted
        return Concern(
            (*of_policy.rules, *of_plan.rules),
            (*of_policy.exemptions, *of_plan.exemptions),
            of_plan.is_source or listed.is_source or is_tracked_source,
            of_policy.writes,
            (*of_policy.vouches, *of_plan.vouches),
            of_plan.writes or listed.writes,
        )
