"""The policy on an agent's calls of its own capabilities: they need no grant, and every rule against them holds.

A denial is a mere lack of a grant if it names no rule but `decision.default`, and the policy denies the same call of a capability
that it cannot know, too. The second condition finds the rules of policies that give no reasons.

The shipped rules compute obligations only for what they allow, so these are asked for by their own paths. That works with the
rules of every release, which a home keeps until its owner loads others.
"""

from __future__ import annotations

from typing import Any

import msgspec

from ...errors import AIPError
from .decision import Decision, Reason, denial
from .enforcement import ActivePolicy
from .engine import PolicyEngine
from .input import Input

NO_GRANT = "decision.default"
UNKNOWN = "aip.unknown"  # No agent has this capability.
OBLIGATIONS = tuple(f"aip/{name}/obligations" for name in ("approval", "labels", "rules", "untrusted"))
GRANTED = Reason("own.granted", "an agent may call its own capabilities")


class PolicyWithOwnCalls(ActivePolicy):
    """Decides by the policy in force, which need not grant own calls."""

    _engine: PolicyEngine

    def activate(self, engine: PolicyEngine) -> None:
        self._engine = engine
        super().activate(engine)

    def decide(self, input: Input | dict[str, Any], *, id: str) -> Decision:
        decision = super().decide(input, id=id)
        if decision.allow or not isinstance(input, Input) or not _is_own(input):
            return decision
        if any(reason.rule != NO_GRANT for reason in decision.reasons):
            return decision
        if super().decide(msgspec.structs.replace(input, capability=UNKNOWN), id=id).allow:
            return decision
        try:
            found = [self._engine.evaluate(path, input) for path in OBLIGATIONS]
        except AIPError as error:
            text = f"the policy could not be evaluated: {error.message}"
            return denial(text, id=id, engine=decision.engine, revision=decision.revision)
        duties = [duty for some in found if isinstance(some, list) for duty in some if isinstance(duty, dict)]
        return msgspec.structs.replace(decision, allow=True, reasons=(GRANTED,), obligations=tuple(duties))


def _is_own(input: Input) -> bool:
    sender = input.subject.address
    return input.kind in ("call", "tell", "stream") and "/" in sender and sender == input.target.address
