"""Charges runs for execution slots on nodes of a priced kind. `aip.governance.projects.slot_market` sets the prices.

A hold reserves the price of the time until the run's deadline. When the run ends or goes idle, it pays for the time used. If it
is still running at its deadline, it pays the whole reserved amount and nothing more. A run has one hold at a time, so retries
after a crash never pay twice for the same time. A hold that expired while the bank was down is released.
"""

from __future__ import annotations

from collections.abc import Collection

from .bank import Books, Entry, Written, account_of

# The prefix of the accounts that receive slot payments. The ids of slot reservations have it too.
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
    """Charge each run that is not in `running` for the time that it occupied slots, and release the rest of its reservation."""
    return [
        written
        for id, held in books.held.items()
        if id.startswith(SLOTS) and held.purpose not in running
        for written in books.post(id, _used(held, now), now)
    ]


def pay_ended(books: Books, now: float) -> list[Written]:
    """Return the journal records that charge each run whose deadline has passed the full amount reserved for its slots."""
    return [
        written
        for id, held in books.held.items()
        if id.startswith(SLOTS) and held.until <= now
        for written in books.post(id, held.usd_micro, now)
    ]


def _used(held: Entry, now: float) -> int:
    """Return the part of the reserved amount `held` that is due for the time up to `now`, rounded up to whole micro-dollars."""
    used_ms, whole_ms = (max(0, round((at - held.at) * 1_000)) for at in (now, held.until))
    return min(held.usd_micro, -(-held.usd_micro * used_ms // max(1, whole_ms)))
