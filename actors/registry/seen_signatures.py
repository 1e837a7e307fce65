"""Remembers the signatures of incoming HTTP requests, so that no gateway replica accepts a signature twice (B10).

The registry keeps each signature in memory for as long as it could be replayed. It refuses requests that were signed before it
started, because an earlier registry may have seen them. Their clients must sign again.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from aip.errors import BulkheadFull
from aip.identity.did import ProofRefused
from aip.identity.http_signature import WINDOW_S
from aip.identity.proof import LEEWAY_S

KEPT_S = WINDOW_S + 2 * LEEWAY_S
SEEN_MAX = 100_000  # The most signatures remembered: 15 MB, enough for 240 signed requests a second.


class SeenSignatures:
    def __init__(self, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self._since_s = int(clock())  # Signatures have timestamps in whole seconds.
        self._seen: dict[str, float] = {}  # The expiry time of each signature, oldest first.

    def add(self, name: str, created_s: float) -> None:
        """Record a signature. Raises `ProofRefused` if it was, or may have been, used before."""
        now = self._clock()
        while self._seen and self._seen[oldest := next(iter(self._seen))] < now:
            del self._seen[oldest]
        if name in self._seen:
            raise ProofRefused(
                "this signature was used before", reason="replay", hint="sign each request anew"
            )
        if created_s < self._since_s:
            raise ProofRefused(
                "the request was signed before this platform started, so a replay cannot be ruled out",
                reason="expired",
                hint="sign again",
            )
        if len(self._seen) >= SEEN_MAX:
            raise BulkheadFull(
                f"too many signed requests: the limit is {SEEN_MAX} within {KEPT_S:g} s",
                hint="use the access token instead of signing each request",
            )
        self._seen[name] = now + KEPT_S
