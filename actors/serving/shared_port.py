"""Opens TCP ports that all processes of one platform share, and that no other program can join.

Replicas of a gateway open the same port with SO_REUSEPORT. Linux allows this to every process of the same account (socket(7)):
a second platform could open "its" gateway there, and each would receive some clients of the other. So a process opens a port in
three steps:

    1  bind     The kernel refuses a port that another account uses, or that a program has opened without SO_REUSEPORT.
    2  listen
    3  check    Any other listener must belong to this platform. If two start at once, at least one sees the other.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

import psutil

from aip.base.system import process_errors, tcp_listeners
from aip.errors import UsageError, UserError
from aip.storage.settings import Home

from ..records.platform import MARKER, read_record
from ..records.processes import owned_processes


class PortTaken(UserError):
    """Another platform or program listens on the gateway's port."""

    code = "user.port_taken"
    default_hint = "choose another port with --port, or stop the program that uses this one"


class Listener(NamedTuple):
    address: str
    pid: int | None  # None if the process belongs to another account or container.


def bind_shared(host: str, port: int) -> socket.socket:
    """Return a socket bound with SO_REUSEPORT. Raises `PortTaken`, or `UsageError` if the address cannot be bound."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        sock.bind((host, port))
    except OSError as error:
        sock.close()
        if error.errno == errno.EADDRINUSE:
            raise _port_taken(host, port, [listener.pid for listener in listeners(host, port)]) from None
        raise UsageError(
            f"cannot listen at port {port} of {host}: {error.strerror}",
            hint="ports below 1024 are for root"
            if error.errno == errno.EACCES
            else "give an address of this machine with --host, or 0.0.0.0 for all",
        ) from None
    return sock


def refuse_foreign_listener(home: Home, host: str, port: int) -> None:
    """Raise `PortTaken` if a process outside this data directory's platform listens on the port."""
    pids = [listener.pid for listener in listeners(host, port) if listener.pid != os.getpid()]
    if not pids:
        # Usually no other process listens. Return early then, since listing the platform's processes takes half a second.
        return
    record = read_record(home)
    ours = {process.pid for process in owned_processes(record)} if record else set()
    if strangers := [pid for pid in pids if pid not in ours]:
        raise _port_taken(host, port, strangers)


def listeners(host: str, port: int) -> Iterator[Listener]:
    """Yield the existing listeners that could receive connections to this address."""
    address = resolved(host)
    for ip, pid in tcp_listeners(port):
        if overlap(ip, address):
            yield Listener(ip, pid)


def resolved(host: str) -> str:
    """Return the IP address that `bind_shared` would bind for `host`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return str(socket.getaddrinfo(host, None, family, socket.SOCK_STREAM)[0][4][0])


def overlap(host: str, other: str) -> bool:
    """Return whether two listening addresses overlap. `::` includes IPv4, which is Linux's default (ipv6(7))."""
    first, second = ip_address(host), ip_address(other)
    return first == second or any(
        wide.is_unspecified and (wide.version == 6 or narrow.version == 4)
        for wide, narrow in ((first, second), (second, first))
    )


def _port_taken(host: str, port: int, pids: list[int | None]) -> PortTaken:
    names = ", ".join(dict.fromkeys(map(described, pids))) or "a process that has just begun or ended"
    return PortTaken(f"port {port} of {host} is taken by {names}", port=port)


def described(pid: int | None) -> str:
    """Describe a process for an error message, by its platform's data directory or by its program name."""
    if pid is None:
        return "a process that this account cannot see"
    if home := _home_of(pid):
        return f"the platform of {home} (process {pid})"
    try:
        return f"{psutil.Process(pid).name()} (process {pid})"
    except process_errors():
        return f"process {pid}"


def _home_of(pid: int) -> str:
    """Return the AIP_HOME of a process's platform, or "".

    The session leader is checked too, since Ray's workers overwrite their environment.
    """
    with suppress(*process_errors()):  # The process has exited, or is another user's.
        for candidate in (pid, os.getsid(pid)):
            environment = psutil.Process(candidate).environ()
            if MARKER in environment:
                return environment.get("AIP_HOME", "")
    return ""
