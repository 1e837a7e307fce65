"""Applies the policy's rules on call arguments and on untrusted text, once a call's arguments are final.

The rules are checked at a different point for each kind of message:

  - A call, stream, task, delivered message or call of the agent's own tool is checked in the recipient's turn. The check comes
    after argument validation and before the recipient's code.
  - A tell is checked there too. It is first checked in the sender's turn, since no reply could report a refusal.
  - A message to a queue, a topic or a URL is checked in the broker.
  - An effect is checked in the effect gateway. If an agent performs the effect itself, it is checked in that agent's turn.

By then the guard has already admitted the message, through a policy decision without `input.conditions`. The policy decides a
second time in only two cases. Either a rule names the capability, or the call writes after its conversation has read untrusted
text. The second decision is cached, with the results of the rules' conditions in its key.

MCP tools, remote agents and the functions of other frameworks are assumed to write and to return external text. Effects are
assumed to write. If a callee returns external text, the caller's conversation is labelled as untrusted. This happens before the
callee runs, so that a crash cannot lose the label.

Stateful rules get their verdicts from `recall.py`, and can be evaluated only in the recipient's turn. A rule with `mode: log`
is evaluated too, but its result goes to the audit log instead of the policy.

A rule that reads `effect.args` judges whatever may change something, with that thing's own arguments. It passes over the call
of a capability that is no effect, which may have the name of the `ctx.effect` in it.

A plan can have its own rules and its own `untrusted` setting. This module enforces them directly, so they apply under any
policy. The policy never sees their results (`aip/governance/policy/plan_rules.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, cast

import msgspec

from aip.base.ids import PLAN_RULES, base_type, plain_type
from aip.base.principals import folded, issuer_of, kind_of, spelled_in
from aip.errors import AIPError, ApprovalNeeded, Denied, UsageError
from aip.governance.policy import approval
from aip.governance.policy.decision import Decision, Reason, is_fault
from aip.governance.policy.enforcement import denied
from aip.governance.policy.input import Input
from aip.governance.policy.own_calls import UNKNOWN
from aip.governance.policy.plan_rules import BookWithPlan
from aip.governance.policy.rules import (
    WRITE_RULE,
    Concern,
    InheritedRule,
    Rule,
    RuleBook,
    UntrustedText,
    Verdict,
    config_of,
)
from aip.runtime import codec
from aip.runtime.delivery.placement import AgentFacts
from aip.runtime.envelope import OWN, Envelope, Kind
from aip.runtime.guard.checks import Callee, EffectReads
from aip.runtime.guard.correction import STAYS_OPEN
from aip.runtime.guard.credential import Credentials
from aip.runtime.guard.sessions import UNTRUSTED, plan_rules, plan_setting, sessions_of
from aip.runtime.terms import Approval
from aip.runtime.waits import ApprovalWait

from .plan_rules import PlanBooks
from .seen_labels import SeenLabels

if TYPE_CHECKING:
    from .recall import CallRecall, Memory
    from .rule_needs import Needs

CACHED_MAX = 4_096  # The maximum number of entries in each cache, at about 1 KB each.
BOOKS_MAX = 256  # The maximum number of cached rule books that combine a plan's rules with the policy's.
# The policy obligations that need no action, since the platform always fulfils them.
MET = frozenset({"isolation", "record_before", "notice"})
MODEL = "model-agent"
OUTSIDE = frozenset({"tool-server", "remote-agent", "offer"})
KNOWLEDGE, SEARCH = "knowledge", "search_knowledge"  # A document search reads external text; it never writes.
# Rules and trust settings for `search_knowledge` also apply to these capabilities, which read the same documents.
LIKE_SEARCH = ("list_documents", "open_page")
READ = "conversation has read untrusted text"
LOGGED = "rule.logged"  # The audit entry kind for the result of a rule with `mode: log`.
# The length limits for an approval's question and for the explanation appended to it.
QUESTION_CHARS, NOTE_CHARS = 200, 297
ONLY_CALLS = (
    "remembers, so it can judge only the call of an agent or a tool; "
    "make the rule name the capability that does this effect or sends this message; "
    "a `total` without earlier calls can also judge a connector, and a ctx.effect if the rule reads effect.args.NAME"
)

Note = Callable[[str, str, Mapping[str, Any]], None]


class Findings(NamedTuple):
    """The facts that rules add to the input of a decision."""

    conditions: tuple[tuple[str, bool | None], ...] = ()
    writes: bool = False
    failure: str = ""
    by_plan: tuple[Rule, ...] = ()  # The plan's own rules that deny the call or require an approval.
    # Pairs of a rule id and a text that explains its verdict, such as the running total or the offending argument.
    notes: tuple[tuple[str, str], ...] = ()


NO_FINDINGS = Findings()


class Past(NamedTuple):
    """The rules' state, the conversation and the time at which a rehearsal evaluates a recorded call."""

    memory: Memory
    session: str
    at_s: float


