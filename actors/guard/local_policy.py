"""The policy in one process. The guard checks every message against it, and a new version replaces it at run time.

The file `AIP_HOME/policy/versions.json` is polled with one `stat`: five times a second while the process decides, and otherwise
at its heartbeat. A new version is prepared in a thread before it is used. The process then confirms the version, and `aip
policy reload` waits for that (`policy/followers.py`).

A decision can carry obligations. Each obligation is fulfilled as follows, or else the message is refused:

    obligation      how it is fulfilled
    label           The session is permanently marked as having seen data with the given labels (`session_labels.py`).
    isolation       No action is needed, since the policy saw the recipient's isolation level when it decided.
    record_before   The effect gateway always logs an effect before performing it.
    notice          No action is needed, since a notice is only a text for people.
    approval        The message is refused until a person has approved exactly this message (`governance/policy/approval.py`).

Some values change often. They are part of the policy's input only if the active rules read them, and cost nothing otherwise:

    input field     value
    rates           the number of messages from the sender in this second, as counted by this process
    budget          the amount left on the message's account, as far as this process knows
    kill.level      the level of the strictest kill order that applies to the message without blocking it
    now_s           the current time in whole seconds
    subject         when an agent spawns a child: the depth in the agent's family tree, and the number of children
    names, outside  the sender's and recipient's names in their plans, and whether the recipient is an external system
    reputation      the upper bound of the sender's reputation, as seen by the person for whom the message is sent
    approved        the people who approved; a message carries this list, and for an effect the run is asked

Rates, budgets and reputations are rounded to steps, so that otherwise equal messages share one cached decision.

Rules on arguments and on untrusted text are applied by `call_rules.py`.

After this policy has allowed an effect, the organisation's OPA server may have to allow it too (`ask_also`).

Without an active policy every message is refused. If a new version cannot be prepared, the old one stays active and the failure
is audited.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec

from aip.base.ids import base_type, owner_of_memory, person_name
from aip.base.principals import spelled_in
from aip.base.system.ownership import owned
from aip.errors import AIPError, ApprovalNeeded, PlatformUnavailable, UsageError
from aip.governance.policy import approval, rollout
from aip.governance.policy.decision import Decision, PolicyError
from aip.governance.policy.enforcement import PolicyCheck, format_reason
from aip.governance.policy.engine import PolicyEngine
from aip.governance.policy.facts import RateMeter, SpawnCounts, round_down
from aip.governance.policy.followers import Follower
from aip.governance.policy.input import (
    DATA_LABEL,
    KINDS,
    Input,
    Isolation,
    Kill,
    Kind,
    Level,
    Principal,
    Session,
    Subject,
    Target,
    from_envelope,
)
from aip.governance.policy.load_gate import ready_engine
from aip.governance.policy.own_calls import PolicyWithOwnCalls
from aip.governance.policy.rules import Concern
from aip.governance.policy.spellings import ask_for_person
from aip.governance.session_labels import LABELS_MAX, SessionLabels
from aip.runtime import codec
from aip.runtime.delivery.placement import NO_FACTS, AgentFacts
from aip.runtime.envelope import OWN, Envelope
from aip.runtime.guard.approval import Grant, Grants, asked_again, digest, digest_of, used
from aip.runtime.guard.approvers import without_confirmation
from aip.runtime.guard.checks import Callee, Recall, action_of, admit_and_count
from aip.runtime.guard.sessions import in_state_of, sessions_of, state_session
from aip.runtime.guard.totals import covers_totals
from aip.runtime.tick import Ticker
from aip.storage import stores
from aip.storage.settings import Home

from ..ipc.platform_keys import credentials_of
from ..records.health import BEAT_S
from .call_rules import (
    LIKE_SEARCH,
    MET,
    NO_FINDINGS,
    SEARCH,
    CallRules,
    Findings,
    Note,
    is_knowledge,
    is_met,
    is_of_rule,
)
from .plan_rules import PlanBooks
from .principal import PERSONS
from .seen_labels import SeenLabels

if TYPE_CHECKING:
    from aip.governance.effects.gateway import Proposal, Ruling

LOOK_EVERY_S = 0.2  # The interval for polling the policy's version while the process decides.
FIRST_LOOK_EVERY_S = 0.1
# How long to wait for the first policy. In a new data directory, the policy is first checked.
FIRST_S = 60.0
SILENT = frozenset({"smtp", "file"})  # Connectors whose results contain no external text.
RULED_MAX = 4_096  # The maximum number of cached effect rulings, at about 500 bytes each.
# The capability that starts an agent. The policy sees it as a `spawn` only if the sender is an agent, not a person.
BIRTH = "aip.start"
# The maximum number of credentials whose rights are cached. Each is valid for about an hour.
RIGHTS_MAX = 10_000

_encode = msgspec.msgpack.Encoder(order="deterministic").encode

# The parts of a person that the rules read: id, roles and attributes.
Rights = tuple[bytes, tuple[str, ...], bytes]
Elsewhere = Callable[[Input], Awaitable[Decision]]  # A function that queries the organisation's own policy.
Budget = Callable[[str], Mapping[str, int]]  # Account -> unit -> what is left.
# Returns the approvers, given a run, an attempt and an action's digest.
Approvals = Callable[[str, str, str], Awaitable[Sequence[str]]]
# Returns the policy's facts about the agent at an address, apart from its type.
Knows = Callable[[str], AgentFacts]
Covered = Callable[[Envelope], str]  # Returns the level of the strictest kill order on a message, or `none`.


class UnknownObligation(PolicyError):
    """The policy demands an obligation that this version of AIP does not know."""

    code = "policy.obligation"
    default_hint = "this version of AIP cannot meet the policy's obligations"


class Facts(NamedTuple):
    """The values from which a message's policy input is built. Equal values give equal inputs, so they serve as a cache key."""

    kind: Kind
    sender: str  # The sender's address, or only its type if no rule reads addresses. Likewise `recipient`.
    sender_facts: AgentFacts
    recipient: str
    recipient_facts: AgentFacts
    foreign: bool  # Whether the recipient is another person's memory agent.
    capability: str
    run: str
    tenant: str
    data: str  # The message's data labels, in their wire form.
    # The message's labels, or () if no rule reads `tags`. Labels differ between attempts, so they would prevent cache hits.
    tags: tuple[tuple[str, str], ...]
    seen: tuple[str, ...]
    isolation: Isolation
    rate: int
    budget: tuple[tuple[str, int], ...]
    level: str
    second: int
    depth: int
    children: int
    approved: tuple[str, ...]
    rights: Rights
    reputation: float
    is_own: bool  # Sender and recipient are one agent, which needs no grant.


