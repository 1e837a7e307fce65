"""The policy in force in one process, and the guard's check that asks it about every message.

    message → PolicyCheck (a `Check` of the guard) → ActivePolicy → decision cache, else engine → Decision

`ActivePolicy` holds one engine and its cache. Activating another policy is one assignment: a decision reads the pair (engine,
cache) once, so one revision makes all of it, and a decision that is under way ends under the revision that it began with. No
message waits for a swap. Without an active policy every message is denied.

`PolicyCheck` is local and synchronous. It refuses a denied message with `PolicyDenied`, whose details hold the decision and its
input, so that it can be asked again (`aip policy explain --from-audit`). Obligations are taken on before the guard's next check;
one that cannot be met also refuses the message. One that a person has to meet first is `ApprovalNeeded`.

A message just like one that was allowed, and for which nothing is owed, passes after one look-up, some 1 µs: most messages do.
"Just like" means equal `facts` of the describer, which are everything that the input is made of. All of them are forgotten when
another policy is activated (`forget`).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from typing import Any, Protocol

import msgspec

from ...errors import AIPError, ApprovalNeeded, Denied, to_record
from ...runtime.envelope import Envelope
from ...runtime.guard.checks import Judge
from .bundle import Bundle
from .decision import Decision, Reason, denial, is_fault
from .decision_cache import DecisionCache
from .engine import PolicyEngine, decide
from .input import Input
from .spellings import decide_person, decide_tool, spellings_of_person

REASONS_SHOWN = 3  # In the message of the error; all of them are in its details.
PASSED_MAX = 16_384  # Facts kept: pairs of types times what they ask of each other, at some 500 bytes each.

Oblige = Callable[[Envelope, Decision], bool]


class _Active(threading.local):
    """One engine, with a cache in every thread that decides by it."""

    def __init__(self, engine: PolicyEngine, bundle: Bundle) -> None:
        self.engine = engine
        self.bundle = bundle
        self.cache = DecisionCache(bundle)


class ActivePolicy:
    """Decides by the policy in force."""

    def __init__(self) -> None:
        self._active: _Active | None = None

    @property
    def bundle(self) -> Bundle | None:
        active = self._active
        return active.engine.bundle if active else None

    @property
    def revision(self) -> str:
        bundle = self.bundle
        return "" if bundle is None else bundle.revision

    @property
    def engine(self) -> str:
        active = self._active
        return active.engine.name if active else ""

    @property
    def reads(self) -> frozenset[tuple[str, ...]]:
        """Fields of the input that the rules in force may read; other facts need not be collected."""
        active = self._active
        return active.cache.reads if active else frozenset()

    def of_person(self, person: str) -> bytes:
        """The part of a person's id that the rules in force depend on: equal values mean equal decisions."""
        active = self._active
        if active is None:
            return person.encode()
        return b"".join(map(active.cache.of_person, spellings_of_person(active.bundle, person)))

    def activate(self, engine: PolicyEngine) -> None:
        """Decide by this engine from now on. `load_gate.prepare` has made it ready."""
        if engine.bundle is None:
            raise ValueError(f"{engine.name} has no bundle")
        self._active = _Active(engine, engine.bundle)

    def decide(self, input: Input | dict[str, Any], *, id: str) -> Decision:
        """The decision on this input. Only an `Input` is looked up in the cache; a plain document always goes to the engine."""
        active = self._active
        if active is None:
            return denial("no policy is in force", id=id, engine="none")

        def for_one_person(asked: Input | dict[str, Any]) -> Decision:
            return decide_tool(active.bundle, asked, lambda one: self._decide_as_spelled(active, one, id))

        if isinstance(input, Input) and "@" in input.principal.id:
            return decide_person(active.bundle, input, for_one_person)
        return for_one_person(input)

    @staticmethod
    def _decide_as_spelled(active: _Active, input: Input | dict[str, Any], id: str) -> Decision:
        cache = active.cache
        key = cache.key(input) if isinstance(input, Input) else None
        if key is None:
            return decide(active.engine, input, id=id)
        found = cache.get(key)
        if found is None:
            found = decide(active.engine, input, id=id)
            if not is_fault(found):  # A failure is asked again.
                cache.put(key, found)
            return found
        return msgspec.structs.replace(found, id=id)