class PolicyInForce(Protocol):
    """The part of a `LocalPolicy` that rules use."""

    labels: SeenLabels
    credentials: Credentials

    @property
    def clock(self) -> Callable[[], float]: ...

    def members(self) -> Mapping[str, Sequence[str]]: ...

    def facts(self, envelope: Envelope, now: float, is_counted: bool = ...) -> tuple[Any, ...]: ...

    def input(self, envelope: Envelope, facts: tuple[Any, ...]) -> Input: ...

    def decide(self, input: Input, id: str) -> Decision: ...

    def oblige(self, envelope: Envelope, decision: Decision) -> bool: ...

    def approved_for(self, duty: Mapping[str, Any], envelope: Envelope) -> Sequence[str]: ...
    def unapproved_message(
        self, duty: Mapping[str, Any], envelope: Envelope, excluded: str = ...
    ) -> ApprovalNeeded: ...


class CallRules:
    """Evaluates rules on the arguments of calls. It implements `Judge` for a process's guard."""

    def __init__(
        self, policy: PolicyInForce, known: Callable[[str], AgentFacts], note: Note, plans: PlanBooks
    ) -> None:
        self.plans = plans
        self.memory: Memory | None = None  # Set in a process that runs agents.
        self.is_rehearsed = False  # In a rehearsal, rules with `mode: log` write no audit entries.
        self._policy = policy
        self._note = note
        self._known = known
        self._agents: dict[tuple[str, AgentFacts], tuple[tuple[str, ...], bool]] = {}
        self.take({})

    def take(self, data: Mapping[str, Any]) -> None:
        """Use the rules in a policy bundle's data from now on."""
        self.book = RuleBook(data)
        self._needs = _needs_of(self.book)
        self._with_plan: dict[tuple[str, bool], tuple[RuleBook, Needs | None]] = {}
        self._trusts_roles = config_of(data).get("trust_roles_of_principals") is not False
        self._decisions: dict[Hashable, Decision] = {}
        self._free_calls: set[Hashable] = set()  # The facts of the calls that may be made as a method.

    def _in_force(self, envelope: Envelope | None) -> tuple[RuleBook, Needs | None]:
        """Return (the rules for a message, a description of the stored state that those rules read).

        The rules are the policy's rules, plus those of the message's plan.
        """
        if envelope is None or not (label := envelope.labels and plan_rules(envelope)):
            return self.book, self._needs
        digest, plan = self.plans.get(label)
        lifts = plan_setting(envelope) == plan.setting
        if (entry := self._with_plan.get((digest, lifts))) is None:
            if len(self._with_plan) >= BOOKS_MAX:
                self._with_plan.clear()
            book = BookWithPlan(self.book, plan, lifts=lifts)
            entry = self._with_plan[digest, lifts] = book, _needs_of(book)
        return entry

    def book_for(self, envelope: Envelope) -> RuleBook:
        return self._in_force(envelope)[0]

    async def load(self, envelope: Envelope) -> None:
        if label := plan_rules(envelope):
            await self.plans.load(label)

    def applies(self, envelope: Envelope) -> bool:
        return not self.book.is_empty or bool(
            envelope.labels and (plan_setting(envelope) or plan_rules(envelope))
        )

    def tracks(self, envelope: Envelope) -> bool:
        """Return whether the policy or plan of this message requires tracking of untrusted text."""
        return bool(plan_setting(envelope)) or self.book_for(envelope).tracks_untrusted

    def remembers(self, envelope: Envelope | None = None) -> bool:
        return (needs := self._in_force(envelope)[1]) is not None and needs.remembers

    def keeps_result(self, address: str, capability: str) -> bool:
        """Return whether any rule remembers the results of a capability."""
        concern = self.book.concern(self._agent(address)[0], capability, True, True)
        return self._needs is not None and self._needs.keeps_result(concern, capability)

    def counts(self, work: Envelope, address: str, capability: str) -> bool:
        concern = self.book_for(work).concern(self._agent(address)[0], capability, True, True)
        return any(rule.total and rule.mode == "enforce" for rule in (*concern.rules, *concern.exemptions))

    def rule_on(self, call: Envelope, arguments: Callable[[], Any] | None) -> str:
        callee, needs = Callee(arguments or dict, is_validated=True, is_call=True), self._in_force(call)[1]
        concern = self._concern(call, callee)
        for rule in (rule for rule in concern.rules if rule.mode == "enforce"):
            with suppress(AIPError, TypeError):  # Arguments that cannot be read pass no rule.
                if arguments and self._verdicts(call, [rule], callee, None)[rule.id].holds is False:
                    continue
            return f"the rule {rule.name}"
        if needs is not None and needs.is_listed(concern, call.capability):
            return "the rules that read its earlier calls"
        is_listed = concern.is_source or concern.writes or concern.writes_for_plan
        return "the rules on untrusted text" if is_listed and not self._agent(call.recipient)[1] else ""

    def policy_on(self, call: Envelope) -> str:
        policy, call = self._policy, msgspec.structs.replace(call, kind=Kind.CALL)
        if (facts := policy.facts(call, policy.clock(), is_counted=True)) in self._free_calls:
            return ""
        decision = policy.decide(input := policy.input(call, facts), call.id)
        duties = [duty for duty in decision.obligations if duty.get("kind") not in MET]
        if duties and call.sender == call.recipient:
            # A label that all of the agent's answers get is also on the answer of the running capability.
            of_all = policy.decide(msgspec.structs.replace(input, capability=UNKNOWN), call.id).obligations
            duties = [duty for duty in duties if duty.get("kind") != "label" or duty not in of_all]
        if duties or not decision.allow:
            return "the policy"
        if len(self._free_calls) >= CACHED_MAX:
            self._free_calls.clear()
        self._free_calls.add(facts)
        return ""

    def effect_reads(self, effect: Envelope) -> EffectReads:
        book, needs = self._in_force(effect)
        names, is_outside = self._agent(effect.sender)
        if needs is None or is_outside:
            return EffectReads()
        concern = book.concern(names, effect.capability, False, True)
        read = {rule.id: needs.of(rule) for rule in (*concern.rules, *concern.exemptions)}
        return EffectReads(
            frozenset(name for reads in read.values() for name in reads.of_effect),
            tuple(
                (id, name) for id, reads in read.items() for name in sorted(reads.of_call - reads.of_effect)
            ),
        )

    async def note_refusal(self, envelope: Envelope, refusal: AIPError) -> None:
        await self.load(envelope)
        needs = self._in_force(envelope)[1]
        if self.memory is None or needs is None or not needs.keeps_denials(envelope.capability):
            return
        from .recall import CallRecall, RecalledCall

        callee = Callee(lambda: codec.decode(envelope.payload))
        agent, session = self._agent(envelope.recipient)[0][1], sessions_of(envelope).own[0]
        call = RecalledCall(
            envelope, callee, agent, self._concern(envelope, callee), self._scope(envelope, callee), session
        )
        await CallRecall(self.memory, needs, call, ()).refused(asks=isinstance(refusal, ApprovalNeeded))

    async def recall(
        self,
        envelope: Envelope,
        callee: Callee,
        session: str,
        past: Past | None = None,
        concern: Concern | None = None,
    ) -> CallRecall | None:
        """Implement `Judge.recall`. `concern` is given for a connector's effect, whose names the envelope does not have."""
        from .recall import CallRecall, RecalledCall, is_typed

        needs = self._in_force(envelope)[1]
        if (memory := past.memory if past else self.memory) is None or needs is None:
            return None
        concern = concern or self._concern(envelope, callee)
        rules = self._stateful(envelope, callee, concern, needs)
        hears = needs.has_origins and not (concern.writes or concern.is_source) and is_typed(envelope)
        if not (rules or hears or needs.is_listed(concern, envelope.capability)):
            return None
        agent = self._agent(envelope.recipient)[0][1]
        scope = self._scope(envelope, callee) | ({"now": time_text(past.at_s)} if past else {})
        call = RecalledCall(
            envelope, callee, agent, concern, scope, past.session if past else sessions_of(envelope).own[0]
        )
        recall = CallRecall(memory, needs, call, rules)
        if hears:
            await recall.hear(session)
        await recall.fetch()
        return recall

    def _stateful(self, envelope: Envelope, callee: Callee, concern: Concern, needs: Needs) -> list[Rule]:
        """Return the rules that need stored state to judge a call."""
        is_exposed = self._is_exposed(envelope, concern)
        return [
            rule
            for rule in (*concern.rules, *concern.exemptions)
            if needs.of(rule).remembers
            and (rule.then != "allow" or is_exposed or rule.total)
            and (envelope.recipient != OWN or _can_count_effect(rule, needs, callee))
        ]

    def judge(self, envelope: Envelope, callee: Callee) -> bool:
        if envelope.recipient == OWN and self._agent(envelope.sender)[1]:
            return False  # This agent only forwards a call to third-party code, and that call was checked.
        concern = self._concern(envelope, callee)
        findings = self.findings(envelope, concern, callee)
        if findings is not NO_FINDINGS and not (callee.is_preview and findings.failure):
            with suppress(ApprovalNeeded) if callee.is_replay else nullcontext():
                self._decide(envelope, findings, callee)
        return concern.is_source and self.tracks(envelope)

    def _concern(self, envelope: Envelope, callee: Callee) -> Concern:
        names, is_outside = self._agent(envelope.sender if envelope.recipient == OWN else envelope.recipient)
        is_unknown = is_outside or (callee.is_function and not callee.only_delegates)
        is_source = is_unknown or (envelope.capability == SEARCH and names[1].partition("-")[0] == KNOWLEDGE)
        book, needs = self._in_force(envelope)
        concern = book.concern(names, envelope.capability, is_source, is_unknown or callee.writes)
        if envelope.capability in LIKE_SEARCH and not is_unknown and names[1].partition("-")[0] == KNOWLEDGE:
            search = book.concern(names, SEARCH, True, False)
            concern = book.concern(names, envelope.capability, search.is_source, callee.writes)
            concern = concern._replace(
                rules=(*concern.rules, *(rule for rule in search.rules if rule not in concern.rules))
            )
        return concern if needs is None else _narrowed(concern, needs, callee, is_unknown)

    def label(self, envelope: Envelope, origin: str) -> None:
        self._policy.labels.add(envelope, (UNTRUSTED,), origin)

    def findings(self, envelope: Envelope, concern: Concern, callee: Callee) -> Findings:
        """Evaluate the conditions that apply to a call. Raises `InvalidPayload` if the recipient would reject the arguments."""
        is_exposed = not callee.is_resumed and self._is_exposed(envelope, concern)
        recall = cast("CallRecall | None", callee.recall)
        uncounted = recall.uncounted if recall else ""
        if not (concern.rules or is_exposed or uncounted):
            return NO_FINDINGS
        rules = concern.rules + (concern.exemptions if is_exposed else ())
        verdicts = self._verdicts(envelope, rules, callee, recall) if rules else {}
        logs, enforced = not (callee.is_preview or self.is_rehearsed), []
        for rule in rules:
            if rule.mode == "enforce":
                enforced.append((rule, verdicts[rule.id]))
            elif logs:
                self._log(envelope, rule.id, rule.then, verdicts[rule.id])
        writes = concern.writes and not callee.is_resumed and self.book_for(envelope).untrusted.mode != "log"
        findings = _findings_of(enforced, writes, uncounted)
        return self._after_untrusted(envelope, concern, verdicts, findings, logs) if is_exposed else findings

    def _after_untrusted(
        self,
        envelope: Envelope,
        concern: Concern,
        verdicts: Mapping[str, Verdict],
        findings: Findings,
        logs: bool,
    ) -> Findings:
        """Add to `findings` what applies to a write whose conversation has read untrusted text."""
        book = self.book_for(envelope)
        by_policy, plans = _restricting(concern, verdicts, (plan_setting(envelope), book.plan_untrusted))
        # A plan's denial always applies. Its demand for an approval is skipped if the policy already restricts this write.
        is_held, by_plan = by_policy and book.holds_untrusted, list(findings.by_plan)
        for setting, treatment in plans:
            rule = _untrusted_by_plan(setting, treatment, book)
            if rule and (rule.then == "deny" or not is_held) and rule not in by_plan:
                by_plan.append(rule)
        unvouched = "; ".join(filter(None, (verdicts[rule.id].note for rule in concern.exemptions)))
        for _, treatment in [("", book.untrusted)] * by_policy + plans:
            if logs and treatment.mode == "log" and treatment.then != "allow":
                self._log(envelope, WRITE_RULE, treatment.then, Verdict(True, note=unvouched))
        origin = self._policy.labels.origin(envelope)
        note = "; ".join(filter(None, (origin and f"the text came from {origin}", unvouched)))
        notes = (*findings.notes, (WRITE_RULE, note)) if note else findings.notes
        return findings._replace(by_plan=tuple(by_plan), notes=notes)

    def _is_exposed(self, envelope: Envelope, concern: Concern) -> bool:
        writes = concern.writes or concern.writes_for_plan or bool(concern.inherited_untrusted)
        return writes and self.tracks(envelope) and UNTRUSTED in self._policy.labels.of(envelope)

    def _scope(self, envelope: Envelope, callee: Callee) -> dict[str, Any]:
        from aip.runtime.guard.arguments import plain_values, with_defaults

        from .rule_conditions import argument_scope

        arguments = with_defaults(plain_values(callee.arguments()), callee.schema)
        scope = argument_scope(arguments, None if _unreadable(envelope, callee) else callee.effect_arguments)
        return {**scope, "person": self._person(envelope), "now": time_text(self._policy.clock())}

    def _verdicts(
        self, envelope: Envelope, rules: Sequence[Rule], callee: Callee, recall: CallRecall | None
    ) -> dict[str, Verdict]:
        from .rule_conditions import failed, verdict_of

        needs = self._in_force(envelope)[1]
        assert needs is not None
        scope, verdicts = recall.scope if recall else self._scope(envelope, callee), {}
        for rule in rules:
            if needs.of(rule).of_effect and (unreadable := _unreadable(envelope, callee)):
                verdicts[rule.id] = failed(rule, unreadable)
            elif not needs.of(rule).remembers:
                verdicts[rule.id] = verdict_of(rule, scope, callee.is_validated)
            elif recall and (verdict := recall.verdict(rule)):
                verdicts[rule.id] = verdict
            elif rule.then == "allow" and not callee.is_preview:
                verdicts[rule.id] = Verdict(False)
            else:
                verdicts[rule.id] = Verdict(None, f"the rule {rule.name} {ONLY_CALLS}")
        return verdicts

    def _log(self, envelope: Envelope, rule: str, then: str, verdict: Verdict) -> None:
        if verdict.holds is not False:
            detail = {
                "rule": rule,
                "then": then if verdict.holds else "deny",
                "capability": envelope.capability,
            }
            detail |= {"run": envelope.run, "id": envelope.id, "person": self._person(envelope)["id"]}
            detail |= {"why": why} if (why := verdict.failure or verdict.note) else {}
            detail |= {"tenant": envelope.tenant} if envelope.tenant else {}
            self._note(LOGGED, envelope.sender if envelope.recipient == OWN else envelope.recipient, detail)

    def completed(self, decision: Decision, findings: Findings) -> Decision:
        """Return the policy's `decision`, extended with `findings`.

        This adds the results of the plan's own rules, and appends each rule's explanation to its reason or question.
        """
        decision = self._under_any_policy(decision, findings)
        if not (notes := dict(findings.notes)):
            return decision

        def noted(rule: str, text: str) -> str:
            return f"{text[:QUESTION_CHARS]} ({notes[rule][:NOTE_CHARS]})" if rule in notes else text

        return msgspec.structs.replace(
            decision,
            reasons=tuple(
                msgspec.structs.replace(reason, text=noted(reason.rule, reason.text))
                for reason in decision.reasons
            ),
            obligations=tuple(
                {**duty, "question": noted(duty["rule"], duty["question"])} if is_of_rule(duty) else duty
                for duty in decision.obligations
            ),
        )

    def _under_any_policy(self, decision: Decision, findings: Findings) -> Decision:
        if not decision.allow:
            return decision
        reasons = [
            Reason(rule.id, rule.message, rule.file, rule.line)
            for rule in findings.by_plan
            if rule.then == "deny"
        ]
        if findings.failure:
            reasons = [Reason("rules.failed", "a rule's condition cannot be evaluated")]
        if reasons:
            return msgspec.structs.replace(decision, allow=False, reasons=tuple(reasons), obligations=())
        duties = [
            {
                "kind": approval.KIND,
                "rule": rule.id,
                "approvers": rule.approvers,
                "question": rule.message,
                "expires": rule.expires,
            }
            for rule in findings.by_plan
        ]
        return msgspec.structs.replace(decision, obligations=(*decision.obligations, *duties))

    def _decide(self, envelope: Envelope, findings: Findings, callee: Callee) -> None:
        policy = self._policy
        facts = policy.facts(envelope, policy.clock(), is_counted=True)

        def input() -> Any:
            base = policy.input(envelope, facts)
            return msgspec.structs.replace(base, conditions=dict(findings.conditions), writes=findings.writes)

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
                # Request the rule's approval as if the capability had declared it. The approver then sees all arguments, and if
                # the capability needs an approval too, one decision satisfies both.
                needed = Approval(
                    *duty["approvers"],
                    question=duty["question"],
                    expires=duty["expires"] or None,
                    exclude_requester=True
                    if excluded
                    else False
                    if self.allows_requester(envelope, duty)
                    else None,
                )
                callee.demand(needed, duty["rule"])
            elif not is_met(duty, policy.approved_for(duty, envelope), excluded):
                raise policy.unapproved_message(duty, envelope, excluded)

    def excluded(self, envelope: Envelope, decision: Decision) -> str:
        """Return the person who made the request if a rule in `decision` forbids self-approval, or else "".

        That person is then excluded from all approvals of the decision, since granting one approval may satisfy another.
        """
        excluding = self.book_for(envelope).excluding
        excludes = any(duty.get("rule") in excluding for duty in decision.obligations)
        return self._policy.credentials.of(envelope).claims.person if excludes else ""

    def allows_requester(self, envelope: Envelope, duty: Mapping[str, Any]) -> bool:
        """Return whether the rule that demands this approval lets people approve their own requests."""
        return any(
            rule.allows_requester and rule.id == duty.get("rule") for rule in self.book_for(envelope).rules
        )

    def check_correction(
        self, asked: ApprovalWait, arguments: Any, credential: str, tenant: str, label: str
    ) -> None:
        """Check the `arguments` that an approver has edited. Raise `Denied` if a rule is certain to deny the edited call.

        The approver thus gets the refusal at once, instead of when the call resumes. `label` identifies the rules of the call's
        plan.
        """
        from aip.runtime.guard.arguments import with_defaults

        from .rule_conditions import EFFECT, argument_scope, verdict_of

        names = (*self._agent(asked.address)[0], asked.agent.partition("/")[0])
        work: dict[str, Any] = {"credential": credential, "tenant": tenant, "labels": ((PLAN_RULES, label),)}
        call = Envelope("", Kind.CALL, "", asked.address, "", b"", **work)
        rules = self.book_for(call).concern(names, asked.capability, False, False).rules
        for rule in (
            candidate for candidate in rules if candidate.then == "deny" and candidate.mode == "enforce"
        ):
            scope = {**argument_scope(with_defaults(arguments, asked.takes)), "person": self._person(call)}
            del scope[EFFECT]  # Only the recipient knows whether this call is an effect.
            if verdict_of(rule, scope, False).holds:
                raise Denied(
                    f"the rule {rule.name} denies the corrected call: {rule.message}", hint=STAYS_OPEN
                )

    def _agent(self, address: str) -> tuple[tuple[str, ...], bool]:
        """Return an agent's names, and whether it forwards calls to third-party code."""
        facts = self._known(address)
        key = address.partition("/")[0], facts
        if (entry := self._agents.get(key)) is None:
            kind = plain_type(address)
            is_model = kind == MODEL or kind.startswith("models.")
            is_outside = kind in OUTSIDE or kind.startswith("tools.") or (facts.outside and not is_model)
            if len(self._agents) >= CACHED_MAX:
                self._agents.clear()
            entry = self._agents[key] = (base_type(address), kind, *facts.names), is_outside
        return entry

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
        """Check the rules for a message to a queue, a topic or a URL. Return the refusal, or None.

        `leaves` means that the message leaves the platform, and so counts as a write.
        """
        try:
            self.judge(envelope, Callee(lambda: codec.decode(envelope.payload), writes=leaves))
        except AIPError as refusal:
            return refusal
        return None


