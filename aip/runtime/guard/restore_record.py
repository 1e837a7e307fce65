"""The record of the last `aip restore`. It is used to pause restored work, or to warn about that work (semantics H3).

The original platform may have continued unfinished work after the backup was taken. Running that work again could repeat its
effects, so the restored platform puts it on hold. Work that has changed since `Restore.held_before_s` is exempt. The hold ends
when a person resolves the work, or when the original platform's audit log shows the work's outcome.

    work                        is held by
    a message, timer or turn    `aip/messaging/restored.py`
    a run with tasks            `aip/orchestration/machine/run.py`
    a missed schedule           `aip/orchestration/schedules.py`

A backup also lacks the later kill orders, revocations, erasures and sums. So a restored data directory is *unsettled*, and starts
no platform, until the original's audit log is applied to it, or an operator declares that log lost (`aip restored settle`).

The same hold keeps work that an earlier release has begun, and that might act twice under today's rules (`aip/migrations`).
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal

import msgspec

from ...errors import Corrupt, UsageError, WorkRestored
from ...storage import stores
from ...storage.at_rest import read_file
from ...storage.settings import Home

WARNING = "Restored from a backup of"
UPGRADED = "Begun under the rules of an earlier release:"
RUN_HOLD = "held.json"  # The file in a run's folder that holds the run after an upgrade.
# A release from hold is dated at least this long after the restore, so that it takes effect even if the clock is behind.
AFTER_S = 0.001

COPY_CURE = (
    "if the state has moved here and the original no longer runs, declare that with `aip database moved`"
)

SETTLE_CURE = (
    "apply the original's audit log with `aip restored settle OLD_LOG`; if that log is lost, repeat the later kill orders and "
    "revocations by hand, and run `aip restored settle --without-log`"
)
DATABASE_CURE = (
    "stop the workers, and apply the newer audit log with `aip database settle OLD_LOG`; a worker that has noticed the loss "
    "keeps it as set-aside/TIME/audit in its data directory; if that log is lost, run "
    "`aip database settle --without-log`, and repeat the later kill orders and revocations by hand"
)

Action = Literal["release", "cancel", "resolve"]
ACTIONS: tuple[Action, ...] = ("release", "cancel", "resolve")


class Erasures(msgspec.Struct, frozen=True):
    """The erasures that the original platform has made after a backup. `by` names the operator who has them repeated."""

    by: str = ""
    people: set[str] = set()  # Their pseudonyms.
    audit_keys: set[str] = set()
    # Each has a tenant, the pseudonym of a person, and the mark of one of their conversations, or "" for all of them.
    conversations: set[tuple[str, str, str]] = set()
    # Each has the address of a memory, and the id and time of a forgotten entry (`MemoryStore.take_forgotten`).
    memories: set[tuple[str, int, int]] = set()
    # The records that have mentioned an erased person, each by its kind, its tenant or run, and its id (`client/mentions.py`).
    mentions: set[tuple[str, str, str]] = set()
    schedules: set[str] = set()  # The names of those that were removed or paused. Both kinds are paused.

    def __bool__(self) -> bool:
        return any(msgspec.structs.astuple(self)[1:])


class Restore(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last restore of a data directory. If there was none, all times are 0."""

    taken_at_s: float = 0.0
    restored_at_s: float = 0.0
    held_before_s: float = 0.0  # Work from before this time is on hold; 0 if no restore holds work.
    # The entry count and head hash of the backup's audit log. The original platform's log continues from that point.
    log_entries: int = 0
    log_head: str = ""
    is_traced: bool = False  # Whether the original platform's audit log names the work behind each effect.
    is_drill: bool = False
    why: str = ""  # The reason for the hold, if that is no restore.
    erasures: Erasures | None = None  # The next start repeats these (`aip/client/repeated_erasures.py`).
    is_unsettled: bool = False
    resumes: bool = False  # Whether the operator has let the work go on, whatever the original has done.
    # The totals of runs' budgets in the original's log, by run. A run raises its own to these (`actors/runs/accounts.py`).
    spent: dict[str, dict[str, int]] = {}
    # The services that have ended on the original. Each pauses until the settlement cancels it, or a person resumes it.
    ended_services: tuple[str, ...] = ()
    # The policy's count of activations. Once it differs, an operator has chosen a policy, and the log's no longer counts.
    policy_number: int = -1

    def holds(self, changed_at_s: float) -> bool:
        """Return whether unfinished work is on hold after the restore.

        `changed_at_s` is the time when the work was accepted, or last taken off hold.
        """
        return bool(self.held_before_s) and changed_at_s <= self.held_before_s

    def holds_run(self, run: Mapping[str, Any]) -> bool:
        """Return whether a run, given by its fields, is on hold after a restore.

        A service is never on hold, since it accepts new work.
        """
        if not self.held_before_s or "serves" in run:
            return False
        is_open = run["accepted_at_s"] is not None and run["finished_at_s"] is None and bool(run["tasks"])
        return is_open and self.holds(max(run["accepted_at_s"], run.get("released_at_s", 0.0)))

    def released_at_s(self, now_s: float) -> float:
        return max(now_s, self.held_before_s + AFTER_S)

    def error(self) -> WorkRestored:
        """Return the error for work that is on hold after the restore. Listings show it, and actions on that work raise it."""
        return WorkRestored(
            self.why or f"{WARNING} {self.taken}: this may have been done or cancelled since."
        )

    @property
    def taken(self) -> str:
        return datetime.fromtimestamp(self.taken_at_s, UTC).strftime("%Y-%m-%d %H:%M UTC")

    def warned(self, accepted_at_s: float | None, question: str) -> str:
        if (
            not self.restored_at_s
            or (accepted_at_s or 0.0) > self.restored_at_s
            or question.startswith(WARNING)
        ):
            return question
        return f"{WARNING} {self.taken}: this may have been done since, so check first. {question}"


