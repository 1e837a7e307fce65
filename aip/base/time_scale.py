"""One factor for the leases and grace periods that tests with real processes would otherwise wait for.

AIP's own tests set it in the environment, which their child processes inherit. Each process reads it once.
"""

from __future__ import annotations

import os

VARIABLE = "AIP_TIME_SCALE"
SCALE_MIN = 0.1  # Below this, a lease is shorter than the pauses of an ordinary process.


def scaled(seconds: float) -> float:
    """Return the length of a timer, which is `seconds` outside tests."""
    text = os.environ.get(VARIABLE) or "1"
    if not (text.replace(".", "", 1).isdecimal() and SCALE_MIN <= float(text) <= 1):
        raise ValueError(
            f"{VARIABLE} must be a number from {SCALE_MIN} to 1, not {text!r}; unset it outside tests"
        )
    return seconds * float(text)
