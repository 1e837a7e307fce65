"""How well the author of a program keeps the rules of durable code."""

from __future__ import annotations

import random
from dataclasses import dataclass

REFUSED, DIVERGED = "user.usage", "steps.diverged"
SLOPPY_SHARE = 0.35  # Of the programs.
SLIP_SHARE = 0.4  # Of the places in such a program.


@dataclass(slots=True)
class Spelling:
    """A sloppy author *slips*: some places break a rule, as with a closure or a missing key, and may be refused or stop."""

    seed: int
    has_slipped: bool = False

    def keeps_rules(self, place: object) -> bool:
        """Whether this place keeps the rules. It has the same spelling in a smaller program."""
        is_sloppy = random.Random(f"{self.seed} sloppy").random() < SLOPPY_SHARE
        slips = is_sloppy and random.Random(f"{self.seed} slip {place}").random() < SLIP_SHARE
        self.has_slipped |= slips
        return not slips

    def excuses(self, code: str) -> bool:
        """Whether a slip may have ended the work with this code."""
        return self.has_slipped and code in (REFUSED, DIVERGED)
