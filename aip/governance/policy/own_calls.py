"""Applies the policy to an agent's calls of its own capabilities. Such calls need no allow rule, but every deny rule applies.

A denial is overridden only if its cause is a missing allow rule. Two tests establish that: the denial cites only the rule
`decision.default`, and the policy also denies the same call to an unknown capability. If the policy allows the unknown
capability, the denial must come from a deny rule that gives no reason, and so it stays.

The policy that ships with AIP includes obligations only in decisions that allow. So after overriding a denial, this module
queries the obligation rules directly. This also works with the policies of older releases, which stay active after an upgrade.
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
UNKNOWN = "aip.unknown"  # A capability name that no agent has.
OBLIGATIONS = tuple(f"aip/{name}/obligations" for name in ("approval", "labels", "rules", "untrusted"))
GRANTED = Reason("own.granted", "an agent may call its own capabilities")


class PolicyWithOwnCalls(ActivePolicy):
    """An `ActivePolicy` that lets an agent call its own capabilities without a grant."""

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
            results = [self._engine.evaluate(path, input) for path in OBLIGATIONS]
        except AIPError as error:
            text = f"the policy could not be evaluated: {error.message}"
            return denial(text, id=id, engine=decision.engine, revision=decision.revision)
        obligations = [
            obligation
            for result in results
            if isinstance(result, list)
            for obligation in result
            if isinstance(obligation, dict)
        ]
        return msgspec.structs.replace(
            decision, allow=True, reasons=(GRANTED,), obligations=tuple(obligations)
        )


def _is_own(input: Input) -> bool:
    sender = input.subject.address
    return input.kind in ("call", "tell", "stream") and "/" in sender and sender == input.target.address
