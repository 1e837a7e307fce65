"""Reports or refuses what a turn does past the guard (`runtime/turns/ungoverned.py`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from ..agent import turn_of
from ..errors import Killed
from ..runtime.agent_error import sendable
from ..runtime.transcripts.transcript import REHEARSAL
from ..runtime.turns.ungoverned import REPORTS_MAX, TEXT_CHARS_MAX, refusal

if TYPE_CHECKING:
    from .turn_limits import TurnLimits

_passed: WeakKeyDictionary[TurnLimits, frozenset[str]] = WeakKeyDictionary()


def ungoverned(turn: TurnLimits, what: str, why: str, *, of_framework: bool = True) -> None:
    """Note that `what`, such as `model gpt-4o`, is about to pass the guard. Raises where the plan refuses that.

    It may be called from any thread, and does not block. A refusal ends the framework's run, as a spent budget does.
    """
    hosted: Any = turn_of(turn.ctx)
    what, why = (sendable(text)[:TEXT_CHARS_MAX] for text in (what, why))
    if (cell := getattr(hosted, "cell", None)) is not None:  # A sandbox has no cell, and no network.
        # A thread outlives a kill order, and inside an application nothing ends it.
        stopped = cell.guard.fence.peek(hosted.envelope, cell.clock()) or hosted.stopped
        if isinstance(stopped, Killed):
            turn._end(stopped)
    hosted.note_ungoverned(what, why)
    if is_refusing(turn):
        turn._end(refusal(what, why, REHEARSAL in hosted.labels))
    if of_framework and what.startswith("model ") and len(passed := passed_models(turn)) < REPORTS_MAX:
        _passed[turn] = passed | {what}


def is_refusing(turn: TurnLimits) -> bool:
    hosted: Any = turn_of(turn.ctx)
    return bool(REHEARSAL in hosted.labels or hosted.refuses_ungoverned)


def passed_models(turn: TurnLimits) -> frozenset[str]:
    """The reports of frameworks about their models, which the hooks in the SDKs below them do not repeat."""
    return _passed.get(turn, frozenset())
