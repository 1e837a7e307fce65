"""Destinations of connectors: the URLs that a rule allows, and the network addresses that may be connected to. Pure but
`resolve`.

**URLs.** A URL that two programs may read in two ways is refused, not put right: dot segments, empty segments, encoded slashes
and dots, backslashes, user names, fragments, anything outside printable ASCII. The others have one reading (a subset of RFC
3986).

A rule is a URL whose host may begin with `*.` (any name below it, not the name itself), whose path's segments may hold `*` (any
text without a slash) and whose last segment may be `**` (anything that follows, also nothing). Queries are not restricted.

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

URL_CHARS_MAX = 4_096  # What servers take; a longer one carries data that belongs in a body.
URLS_KEPT_MAX = 1_024  # Parsed URLs: the same few come again and again. 4 MB where each is as long as can be.
ADDRESSES_MAX = 16  # Of one name: more is an answer made to keep a connector busy.
PORTS = {"http": 80, "https": 443}
LOCALHOST = "localhost"  # Always an address of this machine (RFC 6761, 6.3).
_PRINTABLE = re.compile(r"[!-~]+\Z")
_HOST = re.compile(
    r"(?=.{1,253}\Z)([a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?)(\.[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?)*\Z"
)
_AMBIGUOUS = re.compile(r"%(?![0-9a-fA-F]{2})|%2[eEfF]|%5[cC]|%[01][0-9a-fA-F]|%7[fF]")
_NAT64 = ipaddress.ip_network("64:ff9b::/96")  # RFC 6052; the standard library takes it for public.
_UNICAST = ipaddress.ip_network("2000::/3")  # All that IANA has given out as global unicast.
_COMPATIBLE = ipaddress.ip_network("::/96")  # RFC 4291's old form, which some systems still follow.


@dataclass(frozen=True, slots=True)
class Url:
    """A URL with one reading."""

    scheme: str
    host: str
    port: int
    path: str
    query: str

    @classmethod
    def of(cls, text: str) -> Url:
        """Raises `ValueError` that says what is wrong and does not quote the URL."""
        return _parsed(text)

    @property
    def target(self) -> str:
        """The part that stands in a request line."""
        return f"{self.path}?{self.query}" if self.query else self.path

    @property
    def authority(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == PORTS[self.scheme] else f"{host}:{self.port}"

    @property
    def shown(self) -> str:
        """For people and records, without the query: it may hold what is private."""
        return f"{self.scheme}://{self.authority}{self.path}{'?…' if self.query else ''}"


@lru_cache(URLS_KEPT_MAX)
def _parsed(text: str) -> Url:
    if len(text) > URL_CHARS_MAX:
        raise ValueError(f"longer than {URL_CHARS_MAX} characters")
    if not _PRINTABLE.match(text) or "\\" in text or "#" in text:
        raise ValueError("only printable ASCII without \\ and # (encode the rest)")
    parts = urlsplit(text)
    scheme, host = parts.scheme.lower(), (parts.hostname or "").lower()
    if scheme not in PORTS:
        raise ValueError("write it with http:// or https://")
    if "@" in parts.netloc:
        raise ValueError("no user name or password in it: credentials belong to the connector")
    if ip_literal(host) is None and not _HOST.match(host):
        raise ValueError("its host is neither a name nor an address")
    path = parts.path or "/"
    if _AMBIGUOUS.search(path) or any(part in ("", ".", "..") for part in path.split("/")[1:-1]):
        raise ValueError("its path has empty, dot or encoded parts, which programs read differently")
    if path.rpartition("/")[2] in (".", ".."):
        raise ValueError("its path ends in a dot segment")
    return Url(scheme, host, parts.port or PORTS[scheme], path, parts.query)


@dataclass(frozen=True, slots=True)
class UrlRule:
    """The URLs to which requests may go."""

    scheme: str
    host: str
    below: bool  # Names below `host`, not `host` itself.
    port: int
    path: re.Pattern[str]

    @classmethod
    def of(cls, text: str) -> UrlRule:
        """Raises `ValueError`."""
        head, separator, rest = text.partition("://")
        below = separator != "" and rest.startswith("*.")
        url = Url.of(f"{head}{separator}{rest.removeprefix('*.') if below else rest}")
        if "*" in url.host or (below and (ip_literal(url.host) or "." not in url.host)):
            raise ValueError("in a host, `*.` stands first, before a name with a dot, or nowhere")
        if url.query:
            raise ValueError("a rule has no query")
        return cls(url.scheme, url.host, below, url.port, _pattern(url.path))

    def allows(self, url: Url) -> bool:
        if (url.scheme, url.port) != (self.scheme, self.port):
            return False
        host_matches = url.host.endswith(f".{self.host}") if self.below else url.host == self.host
        return host_matches and self.path.match(url.path) is not None


def _pattern(path: str) -> re.Pattern[str]:
    """Compile a path with stars. No two are adjacent and only the last one crosses slashes, so that matching stays linear."""
    rest = path.endswith("/**")
    fixed = path.removesuffix("/**") if rest else path
    if "**" in fixed or fixed.count("*") > 8:
        raise ValueError("`**` stands at the end of a path only, after a slash; at most eight `*`")
    body = "[^/]*".join(re.escape(part) for part in fixed.split("*"))
    return re.compile(f"{body}(/.*)?\\Z" if rest else f"{body}\\Z")


@lru_cache(1_024)  # It depends on the text alone, and a host has few characters.
def ip_literal(host: str) -> Address | None:
    """The address that a host is written as; None for a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Whether a host is written as an address of this machine."""
    address = ip_literal(host)
    return address is not None and address.is_loopback


def is_this_machine(host: str) -> bool:
    return host == LOCALHOST or is_loopback(host)


async def resolve(host: str, port: int) -> list[str]:
    """Ask the system's resolver, in a thread of the loop."""
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


