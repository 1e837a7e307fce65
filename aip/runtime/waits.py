"""The six types of wait (`AnyWait`), and their encoded forms.

    edge                 encoded form                    decoded by
    an attempt's reply   the details of an error         `wait_in`; `guard.waiting.waits_in` for several waits and questions
    a run's journal      a `WaitRequest`                 `WaitRequest.typed`
    the broker's store   the error, in a `states.Wait`   `Wait.approval`, `wait_index.asks`

Code between these edges matches on the types. Agent code can raise an error with any details, so a decoder returns no wait for
details that are malformed, or that belong to another kind of wait than their error.

Concurrent branches of a turn may wait for different things: approvals, answers, the outcome of an effect, budget, or a time.
`combined` merges these waits into one error. `WAITS` ranks the kinds of wait, and the merged error takes the class and details
of the top-ranked wait. Its `details["waits"]` lists all the waits.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, ClassVar, Literal, NamedTuple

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
    WorkRestored,
    from_record,
    to_record,
)

WAITS = (ApprovalNeeded, InputNeeded, EffectInDoubt, BudgetExceeded, Sleeping)
DOUBT = "e-"  # The id prefix of an effect in doubt.
HELD_KEY = DOUBT + "key"  # The id prefix of a doubt about the name of a business key (`state/key_names.py`).
OPERATORS = ("role:operator",)
RESTORED = "restored"  # The wait id of work that is on hold after a restore.
# The error code of work that needs a code change. After the change, a manual retry continues the work.
DIVERGED = "steps.diverged"
# AIP cannot know of work that a person has finished outside it, so each list of diverged messages says this.
RETRIED_BY_RELEASE = (
    "A later release retries these by itself. If you finish one by hand, run `aip messages dismiss ID`."
)
# This key in the details of that error says that the code cannot read the agent's stored state.
UNFIT_STATE = "unfit_state"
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


class _Wait(msgspec.Struct, frozen=True, kw_only=True):
    run: str
    digest: str  # The id of the wait, which is the same in every attempt.
    question: str
    approvers: tuple[str, ...]

    def stored(self) -> WaitRequest:
        return WaitRequest(**msgspec.structs.asdict(self))


class WaitRequest(_Wait, frozen=True, kw_only=True):
    """The stored form of a wait. It has the fields of an approval, and the `schema` and `event` of the other types.

    `scope` sets whether an approval covers this piece of work or the whole run.
    """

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
    # The call's digest, idempotency key, recipient and JSON Schema. Only the recipient is set if no approver may edit the call.
    # The approval of an effect has a `key` too. Without a `capability`, that has the form `NAME:KEY`.
    call: str = ""
    key: str = ""
    address: str = ""
    takes: Any = None
    corrected: tuple[str, ...] = ()  # The arguments that another approver has changed.
    description: str = ""  # The docstring of the capability or tool.
    condition: str = ""  # The `when` condition of the capability's own approval.
    event: str = ""  # The name of the external event that ends this wait instead of a person.
    totals: tuple[RuleTotal, ...] = ()  # The totals of the rules that can require approval for this call.
    # The call's digest, if a rule requires the approval. A denial is tied to this digest, so it outlasts a rule change.
    ruled_call: str = ""
    allows_requester: bool = False  # Whether `exclude_requester: false` was written (`guard/approvers.py`).
    fixed: tuple[str, ...] = ()  # The paths of the business key (`once_per`), which no correction may change.

    def typed(self) -> AnyWait:
        """Return the wait that this form stores. It is an approval only if it has no mark of another type."""
        kind: type[AnyWait] = DoubtWait if self.is_doubt else ApprovalWait
        if self.schema is not None:
            kind = LoginWait if LOGIN_FIELD in self.schema else QuestionWait
        elif self.event or self.digest == RESTORED:
            kind = ExternalEventWait if self.event else RestoredWait
        return kind(**{name: getattr(self, name) for name in kind.__struct_fields__})

    @property
    def is_doubt(self) -> bool:
        return self.digest.startswith(DOUBT)

    @property
    def size_chars(self) -> int:
        return sum(map(len, self.pieces))

    @property
    def arguments(self) -> Any:
        """The exact arguments of the call to approve. None if the request merely describes them in its `question`."""
        return json.loads("".join(self.pieces)) if self.pieces else None


class ApprovalWait(WaitRequest, frozen=True, kw_only=True):
    """Work waits for a person to approve, correct or deny a call (`guard/approval.py`)."""

    kind: ClassVar[str] = "approval"
    schema: None = None
    event: Literal[""] = ""


class QuestionWait(_Wait, frozen=True, kw_only=True):
    """Work waits for the answer to an agent's question (`guard/question.py`). Only a question for a person has a `schema`."""

    kind: ClassVar[str] = "question"
    schema: dict[str, Any]


