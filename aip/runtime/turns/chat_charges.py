"""Reports each cost that an agent incurs for a chat turn to that turn in the broker (`aip/messaging/chat_output.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from ...errors import AIPError
from .turn import CellTurn

# The maximum time that a turn waits for the broker to accept a cost report. The report then continues in the background.
WAIT_S_MAX = 2.0


async def note_charge(turn: CellTurn, usage: Mapping[str, int]) -> None:
    """Report a charge to the broker and wait briefly for it, so that the chat turn's last event includes it."""
    cell = turn.cell
    if not any(usage.values()) or cell.tasks.ended or not {"conversation", "message"} <= turn.labels.keys():
        return

    async def note() -> None:
        with suppress(AIPError):  # Budgets do not depend on this report, so losing it is harmless.
            broker, work = cell.services.files, msgspec.structs.replace(turn.envelope, payload=b"")
            await broker.note_charge(work, cell.new_id(), dict(usage))

    await asyncio.wait([cell.tasks.start(note())], timeout=WAIT_S_MAX)
