"""The errors of AIP, in one tree.

The class of an error shows its cause, `code` identifies it for programs and never changes, `retryable` shows whether a retry
can help, and `hint` tells the person what to do. Errors cross cells as `ErrorRecord`s and arrive as the same class with the
same details: no program has to parse their texts.

    AIPError
    ├─ UserError            the caller's input is wrong; the same input fails again
    │  ├─ UsageError · PlanInvalid · NotFound · InvalidPayload · UnknownCapability · Unavailable (or: ExtraMissing)
    ├─ Refused              the guard refused; nothing was dispatched
    │  ├─ Killed · Denied · ApprovalNeeded · AlreadyDone · CircuitOpen · BulkheadFull · BudgetExceeded · BudgetNotDrawn
    ├─ Undelivered          the platform could not finish the exchange
    │  ├─ MailboxFull · AgentLost · DeadlineExceeded · Cancelled · Fenced · Deadlock · PlatformUnavailable
    ├─ AgentFailed          the agent's own code raised; carries the type, the arguments and the user's own file:line
    ├─ InputNeeded          an agent has a question; its caller calls again with the answer (or: InputDeclined)
    ├─ Sleeping             durable work waits until a set time; its caller then calls again
    ├─ EffectFailed         an effect has certainly changed nothing (or: Outage, since its service is away)
    ├─ EffectInDoubt        an effect was started and its outcome is not known
    └─ Corrupt              stored state is damaged; AIP does not guess

To define your own error, subclass `AgentFailed` with a `code` of your own. The error arrives as that class wherever the class
is imported, and as plain `AgentFailed` (same code, same details) elsewhere.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

import msgspec

from .redaction import redacted

# Error texts are capped, because a payload quoted in an error would leak data and flood the logs.
TEXT_CHARS_MAX = 8_000
SERVICE_CHARS_MAX = 100  # The longest name of a service in an `Outage`, which is shown in one line.
PROBLEMS_SHOWN_MAX = 20  # An error's text lists at most this many of its problems, which fill one screen.
# This key in `details` marks an error from an effect or tool. The failed call may already have changed something, so it must
# not be retried.
MAY_HAVE_ACTED = "may_have_acted"
# This key in `details` marks an error that ends a client's call whose work has come to an effect, an update or a call. Unlike
# `MAY_HAVE_ACTED`, it allows a retry under the same idempotency key.
PARTLY_DONE = "may_be_partly_done"


class ErrorRecord(msgspec.Struct, frozen=True, array_like=True):
    """The serialised form of an error. `details` holds plain JSON values only."""

    code: str
    message: str
    retryable: bool = False
    hint: str = ""
    details: dict[str, Any] = {}


def _without_middle(text: str) -> str:
    """Shorten a long error text by cutting out its middle. The end is kept, since tracebacks and logs have the cause there."""
    if len(text) <= TEXT_CHARS_MAX:
        return text
    mark, half = f" [cut: the middle of {len(text)} characters] ", TEXT_CHARS_MAX // 2
    return text[: half - len(mark)] + mark + text[-half:]


def problem_line(problem: Any) -> str:
    """Format an entry of `details["problems"]`, which is a text or a map, as `PLACE: MESSAGE (HINT)`."""
    if not isinstance(problem, Mapping):
        return str(problem)
    place = problem.get("where") or ":".join(
        str(problem[key]) for key in ("file", "line", "column") if problem.get(key)
    )
    line = ": ".join(str(part) for part in (place, problem.get("message")) if part)
    hint = problem.get("hint") or problem.get("suggestion")
    return f"{line} ({hint})" if hint else line


class AIPError(Exception):
    """The base of all errors. `details` are plain JSON values that cross the wire with the error.

    `str(error)` is `message`, followed by a line for each entry of `details["problems"]` that the message lacks. The secrets
    that this process has resolved are removed from all of these.
    """

    code: ClassVar[str] = "aip.error"
    retryable: ClassVar[bool] = False
    default_hint: ClassVar[str] = ""
    _lists_problems: ClassVar[bool] = True
    # Work is found again by these details, so they are not searched for secrets. A key may contain an account's number.
    _has_ids_as_details: ClassVar[bool] = False

    by_code: ClassVar[dict[str, type[AIPError]]] = {}

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if "code" in cls.__dict__:
            AIPError.by_code[cls.code] = cls

    def __init__(self, message: str, *, hint: str = "", **details: Any) -> None:
        self.message = _without_middle(redacted(message))
        super().__init__(self.message)
        self.hint = redacted(hint) or self.default_hint
        self.details: dict[str, Any] = details if self._has_ids_as_details else redacted(details)

    def __str__(self) -> str:
        # A user's subclass may have skipped `__init__`, and so have no details.
        message, problems = super().__str__(), vars(self).get("details", {}).get("problems")
        if not self._lists_problems or not isinstance(problems, list | tuple):
            return message
        lines = [line for line in map(problem_line, problems) if line not in message]
        listed = "".join(f"\n  - {line}" for line in lines[:PROBLEMS_SHOWN_MAX])
        more = len(lines) - PROBLEMS_SHOWN_MAX
        return message + _without_middle(listed) + (f"\n  and {more} more" if more > 0 else "")

    def __reduce__(self) -> tuple[Any, ...]:
        return from_record, (to_record(self),)


class UserError(AIPError):
    """The caller's input is wrong, and the same input fails again."""

    code = "user"