def time_text(at_s: float) -> str:
    """Format a time as the `timestamp` function of a condition expects it."""
    return datetime.fromtimestamp(at_s, UTC).isoformat()


def is_knowledge(address: str) -> bool:
    return plain_type(address).partition("-")[0] == KNOWLEDGE


def _unreadable(envelope: Envelope, callee: Callee) -> AIPError | None:
    """Return why `effect.args` cannot be read, or None. For a `ctx.effect`, the call's arguments never stand in for them."""
    if callee.effect_arguments is None and envelope.recipient == OWN:
        return UsageError("it came into force while the effect was being checked: try again")
    return callee.effect_arguments if isinstance(callee.effect_arguments, AIPError) else None


def _findings_of(enforced: Sequence[tuple[Rule, Verdict]], writes: bool, uncounted: str) -> Findings:
    return Findings(
        tuple((rule.name, verdict.holds) for rule, verdict in enforced if not rule.plan),
        writes,
        next((verdict.failure for _, verdict in enforced if verdict.failure), uncounted),
        tuple(rule for rule, verdict in enforced if verdict.holds and rule.plan and rule.then != "allow"),
        tuple({rule.id: verdict.note for rule, verdict in enforced if verdict.note}.items()),
    )


def _restricting(
    concern: Concern, verdicts: Mapping[str, Verdict], own_plan: tuple[str, UntrustedText]
) -> tuple[bool, list[tuple[str, UntrustedText]]]:
    """Return whether the policy restricts a write after untrusted text, and the settings of the plans that do.

    An `allow` rule of the policy lifts all restrictions, and that of a plan lifts only the plan's own.
    """
    allowing = [rule for rule in concern.exemptions if rule.mode == "enforce" and verdicts[rule.id].holds]
    if not all(rule.plan for rule in allowing):
        return False, []
    # The depths of the plans whose `allow` rules hold. The run's own plan has the depth 0.
    lifted = {rule.depth if isinstance(rule, InheritedRule) else 0 for rule in allowing}
    plans = [(0, *own_plan)] * concern.writes_for_plan + [*concern.inherited_untrusted]
    return concern.writes, [
        (setting, treatment) for depth, setting, treatment in plans if depth not in lifted
    ]


