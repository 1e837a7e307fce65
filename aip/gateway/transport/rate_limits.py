"""Rate limits: per authenticated caller, per address of unauthenticated clients, and for all unauthenticated clients together.

A request counts against its client address only after its credential has proved invalid. While an address is over its limit,
its requests are refused without the cost of checking their credentials. But many clients can share one address, as in a company
or behind a proxy. They must not lock out the holder of a valid key. So each known credential has its own rate-limit bucket:

    invalid credential                         the bucket that it counts against
    a key whose id exists                      the bucket for this key id and address
    a token that was accepted before           the bucket for this token and address
    any other credential, or none              the address's bucket, and the bucket of all unauthenticated clients
    none, on a call that the client pays for   no bucket

This module is pure: time is an argument. At most `NAMES_MAX` buckets are kept. A client could use more addresses than that, but
the shared bucket of all unauthenticated clients still stops it.
"""

from __future__ import annotations

from functools import lru_cache
from ipaddress import IPv4Address, ip_address, ip_network

from starlette.types import Scope

from ...errors import Refused
from ...runtime.token_bucket import TokenBucket, TokenBuckets
from ..settings import Limits
from .problem import unhandled

NAMES_MAX = 10_000  # The maximum number of callers or addresses tracked at a time (about 2 MB).
BURST_S = 30.0  # An unauthenticated client may send this many seconds' worth of requests in one burst.
IPV6_NETWORK_BITS = 64  # A single IPv6 client usually controls a whole /64 network.


class TooOften(Refused):
    """A caller, or an address without a valid key, exceeded its rate limit (429, with `Retry-After`)."""

    code = "refused.rate"
    retryable = True
    default_hint = "send less at once, or raise limits.requests_per_s in gateway.yaml"


class CallerLimits:
    """The rate limit per authenticated caller."""

    def __init__(self, limits: Limits) -> None:
        self._buckets = TokenBuckets(limits.requests_per_s, limits.burst, NAMES_MAX)

    def count(self, caller: str, now: float) -> None:
        """Count a request of this caller. Raises `TooOften` above the limit."""
        if wait_s := self._buckets.try_acquire(caller, now):
            per_s = self._buckets.per_s
            raise unhandled(
                TooOften(f"rate limit exceeded: more than {per_s:g} requests a second", retry_after_s=wait_s)
            )


class PublicLimits:
    """The rate limit per client address on a path that needs no authentication."""

    def __init__(self, per_s: float) -> None:
        self._buckets = TokenBuckets(per_s, max(1.0, per_s * BURST_S), NAMES_MAX)

    def count(self, address: str, now: float) -> None:
        """Count a request from this address. Raises `TooOften` above the limit."""
        if wait_s := self._buckets.try_acquire(address, now):
            per_s = self._buckets.per_s
            raise TooOften(
                f"rate limit exceeded: more than {per_s:g} requests a second for a public path",
                hint="wait",
                retry_after_s=wait_s,
            )


class UnauthenticatedLimits:
    """The rate limits for requests without a valid credential: the settings `strangers_per_s` and `all_strangers_per_s`."""

    def __init__(self, limits: Limits) -> None:
        each_per_s, all_per_s = limits.strangers_per_s, limits.all_strangers_per_s
        self._each = TokenBuckets(each_per_s, max(1.0, each_per_s * BURST_S), NAMES_MAX)
        self._all = TokenBucket(all_per_s, max(1.0, all_per_s * BURST_S), 0.0)

    def check(self, address: str, known: str, now: float) -> None:
        """Raise `TooOften` to refuse a request before authentication. `known` is its credential's id, if recognised."""
        wait_s = self._each.wait_s(f"{address} {known}", now)
        if not known:
            wait_s = max(wait_s, self._all.wait_s(now))
        if wait_s:
            raise TooOften(
                "too many requests without a valid key",
                hint="wait, and log in again: aip login URL",
                retry_after_s=wait_s,
            )

    def failed(self, address: str, known: str, now: float) -> None:
        """Count a request whose credential was invalid."""
        self._each.spend(f"{address} {known}", now)
        if not known:
            self._all.spend(now)

    def paid(self, address: str, now: float) -> None:
        """Take a request that had no credential off the rate limits' counts, because the client has paid for it."""
        self._each.give_back(f"{address} ", now)
        self._all.give_back(now)


def client_address(scope: Scope) -> str:
    """Return the client's address for rate limiting. For IPv6, this is its /64 network."""
    client = scope.get("client")
    return _counted_address(client[0]) if client else "unknown"


@lru_cache(1_024)
def _counted_address(host: str) -> str:
    try:
        address = ip_address(host)
    except ValueError:
        return "unknown"  # A proxy may report any text. All such clients share one limit.
    if isinstance(address, IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ip_network((int(address), IPV6_NETWORK_BITS), strict=False))
