"""The state machine that ends a wait for a person or an event, for both tasks and messages.

    ending = decide(id, asked, Decision(approve=True), Decider("user:ada"), due_at_s, now_s)    # Raises if it is refused.
    sequel = follows(asked, ending)    # Whether the work goes on, and with which permissions and answers.

`TRANSITIONS` lists the verdicts that each kind of wait accepts, and what then happens to the work. A wait ends only once. A
repeated, late or unauthorised decision changes nothing.

A *gate* is a task of a plan that waits for a person's decision. It counts as an approval, although it has no call to approve.
If a gate expires, its `default` decision applies.

A wait is stored with its work: in the journal of its run (`aip/orchestration/machine/decision.py`), or of its message
(`aip/messaging/approvals.py`). So one write both ends the wait and releases the work, and the journal's order shows whether an
expiry or a cancellation came first. A separate store for all waits would need a commit across two processes each time.

Programs rely on these differences between a wait in a task and a wait in a message:

                                   in a task                       in a message
    a wait without `expires`       lasts for ever                  expires after seven days
    work that a denial ends        fails with `gate.denied`        is `refused`, or `expired`
    a repeated decision by id      raises `UsageError`             raises `NotFound`
    a question is answered by      anybody who may approve gates   the message's sender
    an invalid answer              is refused                      makes the agent ask again
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

import msgspec

from ...base.ids import council_of
from ...base.principals import is_same
from ...errors import Denied, UsageError
from ..waits import AnyWait, ApprovalWait, DoubtWait, ExternalEventWait, how_to_resolve
from .approval import Grant, denial
from .approvers import PENDING_HINT, approving_role, excluded_from
from .correction import Correction, as_arguments, correct, not_correctable
from .totals import grown, seen_totals, total_grants


class Verdict(Enum):
    APPROVE = auto()
    CORRECT = auto()  # The call is approved with changed arguments.
    DENY = auto()
    ANSWER = auto()
    DECLINE = auto()
    DELIVER = auto()  # The external event has arrived.
    RESOLVE = auto()  # The outcome of the effect is known.
    EXPIRE = auto()


class Next(Enum):
    """The next step of waiting work after a verdict."""

    GRANTED = auto()  # The work is retried with the permissions that the approver gave.
    ANSWERED = auto()  # The work is retried with the answer, which is None if the person declined.
    DENIED = auto()  # Durable work is retried with the denial among its answers. Other work ends.
    REPEATED = auto()  # The work is retried unchanged, and discovers the outcome itself.
    ENDED = auto()


_OF_QUESTION = {Verdict.ANSWER: Next.ANSWERED, Verdict.DECLINE: Next.ANSWERED, Verdict.EXPIRE: Next.ENDED}
TRANSITIONS: Mapping[str, Mapping[Verdict, Next]] = {
    "approval": {
        Verdict.APPROVE: Next.GRANTED,
        Verdict.CORRECT: Next.GRANTED,
        Verdict.DENY: Next.DENIED,
        Verdict.EXPIRE: Next.DENIED,
    },
    "question": _OF_QUESTION,
    "login": _OF_QUESTION,
    "event": {Verdict.DELIVER: Next.REPEATED, Verdict.EXPIRE: Next.REPEATED},
    "doubt": {Verdict.RESOLVE: Next.REPEATED, Verdict.EXPIRE: Next.ENDED},
    # The kinds of wait below concern a whole run or many messages, and cannot be approved or denied. Other commands end them.
    "budget": {},
    "failed": {},
    "stalled": {},
    "restored": {},
    "failed_run": {},
    "abandoned": {},
    "dropped": {},
    "failing_update": {},
}
_OTHER_ENDS = {
    "restored": (
        "is restored work, which is",
        "release, cancel or resolve it instead: see `aip restored --help`",
    ),
    "event": ("waits for an event, which is", "deliver it: aip event {event}"),
    "budget": ("waits for budget, which is", "raise it: aip resume {id} --budget UNIT=AMOUNT"),
    **dict.fromkeys(("failed", "stalled"), ("is", "see `aip messages retry --help`")),
    **dict.fromkeys(
        ("failed_run", "abandoned", "dropped", "failing_update"), ("is", "see `aip stranded --help`")
    ),
}


class Decision(msgspec.Struct, frozen=True):
    """A person's yes or no, with every value that goes with it. The layers between the person and `decide` pass it on whole."""

    approve: bool
    comment: str = ""
    answer: Any = None  # The answer to a question.
    arguments: Any = None  # The call's arguments, as corrected by the approver.
    totals: dict[str, int] = {}  # Each rule's running total in millionths, as the person saw it.

    @classmethod
    def given(cls, approve: bool, *, arguments: Any = None, totals: Any = None, **others: Any) -> Decision:
        """Build a decision from the values that the SDK and the REST API take. Raises `InvalidPayload` or `UsageError`."""
        return cls(
            approve,
            arguments=None if arguments is None else as_arguments(arguments),
            totals={} if totals is None else seen_totals(totals),
            **others,
        )

    def fields(self) -> dict[str, Any]:
        """Return the fields for a request. Those with their default are left out, since an older receiver may refuse them."""
        bare, fields = Decision(self.approve), msgspec.structs.asdict(self)
        return {
            name: value for name, value in fields.items() if name == "approve" or value != getattr(bare, name)
        }


