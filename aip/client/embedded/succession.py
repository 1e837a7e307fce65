"""One worker's decisions on whether it may hold the platform. They depend only on the roster, and on the times given.

    the worker                                                    then
    is a test, and a living worker is none                        never holds
    has the pinned release                                        holds, and outranks the releases that are there
    has another release than the pinned one                       does not hold
    has the newest release                                        holds
    has outlived a rollback                                       takes the platform back
    has started after the newest release, which has no workers    rolls back after `VACANT_AFTER_S`
    has the newest release that has workers, and a database       resumes after `FALL_BACK_AFTER_S`

A release that has come back stays while it has workers, so a newer one that keeps crashing does not take turns with it.
`scripts/simulate rollouts` draws such events in any order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ...base.time_scale import scaled
from ...errors import UsageError
from ...storage.environment_name import TEST_ENVIRONMENT
from ..worker_roster import (
    DEPLOYED,
    PINNED,
    VISITS,
    WAITS,
    Roster,
    is_returning,
    mark_of,
    newer_than,
    rank_of,
)

# How long the newest release may be without workers, as during recycling, before the workers of older releases stop waiting.
VACANT_AFTER_S = scaled(10.0)
# This leaves half of a request's wait for a takeover.
FALL_BACK_AFTER_S = scaled(30.0)


class Shared(Protocol):
    """The database of the workers (`actors/database/attachment.py`)."""

    def ticket(self) -> int: ...


class Succession:
    """Call `may_hold` at each look, and then `occupied` or `vacant`, unless the worker takes the platform."""

    def __init__(self, roster: Roster, database: Shared | None, warn: Callable[[str], None]) -> None:
        self._roster, self._database, self._warn = roster, database, warn
        self._occupied_at_s = self._deserted_at_s = 0.0
        self.has_fallen_back = False  # Whether this worker has stepped in after an aborted rollout.

    def _ticket(self) -> int:
        """Return a number that is also higher than the tickets of workers that are out of reach."""
        return 0 if self._database is None else self._database.ticket()

    def _real_releases(self) -> set[str]:
        """Return the releases of the living workers that are no tests, if this process is one."""
        workers = self._roster.workers() if self._roster.about.environment == TEST_ENVIRONMENT else {}
        return {entry.release for entry, about in workers.items() if about.environment != TEST_ENVIRONMENT}

    def enter(self, plan: str, release: str, folder: str, *, is_replacement: bool) -> None:
        """Join the workers. Raises `UsageError` for a test whose code differs from that of living workers."""
        if (real := self._real_releases()) and release not in real:
            raise UsageError(
                "this process runs under pytest, and its state is in use by workers that are no tests",
                hint="give the tests a database or a data directory of their own, or use aip.testing; see `aip deployment list`",
            )
        state = VISITS if real else WAITS
        self._roster.enter(
            plan, release, folder, is_replacement=is_replacement, ticket=self._ticket(), state=state
        )

    def may_hold(self) -> bool:
        roster = self._roster
        if roster.own.state == VISITS or self._real_releases():
            roster.set_state(VISITS)
            return False
        newer = newer_than(roster.own, rivals := roster.rivals())
        if pin := mark_of(roster.own, rivals, PINNED):
            mark = mark_of(roster.own, rivals, DEPLOYED)
            if pin.release == roster.own.release and mark and mark.rank > rank_of(roster.own, rivals):
                roster.outrank(self._ticket())
        elif newer and roster.reclaim(newer):
            self._warn(
                "an older release has come back while this worker was out of reach; this worker takes over again"
            )
            return True
        return not newer

    def must_hand_over(self) -> bool:
        """Return whether this holder has to stop."""
        return self._roster.is_asked() or bool(self._real_releases())

    def occupied(self, now_s: float) -> None:
        """Note that another worker holds the platform, or that this cannot be known."""
        self._occupied_at_s = self._deserted_at_s = now_s

    def vacant(self, now_s: float) -> bool:
        """Note that no worker holds the platform, and step in if that is due. Return whether requests should learn of it."""
        roster, rivals = self._roster, self._roster.rivals()
        own, has_lasted = roster.own, now_s - self._occupied_at_s > VACANT_AFTER_S
        if self._database is None or not roster.precedes(own, rivals):
            self._deserted_at_s = now_s
        if own.state == VISITS:
            return has_lasted
        if has_lasted and is_returning(own, rivals):
            self._warn("the newer release has no workers left, so this worker rolls the platform back")
            roster.enter(own.plan, own.release, own.folder, ticket=self._ticket())
        elif self._database is not None and now_s - self._deserted_at_s > FALL_BACK_AFTER_S:
            self._warn(
                f"the newer release has had no worker for {FALL_BACK_AFTER_S:g} s, so this release resumes"
            )
            self.has_fallen_back = True
            roster.enter(own.plan, own.release, own.folder, ticket=self._ticket())
        return has_lasted
