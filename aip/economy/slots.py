"""Payments for slots on nodes of a kind (`aip.governance.projects.slot_market` has the prices).

Money is held for the time until the run's deadline, and what it has used of that time is paid when it ends or rests. If it still
runs at its deadline, all is paid, and nothing for the time after it. A run has one hold at a time, so it never pays twice for the
same time, whatever is repeated after a crash. A hold whose end passed while there was no bank is free again.
"""

from __future__ import annotations

from collections.abc import Collection

from .bank import Books, Entry, Written, account_of

SLOTS = "slots:"  # Accounts, by the kind of node; ids of holds begin so, too.


def held_by(books: Books, run: str) -> Entry | None:
    """What is held for the slots of a run."""
    prefix = f"{SLOTS}{run} "
    return next((entry for id, entry in books.held.items() if id.startswith(prefix)), None)


def hold(
    books: Books, run: str, project: str, kind: str, usd_micro: int, seconds: float, now: float
) -> list[Written]:
    """Hold the price of a run's slots for so many seconds, unless some is held for it. Raises as `Books.hold`."""
    if held_by(books, run) is not None:
        return []
    id = f"{SLOTS}{run} {now:.3f}"
    return books.hold(
        Entry(id, now, account_of(project), f"{SLOTS}{kind}", usd_micro, run, until=now + seconds)
    )


def pay_others(books: Books, running: Collection[str], now: float) -> list[Written]:
    """Pay for the slots of all runs that are not `running` any more: for their time, and free the rest."""
    return [
        written
        for id, held in books.held.items()
        if id.startswith(SLOTS) and held.purpose not in running
        for written in books.post(id, _used(held, now), now)
    ]


def pay_ended(books: Books, now: float) -> list[Written]:
    """Pay for the slots of runs whose deadline has passed."""
    return [
        written
        for id, held in books.held.items()
        if id.startswith(SLOTS) and held.until <= now
        for written in books.post(id, held.usd_micro, now)
    ]


def _used(held: Entry, now: float) -> int:
    """The part for the time until `now`, in whole micro-dollars. Rounded up."""
    used_ms, whole_ms = (max(0, round((at - held.at) * 1_000)) for at in (now, held.until))
    return min(held.usd_micro, -(-held.usd_micro * used_ms // max(1, whole_ms)))
