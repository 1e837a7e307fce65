"""Reports or refuses the calls in a turn that bypass the guard (`runtime/turns/ungoverned.py`)."""

from __future__ import annotations

from weakref import WeakKeyDictionary

from ...agent import turn_of
from ...runtime.turns import ungoverned as of_turns
from .turn_limits import TurnLimits

_passed: WeakKeyDictionary[TurnLimits, frozenset[str]] = WeakKeyDictionary()


def ungoverned(turn: TurnLimits, what: str, why: str, *, of_framework: bool = True) -> None:
    """Report that a call is about to bypass the guard, and raise if that is forbidden. Any thread may call this function.

    `what` names the call, such as `model gpt-4o`, and `why` gives the reason.
    """
    of_turns.report(turn_of(turn.ctx), what, why)
    if (
        of_framework
        and what.startswith("model ")
        and len(passed := passed_models(turn)) < of_turns.REPORTS_MAX
    ):
        _passed[turn] = passed | {what}


def is_refusing(turn: TurnLimits) -> bool:
    return of_turns.is_refusing(turn_of(turn.ctx))


def passed_models(turn: TurnLimits) -> frozenset[str]:
    """Return the models already reported as bypassing the guard, so that the hooks in vendors' SDKs do not report them again."""
    return _passed.get(turn, frozenset())
