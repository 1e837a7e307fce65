"""The warning on approvals after `aip restore`: work from before the backup may have gone on since (semantics, H3)."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path

from ...storage import stores
from ...storage.settings import Home

WARNING = "Restored from a backup of"


def record_path(home: Home) -> Path:
    """The file with `taken_at_s` of the backup that was restored last, and `restored_at_s`."""
    return stores.RESTORED.at(home)


def warned(home: Home, accepted_at_s: float | None, question: str) -> str:
    """The question of a run or message that was accepted at this time, behind the warning if it is from a backup."""
    try:
        record = json.loads(record_path(home).read_bytes())
    except FileNotFoundError:
        return question
    if (accepted_at_s or 0.0) > record["restored_at_s"] or question.startswith(WARNING):
        return question
    taken = datetime.fromtimestamp(record["taken_at_s"], UTC).strftime("%Y-%m-%d %H:%M UTC")
    return f"{WARNING} {taken}: this may have been done since, so check first. {question}"