class UsageError(UserError):
    """The command or call cannot be executed as given."""

    code = "user.usage"


class PlanInvalid(UserError):
    """The plan is invalid. `details["problems"]` lists every problem, each with line and column."""

    code = "plan.invalid"


class NotFound(UserError):
    """The run, agent, secret or file does not exist."""

    code = "user.not_found"


class InvalidPayload(UserError):
    """A value does not fit its schema, is too large, or cannot be serialised."""

    code = "payload.invalid"
    # The message names the problems. Agents show this text to models, so a longer one would change a recorded request.
    _lists_problems = False


class UnknownCapability(UserError):
    """The agent has no capability of this name."""

    code = "capability.unknown"


class Unavailable(UserError):
    """This installation or version of AIP lacks the requested feature."""

    code = "user.unavailable"


class ExtraMissing(Unavailable):
    """The feature needs an extra of AIP that is not installed. `details["extra"]` names it."""

    code = "user.unavailable.extra"


class Refused(AIPError):
    """The guard refused the message before it was sent."""

    code = "refused"


class Killed(Refused):
    """A kill order covers the sender, the receiver or the run."""

    code = "refused.killed"
    default_hint = "a kill order is in force: see `aip status`; `aip kill --lift` revokes one"


class Denied(Refused):
    """A rule or a person denied the request."""

    code = "refused.denied"


class ApprovalNeeded(Refused):
    """The capability or the policy requires a person to approve the call.

    If a client made the call, the call continues as a durable message whose id is `details["message_id"]`.

    The run or the broker pauses the work until the person decides (`runtime/guard/approval.py`).
    """

    code = "refused.approval"
    _has_ids_as_details = True
    default_hint = "`aip approve` lists your pending approvals"


class ApprovalDenied(Denied):
    """A person denied this call, or its approval expired. Details: `by`, `comment`."""

    code = "refused.denied.approval"


class AlreadyDone(Refused):
    """Other work holds the request's business key (`once_per`, `ctx.once`), and its result cannot answer this request.

    `details["why"]` is `other_arguments`, `other_person`, `other_spelling`, `half_done`, `result_gone` or `waiting`.
    `details["holder"]` is the id of that work, which end users do not get.
    """

    code = "refused.already_done"
    _has_ids_as_details = True


class CircuitOpen(Refused):
    """Calls to this capability kept failing, so its circuit breaker refuses calls for a while."""

    code = "refused.circuit_open"
    retryable = True


class BulkheadFull(Refused):
    """Too many calls to this capability are in progress."""

    code = "refused.bulkhead_full"
    retryable = True


class BudgetExceeded(Refused):
    """The budget has too little left for this work."""

    code = "refused.budget"
    default_hint = "raise the budget and resume: `aip resume RUN --budget UNIT=AMOUNT`"


class BudgetNotDrawn(BudgetExceeded):
    """The cell has used up its local share of a budget. It fetches another share from the budget's account, and retries."""

    code = "refused.budget_not_drawn"
    retryable = True
    default_hint = "the cell draws from the account, then tries again"


class Undelivered(AIPError):
    """The platform could not finish the exchange."""

    code = "undelivered"


class MailboxFull(Undelivered):
    """The receiver's mailbox is full, and too many of a client's messages wait already, or a `tell` has waited in vain."""

    code = "undelivered.mailbox_full"
    retryable = True
    default_hint = "the receiver is slower than its senders: add replicas, or send less at once"


class AgentLost(Undelivered):
    """The receiver's process ended before it answered. The work may or may not have happened."""

    code = "undelivered.agent_lost"
    retryable = True


