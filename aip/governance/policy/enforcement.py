"""Holds a process's active policy, and provides the guard's check that evaluates it for every message.

    message → PolicyCheck (a `Check` of the guard) → ActivePolicy → decision cache, else engine → Decision

`ActivePolicy` holds one engine and its cache, and replaces both in a single assignment. A decision reads this pair once, so it
uses one revision of the policy throughout. No message waits for a reload. Without an active policy, every message is denied.

`PolicyCheck` is local and synchronous. It refuses a denied message with `PolicyDenied`. That error holds the decision and the
input, so `aip policy explain --from-audit` can evaluate the input again.

A decision may allow a message with obligations, such as getting a person's approval. These are applied before the guard's next
check. If an obligation cannot be met, the message is refused. For a missing approval, the error is `ApprovalNeeded`.

Most messages pass after one look-up, in about 1 µs. `Describer.facts` reduces a message to a hashable key, which alone
determines the policy input. If a message is allowed and no obligation remains, `PolicyCheck` caches its key. A later message
with an equal key passes at once. `forget` clears this cache when another policy is activated.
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

REASONS_SHOWN = 3  # The maximum number of reasons in a denial's message. Its details list them all.
# The maximum size of the cache of allowed messages. It has one entry of about 500 bytes per sender type, recipient type and
# capability.
PASSED_MAX = 16_384

Oblige = Callable[[Envelope, Decision], bool]


class _Active(threading.local):
    """The active engine and bundle, with a separate decision cache for each thread."""

    def __init__(self, engine: PolicyEngine, bundle: Bundle) -> None:
        self.engine = engine
        self.bundle = bundle
        self.cache = DecisionCache(bundle)


class ActivePolicy:
    """Makes decisions with the currently active policy, and caches them."""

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
    def reads(self) -> frozenset[tuple[str, ...]]:
        """The input fields that the active rules may read. Other facts need not be collected."""
        active = self._active
        return active.cache.reads if active else frozenset()

    def of_person(self, person: str) -> bytes:
        """Return a cache key for the id `person`. The active policy decides alike for all persons with the same key."""
        active = self._active
        if active is None:
            return person.encode()
        return b"".join(map(active.cache.of_person, spellings_of_person(active.bundle, person)))

    def activate(self, engine: PolicyEngine) -> None:
        """Make this engine the active one. Its bundle must have passed the load gate."""
        if engine.bundle is None:
            raise ValueError(f"{engine.name} has no bundle")
        self._active = _Active(engine, engine.bundle)

    def decide(self, input: Input | dict[str, Any], *, id: str) -> Decision:
        """Return the decision for this input. Only an `Input` is cached; a plain dict always goes to the engine."""
        active = self._active
        if active is None:
            return denial("no policy is in force", id=id, engine="none")

        def for_one_person(asked: Input | dict[str, Any]) -> Decision:
            return decide_tool(
                active.bundle, asked, lambda spelled: self._decide_as_spelled(active, spelled, id)
            )

        if isinstance(input, Input) and "@" in input.principal.id:
            return decide_person(active.bundle, input, for_one_person)
        return for_one_person(input)

    @staticmethod
    def _decide_as_spelled(active: _Active, input: Input | dict[str, Any], id: str) -> Decision:
        cache = active.cache
        key = cache.key(input) if isinstance(input, Input) else None
        if key is None:
            return decide(active.engine, input, id=id)
        decision = cache.get(key)
        if decision is None:
            decision = decide(active.engine, input, id=id)
            if not is_fault(decision):  # Errors are not cached, so the next call retries.
                cache.put(key, decision)
            return decision
        return msgspec.structs.replace(decision, id=id)


class PolicyDenied(Denied):
    """The policy denies the message. Details: `reasons`, `revision`, `decision`, `engine`, and the evaluated `input`."""

    code = "refused.policy"
    default_hint = "`aip policy explain` shows the decision and its rules"


class Decider(Protocol):
    """The part of `ActivePolicy`'s interface that `PolicyCheck` uses."""

    @property
    def revision(self) -> str: ...
    def decide(self, input: Input, *, id: str) -> Decision: ...


class Describer(Protocol):
    """Builds a message's policy input in two steps: cheap hashable facts, then the full input only if those facts are new."""

    def facts(self, envelope: Envelope, now: float) -> Hashable:
        """Return the facts that determine the message's policy input, or None if its decision must not be cached."""

    def input(self, envelope: Envelope, facts: Any) -> Input:
        """Build a message's policy input. `facts` is the value that the method `facts` returned for this message."""


class PolicyCheck:
    """The guard's check that refuses the messages that the active policy denies."""

    __slots__ = ("_decider", "_describer", "_oblige", "_passed", "judge", "name")

    def __init__(
        self, decider: Decider, describer: Describer, oblige: Oblige, judge: Judge | None = None
    ) -> None:
        """Create the check.

        The callback `oblige` applies an allowed message's obligations, and returns true if later messages with the same policy
        input can skip that callback.
        """
        self.name = "policy"
        self.judge = judge
        self._decider = decider
        self._describer = describer
        self._oblige = oblige
        self._passed: set[Hashable] = set()

    def peek(self, envelope: Envelope, now: float) -> AIPError | None:
        # Get the cache before deciding, so that a decision of the old policy is never stored in the new policy's cache.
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
                # Clearing the full cache is cheaper than evicting by age, and `ActivePolicy` still caches the decisions.
                passed.clear()
            passed.add(facts)
        return None

    def acts(self, deed: Envelope, now: float) -> AIPError | str:
        """Check `deed`, an action that an agent performs in its own code.

        Returns the error if the action is refused, or else the revision of the policy that allowed it.
        """
        refusal = self.peek(deed, now)
        return self._decider.revision if refusal is None else refusal

    @property
    def revision(self) -> str:
        return self._decider.revision

    def forget(self) -> None:
        """Clear the cache of allowed messages. Call this after another policy is activated."""
        self._passed = set()


def denied(decision: Decision, input: Input, why: str = "") -> PolicyDenied:
    """Build the `PolicyDenied` error for a decision."""
    reasons = "; ".join(format_reason(reason) for reason in decision.reasons[:REASONS_SHOWN])
    return PolicyDenied(
        f"policy: {why or reasons or 'nothing allows it'}",
        reasons=[msgspec.to_builtins(reason) for reason in decision.reasons],
        revision=decision.revision,
        decision=decision.id,
        engine=decision.engine,
        # Encode and decode the input to turn tuples into lists, as sending it to another process would.
        input=msgspec.json.decode(msgspec.json.encode(input)),
    )


def format_reason(reason: Reason) -> str:
    """Format a reason as one line, with its text, its rule and the rule's source location."""
    place = f" ({reason.file}:{reason.line})" if reason.file else ""
    return f"{reason.text} [{reason.rule}]{place}"
