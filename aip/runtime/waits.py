"""Represents the waits of a piece of work as one error, which ends the current turn.

Concurrent branches of a turn may wait for different things: approvals, answers, the outcome of an effect, budget, or a time.
`combined` merges these waits into one error. `WAITS` ranks the kinds of wait, and the merged error takes the class and details
of the top-ranked wait. Its `details["waits"]` lists all the waits.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import msgspec

from ..base.ids import event_queue
from ..errors import (
    AIPError,
    ApprovalNeeded,
    BudgetExceeded,
    Cancelled,
    EffectInDoubt,
    ErrorRecord,
    InputNeeded,
    Sleeping,
    UsageError,
    from_record,
    to_record,
)

WAITS = (ApprovalNeeded, InputNeeded, EffectInDoubt, BudgetExceeded, Sleeping)
DOUBT = "e-"  # The id prefix of an effect in doubt.
RESTORED = "restored"  # The wait id of work that is on hold after a restore.
# The error code of work that needs a code change. After the change, a manual retry continues the work.
DIVERGED = "steps.diverged"
CANCEL = "aip.cancel"  # The label of an attempt that cancels its work, so that the `finally` blocks run.
# The key in the details of a wait that a called durable capability has ended in. Its callers' clean-ups must reach that work.
OF_DURABLE_WORK = "of_durable_work"
LOGIN_FIELD = "x-aip-login"  # The key in a question's schema that holds the id of the login that answers it.


class RuleTotal(NamedTuple):
    """A rule's running total including one call's `amount`. Both are in millionths (`guard/totals.py`)."""

    rule: str
    key: str
    period: Literal["", "per_day", "per_month"]
    amount: int
    total: int
    # If true, an approval is valid only while the running total is at most `total`, unless the approver accepts a higher one.
    is_binding: bool = False


class WaitRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request that a task or message waits on: an approval, a question, an event or an effect in doubt (`guard/waiting.py`).

    `scope` sets whether an approval covers this piece of work or the whole run. If `schema` is set, the request is an agent's
    question (`guard/question.py`), and `digest` is the question's id.
    """

    run: str
    digest: str
    question: str
    approvers: tuple[str, ...]
    expires_s: float | None = None
    scope: Literal["once", "run"] = "once"
    schema: dict[str, Any] | None = None
    # The next three fields describe the call to approve. They are set only if the called agent requests the approval.
    agent: str = ""
    capability: str = ""
    pieces: tuple[str, ...] = ()  # The arguments as JSON, split so that an error does not truncate them.
    goes_on: bool = False
    rule: str = ""  # The rule that requires the approval.
    is_unlabelled: bool = False  # Whether the work is known to have seen no labelled data.
    excluded: str = ""  # The requester, if they may not decide.
    # Four fields that are set only if an approver may edit the call: its digest, idempotency key, recipient and JSON Schema.
    call: str = ""
    key: str = ""
    address: str = ""
    takes: Any = None
    corrected: tuple[str, ...] = ()  # The arguments that another approver has changed.
    description: str = ""  # The docstring of the capability or tool.
    condition: str = ""  # The `when` condition of the capability's own approval.
    event: str = ""  # The name of the external event that ends this wait instead of a person.
    totals: tuple[RuleTotal, ...] = ()  # The totals of the rules that can require approval for this call.
    ruled_call: str = (
        # The call's digest, if a rule requires the approval. A denial is tied to this digest, so it outlasts a rule change.
        ""
    )

    @property
    def kind(self) -> Literal["approval", "question", "login", "event", "doubt", "restored"]:
        if self.digest == RESTORED:
            return "restored"
        if self.schema is not None:
            return "login" if LOGIN_FIELD in self.schema else "question"
        return "event" if self.event else "doubt" if self.is_doubt else "approval"

    @property
    def size_chars(self) -> int:
        return sum(map(len, self.pieces))

    @property
    def is_doubt(self) -> bool:
        """Whether this waits for the outcome of an effect in doubt. `digest` is then the effect's id."""
        return self.digest.startswith(DOUBT)

    @property
    def arguments(self) -> Any:
        """The exact arguments of the call to approve. None if the request merely describes them in its `question`."""
        return json.loads("".join(self.pieces)) if self.pieces else None


def approval_needed(asked: WaitRequest, message: str, hint: str = "") -> ApprovalNeeded:
    """Return the error that carries a request for approval to the run or the broker. `approval_in` reads it."""
    return ApprovalNeeded(message, hint=hint, approval=msgspec.structs.asdict(asked))


