"""The decision of a policy, and the errors of policy engines.

A policy's result is the value of the Rego rule at `DECISION_PATH` (a path as in OPA's REST API):

    data.aip.decision = {"allow": bool, "reasons": [{"rule": id, "text": why}], "obligations": [{"kind": ..., ...}]}

`read_decision` turns that value into a `Decision`. An undefined or malformed value becomes a denial under the rule id `FAULT`.
Reasons and obligations are sorted, so that two engines that agree give equal decisions. Each reason has the file and line at
which its rule's id appears in the bundle.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final

import msgspec

from ...errors import AIPError, UserError

DECISION_PATH = "aip/decision"
# The rule id of a denial that comes from an error rather than from a rule of the bundle.
FAULT = "policy.fault"
REASONS_MAX = 64  # The maximum reasons kept per decision, since every error and audit entry carries them.
# A decision with more obligations than this becomes a denial: the policy is faulty, and dropping an obligation would be unsafe.
OBLIGATIONS_MAX = 64
# The size limit of a policy input, since evaluation time grows with it. An input holds facts about a message, never its
# payload.
INPUT_BYTES_MAX = 256 * 2**10
_json = msgspec.json.Encoder()
_ordered = msgspec.json.Encoder(order="deterministic")


class Undefined(Enum):
    """Rego's undefined: the result for a path that no rule defines. It is neither null nor false."""

    UNDEFINED = "undefined"


UNDEFINED: Final = Undefined.UNDEFINED


class PolicyError(AIPError):
    """A policy engine could not evaluate the policy. The message is denied under the rule `policy.fault`."""

    code = "policy.error"


class PolicyTimeout(PolicyError):
    """A policy engine ran out of time. The message is denied under the rule `policy.fault`."""

    code = "policy.timeout"
    retryable = True


class BundleRejected(UserError):
    """The policy bundle is unreadable, unsigned or unparsable, or fails its own tests."""

    code = "policy.bundle_rejected"
    default_hint = "`aip policy check FOLDER` lists every problem of a bundle"


class Reason(msgspec.Struct, frozen=True, order=True):
    """A rule that contributed to a decision: its id, its text, and its place in the bundle."""

    rule: str
    text: str
    file: str = ""
    line: int = 0


class Decision(msgspec.Struct, frozen=True):
    allow: bool
    reasons: tuple[Reason, ...] = ()
    obligations: tuple[dict[str, Any], ...] = ()
    revision: str = ""
    id: str = ""
    engine: str = ""


class _ReasonShape(msgspec.Struct):
    rule: str
    text: str


class _DecisionShape(msgspec.Struct):
    allow: bool
    reasons: list[_ReasonShape] = []
    obligations: list[dict[str, Any]] = []


def no_place(rule: str) -> tuple[str, int]:
    """Return an empty source location, for rules whose source is not available."""
    return "", 0


def read_decision(
    value: Any,
    revision: str,
    place_of: Callable[[str], tuple[str, int]] = no_place,
    *,
    id: str,
    engine: str,
    path: str = DECISION_PATH,
) -> Decision:
    """Convert the value of the Rego rule at `path` into a `Decision`. An undefined or malformed value becomes a denial."""
    if value is UNDEFINED:
        return denial(f"data.{path.replace('/', '.')} is undefined", id=id, engine=engine, revision=revision)
    try:
        shape = msgspec.convert(value, _DecisionShape)
    except msgspec.ValidationError as error:
        return denial(
            f"the policy's decision has the wrong shape: {error}", id=id, engine=engine, revision=revision
        )
    if len(shape.obligations) > OBLIGATIONS_MAX:
        text = f"{len(shape.obligations)} obligations, more than {OBLIGATIONS_MAX}"
        return denial(text, id=id, engine=engine, revision=revision)
    reasons = sorted(Reason(reason.rule, reason.text, *place_of(reason.rule)) for reason in shape.reasons)
    obligations = sorted(shape.obligations, key=_ordered.encode)
    return Decision(shape.allow, tuple(reasons[:REASONS_MAX]), tuple(obligations), revision, id, engine)


def denial(text: str, *, id: str, engine: str, revision: str = "") -> Decision:
    """Build the denial that is returned when the policy could not be evaluated."""
    return Decision(False, (Reason(FAULT, text),), (), revision, id, engine)


def is_fault(decision: Decision) -> bool:
    return not decision.allow and any(reason.rule == FAULT for reason in decision.reasons)


def same_decision(one: Decision, other: Decision) -> bool:
    """Return whether two engines' decisions agree. If either is an evaluation error, they agree as long as both deny."""
    if is_fault(one) or is_fault(other):
        return not one.allow and not other.allow
    return (one.allow, one.reasons, one.obligations) == (other.allow, other.reasons, other.obligations)


def format_decision(decision: Decision) -> str:
    """Format a decision as one line, so that a person can compare two decisions."""
    rules = "; ".join(f"{reason.rule}: {reason.text}" for reason in decision.reasons)
    obligations = msgspec.json.encode(decision.obligations).decode()
    return f"{'allow' if decision.allow else 'deny'} [{rules}] {obligations}"


def encode_input(input: Any) -> bytes:
    """Encode a policy input as JSON for the engines. Raises `PolicyError` if it cannot be encoded or is too large."""
    try:
        body = _json.encode(input)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise PolicyError(f"the input is not JSON: {error}") from error
    if len(body) > INPUT_BYTES_MAX:
        raise PolicyError(f"the input has {len(body)} bytes, more than {INPUT_BYTES_MAX}")
    return body
