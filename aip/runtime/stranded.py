"""Describes stranded work, which has stopped unfinished and goes on only if a person continues it (semantics Q28).

    kind         the work                                                 is recorded by     continuing it
    failed_run   a run without a parent has failed, or a compensation           the orchestrator   retries the run
    abandoned    a client's call has acted, and was then cut off,         the shard          makes it a durable message
                 or a tell is dropped
    dropped      planned times have not run (`planned_times.py`), of a
                 - schedule or cron trigger                               the orchestrator   runs each of those times
                 - timer                                                  the broker         runs each of those times
    failing_update                                                        the orchestrator   is refused; it can be rolled back
                 an update of a service fails more often (`actors/root/update_watch.py`)

A run whose work does not fit an application's release is paused, and is listed as a `failed_run` until it is resumed.

Each process records this work beside the work's own records, in the same write. So none of it is lost in a crash, and work that
had failed under an earlier release is not listed. A person may also dismiss the work. The inbox (`guard/waiting.py`), the
notifications and the metric `aip_work_stranded` are views of these three lists.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterable
from typing import Any, Literal

import msgspec

from ..errors import NotFound, UsageError
from .planned_times import Dropped, stamp

Kind = Literal["failed_run", "abandoned", "dropped", "failing_update"]
Action = Literal["continue", "dismiss", "rollback"]
KINDS: tuple[Kind, ...] = ("failed_run", "abandoned", "dropped", "failing_update")
# Further times of one timer or schedule are announced once in a period of this length.
AGAIN_S = 3_600.0

_CAUSES = {
    "overlap": "its earlier work had not ended, see `overlap`",
    "downtime": "the platform was down, see `catch_up`",
    "paused": "it was paused while they waited",
}
_log = logging.getLogger("aip.stranded")


class Stranded(msgspec.Struct, frozen=True, omit_defaults=True):
    """One piece of stranded work. `about` and `cause` are free of users' data, so logs and notifications may have them."""

    id: str
    kind: Kind
    project: str
    about: str  # The name of the plan, the schedule, or the agent and its capability.
    cause: str  # An error's code, or a cause of `Dropped`.
    since_s: float
    person: str = ""
    run: str = ""
    plan: str = ""
    message: str = ""  # The id of the timer.
    name: str = ""  # The key of the timer, or the name of the schedule.
    agent: str = ""  # The short address of the agent, with its key.
    capability: str = ""
    says: str = ""  # The arguments of the call as JSON, with a mark if they are cut.
    key: str = ""  # The idempotency key of the call.
    owners: tuple[str, ...] = ()  # The owners of the conversations that the work belongs to.
    dropped: Dropped | None = None
    tasks: tuple[str, ...] = ()  # The tasks from which the run would go on.
    not_undone: tuple[
        str, ...
    ] = ()  # The tasks whose compensations or clean-ups have failed, or missed an effect.
    is_tell: bool = False  # The abandoned work is a tell that needs an approval, or was overtaken.
    held_by: str = ""  # The release that has paused the run.
    can_roll_back: bool = False  # The platform can run the code from before the failing update.

    @property
    def occasion(self) -> float:
        """A number that changes when the work is to be announced again."""
        return self.dropped.at_s // AGAIN_S if self.dropped else self.since_s

    def text(self) -> str:
        if self.kind == "failing_update":
            back = (
                f"run `aip stranded rollback {self.id}`"
                if self.can_roll_back
                else "start the previous release again, or pin it with `aip deployment pin`"
            )
            return (
                f"Since the update of {self.about}, {self.cause}. The new code keeps running. To go back, {back}. "
                f"To keep it, run `aip stranded dismiss {self.id}`."
            )
        if self.held_by:
            return (
                f"A run of {self.about} is paused, since its work does not fit {self.held_by} ({self.cause}). "
                "It goes on by itself under a release that fits."
            )
        if self.kind == "failed_run":
            if not self.not_undone:
                return f"A run of {self.about} has failed ({self.cause})."
            tasks = ", ".join(self.not_undone)
            cure = f"`aip run show {self.id}` has the cause; then retry a compensation, or undo that by hand"
            return f"A run of {self.about} has stopped ({self.cause}), and could not undo {tasks}: {cure}."
        if self.is_tell:
            return f"A tell to {self.about} was dropped ({self.cause})."
        if self.dropped is None:
            return f"A call of {self.about} has acted, and was then cut off ({self.cause})."
        count, times = self.dropped.count, self.dropped.times
        what = "1 planned time" if count == 1 else f"{count:,} planned times"
        text = f"{'More than ' * self.dropped.has_more}{what} of {self.about} did not run, the latest at {stamp(times[-1])}"
        is_cut = count > len(times) or self.dropped.has_more
        cut = f" Only the latest {len(times)} can be continued." if is_cut else ""
        causes = "; ".join(_CAUSES.get(cause, cause) for cause in (*self.dropped.other_causes, self.cause))
        return f"{text} ({causes}).{cut}"

    def audited(self, action: Action, by: str) -> dict[str, Any]:
        """Return the detail of the audit entry `stranded.decided`."""
        detail = {"act": action, "by": by, "kind": self.kind, "about": self.about, "run": self.run}
        detail |= {"tenant": self.project} if self.project else {}
        return detail | ({"count": self.dropped.count} if self.dropped else {})


def announce(work: Stranded, before: Dropped | None = None) -> None:
    """Log work that has just been stranded. `before` has the times that its timer or schedule had dropped earlier."""
    if before is None or before.at_s // AGAIN_S != work.occasion:
        facts = {"text": work.text(), "id": work.id}
        _log.warning("%(text)s Run `aip stranded continue %(id)s`, or `aip stranded dismiss %(id)s`.", facts)


def id_of_times(*about: object) -> str:
    return "t-" + hashlib.sha256(repr(about).encode()).hexdigest()[:16]


def kinds_of(wanted: Iterable[str]) -> tuple[str, ...]:
    """Return the kinds that a person asks for, or all if `wanted` is empty. Raises `UsageError`."""
    kinds = (wanted,) if isinstance(wanted, str) else tuple(wanted)
    for kind in (kind for kind in kinds if kind not in KINDS):
        raise UsageError(f"stranded work has no kind {kind!r:.40}", hint=f"use one of {', '.join(KINDS)}")
    return kinds or KINDS


def named(listed: Iterable[Stranded], id: str) -> Stranded:
    """Return the work with this id. Raises `NotFound`."""
    for work in listed:
        if work.id == id:
            return work
    raise not_stranded(id)


def not_stranded(id: str) -> NotFound:
    return NotFound(
        f"there is no stranded work {id[:80]!r}: it was continued or dismissed, or does not exist",
        hint="see `aip stranded list`",
    )
