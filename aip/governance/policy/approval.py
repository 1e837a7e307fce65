"""The `approval` obligation: a message that the policy allows passes only after a person has approved it.

    {"kind": "approval", "approvers": ["role:editor", "user:ada"], "question": "…", "expires": "24h", "scope": "once"}

This module turns the obligation into an approval request (`aip.runtime.guard.approval`). The run looks up which persons have
the requested roles (`aip.actors.runs`). After an approval, the policy's input lists the approvers and their roles, and the
policy must stop demanding the approval. If it demands the same approver again, the message is refused, since it would wait
forever.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal

import msgspec

from ...base.formats.amounts import duration_s
from ...base.ids import base_type, name_of
from ...errors import AIPError, ApprovalNeeded, plain, to_record
from ...runtime import codec, waits
from ...runtime.guard.approval import QUESTION_CHARS_MAX
from ...runtime.state.shared_keys import unmarked
from .decision import PolicyError
from .rules import WRITE_RULE

KIND = "approval"
APPROVERS_MAX = 64  # The maximum number of persons and roles that one approval request may name.
SHOWN_CHARS_MAX = 800  # The maximum length of the arguments shown to the approver.
ROLE = "role:"

Approver = Annotated[str, msgspec.Meta(pattern=r"^(user|role):[^\s:=]{1,128}$")]


class UnclearApproval(PolicyError):
    """The required approval is impossible: its role does not exist, it has no approvers, or its duration is invalid."""

    code = "policy.approval"
    default_hint = 'such as {"kind": "approval", "approvers": ["role:editor"], "expires": "24h"}; see docs/guides/rules.md'


class ApprovalObligation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    kind: Literal["approval"]
    approvers: Annotated[tuple[Approver, ...], msgspec.Meta(min_length=1, max_length=APPROVERS_MAX)]
    question: Annotated[str, msgspec.Meta(max_length=QUESTION_CHARS_MAX // 4)] = ""
    expires: str = ""
    scope: Literal["once", "run"] = "once"
    rule: str = ""  # The rule in rules.yaml that demands the approval.


def approval_needed(
    duty: Mapping[str, Any],
    *,
    run: str,
    digest: str,
    description: str,
    approved: Sequence[str],
    excluded: str = "",
    allows_requester: bool = False,
    effect_key: str = "",
    totals: tuple[waits.RuleTotal, ...] = (),
) -> ApprovalNeeded:
    """Build the `ApprovalNeeded` error for the policy's approval obligation `duty`. Raises `UnclearApproval` if it is invalid.

    `description` is shown to the approver. `excluded` is a person who may not approve, and `totals` bind the approval.
    """
    try:
        obligation = msgspec.convert(duty, ApprovalObligation)
    except msgspec.ValidationError as error:
        raise UnclearApproval(f"invalid approval obligation: {error}") from None
    expires_s = duration_s(obligation.expires) if obligation.expires else None
    if obligation.expires and not expires_s:
        raise UnclearApproval(
            f"invalid `expires` in an approval obligation: {obligation.expires!r}, which is not a duration"
        )
    approvers = ", ".join(obligation.approvers)
    question = obligation.question or "May this be done?"
    if again := sorted(set(obligation.approvers) & set(approved)):
        raise UnclearApproval(
            f"{again[0]} has already approved this, but the policy asks for the approval again",
            hint="make the rule check `input.approved` before it demands an approval",
        )
    request = waits.ApprovalWait(
        run=run,
        digest=digest,
        question=f"{question} {description}"[:QUESTION_CHARS_MAX],
        approvers=obligation.approvers,
        expires_s=expires_s,
        scope=obligation.scope,
        rule=obligation.rule,
        excluded=excluded,
        allows_requester=allows_requester,
        key=effect_key,
        totals=totals,
    )
    return waits.approval_needed(
        request,
        f"policy: this needs the approval of {approvers}"
        + (", since its conversation has read untrusted text" if obligation.rule == WRITE_RULE else ""),
        hint=f"the run asks for it: `aip approve {run}`"
        if run
        else "`aip approve` lists your pending approvals",
    )


def refuse_unanswerable(
    error: AIPError, run: str, has_anybody: Callable[[str], bool], owner_stands_in: bool = False
) -> AIPError:
    """Return an `UnclearApproval` if `error` requests an approval that nobody can give. Otherwise return `error`.

    Nobody can approve if all approvers are roles, and `has_anybody(role)` is false for each. With `owner_stands_in`, the
    platform's owner can approve instead, if a capability itself requested the approval. The owner cannot stand in if the policy
    requested it.
    """
    request = waits.approval_in(to_record(error), run)
    if request is None or (request.agent and owner_stands_in):
        return error
    if any(
        not approver.startswith(ROLE) or has_anybody(approver.removeprefix(ROLE))
        for approver in request.approvers
    ):
        return error
    return UnclearApproval(
        f"no person has {', '.join(request.approvers)}, so that the approval cannot be given",
        hint="give persons that role in members.principals of the policy's configuration, or in the project",
    )


def describe_message(run: str, sender: str, recipient: str, capability: str, payload: bytes) -> str:
    """Describe a message to its approver in one line, with sender, recipient, capability and arguments."""
    value = codec.decode(payload or codec.NIL)
    return f"{_named(sender, run)} asks {_named(recipient, run)} for {capability} with {_shown(value)}"


def describe_effect(run: str, agent: str, description: str, request: Any) -> str:
    """Describe an effect to its approver, with the connector's description and the request itself."""
    return f"{_named(agent, run)} wants to {description}: {_shown(request)}"


def describe_own_effect(run: str, agent: str, key: str, name: str, payload: bytes) -> str:
    """Return the text that an approver sees for an effect that an agent performs in its own code.

    The platform cannot see that code, so the description shows the message that the agent is handling.
    """
    which = f" (key {unmarked(key)})" if key else ""
    return f"{_named(agent, run)} wants to do {name}{which} itself, asked with {_shown(codec.decode(payload or codec.NIL))}"


def _shown(value: Any) -> str:
    """Format a value as JSON for an approver. Any truncation notice comes first, so that a long value cannot hide it."""
    text = json.dumps(plain(value), ensure_ascii=False)
    if len(text) <= SHOWN_CHARS_MAX:
        return text
    return f"{len(text)} characters, of which only the first {SHOWN_CHARS_MAX} are shown: {text[:SHOWN_CHARS_MAX]}"


def _named(address: str, run: str) -> str:
    return name_of(address.partition("/")[2], run) or base_type(address)
