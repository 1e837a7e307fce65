"""TCP ports that all processes of one platform share, and no other program joins.

Replicas of a gateway open the same port with SO_REUSEPORT. Linux allows this to every process of the same account (socket(7)):
a second platform could open "its" gateway there, and each would receive some clients of the other. So a process that opens a
port

    binds        the kernel refuses a port of another account, or of a program that does not share
    listens
    checks       any other listener must be of this platform; of two that start at once at least one sees the other
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator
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
    pid: int | None  # None: of another account, or of another container in this network.


def bind_shared(host: str, port: int) -> socket.socket:
    """A socket that shares its port. Raises `PortTaken`, and `UsageError` for an address that cannot be bound."""
    made = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        made.bind((host, port))
    except OSError as error:
        made.close()
        if error.errno == errno.EADDRINUSE:
            raise _port_taken(host, port, [one.pid for one in listeners(host, port)]) from None
        raise UsageError(
            f"cannot listen at port {port} of {host}: {error.strerror}",
            hint="ports below 1024 are for root"
            if error.errno == errno.EACCES
            else "give an address of this machine with --host, or 0.0.0.0 for all",
        ) from None
    return made


def refuse_foreign_listener(home: Home, host: str, port: int) -> None:
    """Raise `PortTaken` if a process outside of this home's platform listens there."""
    found = [one.pid for one in listeners(host, port) if one.pid != os.getpid()]
    if not found:
        return  # The usual case. Finding the owners of processes takes half a second.
    record = read_record(home)
    ours = {process.pid for process in owned_processes(record)} if record else set()
    if strangers := [pid for pid in found if pid not in ours]:
        raise _port_taken(host, port, strangers)


def listeners(host: str, port: int) -> Iterator[Listener]:
    """The listeners that clients of this address may reach."""
    address = resolved(host)
    for ip, pid in tcp_listeners(port):
        if overlap(ip, address):
            yield Listener(ip, pid)


def resolved(host: str) -> str:
    """The address that `bind_shared` binds."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return str(socket.getaddrinfo(host, None, family, socket.SOCK_STREAM)[0][4][0])


def overlap(one: str, other: str) -> bool:
    """Whether a client can reach both at one address. `::` includes IPv4, which is Linux's default (ipv6(7))."""
    first, second = ip_address(one), ip_address(other)
    return first == second or any(
        wide.is_unspecified and (wide.version == 6 or narrow.version == 4)
        for wide, narrow in ((first, second), (second, first))
    )


def _port_taken(host: str, port: int, pids: list[int | None]) -> PortTaken:
    names = ", ".join(dict.fromkeys(map(described, pids))) or "a process that has just begun or ended"
    return PortTaken(f"port {port} of {host} is taken by {names}", port=port)


def described(pid: int | None) -> str:
    """A process in words: the home of its platform, or its program."""
    if pid is None:
        return "a process that this account cannot see"
    if home := _home_of(pid):
        return f"the platform of {home} (process {pid})"
    try:
        return f"{psutil.Process(pid).name()} (process {pid})"
    except process_errors():
        return f"process {pid}"


def _home_of(pid: int) -> str:
    """AIP_HOME of the platform that a process is of, or "". Ray's workers overwrite their environment, its head does not."""
    try:
        for one in (pid, os.getsid(pid)):
            environment = psutil.Process(one).environ()
            if MARKER in environment:
                return environment.get("AIP_HOME", "")
    except process_errors():  # It has ended, or is another user's.
        return ""
    return ""