class EffectFacts(NamedTuple):
    """The values from which the policy's input for a connector's effect is built. They serve as a cache key too."""

    names: tuple[str, ...]
    action: str
    seen: tuple[str, ...]
    rate: int
    left: tuple[tuple[str, int], ...]
    reputation: float
    level: str
    second: int
    others: tuple[Any, ...]


class LocalPolicy:
    """The active policy of one process. `check` is part of the guard, and `follow` is a task that activates new versions."""

    def __init__(
        self,
        home: Home,
        note: Note,
        isolation: Callable[[str], Isolation],
        *,
        known: Knows = lambda address: NO_FACTS,
        budget: Budget = lambda account: {},
        level: Covered = lambda envelope: "none",
        epoch: Callable[[], int] = lambda: 0,
        approvals: Approvals | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._home = home
        self._note = note
        self._isolation = isolation
        self._serving = PolicyWithOwnCalls()
        self.labels = SeenLabels(SessionLabels(stores.LABELS.at(home)), clock)
        self._ticker, self._has_decided = Ticker(), False
        self._versions_path = rollout.folder(home) / rollout.VERSIONS
        self._stamp: tuple[int, int] | None = None
        self._follower: Follower | None = None
        self.credentials = credentials_of(home, epoch)  # `epoch` returns the newest kill order's epoch.
        # Rights by credential, project, and whether the person is the direct sender.
        self._rights: dict[tuple[str, str, bool], Rights] = {}
        self._known = known
        self._budget = budget
        self._level = level
        self._approvals = approvals
        self.clock = clock
        self._rates = RateMeter()
        self._descent = SpawnCounts(stores.KILL.at(home) / "lineage")
        # Cached rulings by the effect's policy facts. Only rulings that allow the effect and leave no obligation to fulfil are
        # cached.
        self._ruled: dict[tuple[Any, ...], Ruling] = {}
        self._elsewhere: Elsewhere | None = None
        self.number = -1
        self._serve_with(frozenset())
        self.rules = CallRules(self, known, note, PlanBooks(home))
        self.check = PolicyCheck(self._serving, self, self.oblige, self.rules)

    def ask_also(self, elsewhere: Elsewhere | None) -> None:
        """Also ask `elsewhere` to allow or deny each effect that the active policy has allowed."""
        self._elsewhere, self._ruled = elsewhere, {}
        self._serve_with(self._serving.reads)

    def _serve_with(self, reads: frozenset[tuple[str, ...]]) -> None:
        """Set the `_reads_*` flags from `reads`, the paths in the policy input that the active rules use."""
        self._rights = {}
        self._reads_senders = ("subject", "address") in reads
        self._reads_recipients = ("target", "address") in reads
        self._reads_tags = ("tags",) in reads
        ends = ("subject", "names"), ("target", "names"), ("target", "outside")
        self._reads_known = not reads.isdisjoint(ends)
        self._reads_foreign = ("target", "foreign") in reads
        self._reads_reputation = ("reputation",) in reads
        self._reads_rates = ("rates",) in reads
        self._reads_budget = ("budget",) in reads
        self._reads_level = ("kill", "level") in reads
        self._reads_descent = ("subject", "depth") in reads or ("subject", "children") in reads
        self._reads_time = ("now_s",) in reads
        self._reads_approved = ("approved",) in reads
        if self._elsewhere is not None:  # An external OPA server may read any fact, so compute them all.
            self._reads_rates = self._reads_budget = self._reads_level = self._reads_reputation = True
            self._reads_known = self._reads_time = self._reads_approved = self._reads_foreign = True

    @property
    def revision(self) -> str:
        return self._serving.revision

    def decide(self, input: Input, id: str) -> Decision:
        return self._serving.decide(input, id=id)

    async def open(self) -> None:
        """Wait for an active policy. Raises `PlatformUnavailable` if there is none.

        From now on, a change of the policy waits for this process. So the caller must run `follow` next.
        """
        self._follower = owned(Follower(self._home, f"pid-{os.getpid()}"), Follower.close)
        try:
            await self._load_first()
        except BaseException:
            self._follower.close()
            raise

    async def _load_first(self) -> None:
        deadline = time.monotonic() + FIRST_S
        while self.number < 0:
            await self._look()
            if self.number < 0:
                if time.monotonic() > deadline:
                    raise PlatformUnavailable(
                        "no policy came into force", hint="see `aip policy show`, `aip audit tail`"
                    )
                await asyncio.sleep(FIRST_LOOK_EVERY_S)

    async def follow(self) -> None:
        try:
            while True:
                await self._ticker.next(lambda: self._has_decided, LOOK_EVERY_S, BEAT_S)
                self._has_decided = False
                await self._look()
        finally:
            if self._follower is not None:
                self._follower.close()

    def _mark_deciding(self) -> None:
        self._has_decided = True
        self._ticker.wake()

    async def _look(self) -> None:
        stamp = _stamp_of(self._versions_path)
        if stamp is None or stamp == self._stamp:
            return
        try:
            versions = await asyncio.to_thread(rollout.load_versions, rollout.folder(self._home))
            if versions.active is not None and versions.number > self.number:
                self.activate(await asyncio.to_thread(self._prepared, versions.active))
                self.number = versions.number
                if self._follower is not None:
                    self._follower.loaded(self.number)
        except (AIPError, OSError) as error:
            self._note("policy.not_taken", str(rollout.folder(self._home)), {"error": str(error)[:1_000]})
        self._stamp = stamp

    def activate(self, engine: PolicyEngine) -> None:
        """Use this engine's policy bundle for all decisions from now on."""
        assert engine.bundle is not None
        self.rules.take(engine.bundle.data)
        self._serving.activate(engine)
        self._serve_with(self._serving.reads)
        self.check.forget()
        self._ruled = {}

    def _prepared(self, version: rollout.Version) -> PolicyEngine:
        """Load a version without its tests, which ran when it was activated."""
        place, trust = rollout.folder(self._home), rollout.trusted_keys(self._home)
        return ready_engine(rollout.load_bundle(place, version, trust))

    # For the guard ---------------------------------------------------------------------------------------------------

    def facts(self, envelope: Envelope, now: float, is_counted: bool = False) -> tuple[Any, ...]:
        """Return the fields of `Facts` as a plain tuple, which is faster to build.

        It is needed for every message, as a cache key.

        `is_counted` means that the message has already passed the rate limits.
        """
        self._mark_deciding()
        sender, recipient, kind = envelope.sender, envelope.recipient, KINDS[envelope.kind]
        sender_type = sender.partition("/")[0]
        is_person = sender_type in PERSONS
        depth = children = 0
        capability = envelope.capability
        if capability == BIRTH and not is_person:
            kind = "spawn"
            if self._reads_descent:
                depth, children = self._descent.of(sender)
        sender_facts = recipient_facts = NO_FACTS
        if self._reads_known:
            sender_facts, recipient_facts = self._known(sender), self._known(recipient)
        place = recipient
        if recipient == OWN:  # The agent performs this effect itself, so its own isolation counts.
            kind, place = "effect", sender
        labels = envelope.labels
        rate, left, level, second, approved, reputation = self._changing(
            envelope, kind, sender_facts, now, is_counted
        )
        return (
            kind,
            sender if self._reads_senders else sender_type,
            sender_facts,
            recipient if self._reads_recipients else recipient.partition("/")[0],
            recipient_facts,
            self._reads_foreign and self._is_foreign(envelope),
            SEARCH if capability in LIKE_SEARCH and is_knowledge(envelope.recipient) else capability,
            envelope.run,
            envelope.tenant,
            _data_of(labels) if labels else "",
            labels if self._reads_tags else (),
            self.labels.of(envelope),
            self._isolation(place),
            rate,
            left,
            level,
            second,
            depth,
            children,
            approved,
            self._rights_of(envelope, is_person),
            reputation,
            sender == recipient,
        )

    def _changing(
        self, envelope: Envelope, kind: Kind, sender: AgentFacts, now: float, is_counted: bool
    ) -> tuple[Any, ...]:
        """Return the fields of `Facts` that change often, and so have a value only if a rule reads them."""
        grants = self._reads_approved and envelope.labels and Grants.of(envelope)
        has_reputation = self._reads_reputation and (sender.reputation or not self._reads_known)
        return (
            (1 if is_counted else self._rates.count(envelope.sender, kind, now)) if self._reads_rates else 0,
            self.left(envelope.budget) if self._reads_budget and envelope.budget else (),
            self._level(envelope) if self._reads_level else "none",
            int(now) if self._reads_time else 0,
            grants.approvers(digest_of(envelope)) if grants else (),
            self.reputation_of(envelope.sender, envelope) if has_reputation else 1.0,
        )

    def _is_foreign(self, envelope: Envelope) -> bool:
        """Return whether the recipient is the memory of someone other than the person behind the message.

        In the default project, the platform's owner and the code of plans may open any memory.
        """
        if not (envelope.tenant or envelope.sender.startswith("client/")):
            return False
        if not (owner := owner_of_memory(envelope.recipient)):
            return False
        person = self.credentials.of(envelope).claims.person
        return owner != person_name(person) and bool(envelope.tenant or person != self.credentials.owner)

    def reputation_of(self, agent: str, envelope: Envelope) -> float:
        """Return the upper bound of an agent's reputation with the person behind a message, or 1 without evidence."""
        facts = self._known(agent)
        return facts.reputation_with(self.credentials.of(envelope).claims.person) if facts.reputation else 1.0

    def _rights_of(self, envelope: Envelope, spoken: bool) -> Rights:
        """Return the id, roles and attributes of the person behind a message, as far as the active rules read them.

        `spoken` means that the person sent the message directly, not through an agent.
        """
        source = envelope.credential, envelope.tenant, spoken
        rights = self._rights.get(source)
        if rights is None:
            principal = self._principal(envelope, spoken)
            if len(self._rights) >= RIGHTS_MAX:
                self._rights.clear()
            # The OPA server may read the person's id, so the id is passed unchanged.
            person = principal.id.encode() if self._elsewhere else self._serving.of_person(principal.id)
            rights = self._rights[source] = (person, principal.roles, _encode(principal.attributes))
        return rights

    def _principal(self, envelope: Envelope, spoken: bool) -> Principal:
        """Return the person on whose behalf a message is sent.

        The person's roles are included only if `spoken`, which means that the person sent the message directly. An agent has
        the rights of its type instead.
        """
        claims = self.credentials.of(envelope).claims
        return Principal(
            id=spelled_in(self.members(), claims.person),
            roles=claims.roles if spoken else (),
            attributes=dict(claims.attributes),
        )

    def input(self, envelope: Envelope, facts: tuple[Any, ...]) -> Input:
        known = Facts._make(facts)
        spoken = known.sender.partition("/")[0] in PERSONS
        subject = Subject(
            address=envelope.sender,
            type=base_type(envelope.sender),
            names=known.sender_facts.names,
            tenant=known.tenant,
            depth=known.depth,
            children=known.children,
        )
        # An agent can perform an effect itself, without the effect gateway. The target then gets the agent's names, so that
        # rules about this agent apply.
        is_own = known.recipient == OWN
        target = Target(
            address=envelope.recipient,
            type=base_type(envelope.recipient),
            names=(subject.type, *subject.names) if is_own else known.recipient_facts.names,
            tenant=known.tenant,
            outside=is_own or known.recipient_facts.outside,
            foreign=known.foreign,
        )
        return from_envelope(
            envelope,
            kind=known.kind,
            capability="" if known.kind == "spawn" else known.capability,
            subject=subject,
            target=target,
            principal=self._principal(envelope, spoken),
            session=Session(labels=known.seen),
            isolation=known.isolation,
            rates={known.kind: float(known.rate)} if known.rate else {},
            budget={unit: float(left) for unit, left in known.budget},
            reputation=known.reputation,
            kill=_kill(known.level),
            approved=known.approved,
            now_s=float(known.second),
        )

    def left(self, account: str) -> tuple[tuple[str, int], ...]:
        """Return the budget left on an account, rounded down to a coarse step."""
        if not account:
            return ()
        return tuple((unit, round_down(left)) for unit, left in sorted(self._budget(account).items()))

    async def rule(self, proposal: Proposal) -> Ruling:
        """Allow or deny an effect for the gateway, and count it in the sums of rules.

        The ruling omits the obligations that this process fulfils itself. Raises `ApprovalNeeded`.
        """
        self._mark_deciding()
        work, is_answered = _work_of(proposal), proposal.is_answered
        if is_answered and self.rules.remembers(work) and await is_answered():
            return await self._under_rules(proposal, work, is_replay=True)
        try:
            return await self._under_rules(proposal, work, is_replay=False)
        except ApprovalNeeded:
            if is_answered and await is_answered():
                return await self._under_rules(proposal, work, is_replay=True)
            raise

    async def _under_rules(self, proposal: Proposal, work: Envelope, *, is_replay: bool) -> Ruling:
        rules = self.rules
        if not rules.applies(work):
            return await self._rule(proposal, work, NO_FINDINGS, None, is_replay)
        wish = proposal.request if proposal.wish is None else proposal.wish
        names = proposal.kind, proposal.connector, f"effects.{proposal.connector}"
        concern = rules.book_for(work).concern(
            names, action_of(getattr(wish, "__dict__", wish)), proposal.kind not in SILENT, True
        )
        # `approved` is set only for an effect from the broker's queue, which is counted already. Text that the agent read after
        # queuing the effect cannot have influenced it.
        if is_queued := proposal.approved is not None:
            concern = concern._replace(writes=False, writes_for_plan=False, is_source=False)
        callee = Callee(lambda: wish, True, is_call=True, acts_once=True, is_replay=is_replay or is_queued)
        rulings: list[Ruling] = []

        async def check() -> Recall | None:
            recall = await self._sums_of(proposal, work, callee, concern) if rules.remembers(work) else None
            findings = rules.findings(work, concern, callee._replace(recall=recall))
            rulings.append(await self._rule(proposal, work, findings, recall, is_replay))
            return recall if rulings[-1].allow else None

        counted = await admit_and_count(check, proposal.connector)
        ruling = rulings[-1] if counted is None else replace(rulings[-1], counted=counted)
        if ruling.allow and concern.is_source and rules.tracks(work):
            rules.label(work, f"the connector {proposal.connector}")
        return ruling

    async def _sums_of(
        self, proposal: Proposal, work: Envelope, callee: Callee, concern: Concern
    ) -> Recall | None:
        """Fetch the running totals of a connector's effect, which counts like one that its agent performs itself."""
        from aip.runtime.guard.arguments import plain_values

        named = {"sender": work.recipient, "recipient": OWN, "capability": proposal.connector}
        effect = msgspec.structs.replace(work, payload=codec.encode(proposal.request), **named)
        return await self.rules.recall(
            effect, callee._replace(effect_arguments=plain_values(callee.arguments())), "", concern=concern
        )

    async def _approved(
        self, proposal: Proposal, work: Envelope, recall: Recall | None
    ) -> tuple[str, tuple[str, ...]]:
        """Return the digest under which the effect must be approved, and the persons and roles that have approved that.

        An approval holds up to the totals that its approver saw. Beyond them, the effect gets another digest.
        """
        mark, labels = _mark_of(proposal), dict(work.labels)
        attempt = labels.get("attempt") or labels.get("message", "")
        while self._approvals and Grants.of(work):
            grants = Grants(Grant(mark, by) for by in await self._approvals(work.run, attempt, mark))
            if recall is None or covers_totals(grants, [mark], recall, recall.totals()):
                return mark, grants.approvers(mark)
            mark = asked_again(mark)
        return mark, ()

    def _effect_facts(self, proposal: Proposal, work: Envelope) -> EffectFacts:
        stamp, now = proposal.stamp, self.clock()
        return EffectFacts(
            stamp.names if self._reads_known else (),
            action_of(proposal.request),
            self.labels.of(work),
            self._rates.count(stamp.agent, "effect", now) if self._reads_rates else 0,
            stamp.left if self._reads_budget else (),
            stamp.reputation if self._reads_reputation else 1.0,
            self._level(work) if self._reads_level else "none",
            int(now) if self._reads_time else 0,
            # These complete the cache key, which must contain every value that the policy's input is built from.
            (
                stamp.agent if self._reads_senders else base_type(stamp.agent),
                proposal.connector,
                proposal.kind,
                self._rights_of(work, False),
                work.run,
                work.tenant,
                _data_of(work.labels),
                work.labels if self._reads_tags else (),
            ),
        )

    def _effect_input(
        self,
        proposal: Proposal,
        work: Envelope,
        facts: EffectFacts,
        findings: Findings,
        approved: tuple[str, ...],
    ) -> Input:
        agent = proposal.stamp.agent
        return from_envelope(
            work,
            kind="effect",
            subject=Subject(address=agent, type=base_type(agent), names=facts.names, tenant=work.tenant),
            target=Target(address=proposal.connector, type=proposal.kind, tenant=work.tenant),
            capability=facts.action,
            principal=self._principal(work, False),
            session=Session(labels=facts.seen),
            rates={"effect": float(facts.rate)} if facts.rate else {},
            budget={unit: float(amount) for unit, amount in facts.left},
            reputation=facts.reputation,
            kill=_kill(facts.level),
            approved=approved,
            now_s=float(facts.second),
            conditions=dict(findings.conditions),
            writes=findings.writes,
        )

    async def _rule(
        self, proposal: Proposal, work: Envelope, findings: Findings, recall: Recall | None, is_replay: bool
    ) -> Ruling:
        # Imported late, so that cells do not load the effect gateway.
        from aip.governance.effects.gateway import Ruling

        id, facts = f"{work.id}/{proposal.key}"[:512], self._effect_facts(proposal, work)
        mark, approved = "", proposal.approved or ()
        if proposal.approved is None and (self._reads_approved or findings is not NO_FINDINGS):
            mark, approved = await self._approved(proposal, work, recall)
        credential = self.credentials.of(work)
        if not credential.allows_connector(proposal.connector):
            why = f"{credential.claims.person} narrowed this work, and effects.{proposal.connector} is not in it"
            return Ruling(False, (why,), self.revision, id)
        approvals: dict[str, Any] = {
            "approved": approved,
            "used": used(work.labels, mark or _mark_of(proposal)) if approved else {},
        }
        ruled = self._ruled  # Keep a reference, since a new policy replaces this cache.
        if (cached := ruled.get(key := (facts, findings, approved))) is not None:
            return Ruling(True, cached.reasons, cached.revision, id, **approvals)
        input = self._effect_input(proposal, work, facts, findings, approved)
        duties = partial(self._open_duties, proposal, approved, mark, recall, is_replay)
        decision = self.rules.completed(self._serving.decide(input, id=id), findings)
        reasons = (findings.failure,) if findings.failure else tuple(map(format_reason, decision.reasons))
        ruling = Ruling(
            decision.allow, reasons, decision.revision, decision.id, duties(decision), **approvals
        )
        if not decision.allow:
            return ruling
        if self._elsewhere is not None:
            other = await ask_for_person(input, credential.claims.person, self._elsewhere)
            return _with_other(ruling, other, duties(other))
        if MET.issuperset(duty.get("kind") for duty in decision.obligations):
            if len(ruled) >= RULED_MAX:
                ruled.clear()
            ruled[key] = ruling
        return ruling

    def _open_duties(
        self,
        proposal: Proposal,
        approved: tuple[str, ...],
        mark: str,
        recall: Recall | None,
        is_replay: bool,
        decision: Decision,
    ) -> tuple[Mapping[str, Any], ...]:
        """Fulfil the obligations of an allowed effect, and return those that are left for the effect gateway.

        Raises `ApprovalNeeded` for the digest `mark`, unless the effect's record answers it.
        """
        envelope, left = _work_of(proposal), []
        excluded = self.rules.excluded(envelope, decision)
        # Sort a rule's approval after the other obligations. An approval given for one of those may satisfy the rule too.
        for duty in sorted(decision.obligations, key=is_of_rule) if decision.allow else ():
            if duty.get("kind") == "label":
                self.labels.add(envelope, duty["labels"])
            elif duty.get("kind") not in (*MET, approval.KIND):
                left.append(duty)
            elif duty["kind"] == approval.KIND and not (
                is_replay or is_met(duty, counted := self.approved_for(duty, envelope, approved), excluded)
            ):
                raise approval.approval_needed(
                    duty,
                    run=envelope.run,
                    digest=mark or _mark_of(proposal),
                    description=approval.describe_effect(
                        envelope.run, proposal.stamp.agent, proposal.description, proposal.request
                    ),
                    approved=counted,
                    excluded=excluded,
                    allows_requester=self.rules.allows_requester(envelope, duty),
                    effect_key=f"{proposal.connector}:{proposal.stamp.key}",
                    totals=tuple(total._replace(is_binding=True) for total in recall.totals())
                    if recall
                    else (),
                )
        return tuple(left)

    def oblige(self, envelope: Envelope, decision: Decision) -> bool:
        owes_nothing = True
        for duty in decision.obligations:
            kind = duty.get("kind")
            if kind == "label":
                self.labels.add(envelope, duty["labels"])
                # Do not cache this decision. An equal message in another conversation would hit the cache and skip adding the
                # labels.
                owes_nothing = False
            elif kind == approval.KIND:
                raise self.unapproved_message(duty, envelope)
            elif kind not in MET:
                raise UnknownObligation(f"the policy has the unsupported obligation {kind!r}")
        return owes_nothing

    def approved_for(
        self, duty: Mapping[str, Any], envelope: Envelope, approved: Sequence[str] | None = None
    ) -> Sequence[str]:
        """Return the persons and roles whose approvals count for `duty`, by default among those of the message."""
        approved = Grants.of(envelope).approvers(digest_of(envelope)) if approved is None else approved
        requester = self.credentials.of(envelope).claims.person if approved else ""
        return without_confirmation(approved, requester, duty.get("approvers", ()))

    def unapproved_message(
        self, duty: Mapping[str, Any], envelope: Envelope, excluded: str = ""
    ) -> ApprovalNeeded:
        mark = digest_of(envelope)
        run, sender, what_for = envelope.run, envelope.sender, (envelope.capability, envelope.payload)
        if envelope.recipient == OWN:
            what = approval.describe_own_effect(run, sender, envelope.idempotency_key, *what_for)
        else:
            what = approval.describe_message(run, sender, envelope.recipient, *what_for)
        return approval.approval_needed(
            duty,
            run=run,
            digest=mark,
            description=what,
            approved=self.approved_for(duty, envelope),
            excluded=excluded,
            allows_requester=self.rules.allows_requester(envelope, duty),
            effect_key=f"{envelope.capability}:{envelope.idempotency_key}",
        )

    def members(self) -> Mapping[str, Sequence[str]]:
        """Return each person's roles, if the active policy stores them as the shipped policy does."""
        return rollout.members_in(self._serving.bundle)

    def data_labels(self, envelope: Envelope, more: Sequence[str], origin: str = "") -> Sequence[str]:
        """Add `more` to the data labels of this message's session, and return all its labels. Raises `UsageError`."""
        seen = {*self.labels.of(envelope), *more}
        if len(seen) > LABELS_MAX:  # The store would silently drop the excess labels.
            raise UsageError(
                f"too many data labels for {sessions_of(envelope).own[0]}: the limit is {LABELS_MAX}"
            )
        self.labels.add(envelope, more, origin)
        return sorted({*seen, *filter(None, _data_of(envelope.labels).split(","))})

    def label_facts(self) -> int:
        return self.labels.store.count()

    def keep_labels(self, envelope: Envelope) -> None:
        self.labels.add_to(state_session(envelope.sender), self.labels.of(envelope))

    def restore_labels(self, envelope: Envelope) -> None:
        if kept := self.labels.store.seen(state_session(envelope.sender)):
            self.labels.add(envelope, kept, in_state_of(envelope.sender))

    def close(self) -> None:
        self.labels.store.close()


def _with_other(ruling: Ruling, other: Decision, duties: tuple[Mapping[str, Any], ...]) -> Ruling:
    """Add the decision of the organisation's OPA server, and the obligations that it leaves open, to an allowing ruling."""
    return replace(
        ruling,
        allow=other.allow,
        reasons=ruling.reasons
        if other.allow
        else tuple(f"OPA server: {format_reason(reason)}" for reason in other.reasons),
        obligations=(*ruling.obligations, *duties),
        elsewhere={"opa_policy": other.revision, "opa_decision": other.id},
    )


def _work_of(proposal: Proposal) -> Envelope:
    """Return the envelope for an effect, in the session of the agent that requests it."""
    stamp = proposal.stamp
    return msgspec.structs.replace(stamp.as_envelope(), chain=(*stamp.chain, stamp.agent))


def _data_of(labels: tuple[tuple[str, str], ...]) -> str:
    """Return the value of the message label that lists its data labels."""
    data = ""
    for name, value in labels:
        if name == DATA_LABEL:
            data = value
    return data


def _mark_of(proposal: Proposal) -> str:
    """Return the digest of this effect's request. An approval refers to the effect by that digest."""
    stamp = proposal.stamp
    return digest(stamp.run, stamp.agent, proposal.connector, "", codec.encode(proposal.request))


def _kill(level: str) -> Kill:
    return Kill(level=cast(Level, level))  # Policies and kill orders use the same level names.


def _stamp_of(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except FileNotFoundError:
        return None
    return status.st_mtime_ns, status.st_ino