class DeadlineExceeded(Undelivered):
    """The deadline passed before the work ended."""

    code = "undelivered.deadline"
    retryable = True


class StillOpen(DeadlineExceeded):
    """A wait for a message has ended before the message has. The message goes on, so do not send it again."""

    code = "undelivered.deadline.open"


class Cancelled(Undelivered):
    """The call or its run was cancelled."""

    code = "undelivered.cancelled"


class Fenced(Undelivered):
    """A newer incarnation of this agent exists, so the older incarnation's checkpoints and effects are refused."""

    code = "undelivered.fenced"
    retryable = True


class Upgraded(Undelivered):
    """The agent has moved to a newer version of its code, and nothing was done. `details["address"]` is its new address."""

    code = "undelivered.upgraded"
    default_hint = "call it without the digest: type/key is always its newest version"


class Deadlock(Undelivered):
    """Calls wait for each other in a cycle. `details["cycle"]` names the agents in order."""

    code = "undelivered.deadlock"


class PlatformUnavailable(Undelivered):
    """The platform is not running, or does not answer."""

    code = "platform.unavailable"
    retryable = True
    default_hint = "start one with `aip up`, or see `aip doctor`"


class NoMajority(PlatformUnavailable):
    """Too few mirrors of the data directory respond.

    The request is stored on the control node, and may still take effect when enough replicas recover.
    """

    code = "platform.unavailable.no_majority"
    default_hint = "`aip consensus status` shows which members are missing"


class AgentFailed(AIPError):
    """The agent's code raised an exception. Details: `type`, `args`, `location` (the user's own file:line), `traceback`."""

    code = "agent.failed"
    retryable = True
    _lists_problems = False  # The details of a user's error have the meaning that the user gives them.


class InputNeeded(AIPError):
    """The agent asks its caller a question. Details: `questions`, each with its `id`, `text` and the `schema` of its answer,
    and the call's `idempotency_key`.

    Call again with `answers`, and with the same idempotency key (`runtime/guard/question.py`).
    """

    code = "input.needed"
    _has_ids_as_details = True
    default_hint = "call it again with the answers, and with the same idempotency key"


class InputDeclined(AIPError):
    """The caller declined to answer an agent's question, or cannot answer."""

    code = "input.declined"


class EventTimeout(AIPError):
    """No event arrived before the deadline of `ctx.wait_for_event`."""

    code = "event.timeout"
    default_hint = "catch it to go on without the event, or give the wait a longer `timeout`"


class Sleeping(AIPError):
    """Durable work is suspended in `ctx.sleep` or `ctx.wait_for_event` until the time `details["until_s"]`.

    The run or the broker resumes the work at that time. If a client made the call, the call continues as a durable message
    whose id is `details["message_id"]`.
    """

    code = "work.sleeping"
    _has_ids_as_details = True
    default_hint = "the work continues by itself; call again with the same idempotency key for its outcome"


class WorkRestored(AIPError):
    """The task or message was restored from a backup. It is paused, since the original platform may already have continued it."""

    code = "work.restored"
    default_hint = "`aip restored list` shows such work; release, cancel or resolve it there"


class EffectFailed(AIPError):
    """An effect has failed and changed nothing, so it may be tried again under the same idempotency key.

    Raise this error in an effect that has not acted. After any other exception, the effect still counts towards policy limits
    and uses up its approval. It is not retried until a person confirms that it did not happen.
    """

    code = "effect.failed"
    retryable = True


class Outage(EffectFailed):
    """An outside service is away, and the effect or read has changed nothing.

    Raise it as in `Outage("bank", retry_after_s=30)`. The message, task or chat turn then waits without using up attempts, for
    up to seven days. `details["outage"]` is the name of the service, which `aip status` shows.
    """

    code = "effect.outage"
    default_hint = (
        "repeat a direct call later; a message or a task waits for the service by itself, unless an enclosing effect may have "
        "acted: then give its capability `durable=True` in place of `effect=True`"
    )

    def __init__(
        self, service: str, why: str = "", *, retry_after_s: float | str | None = None, hint: str = ""
    ) -> None:
        if not (isinstance(service, str) and 0 < len(service) <= SERVICE_CHARS_MAX):
            raise UsageError(
                f"Outage({service!r:.40}): expected the name of a service, of 1 to {SERVICE_CHARS_MAX} characters"
            )
        if (
            isinstance(retry_after_s, str) and retry_after_s.isdecimal()
        ):  # The header `Retry-After` is a text.
            retry_after_s = float(retry_after_s)
        if retry_after_s is not None and not (isinstance(retry_after_s, int | float) and retry_after_s >= 0):
            raise UsageError(
                f"Outage(retry_after_s={retry_after_s!r:.40}): expected a number of seconds, or None"
            )
        message = f"{service} has an outage" + (f": {why}" if why else "")
        super().__init__(message, hint=hint, outage=service, retry_after_s=retry_after_s)