def _narrowed(concern: Concern, needs: Needs, callee: Callee, is_unknown: bool) -> Concern:
    """Leave out the rules that have judged an effect's call already, or that judge only effects while this is none."""
    if callee.has_passed_rules:
        return concern._replace(
            rules=tuple(rule for rule in concern.rules if _applies_again(rule, needs, callee))
        )
    may_act = is_unknown or callee.is_function or callee.writes
    if may_act or not (needs.reads_effects and (callee.is_call or callee.is_preview)):
        return concern
    return concern._replace(
        rules=tuple(rule for rule in concern.rules if not needs.of(rule).of_effect),
        exemptions=tuple(rule for rule in concern.exemptions if not needs.of(rule).of_effect),
    )


def _applies_again(rule: Rule, needs: Needs, callee: Callee) -> bool:
    """Return whether a rule judges an effect although a call of the same name has passed the rules."""
    reads = needs.of(rule)
    is_plain_denial = (rule.then, rule.mode) == ("deny", "enforce") and not reads.remembers
    return bool(reads.of_effect) or (callee.is_part_of_call and is_plain_denial)


def _can_count_effect(rule: Rule, needs: Needs, callee: Callee) -> bool:
    """Return whether a stateful rule can judge a `ctx.effect`. No list has such effects, so only a `total` would be right.

    A connector's request is both `args` and `effect.args`, which its `Callee` says by `is_call`.
    """
    reads = needs.of(rule)
    is_readable = isinstance(callee.effect_arguments, Mapping)
    return is_readable and bool(reads.of_effect or callee.is_call) and not reads.lists and rule.origin is None


