"""Decides which release of an application may hold the platform, from the order in which its workers started.

Each worker keeps an empty file in `platform/workers` locked, so the kernel strikes it off after `kill -9`. The file's name is
an `Entry`. One more entry, which needs no lock, names the release that was deployed last. No clock is compared.

A release that arrives gets a higher *rank* than all others, and only the release with the highest rank may hold. A rollback is
such an arrival. One case is ambiguous: a worker that starts in an older release's folder, while other workers of that release
still run. It may replace a recycled worker during a rolling deployment, so it keeps their rank. It counts as a rollback only
once the newer release has no workers left (`is_returning`).

A release whose start has failed keeps its rank while it has workers, so older code does no work that is meant for it. Releases
are compared only within one plan name.

With a database, the process that keeps the folder lists the entries of the other machines in the file `elsewhere`
(`actors/database/machine.py`), and tickets come from the database. A container that restarts has lost its folder, and may
have been its release's last worker. So the database also keeps the marks of earlier releases, and a worker of one of them is
the ambiguous case while a newer release has workers on other machines.

A test beside real workers neither holds nor outranks. An operator's *pin* is one more entry without a lock. While it exists,
only its release may hold. An earlier AIP skips these names, and the lines that describe workers (`About`).

A machine that is frozen or cut off drops out of that list, so such a restart can pass for a rollback. A worker that outlives
the rollback proves it false, and its release takes the next rank (`Roster.reclaim`). Its entry and its mark get the false
rollback's rank as their ticket. The workers of that rollback have therefore started no earlier: they cannot reclaim in turn,
and they return once the newer release has no workers left.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import filterfalse
from typing import IO, NamedTuple

import msgspec
from msgspec.structs import replace

from ..base.system.private_file import write_private
from ..errors import PlatformUnavailable
from ..storage.at_rest import held
from ..storage.settings import Home

WAITS = "waits"  # The worker takes the platform when it is free.
ASKS = "asks"  # The worker also asks a holder of an older release to hand over.
FAILED = "failed"  # The worker could not start the platform.
VISITS = "visits"  # The worker is a test, and has met workers that are none.
DEPLOYED = "deployed"  # The entry is no worker: its release has run last.
PINNED = "pinned"  # The entry is no worker: an operator has chosen its release.
MARKS = DEPLOYED, PINNED
ELSEWHERE = "elsewhere"
EARLIER_MAX = 20  # A database keeps the marks of this many replaced releases. An older one counts as new.

_NAME = re.compile(rf"(\d+)-(\d+)-(\w+)-(\w+)-(\w+)-({'|'.join([WAITS, ASKS, FAILED, VISITS, *MARKS])})")


class Entry(NamedTuple):
    """A worker, or the deployed release. `plan`, `release` and `folder` are hashes."""

    # This is higher than the tickets and ranks of all entries that existed when the worker started. It is lower than `rank`
    # only after `Roster.reclaim`.
    ticket: int
    rank: int
    plan: str
    release: str
    folder: str
    state: str

    @property
    def name(self) -> str:
        return "-".join(map(str, self))


class About(msgspec.Struct, frozen=True):
    """The content of a worker's file, for people and for tests. `entry` is set only in the lists that machines exchange."""

    plan: str = ""
    folder: str = ""
    host: str = ""
    pid: int = 0
    started_at_s: float = 0.0
    environment: str = ""
    entry: str = ""

    @property
    def name(self) -> str:
        return f"process {self.pid} on {self.host}" if self.pid else "a worker of an earlier AIP"


def _by_rank(entry: Entry) -> tuple[int, Entry]:
    return entry.rank, entry


def _entries_in(lines: Iterable[str]) -> list[Entry]:
    matches = filter(None, map(_NAME.fullmatch, dict.fromkeys(lines)))
    return [Entry(int(name[1]), int(name[2]), *name.groups()[2:]) for name in matches]


