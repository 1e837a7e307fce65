"""The obligation `approval`: an allowed message passes once a person has approved of it.

    {"kind": "approval", "approvers": ["role:editor", "user:ada"], "question": "…", "expires": "24h", "scope": "once"}

Here the obligation becomes a question that a run can ask (`aip.runtime.guard.approval`). The run finds out which persons have a
role, as for every gate (`aip.actors.runs`). The policy's input then names the persons who approved, with their roles, and the
policy no longer demands the approval. One that demands it again of the same approver would ask for ever, so it is refused.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from ...base.ids import base_type, name_of
from ...errors import AIPError, ApprovalNeeded, plain, to_record
from ...runtime import codec, waits
from ...runtime.guard.approval import QUESTION_CHARS_MAX
from ...runtime.waits import Asked
from .decision import PolicyError
from .rules import WRITE_RULE

KIND = "approval"
APPROVERS_MAX = 64  # Persons and roles that one question names.
SHOWN_CHARS_MAX = 800  # Of what is to be sent: a person reads it.
ROLE = "role:"
_NIL = b"\xc0"  # What a message without arguments carries.

Approver = Annotated[str, Meta(pattern=r"^(user|role):[^\s:=]{1,128}$")]


class UnclearApproval(PolicyError):
    """No person can give the demanded approval: its role does not exist, it has no approvers, or its duration is invalid."""

    code = "policy.approval"
    default_hint = 'such as {"kind": "approval", "approvers": ["role:editor"], "expires": "24h"}; see docs/guides/policies.md'


class ApprovalObligation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    kind: Literal["approval"]
    approvers: Annotated[tuple[Approver, ...], Meta(min_length=1, max_length=APPROVERS_MAX)]
    question: Annotated[str, Meta(max_length=QUESTION_CHARS_MAX // 4)] = ""
    expires: str = ""
    scope: Literal["once", "run"] = "once"
    rule: str = ""  # The rule of rules.yaml that demands it.


def approval_needed(
    duty: Mapping[str, Any],
    *,
    run: str,
    digest: str,
    description: str,
    approved: Sequence[str],
    seconds: Callable[[str], float | None],
    excluded: str = "",
) -> ApprovalNeeded:
    """The refusal with the question. `description` is that of the message or effect. Raises `UnclearApproval`."""
    try:
        read = msgspec.convert(duty, ApprovalObligation)
    except msgspec.ValidationError as error:
        raise UnclearApproval(f"invalid approval obligation: {error}") from None
    expires_s = seconds(read.expires) if read.expires else None
    if read.expires and not expires_s:
        raise UnclearApproval(f"an approval expires after {read.expires!r}, which is not a duration")
    who = ", ".join(read.approvers)
    question = read.question or "May this be done?"
    if again := sorted(set(read.approvers) & set(approved)):
        raise UnclearApproval(
            f"{again[0]} has already approved this, but the policy asks for the approval again",
            hint="let the rule look at input.approved",
        )
    asked = Asked(
        run=run,
        digest=digest,
        question=f"{question} {description}"[:QUESTION_CHARS_MAX],
        approvers=read.approvers,
        expires_s=expires_s,
        scope=read.scope,
        rule=read.rule,
        excluded=excluded,
    )
    return waits.approval_needed(
        asked,
        f"policy: this needs the approval of {who}"
        + (", since its conversation has read untrusted text" if read.rule == WRITE_RULE else ""),
        hint=f"the run asks for it: `aip approve {run}`"
        if run
        else "`aip approve` lists your pending approvals",
    )


def refuse_unanswerable(
    error: AIPError, run: str, has_anybody: Callable[[str], bool], owner_stands_in: bool = False
) -> AIPError:
    """The error of an attempt, or another one where it asks for an approval and no person has a role that could give it.

    `owner_stands_in` counts for the approval that a capability demands itself, and not for the policy's.
    """
    asked = waits.approval_in(to_record(error), run)
    if asked is None or (asked.agent and owner_stands_in):
        return error
    if any(not one.startswith(ROLE) or has_anybody(one.removeprefix(ROLE)) for one in asked.approvers):
        return error
    return UnclearApproval(
        f"no person has {', '.join(asked.approvers)}, so that the approval cannot be given",
        hint="give persons that role in members.principals of the policy's configuration, or in the project",
    )


def describe_message(run: str, sender: str, recipient: str, capability: str, payload: bytes) -> str:
    """A message on one line, for the person who is asked to approve: sender, recipient, capability and arguments."""
    value = codec.decode(payload or _NIL)
    return f"{_named(sender, run)} asks {_named(recipient, run)} for {capability} with {_shown(value)}"


def describe_effect(run: str, agent: str, description: str, request: Any) -> str:
    """An effect, for the person who is asked to approve: the connector's description, and the request itself."""
    return f"{_named(agent, run)} wants to {description}: {_shown(request)}"


def describe_own_effect(run: str, agent: str, key: str, name: str, payload: bytes) -> str:
    """An agent's own effect, for the person who is asked to approve: the message that the agent handles, since its code is
    unseen.
    """
    which = f" (key {key})" if key else ""
    return f"{_named(agent, run)} wants to do {name}{which} itself, asked with {_shown(codec.decode(payload or _NIL))}"


def _shown(value: Any) -> str:
    """The note that the value was cut stands before it, where the value cannot push it off the screen."""
    text = json.dumps(plain(value), ensure_ascii=False)
    if len(text) <= SHOWN_CHARS_MAX:
        return text
    return f"{len(text)} characters, of which only the first {SHOWN_CHARS_MAX} are shown: {text[:SHOWN_CHARS_MAX]}"


def _named(address: str, run: str) -> str:
    return name_of(address.partition("/")[2], run) or base_type(address)
