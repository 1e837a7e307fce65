"""Forwards a client's writes to the platform's holder, if the data directory is the cache of a database.

`private_file.py` calls this, so a writer needs no code of its own. The holder (`actors/database/writes.py`) changes its own
folder, and answers after the commit. On another machine, the answer arrives after the mirror has copied the change.

Guarantees
  - A write that has returned is in the database, and in the writer's folder.
  - A lock is taken in the holder's folder, so it excludes the writers of all machines, and the block begins on current files.
    The block's writes use the lock's connection. They fail if the lock was lost, as in a takeover.
  - Without a holder nothing is written, and the writer gets `PlatformUnavailable`.

The platform's own processes write directly, and wait for a commit where their protocols need one.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Protocol

import msgspec

from ...errors import PlatformUnavailable, Unavailable
from .database_health import problem_of, refuse_if_stalled
from .ownership import OWNER, Owner

LINK = "platform/writes"  # A symbolic link to the socket, kept by the process that holds or follows.
SOCKET = "writes.s"
HOLDER_WITHIN_S = 30.0  # A write waits this long for a takeover.
LOOK_EVERY_S = 0.05
ANSWER_WITHIN_S = 60.0
REQUEST_BYTES_MAX = 256 * 2**20


class Channel(Protocol):
    """A connection to the holder. `Session` in `actors/database/writes.py` has the verbs."""

    def request(self, verb: str, /, *arguments: Any) -> Any: ...

    def close(self) -> None: ...


HELD: dict[Path, Callable[[], Channel]] = {}  # The data directories that this process holds.
# Whether Ray has started this process for a platform. A gateway is a client nevertheless, and resets this.
is_platform = "AIP_PLATFORM_ID" in os.environ
_open: ContextVar[list[tuple[Path, Channel]]] = ContextVar("aip_channel")


class _Socket:
    """Raises `OSError` or `EOFError` if no holder greets, in which case nothing was sent."""

    def __init__(self, root: Path) -> None:
        path = os.readlink(root / LINK)
        self.is_tunnelled = os.path.islink(path)
        with socket.socket(socket.AF_UNIX) as stream:
            stream.setblocking(True)
            stream.connect(path)
            stream.sendall(f"{SOCKET}\n".encode() * self.is_tunnelled)
            self._connection = Connection(stream.detach())
        self._answer(HOLDER_WITHIN_S)

    def request(self, verb: str, /, *arguments: Any) -> Any:
        if len(data := msgspec.msgpack.encode((verb, arguments))) > REQUEST_BYTES_MAX:
            raise Unavailable(f"a file for the database may have at most {REQUEST_BYTES_MAX >> 20} MiB")
        try:
            self._connection.send_bytes(data)
            number, result = msgspec.msgpack.decode(self._answer(ANSWER_WITHIN_S))
        except OSError, EOFError:
            self.close()
            raise unconfirmed() from None
        if number:
            raise OSError(number, result)
        return result

    def _answer(self, within_s: float) -> bytes:
        if not self._connection.poll(within_s):
            raise TimeoutError
        return self._connection.recv_bytes()

    def close(self) -> None:
        self._connection.close()


def unconfirmed() -> PlatformUnavailable:
    return PlatformUnavailable(
        "the platform's holder has ended, or lost its database, before it confirmed a change; the change may have been made",
        hint="look whether it was, and otherwise repeat it",
    )


def only_at_holder(what: str) -> Unavailable:
    return Unavailable(
        f"only the machine that holds the platform can {what}, since the state is in a database",
        hint="repeat this there; `aip database status` names that machine",
    )


def is_client() -> bool:
    return OWNER.get() is None and not is_platform


@contextmanager
def directly() -> Iterator[None]:
    """Let the block write into the folder itself, as the holder and its processes do."""
    before = OWNER.set(OWNER.get() or Owner())
    try:
        yield
    finally:
        OWNER.reset(before)


def _connect(root: Path) -> Channel:
    until_s = time.monotonic() + HOLDER_WITHIN_S
    refuse_if_stalled(root)
    while (session := HELD.get(root.resolve())) is None:
        with suppress(OSError, EOFError):
            return _Socket(root)
        if time.monotonic() > until_s or not (root / LINK).is_symlink():
            raise problem_of(root) or PlatformUnavailable(
                f"nothing was changed: {root} is only the cache of a database, and no platform holds that database",
                hint="start the application, or `aip up --database`, and give this program the database's URL and key",
            )
        time.sleep(LOOK_EVERY_S)
    return session()


@contextmanager
def channel(root: Path) -> Iterator[Channel]:
    """Yield the connection of the enclosing block, or a new one."""
    if (outer := _open.get(None)) and outer[0][0] == root:
        yield outer[0][1]
        return
    with closing(_connect(root)) as opened:
        before = _open.set(shared := [(root, opened)])
        try:
            yield opened
        finally:
            shared.clear()  # A task that the block has started may outlive it.
            _open.reset(before)


def request(root: Path, verb: str, path: Path, *arguments: Any) -> Any:
    with channel(root) as holder:
        return holder.request(verb, os.path.relpath(path, root), *arguments)


@contextmanager
def locked(root: Path, path: Path, waits: bool) -> Iterator[None]:
    with channel(root) as holder:
        request(root, "lock", path, waits)
        try:
            yield
        finally:
            with suppress(PlatformUnavailable):  # The lock has ended with its connection.
                holder.request("unlock")


def is_mirror(root: Path) -> bool:
    """Return whether the data directory follows a holder on another machine."""
    with suppress(OSError):
        return os.path.islink(os.readlink(root / LINK))
    return False


def catch_up(root: Path) -> None:
    """Wait until the folder has all changes that were confirmed before this call. This also waits for a takeover."""
    _connect(root).close()


@contextmanager
def beside_holder(root: Path, what: str) -> Iterator[None]:
    """Let the block change files in ways that cannot be forwarded, and wait for their commit. Only the holder's machine may."""
    with channel(root) as holder:
        if isinstance(holder, _Socket) and holder.is_tunnelled:
            raise only_at_holder(what)
        yield
        holder.request("commit")


os.register_at_fork(after_in_child=HELD.clear)
