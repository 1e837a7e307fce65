"""Charges runs for execution slots on nodes that have a price. `aip.governance.projects.slot_market` sets the prices.

First, the bank reserves enough money to pay for a run's slots until the run's deadline. A run that ends or goes idle earlier
pays for the time used. A run that reaches its deadline pays the whole reserved amount and nothing more. Each run has one
reservation at a time, so retries after a crash never pay twice for the same time. If a reservation expires while the bank is
down, the money is released.
"""

from __future__ import annotations

from collections.abc import Collection

from .bank import Books, Entry, Written, account_of

# Runs pay for execution slots on nodes. This prefix begins the names of the receiving accounts and the reservations' ids.
SLOTS = "slots:"


def held_by(books: Books, run: str) -> Entry | None:
    """Return the open reservation of money for a run's slots, or None."""
    prefix = f"{SLOTS}{run} "
    return next((entry for id, entry in books.held.items() if id.startswith(prefix)), None)


def hold(
    books: Books, run: str, project: str, kind: str, usd_micro: int, seconds: float, now: float
) -> list[Written]:
    """Reserve `usd_micro` to pay for a run's slots for `seconds`, unless money is already reserved. Raises like `Books.hold`."""
    if held_by(books, run) is not None:
        return []
    id = f"{SLOTS}{run} {now:.3f}"
    return books.hold(
        Entry(id, now, account_of(project), f"{SLOTS}{kind}", usd_micro, run, until=now + seconds)
    )


def pay_others(books: Books, running: Collection[str], now: float) -> list[Written]:
    """Return the journal records that charge stopped runs for their execution slots. `running` holds the runs to skip.

    Each stopped run pays for the time that it used. The rest of its reserved money is released.
    """
    return [
        written
        for id, held in books.held.items()
        if id.startswith(SLOTS) and held.purpose not in running
        for written in books.post(id, _used(held, now), now)
    ]


def pay_ended(books: Books, now: float) -> list[Written]:
    """Return the journal records that charge the runs past their deadline. Each pays the full amount reserved for its slots."""
    return [
        written
        for id, held in books.held.items()
        if id.startswith(SLOTS) and held.until <= now
        for written in books.post(id, held.usd_micro, now)
    ]


def _used(held: Entry, now: float) -> int:
    """Return how much of the reservation `held` is due at `now`, in proportion to the elapsed time. Rounds up."""
    used_ms, whole_ms = (max(0, round((at - held.at) * 1_000)) for at in (now, held.until))
    return min(held.usd_micro, -(-held.usd_micro * used_ms // max(1, whole_ms)))
