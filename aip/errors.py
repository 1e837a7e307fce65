"""The errors of AIP, in one tree.

The class of an error shows its cause, `code` identifies it for programs and never changes, `retryable` shows whether a retry
can help, and `hint` tells the person what to do. Errors cross cells as `ErrorRecord`s and arrive as the same class with the
same details: no program has to parse their texts.

    AIPError
    ├─ UserError            the caller's input is wrong; the same input fails again
    │  ├─ UsageError · PlanInvalid · NotFound · InvalidPayload · UnknownCapability · Unavailable
    ├─ Refused              the guard refused; nothing was dispatched
    │  ├─ Killed · Denied · ApprovalNeeded · CircuitOpen · BulkheadFull · BudgetExceeded · BudgetNotDrawn
    ├─ Undelivered          the platform could not finish the exchange
    │  ├─ MailboxFull · AgentLost · DeadlineExceeded · Cancelled · Fenced · Deadlock · PlatformUnavailable
    ├─ AgentFailed          the agent's own code raised; carries the type, the arguments and the user's own file:line
    ├─ InputNeeded          an agent asks its caller, who calls again with the answers; InputDeclined: there is none
    ├─ Sleeping             durable work waits for a time, when its caller calls again
    ├─ EffectInDoubt        an effect was started and its outcome is not known
    └─ Corrupt              stored state is damaged; AIP does not guess

An agent author's own error: subclass `AgentFailed` with a `code` of your own; it arrives as that class wherever the class is
imported, and as plain `AgentFailed` (same code, same details) elsewhere.
"""

from __future__ import annotations

from typing import Any, ClassVar

import msgspec

# An error is for a person and a log line; a payload in an error text would be a leak and a flood.
TEXT_CHARS_MAX = 8_000


class ErrorRecord(msgspec.Struct, frozen=True, array_like=True):
    """An error on the wire. `details` holds plain JSON values only."""

    code: str
    message: str
    retryable: bool = False
    hint: str = ""
    details: dict[str, Any] = {}


class AIPError(Exception):
    """The base of all errors. `details` are plain JSON values that cross the wire with the error."""

    code: ClassVar[str] = "aip.error"
    retryable: ClassVar[bool] = False
    default_hint: ClassVar[str] = ""

    by_code: ClassVar[dict[str, type[AIPError]]] = {}

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if "code" in cls.__dict__:
            AIPError.by_code[cls.code] = cls

    def __init__(self, message: str, *, hint: str = "", **details: Any) -> None:
        super().__init__(message[:TEXT_CHARS_MAX])
        self.message = message[:TEXT_CHARS_MAX]
        self.hint = hint or self.default_hint
        self.details: dict[str, Any] = details

    def __reduce__(self) -> tuple[Any, ...]:
        return from_record, (to_record(self),)


class UserError(AIPError):
    code = "user"


class UsageError(UserError):
    code = "user.usage"


class PlanInvalid(UserError):
    """A plan that cannot be accepted. `details["problems"]` lists every problem found, each with line and column."""

    code = "plan.invalid"


class NotFound(UserError):
    code = "user.not_found"


class InvalidPayload(UserError):
    """A value that does not fit its schema, is too large, or cannot be serialised."""

    code = "payload.invalid"


class UnknownCapability(UserError):
    code = "capability.unknown"


class Unavailable(UserError):
    """This installation, or this version, lacks a feature."""

    code = "user.unavailable"


class Refused(AIPError):
    code = "refused"


class Killed(Refused):
    code = "refused.killed"
    default_hint = "a kill order is in force: see `aip status`; `aip kill --lift` lifts one"


class Denied(Refused):
    code = "refused.denied"


class ApprovalNeeded(Refused):
    """Allowed once a person approves. A run or the broker lets the work wait for that (`runtime/approval.py`)."""

    code = "refused.approval"
    default_hint = "`aip approve` lists what waits for you"


class ApprovalDenied(Denied):
    """A person has denied this call, or nobody has approved it in time. Details: `by`, `comment`."""

    code = "refused.denied.approval"


class CircuitOpen(Refused):
    code = "refused.circuit_open"
    retryable = True


class BulkheadFull(Refused):
    code = "refused.bulkhead_full"
    retryable = True


class BudgetExceeded(Refused):
    code = "refused.budget"
    default_hint = "raise the budget and resume: `aip resume RUN --budget UNIT=AMOUNT`"


class BudgetNotDrawn(BudgetExceeded):
    """The cell's budget lease is used up. The cell draws from the account, then asks the guard again."""

    code = "refused.budget_not_drawn"
    retryable = True
    default_hint = "the cell draws from the account, then tries again"


