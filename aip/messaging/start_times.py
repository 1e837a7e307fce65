"""Remembers when attempts have started, so that a limit on the starts in a period holds across restarts (`admission.py`)."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

import msgspec

from ..runtime.service_limits import Limit
from .message_limits import Written

START = 40  # The journal record kind of a start.

# For each group of messages: the length of its period, and the times of its starts, oldest first.
Stored = dict[bytes, tuple[float, list[float]]]

_start = msgspec.msgpack.Decoder(tuple[bytes, float, float])


def start_record(group: bytes, period_s: float, now: float) -> Written:
    return START, msgspec.msgpack.encode((group, period_s, now))


class StartTimes:
    """The recent starts of each group of messages. A group is named by a digest, since its key may identify a person."""

    def __init__(self, stored: Mapping[bytes, tuple[float, list[float]]] = {}) -> None:
        self._groups = {group: (period_s, deque(times)) for group, (period_s, times) in stored.items()}

    def apply(self, payload: bytes) -> None:
        group, period_s, now = _start.decode(payload)
        # After an update of the period, a start counts no longer than it would have before, whether or not `expire` has run.
        before_s, times = self._groups.get(group) or (period_s, deque())
        while times and times[0] + min(period_s, before_s) <= now:
            times.popleft()
        times.append(now)
        self._groups[group] = period_s, times

    def next_start(self, group: bytes, limit: Limit, reserved: int) -> float:
        """Return the time from which `limit` allows another start, if `reserved` attempts are about to start as well."""
        if (room := limit.starts - reserved) <= 0:
            return math.inf
        before_s, times = self._groups.get(group, (0.0, ()))
        return times[-room] + min(limit.period_s, before_s) if len(times) >= room else 0.0

    def expire(self, now: float) -> None:
        """Forget the groups that have had no start for a whole period."""
        self._groups = {
            group: (period_s, times)
            for group, (period_s, times) in self._groups.items()
            if times[-1] + period_s > now
        }

    def stored(self) -> Stored:
        return {group: (period_s, list(times)) for group, (period_s, times) in self._groups.items()}