class Decider(NamedTuple):
    """The person who decides, and their roles. The platform looks these up, so they are no part of a `Decision`."""

    by: str
    roles: Collection[str] = ()
    council: str = ""  # The council (a group of voting projects) whose signed decision this is.
    is_owner: bool = False  # Whether this is the platform's owner.


@dataclass(frozen=True, slots=True)
class Ending:
    """How a wait ended. `by` is the deciding person, or "" if there is none; `role` is the approver role that they used."""

    verdict: Verdict
    by: str = ""
    role: str = ""
    # The person's decision, whose `totals` are those that the approval accepts (`totals.grown`).
    decision: Decision = field(default=Decision(approve=False))
    correction: Correction | None = None


@dataclass(frozen=True, slots=True)
class Sequel:
    """The result of an ended wait: whether the work is retried, and with which grants and answers."""

    goes_on: bool
    grants: tuple[Grant, ...] = ()
    answers: Mapping[str, Any] = field(default_factory=dict)


def decide(
    id: str,
    asked: AnyWait,
    decision: Decision,
    decider: Decider,
    due_at_s: float | None,
    now_s: float,
    requester: str = "",
    **details: str,
) -> Ending:
    """Validate a decision on an open wait, and return its `Ending`. `details` are added to the error for a non-approver.

    `requester` is the person for whom the work is done, or "" for the owner. Raises `UsageError`, `Denied` or `InvalidPayload`,
    and the wait then stays open.
    """
    event = asked.event if isinstance(asked, ExternalEventWait) else ""
    check_decidable(asked.digest if isinstance(asked, DoubtWait) else id, asked.kind, event)
    check_in_time(id, due_at_s, now_s)
    is_own = isinstance(asked, ApprovalWait) and (
        is_same(decider.by, requester) if requester else decider.is_owner
    )
    if decision.approve and is_same(decider.by, excluded_from(asked, requester, decider.is_owner)):
        raise Denied(
            f"{decider.by} requested this, and may not approve it",
            hint="ask another of its approvers, or deny it to withdraw it",
        )
    role = _role(id, asked, decider, details, withdraws=is_own and not decision.approve)
    verdict = verdict_of(id, asked.kind, decision)
    if not isinstance(asked, ApprovalWait):
        return Ending(verdict, decider.by, role, decision)
    correction = correct(asked, decision.arguments, decision.approve, decider.by, decision.comment)
    accepted = msgspec.structs.replace(
        decision, totals=grown(asked, decision.totals) if decision.approve else {}
    )
    return Ending(Verdict.CORRECT if correction else verdict, decider.by, role, accepted, correction)


