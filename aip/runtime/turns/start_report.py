"""Tells the broker when the code of a durable message has started (`aip/messaging/admission.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import msgspec

from ...errors import ApprovalNeeded
from ..envelope import ProgressUpdate
from ..service_limits import NOT_STARTED, REPORT_AFTER_S, REPORT_START, STARTED
from .turn import CellTurn


def owes_report(turn: CellTurn) -> bool:
    """Return whether the broker has asked for a report, and the turn's code has not yet started."""
    return REPORT_START in turn.envelope.labels and not hasattr(type(turn.instance), "_passes_on")


@contextmanager
def before_start(turn: CellTurn) -> Iterator[None]:
    """Mark a request for approval that has come before the turn's code started."""
    try:
        yield
    except ApprovalNeeded as needed:
        if owes_report(turn):
            needed.details[NOT_STARTED] = True
        raise


async def reporting(turn: CellTurn, work: Callable[[], Awaitable[bytes]], *, needs_thread: bool) -> bytes:
    """Run `work`, and report its start unless it ends at once. Work that `needs_thread` starts when it has got one."""
    cell, envelope, loop = turn.cell, turn.envelope, asyncio.get_running_loop()
    # The label is removed, since the turn's own calls would inherit it.
    labels = tuple(label for label in envelope.labels if label != REPORT_START)
    turn.envelope = msgspec.structs.replace(envelope, labels=labels)
    timers: list[asyncio.TimerHandle] = []

    def report_soon() -> None:
        report, turn.on_thread = ProgressUpdate(envelope.id, None, STARTED), None
        timers.append(loop.call_later(REPORT_AFTER_S, cell.router.send, envelope.origin, report))

    if needs_thread:
        turn.on_thread = report_soon
    else:
        report_soon()
    try:
        return await work()
    finally:
        for timer in timers:
            timer.cancel()
