"""Reports or refuses what a turn does past the guard (`runtime/turns/ungoverned.py`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..agent import turn_of
from ..runtime.agent_error import sendable
from ..runtime.transcripts.transcript import REHEARSAL
from ..runtime.turns.ungoverned import TEXT_CHARS_MAX, refusal

if TYPE_CHECKING:
    from .turn_limits import TurnLimits


def ungoverned(turn: TurnLimits, what: str, why: str) -> None:
    """Note that `what`, such as `model gpt-4o`, is about to pass the guard. Raises where the plan refuses that.

    It may be called from any thread, and does not block. A refusal ends the framework's run, as a spent budget does.
    """
    hosted: Any = turn_of(turn.ctx)
    what, why = (sendable(text)[:TEXT_CHARS_MAX] for text in (what, why))
    hosted.note_ungoverned(what, why)
    if (is_rehearsal := REHEARSAL in hosted.labels) or hosted.refuses_ungoverned:
        turn._end(refusal(what, why, is_rehearsal))
