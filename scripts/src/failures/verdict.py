"""The verdict on a trial, computed in one way for every system.

| the ledger and the work | a caller got an error | an operator had to act | verdict   |
|-------------------------|-----------------------|------------------------|-----------|
| right, and finished     | no                    | no                     | `right`   |
| right, and finished     | yes                   | no                     | `refused` |
| right, and finished     | either                | yes                    | `held`    |
| wrong, or unfinished    | yes                   | either                 | `loud`    |
| wrong, or unfinished    | no                    | either                 | `harm`    |

A line in a log is no error, since no caller gets it. An error that the scenario asks for, such as a decline, does not count.
"""

from __future__ import annotations

from enum import StrEnum


class Verdict(StrEnum):
    RIGHT = "right"
    REFUSED = "refused"
    HELD = "held"
    OWN_CODE = "own code"  # One of the three above, where the application had to build the feature itself.
    LOUD = "loud"
    HARM = "harm"
    BROKEN = "not run"  # The trial itself has failed, which says nothing about the system.


SAFE = (Verdict.RIGHT, Verdict.REFUSED, Verdict.HELD)


def verdict_of(*, is_right: bool, has_error: bool, has_operator_acted: bool) -> Verdict:
    if not is_right:
        return Verdict.LOUD if has_error else Verdict.HARM
    if has_operator_acted:
        return Verdict.HELD
    return Verdict.REFUSED if has_error else Verdict.RIGHT