class EffectInDoubt(AIPError):
    """An effect began, and its outcome is unknown. The message or task waits until a person states whether it happened.

    `details["doubt"]` is the id to pass to `aip effects resolve`.
    """

    code = "effect.in_doubt"
    _has_ids_as_details = True
    default_hint = "find it with `aip effects in-doubt`, check the outside system, then `aip effects resolve`"


class Corrupt(AIPError):
    """Stored state is damaged and fails verification."""

    code = "state.corrupt"


class FromLater(AIPError):
    """A later version of AIP wrote this state. It was left unchanged."""

    code = "state.from_later"
    default_hint = "install the version of AIP that wrote it, or a later one"


def to_record(error: BaseException) -> ErrorRecord:
    """Convert an exception to a record. An exception that is not an `AIPError` becomes `agent.failed` with its type."""
    if isinstance(error, AIPError):
        details = plain(error.details) if error._has_ids_as_details else redacted(plain(error.details))
        return ErrorRecord(
            error.code, redacted(error.message), error.retryable, redacted(error.hint), details
        )
    kind = type(error)
    return ErrorRecord(
        AgentFailed.code,
        _without_middle(redacted(f"{kind.__name__}: {error}")),
        AgentFailed.retryable,
        "",
        {"type": f"{kind.__module__}.{kind.__qualname__}", "args": redacted(plain(list(error.args)))},
    )


# The base classes of errors that other modules define, where the dotted code does not imply the base. A process that has not
# imported such a module must still catch its errors by their base, as in `except Denied`. A test keeps this table complete.
_CODES_BY_BASE: dict[type[AIPError], str] = {
    AgentLost: "tool.server_lost",
    BudgetExceeded: "refused.quota",
    Denied: """refused.credential refused.effect refused.person refused.policy refused.project refused.reset refused.role
        refused.ungoverned refused.webhook""",
    EffectFailed: "effect.call_refused effect.not_taken",
    InvalidPayload: """payload.content payload.malformed payload.media_type payload.payment payload.too_deep payload.too_large
        payload.unreadable""",
    Refused: "adapter.unpriced gate.denied gate.limit model.unbounded model.unpriced",
    Undelivered: "platform.unreachable",
    UsageError: "adapter.loop_blocked input.table_invalid settings.invalid user.fence_changed user.method",
    UserError: """effects.invalid expression.failed expression.invalid policy.bundle_rejected policy.engine_died result.expired
        tool.server_unusable""",
}
_BASE_BY_CODE = {code: base for base, codes in _CODES_BY_BASE.items() for code in codes.split()}


def from_record(record: ErrorRecord) -> AIPError:
    """Rebuild an error from a record. If its class is unknown here, use the nearest class that is known."""
    exact = AIPError.by_code.get(record.code)
    cls = exact or _nearest_class(record.code)
    error = cls.__new__(cls)
    AIPError.__init__(error, record.message, hint=record.hint)
    error.details = dict(record.details)
    if exact is None:
        # This process lacks the error's class. Keep the original code and retry flag, since the error may be forwarded to a
        # process that knows the class.
        vars(error).update(code=record.code, retryable=record.retryable)
        error.details.setdefault("code", record.code)
    if record.details.get(MAY_HAVE_ACTED):
        vars(error)["retryable"] = False
    return error


def _nearest_class(code: str) -> type[AIPError]:
    ancestor = _ancestor(code)
    base = _BASE_BY_CODE.get(code, ancestor)
    if issubclass(base, ancestor):
        return base
    # Released programs catch the error as the ancestor of its code, so the class derives from that too.
    return type(base.__name__, (ancestor, base), {"__module__": __name__})


def _ancestor(code: str) -> type[AIPError]:
    while code:
        code = code.rpartition(".")[0]
        if (cls := AIPError.by_code.get(code)) is not None:
            return cls
    return AgentFailed


def plain(value: Any) -> Any:
    """Convert a value to plain JSON values. Other types are replaced by their truncated `repr`."""
    if value is None or isinstance(value, bool | int | float | str):
        return value[:TEXT_CHARS_MAX] if isinstance(value, str) else value
    if isinstance(value, dict):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return repr(value)[:TEXT_CHARS_MAX]
