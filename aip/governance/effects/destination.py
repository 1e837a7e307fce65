"""Checks the destinations of connectors: which URLs a rule allows, and which network addresses may be used.

Only `resolve` does I/O.

**URLs.** A URL that two programs may read in two ways is refused, not normalised: dot segments, empty segments, encoded slashes
and dots, backslashes, user names, fragments, anything outside printable ASCII. The other URLs are unambiguous (a subset of RFC
3986).

A rule is a URL with wildcards. Its host may begin with `*.`, which matches any subdomain but not the domain itself. A path
segment may contain `*`, which matches any text without a slash. The last segment may be `**`, which matches the rest of the
path, even if that is empty. Queries are not restricted.

**Addresses.** A connector may connect to public addresses, and to the private ranges that its configuration names. A name
proves nothing: a foreign DNS server may answer with 127.0.0.1, and with another address a second later. So the address itself
is checked, the connection is made to that address and not to the name, and an IPv6 form that carries an IPv4 address is checked
as that address. "Public" is the IANA special-purpose registries' view, as the standard library has it (RFC 6890), without
multicast.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from urllib.parse import urlsplit

from .connector import NotAllowed

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Network = ipaddress.IPv4Network | ipaddress.IPv6Network
Resolve = Callable[[str, int], Awaitable[Sequence[str]]]

# Servers commonly accept this length. A longer URL carries data that belongs in a body.
URL_CHARS_MAX = 4_096
# The size of the cache of parsed URLs, since the same few recur. It takes 4 MB at worst.
URLS_KEPT_MAX = 1_024
# The maximum number of DNS answers used per name, so that a hostile response cannot keep a connector busy.
ADDRESSES_MAX = 16
PORTS = {"http": 80, "https": 443}
LOCALHOST = "localhost"  # This name always resolves to the local machine (RFC 6761, 6.3).
_PRINTABLE = re.compile(r"[!-~]+\Z")
_HOST = re.compile(
    r"(?=.{1,253}\Z)([a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?)(\.[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?)*\Z"
)
_AMBIGUOUS = re.compile(r"%(?![0-9a-fA-F]{2})|%2[eEfF]|%5[cC]|%[01][0-9a-fA-F]|%7[fF]")
# The NAT64 prefix (RFC 6052), which the standard library treats as public.
_NAT64 = ipaddress.ip_network("64:ff9b::/96")
_UNICAST = ipaddress.ip_network("2000::/3")  # The only IPv6 range that IANA has allocated for global unicast.
# The deprecated IPv4-compatible form (RFC 4291), which some systems still honour.
_COMPATIBLE = ipaddress.ip_network("::/96")


@dataclass(frozen=True, slots=True)
class Url:
    """A parsed URL that has only one possible interpretation."""

    scheme: str
    host: str
    port: int
    path: str
    query: str

    @classmethod
    def of(cls, text: str) -> Url:
        """Parse a URL. Raises a `ValueError` that names the fault without quoting the URL."""
        return _parsed(text)

    @property
    def target(self) -> str:
        """The path and query, as they appear in an HTTP request line."""
        return f"{self.path}?{self.query}" if self.query else self.path

    @property
    def authority(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == PORTS[self.scheme] else f"{host}:{self.port}"

    @property
    def shown(self) -> str:
        """The URL for display and logs. The query is left out, since it may hold private data."""
        return f"{self.scheme}://{self.authority}{self.path}{'?…' if self.query else ''}"


@lru_cache(URLS_KEPT_MAX)
def _parsed(text: str) -> Url:
    if len(text) > URL_CHARS_MAX:
        raise ValueError(f"the URL is longer than {URL_CHARS_MAX} characters")
    if not _PRINTABLE.match(text) or "\\" in text or "#" in text:
        raise ValueError("a URL may have only printable ASCII without \\ and # (encode the rest)")
    parts = urlsplit(text)
    scheme, host = parts.scheme.lower(), (parts.hostname or "").lower()
    if scheme not in PORTS:
        raise ValueError("the URL's scheme is missing or unsupported: write it with http:// or https://")
    if "@" in parts.netloc:
        raise ValueError(
            "the URL may have no user name or password in it: credentials belong to the connector"
        )
    if ip_literal(host) is None and not _HOST.match(host):
        raise ValueError("invalid URL: its host is neither a name nor an address")
    path = parts.path or "/"
    if _AMBIGUOUS.search(path) or {"", ".", ".."}.intersection(path.split("/")[1:-1]):
        raise ValueError("the URL's path has empty, dot or encoded parts, which are ambiguous")
    if path.rpartition("/")[2] in (".", ".."):
        raise ValueError("invalid URL: its path ends in a dot segment (`.` or `..`)")
    return Url(scheme, host, parts.port or PORTS[scheme], path, parts.query)


@dataclass(frozen=True, slots=True)
class UrlRule:
    """A pattern of the URLs to which requests may be sent."""

    scheme: str
    host: str
    below: bool  # Whether the rule matches the subdomains of `host` instead of `host` itself.
    port: int
    path: re.Pattern[str]

    @classmethod
    def of(cls, text: str) -> UrlRule:
        """Parse a URL rule. Raises `ValueError` if it is invalid."""
        head, separator, rest = text.partition("://")
        below = separator != "" and rest.startswith("*.")
        url = Url.of(f"{head}{separator}{rest.removeprefix('*.') if below else rest}")
        if "*" in url.host or (below and (ip_literal(url.host) or "." not in url.host)):
            raise ValueError("in a host, `*.` is only allowed at the start, before a name with a dot")
        if url.query:
            raise ValueError("a rule must have no query")
        return cls(url.scheme, url.host, below, url.port, _pattern(url.path))

    def allows(self, url: Url) -> bool:
        if (url.scheme, url.port) != (self.scheme, self.port):
            return False
        host_matches = url.host.endswith(f".{self.host}") if self.below else url.host == self.host
        return host_matches and self.path.match(url.path) is not None


def _pattern(path: str) -> re.Pattern[str]:
    """Compile a path pattern with `*` wildcards.

    Matching takes linear time, since no wildcards are adjacent and only a final `**` matches slashes.
    """
    rest = path.endswith("/**")
    fixed = path.removesuffix("/**") if rest else path
    if "**" in fixed or fixed.count("*") > 8:
        raise ValueError(
            "invalid pattern: `**` is only allowed at the end of a path, after a slash, and at most eight `*` are allowed"
        )
    body = "[^/]*".join(re.escape(part) for part in fixed.split("*"))
    return re.compile(f"{body}(/.*)?\\Z" if rest else f"{body}\\Z")


@lru_cache(1_024)  # Caching is safe and small: the result depends only on `host`, which is short.
def ip_literal(host: str) -> Address | None:
    """Return the IP address if `host` is an address literal, or None if it is a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address literal."""
    address = ip_literal(host)
    return address is not None and address.is_loopback


def is_this_machine(host: str) -> bool:
    return host == LOCALHOST or is_loopback(host)


async def resolve(host: str, port: int) -> list[str]:
    """Resolve a host name to its addresses with the system's resolver, without blocking the event loop."""
    entries = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(entry[4][0]) for entry in entries))


