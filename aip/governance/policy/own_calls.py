"""Applies the policy to an agent's calls of its own capabilities. Such calls need no allow rule, but every deny rule applies.

This module overrides a denial only if a missing allow rule caused it. Two conditions must hold. First, the denial must cite
only the rule `decision.default`. However, a deny rule that gives no reason looks the same. So second, the policy must also deny
the same call with a made-up capability name. If the policy allows that call, a deny rule caused the original denial, and the
denial stays.

The policy that ships with AIP leaves obligations, such as required approvals, out of a denial. So after overriding a denial,
this module queries the obligation rules directly. This also works with the policies of older releases, which stay active after
an upgrade.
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