class Undelivered(AIPError):
    code = "undelivered"


class MailboxFull(Undelivered):
    code = "undelivered.mailbox_full"
    retryable = True
    default_hint = "the receiver is slower than its senders: add replicas, or send less at once"


class AgentLost(Undelivered):
    """The receiver's process ended before it answered. The work may or may not have happened."""

    code = "undelivered.agent_lost"
    retryable = True


class DeadlineExceeded(Undelivered):
    code = "undelivered.deadline"
    retryable = True


class Cancelled(Undelivered):
    code = "undelivered.cancelled"


class Fenced(Undelivered):
    """A newer incarnation of this agent exists, and actions of this one no longer count."""

    code = "undelivered.fenced"
    retryable = True


class Upgraded(Undelivered):
    """The agent has moved to a newer version of its code, and nothing was done. `details["address"]` is its new address."""

    code = "undelivered.upgraded"
    default_hint = "call it without the digest: type/key is always its newest version"


class Deadlock(Undelivered):
    """Calls that wait for each other in a circle. `details["cycle"]` names the agents in order."""

    code = "undelivered.deadlock"


class PlatformUnavailable(Undelivered):
    code = "platform.unavailable"
    retryable = True
    default_hint = "start one with `aip up`, or see `aip doctor`"


class NoMajority(PlatformUnavailable):
    """Too few replicas answer. The request is written on the control node, and may take effect when they are back."""

    code = "platform.unavailable.no_majority"
    default_hint = "`aip consensus status` shows which members are missing"


class AgentFailed(AIPError):
    """The agent's code raised an exception. Details: `type`, `args`, `location` (the user's own file:line), `traceback`."""

    code = "agent.failed"
    retryable = True


class InputNeeded(AIPError):
    """An agent asks its caller (`runtime/question.py`). Call again with `answers`, and with the same idempotency key.

    Details: `questions`, each with its `id`, `text` and the `schema` of its answer, and the call's `idempotency_key`.
    """

    code = "input.needed"
    default_hint = "call it again with the answers, and with the same idempotency key"


class InputDeclined(AIPError):
    """The caller does not answer an agent's question, or cannot."""

    code = "input.declined"


class Sleeping(AIPError):
    """Durable work waits in `ctx.sleep` until `details["until_s"]`. A run or the broker sends its message again then."""

    code = "work.sleeping"
    default_hint = "the work continues by itself; call again with the same idempotency key for its outcome"


class EffectInDoubt(AIPError):
    code = "effect.in_doubt"
    default_hint = "check the outside system, then resume with the effect's outcome or retry under a new key"


class Corrupt(AIPError):
    code = "state.corrupt"


class FromLater(AIPError):
    """The stored state has the format of a later AIP. Nothing in it was changed."""

    code = "state.from_later"
    default_hint = "install the AIP that wrote it, or a later one"


def to_record(error: BaseException) -> ErrorRecord:
    """Convert an exception to a record. One that is no `AIPError` becomes `agent.failed` with its type."""
    if isinstance(error, AIPError):
        return ErrorRecord(error.code, error.message, error.retryable, error.hint, plain(error.details))
    kind = type(error)
    return ErrorRecord(
        AgentFailed.code,
        f"{kind.__name__}: {error}"[:TEXT_CHARS_MAX],
        AgentFailed.retryable,
        "",
        {"type": f"{kind.__module__}.{kind.__qualname__}", "args": plain(list(error.args))},
    )


def from_record(record: ErrorRecord) -> AIPError:
    """The error of a record, as its own class. If that is unknown here, as its nearest known ancestor by dotted code."""
    known = AIPError.by_code.get(record.code)
    cls = known or _ancestor(record.code)
    error = cls.__new__(cls)
    AIPError.__init__(error, record.message, hint=record.hint)
    error.details = dict(record.details)
    if known is None:
        # Keep what its own class defined, for receivers that know that class.
        vars(error).update(code=record.code, retryable=record.retryable)
        error.details.setdefault("code", record.code)
    return error


def _ancestor(code: str) -> type[AIPError]:
    while code:
        code = code.rpartition(".")[0]
        if (known := AIPError.by_code.get(code)) is not None:
            return known
    return AgentFailed


def plain(value: Any) -> Any:
    """`value` as JSON values. Others become their `repr`, shortened."""
    if value is None or isinstance(value, bool | int | float | str):
        return value[:TEXT_CHARS_MAX] if isinstance(value, str) else value
    if isinstance(value, dict):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return repr(value)[:TEXT_CHARS_MAX]
