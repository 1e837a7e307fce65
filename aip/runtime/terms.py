"""The terms on which a capability runs (durable, an effect, approved first), and the times that agents name
(docs/guides/durable.md)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from ..errors import UsageError

if TYPE_CHECKING:
    from datetime import datetime, timedelta

APPROVER = re.compile(r"(user|role):[^\s:=]{1,128}\Z")
V1, V2 = API_VERSIONS = "aip/v1", "aip/v2"  # A plan's version also selects the rules of its agents.
STATED_VERSION = "_aip_api_version"  # This attribute of an agent has the version that its class states.
METHOD_CALL = "aip.method."  # The idempotency key of a call that was made as a method has this text.
APPROVERS_MAX = 64  # As for an approval that the policy demands.
WAIT_S_MAX = 366 * 86_400.0  # Of a sleep or an approval. Records of work that waits are kept for longer.


@dataclass(frozen=True, slots=True, init=False)
class Approval:
    """A person's approval that each call of a capability needs first (docs/guides/durable.md).

        aip.Approval("role:editor", "user:ada", when="usd > 50", question="Refund this?", expires="24h")

    Args:
        approvers: 1 to 64 of `user:NAME` and `role:NAME`. One of them is enough.
        when: A condition on the arguments in CEL. Where it cannot be evaluated, the approval is needed.
        question: The text that approvers read, up to 400 characters. The call and its arguments are shown after it.
        expires: Seconds, a `timedelta` or a text, up to 366 days. After that the call counts as denied.
        exclude_requester: The person for whom the call is made may not decide it.

    Raises:
        UsageError: The approvers or `expires` are invalid.
    """

    approvers: tuple[str, ...]
    when: str
    question: str
    expires_s: float | None
    exclude_requester: bool

    def __init__(
        self,
        *approvers: str,
        when: str = "",
        question: str = "",
        expires: str | float | timedelta | None = None,
        exclude_requester: bool = False,
    ) -> None:
        if not 0 < len(approvers) <= APPROVERS_MAX or not all(
            isinstance(one, str) and APPROVER.match(one) for one in approvers
        ):
            raise UsageError(
                f"Approval{approvers!r}: name 1 to {APPROVERS_MAX} approvers",
                hint='such as "role:editor" or "user:ada"',
            )
        if not isinstance(when, str) or not isinstance(question, str):
            raise UsageError("Approval: `when` and `question` are texts", hint='such as when="usd > 50"')
        expires_s = None if expires is None else seconds_of(expires, "Approval(expires=…)")
        if expires_s == 0:
            raise UsageError("Approval(expires=…) leaves no time to decide", hint='such as "24h"')
        values = approvers, when, question, expires_s, bool(exclude_requester)
        for name, value in zip(self.__slots__, values, strict=True):
            object.__setattr__(self, name, value)

    def as_json(self) -> dict[str, Any]:
        """The fields as a manifest has them."""
        return {
            "approvers": list(self.approvers),
            "when": self.when,
            "question": self.question,
            "expires_s": self.expires_s,
            **({"exclude_requester": True} if self.exclude_requester else {}),
        }

    @classmethod
    def from_json(cls, given: Mapping[str, Any]) -> Approval:
        """Read the result of `as_json`."""
        texts = {name: given.get(name, "") for name in ("when", "question", "exclude_requester")}
        approvers = given.get("approvers")
        return cls(
            *(approvers if isinstance(approvers, list) else ()), **texts, expires=given.get("expires_s")
        )


def timer_of(
    at: datetime | float | None,
    after: str | float | timedelta | None,
    every: str | float | timedelta | None,
    key: str,
    cron: str = "",
    timezone: str = "",
) -> dict[str, Any]:
    """The fields of `aip.messaging.messages.Timer`. Raises `UsageError`."""
    from datetime import datetime

    if not isinstance(key, str):
        raise UsageError(f"send: the key {key!r} is not a string")
    if at is not None and after is not None:
        raise UsageError("send: both `at` and `after` are given", hint="give one of them")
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
            "send: `cron` stands alone, and `timezone` needs it, or `at` with whole days as `every`"
        )
    own = getattr(at, "tzinfo", None) if is_daily else None  # pytz names its zones by `zone`.
    if timezone := timezone or getattr(own, "key", "") or getattr(own, "zone", "") or (cron and "UTC"):
        from ..base.formats.cron import check_cron, zone

        timer["timezone"] = zone(str(timezone)).key
        if cron:
            timer["cron"] = str(cron)
            check_cron(timer["cron"])
    if not timer:
        raise UsageError(
            "send: `key` names a timer, and no time is given", hint="add `at`, `after` or `every`"
        )
    return {**timer, "key": key}


def seconds_of(duration: str | float | timedelta, where: str) -> float:
    """The seconds of a duration: a number of them, a `timedelta`, or a text such as `1h30m`. Raises `UsageError`."""
    from datetime import timedelta

    from ..base.formats.amounts import duration_s

    found: Any = duration_s(duration) if isinstance(duration, str) else duration
    found = found.total_seconds() if isinstance(found, timedelta) else found
    if isinstance(found, bool) or not isinstance(found, int | float) or not 0 <= found <= WAIT_S_MAX:
        raise UsageError(
            f"{where}: {duration!r} is not a duration from 0 to {WAIT_S_MAX // 86400:g} days",
            hint='give seconds, a timedelta, or a text such as "90s" or "3d"',
        )
    return float(found)


@dataclass(frozen=True, slots=True)
class Terms:
    """How a capability is run, as `@capability` describes."""

    durable: bool = False
    effect: bool = False
    approval: Approval | None = None
    # The JSON Schema of arguments that are validated in another process. Rules take the defaults from it.
    schema: Any = field(default=None, compare=False, repr=False)
    doc: str = field(default="", compare=False, repr=False)  # Likewise, for approvers.
    # Its agent makes an effect of the call by itself, as a tool server does.
    acts_once: bool = field(default=False, compare=False, repr=False)

    @property
    def is_guarded(self) -> bool:
        """Whether these terms also hold for a call as a method (`aip/agent/method_calls.py`)."""
        return self.effect or self.approval is not None

    def as_json(self) -> dict[str, Any]:
        """As in a manifest, which has only those that are set."""
        flags = {name: True for name in ("durable", "effect") if getattr(self, name)}
        return flags if self.approval is None else {**flags, "approval": self.approval.as_json()}


PLAIN = Terms()


class Function(NamedTuple):
    """A tool of another framework, whose adapter applies a correction itself. Without a `schema` it takes none."""

    schema: Any = None
    correction: str = ""  # The digest of the one with which it is going to run.
    problem: str = ""  # The framework's objection to that.
    group: int = 0  # The run whose model has asked for it (`turns/call_order.py`).
    doc: str = ""  # Its description, for approvers.
    only_admits: bool = (
        False  # The tool runs afterwards: in a call under the same key, or unseen by the author's code.
    )
    # It acts only by calls that pass the guard, and repeats their idempotency keys. So it is no effect, and no source.
    only_delegates: bool = False


def result_in(record: Any) -> list[Any]:
    """The plain result in the record of a framework's tool (`adapters/recorded_call.py`); empty if it has none."""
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