NO_RESTORE = Restore()


class Upgrade(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the first start of this release has found of older work. Messages are named by their ids and by `Message.work`."""

    at_s: float = 0.0
    held: dict[str, str] = {}  # The reason why a message must not go on by itself.
    begun: frozenset[str] = (
        frozenset()
    )  # These messages are held, and do not fail, if today's rules stop them.
    under_own_id: frozenset[str] = (
        frozenset()
    )  # These have begun under their id, and not under their client's key.


def last_upgrade(home: Home) -> Upgrade:
    try:
        return msgspec.json.decode(stores.UPGRADE.at(home).read_bytes(), type=Upgrade)
    except FileNotFoundError:
        return Upgrade()
    except msgspec.DecodeError as error:
        raise Corrupt(f"{stores.UPGRADE.at(home)} is damaged: {error}", hint="restore a backup") from None


def has_holds(home: Home) -> bool:
    """Return whether a restore or an upgrade may have put work on hold."""
    return stores.UPGRADE.at(home).exists() or bool(last_restore(home).held_before_s)


def hold_of_run(home: Home, run: str) -> Restore:
    """Return the record that decides whether a run is on hold: that of the last restore, or the run's own if that is later."""
    restore = last_restore(home)
    try:
        own = msgspec.json.decode(read_file(home.runs / run / RUN_HOLD), type=Restore)
    except FileNotFoundError:
        return restore
    return own if own.held_before_s > restore.held_before_s else restore


def record_path(home: Home) -> Path:
    return stores.RESTORED.at(home)


def copy_mark(home: Home) -> Path:
    """Return the file by which a database's holder tells its platform that the database is a copy."""
    return home.platform / "copy"


def is_paused_copy(home: Home) -> bool:
    """Return whether schedules, triggers and outgoing webhooks wait, since the platform runs on a copy of its database."""
    return copy_mark(home).exists() and home.has_database


def last_restore(home: Home) -> Restore:
    """Read the record of the last restore from backup.

    Raise `Corrupt` if the record is damaged. Ignoring the damage would let restored work run, although it should be on hold.
    """
    try:
        return msgspec.json.decode(record_path(home).read_bytes(), type=Restore)
    except FileNotFoundError:
        return NO_RESTORE
    except msgspec.DecodeError as error:
        raise Corrupt(f"{record_path(home)} is damaged: {error}", hint="restore the backup again") from None


def refuse_unsettled(home: Home) -> None:
    """Raise `UsageError` if a restore may have undone revocations, erasures and sums, and no operator has settled that."""
    if (restore := last_restore(home)).is_unsettled:
        raise UsageError(
            f"{home.root} is restored to its state of {restore.taken}, and is not settled: keys that were revoked since would "
            "work, erased data would be back, and limits would have room again",
            hint=DATABASE_CURE if home.has_database else SETTLE_CURE,
        )


def warned(home: Home, accepted_at_s: float | None, question: str) -> str:
    """Return the question, prefixed with a warning if its run or message was accepted before the last restore."""
    return last_restore(home).warned(accepted_at_s, question)