def _needs_of(book: RuleBook) -> Needs | None:
    if not book.rules:
        return None
    from .rule_needs import Needs  # Imported late: it loads the expression engine.

    return Needs(book)


class _UntrustedRule(Rule, frozen=True):
    """The rule that denies a write, or requires an approval for it, once untrusted text was read. It has no condition."""

    @property
    def id(self) -> str:
        return WRITE_RULE


def _untrusted_by_plan(setting: str, in_rules: UntrustedText, book: RuleBook) -> Rule | None:
    """Return a plan's rule for writes that follow untrusted text, or None if the plan allows such writes.

    A plan can restrict such writes in its `untrusted` key (`setting`) and in its rules (`in_rules`). The stricter of the
    two applies.
    """
    then, *approvers = setting.split() or ["allow"]
    demands = {then, in_rules.then if in_rules.mode == "enforce" else "allow"}
    if "deny" in demands:
        message = f"this {READ}, and its plan lets it no longer write or send"
        return _UntrustedRule(name="untrusted", capability=(), then="deny", message=message)
    if "approval" not in demands:
        return None
    terms = in_rules if in_rules.then == "approval" else book.untrusted
    return _UntrustedRule(
        name="untrusted",
        capability=(),
        then="approval",
        message=f"This {READ}. May this be done?",
        approvers=tuple(approvers) or terms.approvers,
        expires=terms.expires,
    )


def is_of_rule(duty: Mapping[str, Any]) -> bool:
    """Return whether an obligation is an approval that a rule demands.

    The policy keeps returning such an obligation even after the approval was given.
    """
    return duty.get("kind") == approval.KIND and "rule" in duty


def is_met(duty: Mapping[str, Any], approved: Sequence[str], excluded: str = "") -> bool:
    if excluded and {folded(name) for name in approved if not name.startswith(approval.ROLE)} == {
        folded(excluded)
    }:
        return False
    return is_of_rule(duty) and not set(approved).isdisjoint(duty["approvers"])