class PolicyDenied(Denied):
    """The policy denies the message. Details: `reasons`, `revision`, `decision`, `engine`, and the `input` that was decided
    on.
    """

    code = "refused.policy"
    default_hint = "`aip policy explain` shows the decision and its rules"


class Decider(Protocol):
    """`ActivePolicy`, as the check needs it."""

    @property
    def revision(self) -> str: ...
    def decide(self, input: Input, *, id: str) -> Decision: ...


class Describer(Protocol):
    """Describes a message to the policy in two steps. The second is only needed for facts that were not met before."""

    def facts(self, envelope: Envelope, now: float) -> Hashable:
        """The facts that make up the input. None: the decision on this message must not be cached."""

    def input(self, envelope: Envelope, facts: Any) -> Input:
        """The input that these facts make."""


class PolicyCheck:
    """A `Check` of the guard."""

    __slots__ = ("_decider", "_describer", "_oblige", "_passed", "judge", "name")

    def __init__(
        self, decider: Decider, describer: Describer, oblige: Oblige, judge: Judge | None = None
    ) -> None:
        """`oblige` takes on the obligations of an allowed message. It returns whether the next message like it owes nothing."""
        self.name = "policy"
        self.judge = judge
        self._decider = decider
        self._describer = describer
        self._oblige = oblige
        self._passed: set[Hashable] = set()

    def peek(self, envelope: Envelope, now: float) -> AIPError | None:
        # Read before the decision is made: one of the old policy then never gets among those of the new one.
        passed = self._passed
        try:
            facts = self._describer.facts(envelope, now)
            if facts in passed:
                return None
            input = self._describer.input(envelope, facts)
        except (AIPError, ValueError, KeyError, OSError) as error:
            return PolicyDenied(
                f"policy could not decide on this message: {to_record(error).message}", decision=envelope.id
            )
        decision = self._decider.decide(input, id=envelope.id)
        if not decision.allow:
            return denied(decision, input)
        owes_nothing = True
        if decision.obligations:
            try:
                owes_nothing = self._oblige(envelope, decision)
            except ApprovalNeeded as unapproved:
                unapproved.details |= denied(decision, input).details
                return unapproved
            except AIPError as error:
                return denied(decision, input, f"an obligation cannot be met: {error.message}")
        if owes_nothing and facts is not None:
            if len(passed) >= PASSED_MAX:
                passed.clear()  # Cheaper than to know which are old; the decisions themselves are still cached.
            passed.add(facts)
        return None

    def acts(self, deed: Envelope, now: float) -> AIPError | str:
        """Decide on what an agent does itself, as on any message. Returns the refusal, or the revision that allowed it."""
        refusal = self.peek(deed, now)
        return self._decider.revision if refusal is None else refusal

    def forget(self) -> None:
        """Forget what passed. Call it after another policy was activated."""
        self._passed = set()


def denied(decision: Decision, input: Input, why: str = "") -> PolicyDenied:
    """The refusal that a decision makes."""
    reasons = "; ".join(format_reason(reason) for reason in decision.reasons[:REASONS_SHOWN])
    return PolicyDenied(
        f"policy: {why or reasons or 'nothing allows it'}",
        reasons=[msgspec.to_builtins(reason) for reason in decision.reasons],
        revision=decision.revision,
        decision=decision.id,
        engine=decision.engine,
        input=msgspec.json.decode(msgspec.json.encode(input)),  # As it travels: lists, no tuples.
    )


def format_reason(reason: Reason) -> str:
    """A reason on one line: its text, its rule, and where that is written."""
    place = f" ({reason.file}:{reason.line})" if reason.file else ""
    return f"{reason.text} [{reason.rule}]{place}"
