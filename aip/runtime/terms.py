"""The options of a capability (durable, effect, approval), and the parsing of timers and durations (docs/guides/durable.md)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from ..errors import UsageError

if TYPE_CHECKING:
    from datetime import datetime, timedelta

APPROVER = re.compile(r"(user|role):[^\s:=]{1,128}\Z")
ONCE_NAME = re.compile(r"[A-Za-z0-9_.:-]{1,200}\Z")
OF_FUNCTIONS = (
    "functions."  # The business keys of plain functions and of frameworks' tools belong to no class.
)
APPROVERS_MAX = 64  # The same limit as for an approval that a policy requires.
# The longest sleep or approval wait. Records of waiting work are kept longer than this.
WAIT_S_MAX = 366 * 86_400.0


@dataclass(frozen=True, slots=True, init=False)
class Approval:
    """Requires a person's approval before each call of a capability (docs/guides/durable.md).

        aip.Approval("role:editor", "user:ada", when="usd > 50", question="Refund this?", expires="24h")

    Args:
        approvers: 1 to 64 of `user:NAME` and `role:NAME`. One of them is enough.
        when: A condition on the arguments in CEL. Where it cannot be evaluated, the approval is needed.
        question: The text that approvers read, up to 400 characters. The call and its arguments are shown after it.
        expires: Seconds, a `timedelta` or a text, up to 366 days. After that the call counts as denied.
        exclude_requester: By default, the person for whom the call is made approves it only as the platform's owner, or if
            `approvers` has `role:user` or only their name. With True they never do, and with False like any approver.

    Raises:
        UsageError: The approvers or `expires` are invalid.
    """

    approvers: tuple[str, ...]
    when: str
    question: str
    expires_s: float | None
    exclude_requester: bool | None

    def __init__(
        self,
        *approvers: str,
        when: str = "",
        question: str = "",
        expires: str | float | timedelta | None = None,
        exclude_requester: bool | None = None,
    ) -> None:
        if not 0 < len(approvers) <= APPROVERS_MAX or not all(
            isinstance(name, str) and APPROVER.match(name) for name in approvers
        ):
            raise UsageError(
                f"Approval{approvers!r}: name 1 to {APPROVERS_MAX} approvers",
                hint='such as "role:editor" or "user:ada"',
            )
        if not isinstance(when, str) or not isinstance(question, str):
            raise UsageError(
                "Approval: `when` and `question` must be strings", hint='such as when="usd > 50"'
            )
        expires_s = None if expires is None else seconds_of(expires, "Approval(expires=…)")
        if expires_s == 0:
            raise UsageError(
                "Approval(expires=0) leaves no time to decide", hint='use a duration such as "24h"'
            )
        values = (
            approvers,
            when,
            question,
            expires_s,
            None if exclude_requester is None else bool(exclude_requester),
        )
        for name, value in zip(self.__slots__, values, strict=True):
            object.__setattr__(self, name, value)

    def as_json(self) -> dict[str, Any]:
        """Return the fields in the form used in a manifest."""
        return {
            "approvers": list(self.approvers),
            "when": self.when,
            "question": self.question,
            "expires_s": self.expires_s,
            **({} if self.exclude_requester is None else {"exclude_requester": self.exclude_requester}),
        }

    @classmethod
    def from_json(cls, given: Mapping[str, Any]) -> Approval:
        """Build an `Approval` from the result of `as_json`."""
        texts = {name: given.get(name, "") for name in ("when", "question")}
        approvers = given.get("approvers")
        return cls(
            *(approvers if isinstance(approvers, list) else ()),
            **texts,
            expires=given.get("expires_s"),
            exclude_requester=given.get("exclude_requester"),
        )


def timer_of(
    at: datetime | float | None,
    after: str | float | timedelta | None,
    every: str | float | timedelta | None,
    key: str,
    cron: str = "",
    timezone: str = "",
    overlap: str = "",
    catch_up: str = "",
) -> dict[str, Any]:
    """Validate the timing arguments of `ctx.send`, and return the fields of a `Timer`. Raises `UsageError`."""
    from datetime import datetime

    if not isinstance(key, str):
        raise UsageError(f"send: the key {key!r} is not a string")
    if at is not None and after is not None:
        raise UsageError("send: conflict: both `at` and `after` are given", hint="give only one of them")
    timer: dict[str, Any] = {}
    if at is not None:
        at_s = at.timestamp() if isinstance(at, datetime) and at.utcoffset() is not None else at
        if isinstance(at_s, bool) or not isinstance(at_s, int | float) or not 0 < at_s < float("inf"):
            raise UsageError(
                f"send: at={at!r} is not a time",
                hint="give a datetime with a time zone, or seconds since the Unix epoch",
            )
        timer["at"] = float(at_s)
    if after is not None:
        timer["after_s"] = seconds_of(after, "send: after")
    if every is not None:
        timer["every_s"] = seconds_of(every, "send: every")
        if not timer["every_s"]:
            raise UsageError("send: a timer cannot repeat every 0 s", hint='give a duration, such as "1h"')
    is_daily = "at" in timer and timer.get("every_s", 1) % 86_400 == 0
    if (cron and timer) or (timezone and not (cron or is_daily)):
        raise UsageError(
            "send: invalid combination: `cron` excludes `at`, `after` and `every`; "
            "`timezone` requires either `cron`, or `at` with an `every` of whole days"
        )
    tzinfo = getattr(at, "tzinfo", None) if is_daily else None  # pytz stores a zone's name in `zone`.
    if timezone := timezone or getattr(tzinfo, "key", "") or getattr(tzinfo, "zone", "") or (cron and "UTC"):
        from ..base.formats.cron import check_cron, zone

        timer["timezone"] = zone(str(timezone)).key
        if cron:
            timer["cron"] = str(cron)
            check_cron(timer["cron"])
    if not timer:
        raise UsageError(
            f"send: the time is missing for the timer that {'`key` names' if key else 'these settings describe'}",
            hint="add `at`, `after` or `every`",
        )
    if isinstance(at, datetime) and "timezone" not in timer and (offset := at.utcoffset()):
        timer["utc_offset_s"] = offset.total_seconds()
    # The broker checks these two. They are left out if empty, since recorded steps may hold a digest of the timer.
    timer |= {name: str(value) for name, value in (("overlap", overlap), ("catch_up", catch_up)) if value}
    return {**timer, "key": key}


def seconds_of(duration: str | float | timedelta, where: str) -> float:
    """Convert a number, a `timedelta` or a text such as `1h30m` to seconds. Raises `UsageError`."""
    from datetime import timedelta

    from ..base.formats.amounts import duration_s

    value: Any = duration_s(duration) if isinstance(duration, str) else duration
    value = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= WAIT_S_MAX:
        raise UsageError(
            f"{where}: {duration!r} is not a duration from 0 to {WAIT_S_MAX // 86400:g} days",
            hint='give seconds, a timedelta, or a text such as "90s" or "3d"',
        )
    return float(value)


@dataclass(frozen=True, slots=True)
class Terms:
    """The options that determine how a capability runs, as set by `@capability`."""

    durable: bool = False
    effect: bool = False
    approval: Approval | None = None
    # The arguments' JSON Schema, if another process validates them. Policy rules read the arguments' defaults from it.
    schema: Any = field(default=None, compare=False, repr=False)
    # The description that approvers see. It replaces the docstring for a capability without a method, such as an MCP tool.
    doc: str = field(default="", compare=False, repr=False)
    # Whether the agent's own code makes the call happen at most once, as a tool server does, although `effect` is not set.
    acts_once: bool = field(default=False, compare=False, repr=False)
    # The name and the key of the effect as which such code performs the whole call, if it uses the effect ledger.
    recorded_as: tuple[str, str] | None = field(default=None, compare=False, repr=False)
    # Whether that effect only starts outside work, whose outcome `OwnEffect.complete` records later.
    starts_work: bool = field(default=False, compare=False, repr=False)

    # The arguments that make the call's business key, and that key's name if it is not `CLASS.CAPABILITY` (`turns/once.py`).
    once_per: tuple[str, ...] = ()
    once_as: str = ""
    may_repeat: bool = (
        False  # Whether an equal call acts again without an approval (`state/repeat_table.py`).
    )
    # When a `ctx.step` is listed, and when it is tried again (`turns/slow_steps.py`). With 0, the plan decides.
    slow_step_s: float = 0
    step_timeout_s: float = 0

    @property
    def is_guarded(self) -> bool:
        """Whether these options are also enforced when the capability is called as a method (`aip/agent/method_calls.py`)."""
        return self.effect or self.approval is not None or bool(self.once_per)

    def as_json(self) -> dict[str, Any]:
        """Return the options that are set, in the form used in a manifest."""
        options = {
            "durable": self.durable,
            "effect": self.effect,
            "once_per": [*self.once_per],
            "once_as": self.once_as,
            "may_repeat": self.may_repeat,
            "slow_step_s": self.slow_step_s,
            "step_timeout_s": self.step_timeout_s,
        }
        flags = {name: value for name, value in options.items() if value}
        return flags if self.approval is None else {**flags, "approval": self.approval.as_json()}


PLAIN = Terms()


def check_once_name(name: str) -> str:
    if not isinstance(name, str) or not ONCE_NAME.match(name):
        raise UsageError(
            f"not the name of a business key: {name!r:.80}",
            hint="use 1 to 200 letters, digits and `_.:-`, such as shop.refund",
        )
    return name


class Function(NamedTuple):
    """Describes a tool of another agent framework.

    An approver can correct the tool's arguments only if it has a `schema`. The framework's adapter applies the correction.
    """

    schema: Any = None
    # The digest of the approver's correction of the arguments, if the tool runs with one.
    correction: str = ""
    problem: str = ""  # The framework's reason for rejecting the corrected arguments.
    # Groups the tool calls from one invocation of the framework's agent (`turns/call_order.py`).
    group: int = 0
    doc: str = ""  # The tool's description, for approvers.
    only_admits: bool = (
        # Whether this call only obtains the guard's permission. The tool itself runs later, under the same idempotency key or
        # inside the framework.
        False
    )
    # Whether the tool acts only by making other guarded calls, with stable idempotency keys. The tool itself then counts
    # neither as an effect nor as a source of outside data.
    only_delegates: bool = False


def result_in(record: Any) -> list[Any]:
    """Return `[result]` from the record of a framework's tool call (`adapters/calls/recorded_call.py`), or [] without one."""
    match record:
        case [_, {"json": value}]:
            return [value]
        case [read] | [read, dict()] if len(record) == 1 or not record[1].keys() & {
            "value",
            "raised",
            "lost",
        }:
            return [read]
    return []
