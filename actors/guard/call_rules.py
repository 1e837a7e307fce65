"""Applies rules on arguments, and the treatment of untrusted text, at the place where a call's arguments are final.

    call, stream, own tool, task, delivered message   in the recipient's turn, after validation and before its code
    tell                                              there, and in the sender's turn too, which hears of no later refusal
    message to a queue, a topic or a URL              in the broker
    effect                                            in the effect gateway; an agent's own one in its turn

The guard has admitted the message before, without `input.conditions`. The policy decides a second time only if a rule names the
capability, or if the call writes after untrusted text. That decision is cached by the results of the conditions.

The platform assumes that MCP tools, remote agents and the functions of other frameworks both write and bring outside text, and
that effects write. A source labels its caller's conversation before it runs, so that no crash loses the label.

A plan's own `untrusted` is enforced here, like a capability's own approval: it holds under any policy.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import msgspec

from aip.errors import AIPError, ApprovalNeeded, Denied
from aip.governance.policy import approval
from aip.governance.policy.decision import Decision, Reason, is_fault
from aip.governance.policy.enforcement import denied
from aip.governance.policy.input import Input
from aip.governance.policy.rules import WRITE_RULE, Concern, RuleBook, config_of
from aip.ids import base_type, plain_type
from aip.principals import folded, issuer_of, kind_of, spelled_in
from aip.runtime import codec
from aip.runtime.delivery.placement import AgentFacts
from aip.runtime.envelope import OWN, Envelope, Kind
from aip.runtime.guard.approval import Asked, claimed, digest_of, given
from aip.runtime.guard.checks import Callee
from aip.runtime.guard.correction import STAYS_OPEN
from aip.runtime.guard.credential import Credentials
from aip.runtime.guard.sessions import UNTRUSTED, plan_setting
from aip.runtime.terms import Approval

from .seen_labels import SeenLabels

CACHED_MAX = 4_096  # At some 1 KB each.
MODEL = "model-agent"
OUTSIDE = frozenset({"tool-server", "remote-agent", "offer"})
KNOWLEDGE, SEARCH = "knowledge", "search_knowledge"  # It brings outside text, and writes nothing.
LIKE_SEARCH = (
    "list_documents",
    "open_page",
)  # They read the same documents, so its rules and its trust hold for them.
READ = "conversation has read untrusted text"


class Findings(NamedTuple):
    """The facts that rules add to the input of a decision."""

    conditions: tuple[tuple[str, bool | None], ...] = ()
    writes: bool = False
    failure: str = ""
    by_plan: str = ""  # The plan's `untrusted`, if it applies to this call.


NO_FINDINGS = Findings()


class PolicyInForce(Protocol):
    """The part of a `LocalPolicy` that rules ask."""

    labels: SeenLabels
    credentials: Credentials

    @property
    def clock(self) -> Callable[[], float]: ...

    def members(self) -> Mapping[str, Sequence[str]]: ...

    def facts(self, envelope: Envelope, now: float, is_counted: bool = ...) -> tuple[Any, ...]: ...

    def input(self, envelope: Envelope, facts: tuple[Any, ...]) -> Input: ...

    def decide(self, input: Input, id: str) -> Decision: ...

    def oblige(self, envelope: Envelope, decision: Decision) -> bool: ...

    def unapproved_message(
        self, duty: Mapping[str, Any], envelope: Envelope, excluded: str = ...
    ) -> ApprovalNeeded: ...


class CallRules:
    """The `Judge` of a process's guard."""

    def __init__(self, policy: PolicyInForce, known: Callable[[str], AgentFacts]) -> None:
        self._policy = policy
        self._known = known
        self._agents: dict[tuple[str, AgentFacts], tuple[tuple[str, ...], bool]] = {}
        self.take({})

    def take(self, data: Mapping[str, Any]) -> None:
        """Apply the rules in the data of a bundle from now on."""
        self.book = RuleBook(data)
        self._trusts_roles = config_of(data).get("trust_roles_of_principals") is not False
        self._decisions: dict[Hashable, Decision] = {}

    def applies(self, envelope: Envelope) -> bool:
        return not self.book.is_empty or bool(envelope.labels and plan_setting(envelope))

    def tracks(self, envelope: Envelope) -> bool:
        """Whether untrusted text is labelled in the work behind a message."""
        return self.book.tracks_untrusted or bool(plan_setting(envelope))

    def judge(self, envelope: Envelope, callee: Callee) -> bool:
        is_effect = envelope.recipient == OWN
        names, is_outside = self._agent(envelope.sender if is_effect else envelope.recipient)
        if is_effect and is_outside:
            return False  # It was judged as the call of the tool.
        is_unknown = is_outside or callee.is_function
        is_source = is_unknown or (envelope.capability == SEARCH and names[1].partition("-")[0] == KNOWLEDGE)
        concern = self.book.concern(names, envelope.capability, is_source, is_unknown or callee.writes)
        if envelope.capability in LIKE_SEARCH and not is_unknown and names[1].partition("-")[0] == KNOWLEDGE:
            search = self.book.concern(names, SEARCH, True, False)
            concern = self.book.concern(names, envelope.capability, search.is_source, callee.writes)
            concern = concern._replace(
                rules=(*concern.rules, *(one for one in search.rules if one not in concern.rules))
            )
        if callee.has_passed_rules:
            concern = concern._replace(rules=())
        findings = self.findings(envelope, concern, callee)
        if findings is not NO_FINDINGS and not (callee.is_preview and findings.failure):
            self._decide(envelope, findings, callee)
        return concern.is_source and self.tracks(envelope)

    def label(self, envelope: Envelope) -> None:
        self._policy.labels.add(envelope, (UNTRUSTED,))

    def findings(self, envelope: Envelope, concern: Concern, callee: Callee) -> Findings:
        """Evaluate the conditions that concern a call. Raises `InvalidPayload` for arguments that its recipient refuses."""
        is_exposed = (
            concern.writes and self.tracks(envelope) and UNTRUSTED in self._policy.labels.of(envelope)
        )
        if not concern.rules and not is_exposed:
            return NO_FINDINGS
        results: dict[str, bool | None] = {}
        failure = ""
        if rules := concern.rules + (concern.exemptions if is_exposed else ()):
            from aip.runtime.guard.arguments import plain_values, with_defaults

            from .rule_conditions import evaluate

            arguments = with_defaults(plain_values(callee.arguments()), callee.schema)
            scope = {"args": arguments, "person": self._person(envelope)}
            results, failure = evaluate(rules, scope, callee.is_validated)
        is_held = is_exposed and not any(results[one.name] for one in concern.exemptions)
        return Findings(
            tuple(results.items()), concern.writes, failure, plan_setting(envelope) if is_held else ""
        )

    def completed(self, decision: Decision, findings: Findings) -> Decision:
        """The policy's decision, with what holds under any policy."""
        if not decision.allow:
            return decision
        if findings.failure:
            reason = Reason("rules.failed", "a rule's condition cannot be evaluated")
        elif findings.by_plan == "deny":
            reason = Reason(WRITE_RULE, f"this {READ}, and its plan lets it no longer write or send")
        elif findings.by_plan and not self.book.tracks_untrusted:
            duty = {
                "kind": approval.KIND,
                "rule": WRITE_RULE,
                "approvers": tuple(findings.by_plan.split()[1:]) or self.book.untrusted.approvers,
                "question": f"This {READ}. May this be done?",
                "expires": self.book.untrusted.expires,
            }
            return msgspec.structs.replace(decision, obligations=(*decision.obligations, duty))
        else:
            return decision
        return msgspec.structs.replace(decision, allow=False, reasons=(reason,), obligations=())

    def _decide(self, envelope: Envelope, findings: Findings, callee: Callee) -> None:
        policy = self._policy
        facts = policy.facts(envelope, policy.clock(), is_counted=True)

        def input() -> Any:
            known = policy.input(envelope, facts)
            return msgspec.structs.replace(
                known, conditions=dict(findings.conditions), writes=findings.writes
            )

        key = facts, findings.conditions, findings.writes
        if (decision := self._decisions.get(key)) is None:
            decision = policy.decide(input(), envelope.id)
            if len(self._decisions) >= CACHED_MAX:
                self._decisions.clear()
            if not is_fault(decision):
                self._decisions[key] = decision
        decision = self.completed(msgspec.structs.replace(decision, id=envelope.id), findings)
        if not decision.allow:
            raise denied(decision, input(), findings.failure)
        others = tuple(duty for duty in decision.obligations if not is_of_rule(duty))
        policy.oblige(envelope, msgspec.structs.replace(decision, obligations=others))
        excluded = self.excluded(envelope, decision)
        for duty in filter(is_of_rule, decision.obligations):
            if callee.demand and envelope.kind != Kind.TELL:
                # As a capability's own approval: it shows all arguments, and one decision meets both.
                needed = Approval(
                    *duty["approvers"],
                    question=duty["question"],
                    expires=duty["expires"] or None,
                    exclude_requester=bool(excluded),
                )
                callee.demand(needed, duty["rule"])
            elif not is_met(duty, given(claimed(envelope), digest_of(envelope)), excluded):
                raise policy.unapproved_message(duty, envelope, excluded)

    def excluded(self, envelope: Envelope, decision: Decision) -> str:
        """The requester, if a rule behind this decision excludes them. It holds for all its approvals: one may meet another."""
        excludes = any(duty.get("rule") in self.book.excluding for duty in decision.obligations)
        return self._policy.credentials.of(envelope).claims.person if excludes else ""

    def check_correction(self, asked: Asked, arguments: Any, credential: str, tenant: str) -> None:
        """Raise `Denied` if a rule certainly denies the corrected call, so that its approver hears it at once."""
        from aip.runtime.guard.arguments import with_defaults

        from .rule_conditions import evaluate

        names = (*self._agent(asked.address)[0], asked.agent.partition("/")[0])
        rules = self.book.concern(names, asked.capability, False, False).rules
        for rule in (one for one in rules if one.then == "deny"):
            call = Envelope("", Kind.CALL, "", asked.address, "", b"", credential=credential, tenant=tenant)
            scope = {"args": with_defaults(arguments, asked.takes), "person": self._person(call)}
            if evaluate([rule], scope, False)[0][rule.name]:
                raise Denied(
                    f"the rule {rule.name} denies the corrected call: {rule.message}", hint=STAYS_OPEN
                )

    def _agent(self, address: str) -> tuple[tuple[str, ...], bool]:
        """The names of an agent, and whether it passes calls on to other people's code."""
        facts = self._known(address)
        key = address.partition("/")[0], facts
        if (found := self._agents.get(key)) is None:
            kind = plain_type(address)
            is_model = kind == MODEL or kind.startswith("models.")
            is_outside = kind in OUTSIDE or kind.startswith("tools.") or (facts.outside and not is_model)
            if len(self._agents) >= CACHED_MAX:
                self._agents.clear()
            found = self._agents[key] = (base_type(address), kind, *facts.names), is_outside
        return found

    def _person(self, envelope: Envelope) -> dict[str, Any]:
        claims = self._policy.credentials.of(envelope).claims
        id, members = claims.person, self._policy.members()
        return {
            "id": id,
            "kind": kind_of(id),
            "issuer": issuer_of(id),
            "roles": [
                *(claims.roles if self._trusts_roles else ()),
                *members.get(spelled_in(members, id), ()),
            ],
            "attributes": codec.as_json(dict(claims.attributes)),
        }

    def on_channel(self, envelope: Envelope, leaves: bool) -> AIPError | None:
        """The refusal of a message that no agent's turn will judge. `leaves`: its readers are outside."""
        try:
            self.judge(envelope, Callee(lambda: codec.decode(envelope.payload), writes=leaves))
        except AIPError as refusal:
            return refusal
        return None


def is_of_rule(duty: Mapping[str, Any]) -> bool:
    """Whether an obligation is the approval of a rule, which the policy demands also after it was given."""
    return duty.get("kind") == approval.KIND and "rule" in duty


def is_met(duty: Mapping[str, Any], approved: Sequence[str], excluded: str = "") -> bool:
    if excluded and {folded(one) for one in approved if not one.startswith(approval.ROLE)} == {
        folded(excluded)
    }:
        return False
    return is_of_rule(duty) and not set(approved).isdisjoint(duty["approvers"])