def follows(asked: AnyWait, ending: Ending) -> Sequel:
    """Return how the waiting work continues after this ending."""
    match TRANSITIONS[asked.kind][ending.verdict]:
        case Next.GRANTED if isinstance(asked, ApprovalWait):
            grants = [Grant(asked.digest, by) for by in (ending.by, ending.role) if by]
            if ending.correction:
                grants = ending.correction.grants(ending.by, ending.role)
            return Sequel(True, (*grants, *total_grants(asked, ending.decision.totals)))
        case Next.ANSWERED:
            return Sequel(True, answers={asked.digest: ending.decision.answer})
        case Next.DENIED if isinstance(asked, ApprovalWait):
            return Sequel(
                asked.goes_on,
                answers={asked.digest: denial(ending.by, ending.decision.comment, asked.ruled_call)},
            )
        case following:
            return Sequel(following is Next.REPEATED)


def verdict_of(id: str, kind: str, decision: Decision, event: str = "") -> Verdict:
    """Translate a yes or no into the verdict for this kind of wait. Raises `UsageError` if the decision does not fit."""
    check_decidable(id, kind, event)
    takes = TRANSITIONS[kind]
    yes, no = (
        (Verdict.ANSWER, Verdict.DECLINE) if Verdict.ANSWER in takes else (Verdict.APPROVE, Verdict.DENY)
    )
    verdict = yes if decision.approve else no
    if verdict is Verdict.ANSWER and decision.answer is None:
        raise UsageError(
            f"{id} asks for an answer, but got none", hint="give it with --answer, or decline with --deny"
        )
    if verdict is not Verdict.ANSWER and decision.answer is not None:
        raise UsageError(f"an answer was given, but this decision on {id} takes none", hint="leave it out")
    if decision.arguments is not None and Verdict.CORRECT not in takes:
        raise not_correctable()
    return verdict


def is_decidable(kind: str) -> bool:
    """Whether a person's yes or no ends a wait of this kind."""
    return not TRANSITIONS[kind].keys().isdisjoint((Verdict.APPROVE, Verdict.ANSWER))


def check_decidable(id: str, kind: str, event: str = "") -> None:
    """Raise `UsageError` if this kind of wait cannot be approved or denied. The hint says how to end it instead."""
    if is_decidable(kind):
        return
    if kind == "doubt":  # A script that denies everything must not cause a payment to be repeated.
        raise UsageError(
            f"{id[:80]} is an effect in doubt, which is neither approved nor denied",
            hint=f"check the outside system, then: {how_to_resolve(id[:80])}",
        )
    what, hint = _OTHER_ENDS[kind]
    raise UsageError(
        f"cannot decide: {id[:120]} {what} neither approved nor denied",
        hint=hint.format(id=id[:120], event=event[:200]),
    )


def is_over(due_at_s: float | None, now_s: float) -> bool:
    """Return whether a wait has expired, even if its timer has not fired yet."""
    return due_at_s is not None and now_s >= due_at_s


def check_in_time(id: str, due_at_s: float | None, now_s: float) -> None:
    if is_over(due_at_s, now_s):
        raise not_open(id, "it has expired")


def not_open(id: str, why: str) -> UsageError:
    """Build the error for a decision that is late or repeated."""
    return UsageError(f"{id[:120]} is not waiting for a decision; {why}", hint=PENDING_HINT)


def _role(id: str, asked: AnyWait, decider: Decider, details: Mapping[str, str], *, withdraws: bool) -> str:
    if council := council_of(asked.approvers):
        if decider.council == council:
            return ""
        fault = f"only the council {council} decides {id}"
        hint = (
            f"find the question with `aip council show {council}`, then `aip council vote {council} NUMBER`"
        )
    elif (role := approving_role(asked.approvers, decider.by, decider.roles)) is not None or withdraws:
        return role or ""
    else:
        fault = f"{decider.by} may not decide {id}"
        hint = f"ask one of its approvers: {', '.join(asked.approvers)}"
    raise Denied(fault, hint=hint, **details, approvers=list(asked.approvers))
