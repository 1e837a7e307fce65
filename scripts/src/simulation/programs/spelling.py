"""The version of the rules for which a program is written, and how well its author keeps them."""

from __future__ import annotations

import random
import warnings
from dataclasses import dataclass
from typing import Any

import aip.testing

V1, V2, V3 = "aip/v1", "aip/v2", "aip/v3"
REFUSED, DIVERGED = "user.usage", "steps.diverged"
SLOPPY_SHARE = 0.35  # Of the programs for `aip/v2`.
SLIP_SHARE = 0.4  # Of the places in such a program.

# Programs for `aip/v1` state no version, since they also run on releases that know of none.
warnings.filterwarnings("ignore", "no plan or api_version is given")


def version_of(seed: int, kinds: int = 1) -> str:
    """Return the version for a seed that names none. Seeds take turns among so many kinds, and each kind gets all."""
    return (V2, V1, V3, V1)[seed // kinds % 4]


@dataclass(slots=True)
class Spelling:
    """Under `aip/v2` a sloppy author *slips*: some places have the spelling of `aip/v1`, which may be refused or stop."""

    seed: int
    api_version: str = V1
    has_slipped: bool = False

    @property
    def is_explicit(self) -> bool:
        return self.api_version != V1

    def kinds(self, *things: Any) -> list[Any]:
        """The agents of a plan of this version with `untrusted: allow`: else an act after an event would need an approval."""
        if not self.is_explicit:
            return list(things)
        from aip.base.versions import (
            VERSIONS,  # Programs for `aip/v1` also run on releases without this module.
        )

        kinds = [aip.testing.configured(thing) if isinstance(thing, type) else thing for thing in things]
        for kind in kinds:
            kind.behaviours = VERSIONS[self.api_version]
        return kinds

    def is_new(self, place: object) -> bool:
        """Whether this place gets the spelling of `aip/v2`. It gets the same one in a smaller program."""
        if not self.is_explicit:
            return False
        is_sloppy = random.Random(f"{self.seed} sloppy").random() < SLOPPY_SHARE
        slips = is_sloppy and random.Random(f"{self.seed} slip {place}").random() < SLIP_SHARE
        self.has_slipped |= slips
        return not slips

    def excuses(self, code: str) -> bool:
        """Whether a slip may have ended the work with this code."""
        return self.has_slipped and code in (REFUSED, DIVERGED)