def check_url(text: str) -> str:
    Url.of(text)
    return text


def check_gateway(text: str) -> str:
    """Validate the URL of a gateway to which an API key will be sent. Raises `ValueError`."""
    url = Url.of(text)
    if url.query:
        raise ValueError("the address of a gateway must have no query")
    if url.scheme == "http" and not is_this_machine(url.host):
        raise ValueError("with http, the key would be sent unencrypted: use https")
    return text


def named_range(host: str) -> tuple[str, ...]:
    """Return the private ranges to allow for `host`: the address itself for an IP literal, or loopback for `localhost`.

    Use this only for URLs that a person has approved. Any other name has to resolve to a public address.
    """
    if host == LOCALHOST:
        return "127.0.0.0/8", "::1/128"
    return (str(ip_literal(host)),) if ip_literal(host) else ()


def allowed_addresses(host: str, answers: Iterable[str], private: Sequence[Network]) -> list[str]:
    """Return the resolved addresses of `host` that may be connected to. Raises `NotAllowed` if there are none."""
    addresses = list(answers)[:ADDRESSES_MAX]
    allowed = [text for text in addresses if is_allowed(ipaddress.ip_address(text), private)]
    if not allowed:
        # The error omits the address, so that an agent cannot learn what a name resolves to in this network.
        raise NotAllowed(
            f"{host} leads to no public address, and private addresses are refused by default",
            hint="to allow it, list its address range under `private` of this connector",
        )
    return allowed


def is_allowed(address: Address, private: Sequence[Network]) -> bool:
    """Return whether the address is public or in a `private` range. Teredo tunnel addresses never count as public."""
    address = _embedded_ipv4(address)
    if any(address in network for network in private if network.version == address.version):
        return True
    if isinstance(address, ipaddress.IPv6Address) and (
        address.teredo or address.scope_id or address not in _UNICAST
    ):
        return False
    return address.is_global and not address.is_multicast and not address.is_reserved


def _embedded_ipv4(address: Address) -> Address:
    """Return the IPv4 address embedded in an IPv6 address (mapped, 6to4, NAT64, compatible), or else the address itself."""
    if isinstance(address, ipaddress.IPv4Address):
        return address
    inner = address.ipv4_mapped or address.sixtofour
    if inner is None and (address in _NAT64 or (address in _COMPATIBLE and int(address) > 1)):
        inner = ipaddress.IPv4Address(int(address) & 0xFFFFFFFF)
    return inner or address