def check_url(text: str) -> str:
    Url.of(text)
    return text


def check_gateway(text: str) -> str:
    """The address of a gateway, to which a key may be sent. Raises `ValueError`."""
    url = Url.of(text)
    if url.query:
        raise ValueError("the address of a gateway has no query")
    if url.scheme == "http" and not is_this_machine(url.host):
        raise ValueError("the key would be sent unencrypted: use https")
    return text


def named_range(host: str) -> tuple[str, ...]:
    """The private range that a URL means by its host: an address that is spelled out, or this machine.

    For URLs that a person has approved. Any other name has to lead to a public address.
    """
    if host == LOCALHOST:
        return "127.0.0.0/8", "::1/128"
    return (str(ip_literal(host)),) if ip_literal(host) else ()


def allowed_addresses(host: str, answers: Iterable[str], private: Sequence[Network]) -> list[str]:
    """The addresses of `host` to which connections are allowed. Raises `NotAllowed` if there is none."""
    found = list(answers)[:ADDRESSES_MAX]
    allowed = [text for text in found if is_allowed(ipaddress.ip_address(text), private)]
    if not allowed:
        # The error leaves out the address: an agent must not learn what a name means inside this network.
        raise NotAllowed(
            f"{host} leads to no public address",
            hint="name the range under `private` of this connector if it is meant to be reached",
        )
    return allowed


def is_allowed(address: Address, private: Sequence[Network]) -> bool:
    """Whether the address is public or in a named range. Teredo hides its destination, so it has to be named."""
    address = _carried(address)
    if any(address in network for network in private if network.version == address.version):
        return True
    if address.version == 6 and (address.teredo or address.scope_id or address not in _UNICAST):
        return False
    return address.is_global and not address.is_multicast and not address.is_reserved


def _carried(address: Address) -> Address:
    """The IPv4 address inside an IPv6 form of it (mapped, 6to4, NAT64, compatible), or the address."""
    if isinstance(address, ipaddress.IPv4Address):
        return address
    inner = address.ipv4_mapped or address.sixtofour
    if inner is None and (address in _NAT64 or (address in _COMPATIBLE and int(address) > 1)):
        inner = ipaddress.IPv4Address(int(address) & 0xFFFFFFFF)
    return inner or address
