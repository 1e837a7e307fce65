"""The rate limits that vendors announce in the headers of their answers.

    OpenAI, Azure and Groq send x-ratelimit-{limit,remaining,reset}-{requests,tokens}, with `reset` as `2m59.56s` or in seconds.
    Anthropic sends anthropic-ratelimit-{requests,[input-,output-]tokens}-{limit,remaining,reset}, with `reset` in RFC 3339.

`reset` is when `remaining` will be back at `limit`, which gives the refill rate. No fixed period is assumed, since Groq counts
requests per day. Azure may send -1 as a value. Sources: Anthropic's and Groq's rate limit pages, and openai-dotnet's issue 838.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Mapping
from datetime import datetime

from ..runtime.backoff import retry_after_s
from .meter import Usage

LOW = 0.5  # Calls are paced only when less than this fraction of an allowance is left.
KEPT = 0.03  # This fraction of an allowance stays unused, so that a chat's large prompt fits at once.
# Calls are paced so that the vendor's remaining allowance lasts at least this many seconds. For slow responses, the period is
# twice the response time instead, because their rate limit headers arrive out of date.
AHEAD_S_MIN = 2.0
# Maps each pattern of header names to three flags: whether that limit counts requests, input tokens and output tokens.
_NAMES = {
    "x-ratelimit-{}-requests": (1, 0, 0),
    "x-ratelimit-{}-tokens": (0, 1, 1),
    "anthropic-ratelimit-requests-{}": (1, 0, 0),
    "anthropic-ratelimit-tokens-{}": (0, 1, 1),
    "anthropic-ratelimit-input-tokens-{}": (0, 1, 0),
    "anthropic-ratelimit-output-tokens-{}": (0, 0, 1),
}
_COUNT = re.compile(r"[0-9]{1,15}")
_NUMBER = r"([0-9]{1,9}(?:\.[0-9]{1,9})?)"
_DURATION = re.compile(rf"(?:{_NUMBER}h)?(?:{_NUMBER}m)?(?:{_NUMBER}(?:s|$))?(?:{_NUMBER}ms)?")


class RateHeaders:
    """Derives the allowed calls per second from the latest rate limit headers (`newest`) and the mean tokens per call."""

    def __init__(self) -> None:
        self.newest: Mapping[str, str] = {}
        self._calls = self._input = self._output = 0.0

    def allowed_per_s(self, usage: Usage, took_s: float) -> float | None:
        """Return the calls per second that the limits allow after this answer, or None if no limit is announced."""
        if usage.reported:
            # Update the moving averages of tokens per call. They omit cached tokens, since only some vendors count those
            # against their limits. For these vendors the computed call rate is too high, until their 429 responses lower it.
            self._calls = 0.9 * self._calls + 1
            self._input = 0.9 * self._input + usage.input_tokens - usage.cached_tokens
            self._output = 0.9 * self._output + usage.output_tokens
        rates = []
        for name, (requests, inputs, outputs) in _NAMES.items():
            if _COUNT.fullmatch(limit := self.newest.get(name.format("limit"), "")):
                cost = requests + (inputs * self._input + outputs * self._output) / max(1.0, self._calls)
                rates.append(self._per_s(name, int(limit), took_s) / cost if cost else math.inf)
        return min(rates, default=None)

    def _per_s(self, name: str, limit: int, took_s: float) -> float:
        left = self.newest.get(name.format("remaining"), "")
        if not _COUNT.fullmatch(left) or int(left) >= LOW * limit:
            return math.inf
        if (reset_s := self._reset_s(self.newest.get(name.format("reset"), ""))) <= 0:
            return math.inf
        refill = (limit - int(left)) / reset_s
        return max(refill / 2, refill + (int(left) - KEPT * limit) / max(AHEAD_S_MIN, 2 * took_s))

    def _reset_s(self, text: str) -> float:
        if match := _DURATION.fullmatch(text):
            return sum(
                float(value or 0) * unit
                for value, unit in zip(match.groups(), (3_600, 60, 1, 0.001), strict=True)
            )
        try:
            # Use the vendor's own clock if the response has a Date header.
            return datetime.fromisoformat(text).timestamp() - (
                retry_after_s(self.newest.get("date"), 0) or time.time()
            )
        except ValueError, OverflowError:
            return 0.0