class LoginWait(QuestionWait, frozen=True, kw_only=True):
    """Work waits for a person to log in, which answers the question."""

    kind: ClassVar[str] = "login"


class ExternalEventWait(_Wait, frozen=True, kw_only=True):
    """Work waits for the external event with the name `event`."""

    kind: ClassVar[str] = "event"
    event: str
    goes_on: bool = True


class DoubtWait(_Wait, frozen=True, kw_only=True):
    """Work waits for a person to state the outcome of the effect with the id `digest`."""

    kind: ClassVar[str] = "doubt"
    goes_on: bool = True


class RestoredWait(_Wait, frozen=True, kw_only=True):
    """Work from a backup waits for a person to release, cancel or resolve it."""

    kind: ClassVar[str] = RESTORED


AnyWait = ApprovalWait | QuestionWait | LoginWait | ExternalEventWait | DoubtWait | RestoredWait


def approval_needed(asked: WaitRequest, message: str, hint: str = "") -> ApprovalNeeded:
    """Return the error that carries a request for approval to the run or the broker. `approval_in` reads it."""
    return ApprovalNeeded(message, hint=hint, approval=msgspec.structs.asdict(asked))


def wait_in(error: AIPError | ErrorRecord, run: str | None = None) -> AnyWait | None:
    """Return the wait that `error` carries, or None. `guard.waiting.waits_in` also reads questions and combined errors.

    If `run` is given, only a wait that this run can have is returned.
    """
    about: dict[str, Any] = {"run": run or "", "question": error.message, "approvers": ()}
    with suppress(msgspec.ValidationError, UsageError):  # Agent code has built the error, not AIP.
        match error.code, error.details:
            case ApprovalNeeded.code, {"approval": request}:
                wait = msgspec.convert(request, WaitRequest).typed()
                return wait if isinstance(wait, ApprovalWait) and run in (None, wait.run) else None
            case EffectInDoubt.code, {"doubt": str(id)} if id.startswith(DOUBT):
                return DoubtWait(**about, digest=id)
            case Sleeping.code, {"event": str(name), "wait": str(id)} if id.isalnum() and event_queue(name):
                return ExternalEventWait(**about, digest=id, event=name)
            case WorkRestored.code, _ if run is None:
                return RestoredWait(run="", digest=RESTORED, question=error.message, approvers=OPERATORS)
    return None


def approval_in(error: AIPError | ErrorRecord | None, run: str | None = None) -> ApprovalWait | None:
    """Like `wait_in`, but return None for any wait other than an approval."""
    return wait if error and isinstance(wait := wait_in(error, run), ApprovalWait) else None


def cancelled(agent: str) -> Cancelled:
    """Build the error that ends work whose attempt has the label `CANCEL`."""
    return Cancelled(
        f"the work of {agent} was cancelled",
        hint="once its clean-up has acted, only a retry with --fresh does it again",
    )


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
    except KeyError, TypeError, msgspec.ValidationError:
        return [error]  # The detail `waits` is malformed, so agent code must have set it.


def records(error: ErrorRecord) -> list[ErrorRecord]:
    """Like `each`, but for an `ErrorRecord`."""
    return [to_record(wait) for wait in each(from_record(error))] if "waits" in error.details else [error]


def arguments_digest(arguments: Any) -> str:
    """Return a digest that ignores the order of keys, and takes 5 for 5.0. Return "" for None and for what is not JSON."""
    try:
        text = json.dumps(json.loads(json.dumps(arguments), parse_float=_number), sort_keys=True)
    except TypeError, ValueError, RecursionError:
        return ""
    return "" if arguments is None else hashlib.sha256(text.encode()).hexdigest()[:32]


def _number(text: str) -> float:
    return int(number) if (number := float(text)).is_integer() else number


def how_to_resolve(doubt: str) -> str:
    if doubt.startswith(HELD_KEY):
        return "aip effects retire NAME [--successor NAME]"
    return f"aip effects resolve {doubt} --happened [--result JSON] | --not-happened"


def _rank(error: AIPError) -> tuple[int, float]:
    place = next((place for place, kind in enumerate(WAITS) if isinstance(error, kind)), len(WAITS))
    until_s = error.details.get("until_s")
    return place, until_s if isinstance(until_s, int | float) else math.inf


def _identity(error: AIPError) -> Any:
    """Return a key that is equal for errors that represent the same wait."""
    if wait := wait_in(error):
        return wait.digest, wait.event if isinstance(wait, ExternalEventWait) else wait.approvers
    return error.code if isinstance(error, InputNeeded | Sleeping) else msgspec.json.encode(to_record(error))


def _with_questions(first: AIPError, other: AIPError) -> AIPError:
    both = from_record(to_record(first))
    known = both.details.get("questions") or []
    more = to_record(other).details.get("questions") or []
    both.details["questions"] = [*known, *(question for question in more if question not in known)]
    return both