def approval_in(error: AIPError | ErrorRecord | None, run: str | None = None) -> WaitRequest | None:
    """Return the request in an `ApprovalNeeded`; None for any other error, or for a request of another run than `run`."""
    if error is None or error.code != ApprovalNeeded.code:
        return None
    try:
        asked = msgspec.convert(error.details.get("approval"), WaitRequest)
    except msgspec.ValidationError:
        return None  # Agent code raised this error, not a guard.
    return asked if run in (None, asked.run) else None


def cancelled(agent: str) -> Cancelled:
    """Build the error that ends work whose attempt has the label `CANCEL`."""
    return Cancelled(
        f"the work of {agent} was cancelled",
        hint="once its clean-up has acted, only a retry with --fresh does it again",
    )


def stop_of(error: AIPError | None) -> Literal["", "waiting", "cut"]:
    """Classify the error that stopped a turn: "waiting" for a wait, "cut" for any other error, "" for none."""
    return "" if error is None else "waiting" if isinstance(error, WAITS) else "cut"


def combined(errors: Sequence[AIPError]) -> AIPError:
    """Combine several waits into one error. Questions are merged, and of several sleeps only the earliest is kept."""
    if len(errors) == 1:
        return errors[0]
    distinct: dict[Any, AIPError] = {}
    for error in sorted((wait for given in errors for wait in each(given)), key=_rank):
        first = distinct.setdefault(_identity(error), error)
        if first is not error and isinstance(error, InputNeeded):
            distinct[_identity(error)] = _with_questions(first, error)
    first, *others = distinct.values()
    if not others:
        return first
    result = from_record(to_record(first))
    result.details["waits"] = [msgspec.structs.asdict(to_record(wait)) for wait in distinct.values()]
    return result


def each(error: AIPError) -> list[AIPError]:
    """Return the errors that were `combined` into this one, or `[error]` if it is not a combination."""
    waits = error.details.get("waits")
    if not waits or not isinstance(error, WAITS):
        return [error]
    try:
        rows = [[wait[name] for name in ErrorRecord.__struct_fields__] for wait in waits]
        return [from_record(record) for record in msgspec.convert(rows, list[ErrorRecord])]
    except (KeyError, TypeError, msgspec.ValidationError):
        return [error]  # The detail `waits` is malformed, so agent code must have set it.


def records(error: ErrorRecord) -> list[ErrorRecord]:
    """Like `each`, but for an `ErrorRecord`."""
    return [to_record(wait) for wait in each(from_record(error))] if "waits" in error.details else [error]


def doubt_in(error: AIPError | ErrorRecord) -> str:
    """Return the id with which a person resolves an `EffectInDoubt`, or "" for any other error."""
    id = error.details.get("doubt")
    return id if error.code == EffectInDoubt.code and isinstance(id, str) and id.startswith(DOUBT) else ""


class Event(NamedTuple):
    """A wait for an external event. `id` is unique to the wait, and the same in every attempt."""

    name: str
    id: str


def event_in(error: AIPError | ErrorRecord) -> Event | None:
    """Return the event that a `Sleeping` error waits for, or None if there is none."""
    name, id = error.details.get("event"), error.details.get("wait")
    if (
        error.code != Sleeping.code
        or not isinstance(name, str)
        or not isinstance(id, str)
        or not id.isalnum()
    ):
        return None
    try:
        event_queue(name)
    except UsageError:  # AIP never waits for an invalid event name, so agent code must have built `error`.
        return None
    return Event(name, id)


def how_to_resolve(doubt: str) -> str:
    return f"aip effects resolve {doubt} --happened [--result JSON] | --not-happened"


def not_a_decision(doubt: str) -> UsageError:
    """Build the error for an attempt to approve or deny an effect in doubt.

    This is refused so that a script that denies everything cannot cause a payment to be repeated.
    """
    return UsageError(
        f"{doubt[:80]} is an effect in doubt, which is neither approved nor denied",
        hint=f"check the outside system, then: {how_to_resolve(doubt[:80])}",
    )


def _rank(error: AIPError) -> tuple[int, float]:
    place = next((place for place, kind in enumerate(WAITS) if isinstance(error, kind)), len(WAITS))
    until_s = error.details.get("until_s")
    return place, until_s if isinstance(until_s, int | float) else math.inf


def _identity(error: AIPError) -> Any:
    """Return a key that is equal for errors that represent the same wait."""
    if isinstance(error, InputNeeded | Sleeping):
        return event_in(error) or error.code
    if asked := approval_in(error):
        return asked.digest, asked.approvers
    return doubt_in(error) or msgspec.json.encode(to_record(error))


def _with_questions(first: AIPError, other: AIPError) -> AIPError:
    both = from_record(to_record(first))
    known = both.details.get("questions") or []
    more = to_record(other).details.get("questions") or []
    both.details["questions"] = [*known, *(question for question in more if question not in known)]
    return both
