"""Limits on requests: of callers by their key or name, of unauthenticated clients by their address, and of all of those together.

A request is unauthenticated only once its credential was found to be invalid, so its address pays then. While the address is in
debt its requests are refused unread: no hash of a key and no signature of a token is computed for them. The holder of a good key
behind the same address (a company's, a proxy's) does not pay for its neighbours:

    credential of the request                  pays when it is invalid
    the id of a key that exists                this id at this address
    a token that was accepted before           this token at this address
    anything else, or nothing                  the address, and the bucket of all unauthenticated clients
    nothing, and a call that was paid for      nobody

Pure: time is an argument. At most `NAMES_MAX` names are kept; the bucket of all stops a client that uses more addresses.
"""

from __future__ import annotations

from functools import lru_cache
from ipaddress import ip_address, ip_network

from starlette.types import Scope

from ..errors import Refused
from ..runtime.token_bucket import TokenBucket, TokenBuckets
from .problem import unhandled
from .settings import Limits

NAMES_MAX = 10_000  # Whose requests are counted at a time: some 2 MB.
BURST_S = 30.0  # An unauthenticated client may send at once what it may send in this time.
IPV6_NETWORK_BITS = 64  # One IPv6 client has 2**64 addresses for itself.


class TooOften(Refused):
    """A caller, or an address without a valid key, exceeded its rate limit (429, with `Retry-After`)."""

    code = "refused.rate"
    retryable = True
    default_hint = "send less at once, or raise limits.requests_per_s in gateway.yaml"


class CallerLimits:
    """The limit of each authenticated caller."""

    def __init__(self, limits: Limits) -> None:
        self._buckets = TokenBuckets(limits.requests_per_s, limits.burst, NAMES_MAX)

    def count(self, caller: str, now: float) -> None:
        """Raises `TooOften`."""
        if wait_s := self._buckets.try_acquire(caller, now):
            per_s = self._buckets.per_s
            raise unhandled(
                TooOften(f"rate limit exceeded: more than {per_s:g} requests a second", retry_after_s=wait_s)
            )


class PublicLimits:
    """The limit of each address on a path that needs no authentication."""

    def __init__(self, per_s: float) -> None:
        self._buckets = TokenBuckets(per_s, max(1.0, per_s * BURST_S), NAMES_MAX)

    def count(self, address: str, now: float) -> None:
        """Raises `TooOften`."""
        if wait_s := self._buckets.try_acquire(address, now):
            per_s = self._buckets.per_s
            raise TooOften(
                f"rate limit exceeded: more than {per_s:g} requests a second for a public path",
                hint="wait",
                retry_after_s=wait_s,
            )


class UnauthenticatedLimits:
    """The limits of requests without a valid credential. They are the settings `strangers_per_s` and `all_strangers_per_s`."""

    def __init__(self, limits: Limits) -> None:
        each_per_s, all_per_s = limits.strangers_per_s, limits.all_strangers_per_s
        self._each = TokenBuckets(each_per_s, max(1.0, each_per_s * BURST_S), NAMES_MAX)
        self._all = TokenBucket(all_per_s, max(1.0, all_per_s * BURST_S), 0.0)

    def check(self, address: str, known: str, now: float) -> None:
        """Raises `TooOften` for a request that must not be read. `known`: the known part of its credential, if any."""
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
        """Take back what `failed` has counted for a request without a credential."""
        self._each.give_back(f"{address} ", now)
        self._all.give_back(now)


def client_address(scope: Scope) -> str:
    """The address of a request's client; of IPv6 its network."""
    client = scope.get("client")
    return _counted_address(client[0]) if client else "unknown"


@lru_cache(1_024)
def _counted_address(host: str) -> str:
    try:
        address = ip_address(host)
    except ValueError:
        return "unknown"  # A proxy's text: clients without an address count as one.
    if address.version == 4:
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ip_network((int(address), IPV6_NETWORK_BITS), strict=False))