def short_hash(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def rank_of(worker: Entry, entries: Sequence[Entry]) -> int:
    """Return the rank of a worker's release, or 0 if no entry has that release."""
    return max((entry.rank for entry in entries if entry.release == worker.release), default=0)


def mark_of(worker: Entry, entries: Sequence[Entry], state: str) -> Entry | None:
    """Return the pin of a worker's plan, or the mark of its deployed release."""
    return next((entry for entry in entries if (entry.plan, entry.state) == (worker.plan, state)), None)


def newer_than(worker: Entry, entries: Sequence[Entry]) -> list[Entry]:
    """Return the entries that outrank a worker's release. A pin outranks all other releases, and only they are outranked then."""
    if pin := mark_of(worker, entries, PINNED):
        return [] if pin.release == worker.release else [pin]
    rank = rank_of(worker, entries)
    return [entry for entry in entries if entry.plan == worker.plan and entry.rank > rank]


def is_returning(worker: Entry, entries: Sequence[Entry]) -> bool:
    """Return whether a worker has started after the deployed release that outranks it, and that release has no workers left."""
    newer = newer_than(worker, entries)
    return bool(newer) and all(entry.state == DEPLOYED and entry.ticket <= worker.ticket for entry in newer)


def has_outlived_rollback(worker: Entry, newer: Sequence[Entry], earlier: Sequence[Entry]) -> bool:
    """Return whether the entries in `newer` have their rank only because this worker was not listed when they arrived.

    `earlier` has the marks of replaced releases. See `arrival_rank` for the exception of the worker's own folder.
    """
    ranks = {mark.release: mark.rank for mark in sorted(earlier, key=_by_rank)}
    return bool(newer) and all(
        ranks.get(entry.release, worker.rank) < worker.rank
        and worker.ticket < min(entry.ticket, entry.rank)
        and entry.folder != worker.folder
        for entry in newer
    )


def arrival_rank(worker: Entry, entries: Sequence[Entry], is_replacement: bool) -> int:
    """Return the rank of a worker that starts. `is_replacement` says that it is known to have its code from an earlier start."""
    rank = rank_of(worker, entries)
    if not (above := [entry for entry in entries if entry.plan == worker.plan and entry.rank > rank]):
        return rank or worker.ticket
    # A worker that has imported other code from the newer release's own folder proves that the files were changed back.
    is_elsewhere = any(entry.state != DEPLOYED and entry.folder != worker.folder for entry in above)
    return rank if is_replacement or (rank and is_elsewhere) else worker.ticket


class Roster:
    """The workers of a data directory. `own` is this process's entry, after `enter`.

    With `lines` from a database, the roster has only these, and is for reading.
    """

    own: Entry
    about = About()

    def __init__(self, home: Home, lines: list[str] | None = None) -> None:
        self._home, self._given = home, lines
        self._folder = home.platform / "workers"
        self._lock: IO[bytes] | None = None

    def _elsewhere(self) -> list[str]:
        with suppress(OSError):
            return (
                (self._folder / ELSEWHERE).read_text("utf-8").split("\n")
                if self._given is None
                else self._given
            )
        return []

    def _named(self, *, elsewhere_too: bool = True) -> list[Entry]:
        names = self._elsewhere() if elsewhere_too else []
        with suppress(OSError):
            names = [*(os.listdir(self._folder) if self._given is None else ()), *names]
        return _entries_in(names)

    def _listed(self, *, elsewhere_too: bool = True) -> list[Entry]:
        """Return all entries but the marks of replaced releases."""
        entries = self._named(elsewhere_too=elsewhere_too)
        last = {entry.plan: entry.rank for entry in sorted(entries, key=_by_rank) if entry.state == DEPLOYED}
        return [entry for entry in entries if entry.state != DEPLOYED or entry.rank == last[entry.plan]]

    def here(self) -> list[str]:
        """Return the names of this machine's living workers, and a line about each."""
        while True:
            with suppress(FileNotFoundError):  # A worker has just renamed its file.
                entries = filter(self._is_alive, self._listed(elsewhere_too=False))
                names = sorted(entry.name for entry in entries if entry.state not in MARKS)
                # A worker of an earlier AIP leaves its file empty.
                texts = {name: text for name in names if (text := (self._folder / name).read_bytes())}
                abouts = (
                    replace(msgspec.json.decode(text, type=About), entry=name) for name, text in texts.items()
                )
                return names + [msgspec.json.encode(about).decode() for about in abouts]

    def workers(self) -> dict[Entry, About]:
        """Return the living workers of all machines. Those of an earlier AIP have an empty `About`."""
        lines = [*self.here(), *self._elsewhere()]
        abouts = (msgspec.json.decode(line, type=About) for line in lines if line.startswith("{"))
        by_name = {about.entry: about for about in abouts}
        entries = (entry for entry in sorted(_entries_in(lines)) if entry.state not in MARKS)
        return {entry: by_name.get(entry.name, About()) for entry in entries}

    def deployed(self) -> list[str]:
        """Return the names of the marks that the database keeps."""
        # Each machine that has held a release has made a mark of its own.
        last = {entry.plan: entry for entry in self._listed() if entry.state == DEPLOYED}
        earlier = {entry.release: entry for entry in self._earlier()}
        return [
            entry.name for entry in [*last.values(), *sorted(earlier.values(), key=_by_rank)[-EARLIER_MAX:]]
        ]

    def _earlier(self) -> list[Entry]:
        """Return the marks of replaced releases, the oldest first."""
        return sorted(
            {entry for entry in self._named() if entry.state == DEPLOYED} - {*self._listed()}, key=_by_rank
        )

    def learn(self, elsewhere: list[str]) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        write_private(self._folder / ELSEWHERE, "\n".join(elsewhere), replace=True, sync=False)

    def _is_alive(self, entry: Entry) -> bool:
        try:
            with (self._folder / entry.name).open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:  # The file is locked, or its worker has just renamed it, or runs on another machine.
            return True
        return entry.state in MARKS

    def entries(self) -> list[Entry]:
        """Return the marks and the living workers, but no visiting test other than this process."""
        own = getattr(self, "own", None)
        listed = (entry for entry in self._listed() if entry.state != VISITS or entry == own)
        return [*filter(self._is_alive, listed)]

    def rivals(self) -> list[Entry]:
        """Return `entries`, or an empty list without testing any lock if all have this worker's release."""
        return self.entries() if any(entry.release != self.own.release for entry in self._listed()) else []

    def has_failed_to_start(self) -> bool:
        """Return whether a worker of this release has failed to start it, while another release has run last."""
        states = {entry.state for entry in self.rivals() if entry.release == self.own.release}
        return FAILED in states and DEPLOYED not in states

    def is_asked(self) -> bool:
        """Return whether a worker of a newer release asks for the platform, or another release is pinned."""
        return any(entry.state in (ASKS, PINNED) for entry in newer_than(self.own, self.rivals()))

    def enter(
        self,
        plan: str,
        release: str,
        folder: str,
        *,
        is_replacement: bool = False,
        ticket: int = 0,
        state: str = WAITS,
    ) -> None:
        """Add this process as a worker that has just started, in place of its earlier entry, and remove dead workers."""
        self._home.platform.mkdir(mode=0o700, exist_ok=True)
        self._folder.mkdir(mode=0o700, exist_ok=True)
        with held(self._folder):
            self.leave()
            for dead in filterfalse(self._is_alive, listed := self._listed()):
                (self._folder / dead.name).unlink(missing_ok=True)
            ticket = max(ticket, 1 + max((max(entry.ticket, entry.rank) for entry in listed), default=0))
            own, entries = Entry(ticket, 0, plan, release, folder, state), self.entries()
            self.own = own._replace(rank=arrival_rank(own, entries + self._earlier(), is_replacement))
            self._lock = (self._folder / self.own.name).open("wb", buffering=0)
            self._lock.write(msgspec.json.encode(self.about))
            fcntl.flock(self._lock, fcntl.LOCK_EX)

    def renew(self) -> None:
        """Enter again if this worker's file was removed."""
        if not (self._folder / self.own.name).exists():
            self.enter(self.own.plan, self.own.release, self.own.folder, is_replacement=True)

    def reclaim(self, newer: Sequence[Entry]) -> bool:
        """Outrank the entries in `newer` if this worker has outlived their rollback. Return whether it has."""
        if is_false := has_outlived_rollback(self.own, newer, self._earlier()):
            rank = max(entry.rank for entry in newer)
            self._rename(self.own._replace(ticket=rank, rank=rank + 1))
        return is_false

    def outrank(self, ticket: int) -> None:
        """Give this worker's pinned release a rank above all present ones, so that it stays after the pin.

        No worker can have started before the ticket 0, so none takes this for a false rollback.
        """
        rank = max(ticket, *(1 + max(entry.ticket, entry.rank) for entry in self._listed()))
        self._rename(self.own._replace(ticket=0, rank=rank))

    def precedes(self, worker: Entry, entries: Sequence[Entry]) -> bool:
        """Return whether a worker of a database is next, since no release that outranks it has workers."""
        states = {entry.state for entry in newer_than(worker, entries)}
        return worker.state in (WAITS, ASKS) and states == {DEPLOYED} and bool(self._elsewhere())

    def _is_able(self, worker: Entry, entries: Sequence[Entry]) -> bool:
        """Return whether a worker takes a free platform, at once or after a wait."""
        is_newest = not newer_than(worker, [worker, *entries])
        return is_newest or is_returning(worker, entries) or self.precedes(worker, entries)

    def set_pins(self, pins: Sequence[str]) -> None:
        """Replace the pins of a data directory without a database."""
        for name in pins:
            (self._folder / name).touch(0o600)
        for entry in self._named(elsewhere_too=False):
            if entry.state == PINNED and entry.name not in pins:
                (self._folder / entry.name).unlink(missing_ok=True)

    def set_state(self, state: str) -> None:
        self._rename(self.own._replace(state=state))

    def _rename(self, own: Entry) -> None:
        if own != self.own:
            with held(self._folder):
                (self._folder / self.own.name).rename(self._folder / own.name)
                self.own = own

    def mark_deployed(self) -> None:
        """Record that this worker's release runs, so that workers of older releases do not hold after it."""
        with held(self._folder):
            entries = self.entries()
            rank = rank_of(self.own, entries)
            ticket = min([rank, *(entry.ticket for entry in entries if entry.rank == rank)])
            mark = self.own._replace(ticket=ticket, rank=rank, state=DEPLOYED)
            (self._folder / mark.name).touch(0o600)
            for entry in entries:
                if entry.state == DEPLOYED and entry.plan == mark.plan and entry != mark:
                    (self._folder / entry.name).unlink(missing_ok=True)

    def leave(self) -> None:
        """Close this process's lock. In a forked child, that leaves the parent's lock in force."""
        if self._lock is not None:
            with suppress(OSError):
                self._lock.close()
            self._lock = None

    def require_successor(self) -> None:
        """Raise `PlatformUnavailable` unless a living worker may take over the platform."""
        entries = self.entries()
        workers = [entry for entry in self.workers() if entry.state != VISITS]
        able = [entry for entry in workers if self._is_able(entry, entries)]
        root = self._home.root
        if not workers:
            raise PlatformUnavailable(
                f"no platform runs in {root}: no worker of the application that embeds it is running",
                hint="start the application; if it runs, see its log, under the logger aip.embedded",
            )
        if not able and mark_of(workers[0], entries, PINNED):
            raise PlatformUnavailable(
                f"no platform runs in {root}: the pinned release has no worker",
                hint="start a worker of that release, or run `aip deployment unpin`",
            )
        if not able:
            raise PlatformUnavailable(
                f"no platform runs in {root}: the newest release has no worker, and those of an older release do not take over",
                hint="start a worker of the newest release; to roll back, restart a worker of the older one, "
                "or use `aip deployment pin`",
            )
        if all(entry.state == FAILED for entry in able):
            raise PlatformUnavailable(
                f"no platform runs in {root}: the application's workers have failed to start it",
                hint="see the application's log, under the logger aip.embedded; to go on with an older release, "
                "stop the workers of the newer one, or use `aip deployment pin`",
            )
