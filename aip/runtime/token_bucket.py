"""The token bucket: a limit on a rate that allows bursts.

A bucket holds at most `burst` tokens and gains `per_s` of them each second. Each limited operation takes one or more tokens:

    try_acquire    takes a token only if one is available  for requests that can be refused
    spend          takes tokens even into debt             for finished work, which is paid for by waiting
    give_back      undoes `spend`                          for work that turned out not to count

The first two return the seconds to wait, or 0.0 if there is no need to. To limit the average per second, use `burst = per_s`.
The time is passed in, and may come from any clock. A clock that is set back adds no tokens.
"""

from __future__ import annotations


class TokenBucket:
    __slots__ = ("_at", "_burst", "_per_s", "_tokens")

    def __init__(self, per_s: float, burst: float, now: float) -> None:
        self._per_s = per_s
        self._burst = burst
        self._tokens = float(burst)
        self._at = now

    def wait_s(self, now: float, tokens: float = 1.0) -> float:
        """Return the seconds until this many tokens are available."""
        if now > self._at:
            self._tokens = min(self._burst, self._tokens + (now - self._at) * self._per_s)
        self._at = now
        return max(0.0, tokens - self._tokens) / self._per_s

    def try_acquire(self, now: float) -> float:
        """Take a token and return 0 if one is available. Otherwise take none, and return the seconds until one is."""
        wait_s = self.wait_s(now)
        if not wait_s:
            self._tokens -= 1.0
        return wait_s

    def spend(self, now: float, tokens: float = 1.0) -> float:
        """Take the tokens even if the bucket goes into debt. Return the seconds until the debt is paid."""
        self.wait_s(now)
        self._tokens -= tokens
        return max(0.0, -self._tokens) / self._per_s

    def give_back(self, now: float) -> None:
        """Undo `spend` of one token."""
        self.wait_s(now)
        self._tokens = min(self._burst, self._tokens + 1.0)


class TokenBuckets:
    """One token bucket per name. Beyond `names_max` buckets, the least recently used one is evicted."""

    __slots__ = ("_buckets", "_burst", "_names_max", "per_s")

    def __init__(self, per_s: float, burst: float, names_max: int) -> None:
        self.per_s = per_s
        self._burst = burst
        self._names_max = names_max
        self._buckets: dict[str, TokenBucket] = {}

    def __len__(self) -> int:
        return len(self._buckets)

    def wait_s(self, name: str, now: float) -> float:
        """Return the seconds until this name's bucket has a token."""
        bucket = self._buckets.get(name)
        return 0.0 if bucket is None else bucket.wait_s(now)

    def try_acquire(self, name: str, now: float) -> float:
        """Take a token and return 0 if one is available. Otherwise take none, and return the seconds until one is."""
        return self._used(name, now).try_acquire(now)

    def spend(self, name: str, now: float) -> None:
        """Take a token even if the bucket goes into debt."""
        self._used(name, now).spend(now)

    def give_back(self, name: str, now: float) -> None:
        """Undo `spend`."""
        if (bucket := self._buckets.get(name)) is not None:
            bucket.give_back(now)

    def _used(self, name: str, now: float) -> TokenBucket:
        bucket = self._buckets.pop(name, None)
        if bucket is None:
            if len(self._buckets) >= self._names_max:
                del self._buckets[next(iter(self._buckets))]
            bucket = TokenBucket(self.per_s, self._burst, now)
        self._buckets[name] = bucket
        return bucket
