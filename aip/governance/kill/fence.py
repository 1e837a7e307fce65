"""The kill fence of a node: all orders on disk, with a revision in shared memory that every guard reads (semantics K1, K4).

    orders file   appended first: the order stands, whatever process dies next
    fence page    a 64-bit revision in a memory-mapped file, increased after the append; behind it the words of throttles, and two
                  for the lease and for sites (`lease.py`)
    fsync         last, since a busy disk can take seconds for it. `write` returns when the order survives a power cut; processes
                  obey it long before

A reader compares the revision with the one it knows (about 60 ns), and reads the orders file again only when it changed. The
process that raises an order writes the page under a file lock, so `aip kill` works without any actor. The node's agent
keeps blocks allocated behind the end of the orders file, so it works on a full disk too.

On other nodes than the kill switch's the fence *follows* the switch's fence:

    orders.jsonl   orders raised on this node
    shared.jsonl   the switch's history, each entry at its place; never changed
    follows        the identity of the switch's fence

For each target the stricter of both histories stands. An order of this node that the switch's history has already counts only
there, so that its lift on the switch's node reaches this one. `lower` raises an error here.

Processes that may write the folder can change it. Untrusted code runs without access to it (`isolation: container`).
"""

from __future__ import annotations

import fcntl
import os
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableSequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path

import msgspec

from ...base.system import allocate_ahead, shared_words, sync_file
from ...base.system.private_file import append_whole, cut_file, write_private
from ...errors import Corrupt
from .lease import ALONE_WORD, FenceChanged, LeaseWord
from .orders import DRILL, KillOrder, KillOrders, new_order, not_lifted

# Some 40,000 lines. Reading them takes about 30 ms, and only happens after an order.
LINEAGE_BYTES_MAX = 4 * 2**20
AHEAD_BYTES = 64 * 2**10  # Some 300 orders.
_OLD = ".old"
_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(KillOrder)


class Fence:
    """The fence in a folder, which any process of its user may read and write. `writer` names this process's lineage file."""

    def __init__(self, folder: Path, writer: str = "") -> None:
        self._folder = folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._own = History(folder / "orders.jsonl")
        self._shared = History(folder / "shared.jsonl")
        self._words = shared_words(folder / "fence")  # Not `struct`, which would clear the bytes first.
        self._lineage = Lineage(folder / "lineage", writer)
        self.lease = LeaseWord(self._words)  # type: ignore[arg-type]  # As below.

    def revision(self) -> int:
        return self._words[0]

    @property
    def pace(self) -> MutableSequence[int]:
        """The words for the rates of throttles."""
        return self._words[1:ALONE_WORD]  # type: ignore[return-value]  # A memoryview of words is one, but for its registration.

    def identity(self) -> str:
        """The unique name of this fence, for which resets are signed."""
        return self._identity

    @cached_property
    def _identity(self) -> str:
        return self._write_once("identity", secrets.token_hex(16))

    def _write_once(self, name: str, text: str) -> str:
        """Write a file unless it exists, and return its content. If two processes write at once, the first wins."""
        path = self._folder / name
        if not path.exists():
            with suppress(FileExistsError):
                write_private(path, text, sync=False)
        return path.read_text()

    # Reading --------------------------------------------------------------------------------------------------------

    def orders(self) -> KillOrders:
        """The standing orders, read from disk. Raises `Corrupt`."""
        orders, told = KillOrders(), 0
        for order in self._shared.read():
            orders.apply(order)
            told = max(told, self._told(order))
        here = KillOrders()
        for order in not_lifted(self.history(), told) if orders.epoch else self.history():
            here.apply(order)
        orders.join(here)
        if orders.inheritable:
            orders.inherit(self._lineage.children())
        return orders

    def history(self) -> Iterator[KillOrder]:
        """Every order and every lift on this fence, with its epoch."""
        return self._own.read()

    # Writing --------------------------------------------------------------------------------------------------------

    def write(self, order: KillOrder) -> None:
        """Raise an order. It is in force and durable when this returns."""
        with self._locked():
            self._own.append([order], self._changed)

    def lower(self, decide: Callable[[KillOrders], KillOrder]) -> KillOrder:
        """Write the lift that `decide` returns for the standing orders. Both happen under one lock. Exceptions pass through."""
        if (switch := self.follows()) is not None:
            raise FenceChanged(
                f"orders are lowered on the kill switch's node: this one follows the fence {switch}",
                hint="`aip kill reset` there; it reaches this node by itself",
            )
        with self._locked():
            order = decide(self.orders())
            self._own.append([order], self._changed)
        return order

    def allocate_ahead(self) -> None:
        """Reserve room on the disk for further orders, where the system can and there is room."""
        self._own.allocate_ahead()
        if self.follows() is not None:
            self._shared.allocate_ahead()

    def _changed(self) -> None:
        self._words[0] += 1

    @contextmanager
    def _locked(self) -> Iterator[None]:
        fd = os.open(self._own.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            yield
        finally:
            os.close(fd)

    # Between nodes (`lease.py`) ----------------------------------------------------------------------------------------

    def follows(self) -> str | None:
        """The identity of the fence that this one follows, or None."""
        path = self._folder / "follows"
        return path.read_text() if path.exists() else None

    def follow(self, fence: str) -> None:
        """Follow the switch's fence from now on. Raises `FenceChanged` if this fence follows another one."""
        if (known := self._write_once("follows", fence)) != fence:
            raise FenceChanged(f"the kill switch has the fence {fence}; this node follows {known}")

    def merged(self) -> int:
        """The last epoch of the switch's history that is stored here."""
        return sum(1 for _ in self._shared.read())

    def merge(self, orders: Iterable[KillOrder]) -> int:
        """Store the next entries of the switch's history. Skips known ones, and those behind a gap."""
        with self._locked():
            epoch, fresh = self.merged(), []
            for order in orders:
                if order.epoch == epoch + 1:
                    fresh.append(order)
                    epoch += 1
            if fresh:
                self._shared.append(fresh, self._changed)
        return epoch

    def unreported(self) -> list[KillOrder]:
        """Orders of this node that the switch's history lacks, without drills."""
        told = max((self._told(order) for order in self._shared.read()), default=0)
        return [order for order in not_lifted(self.history(), told) if order.target != DRILL]

    def _told(self, order: KillOrder) -> int:
        return order.origin_epoch if order.origin == self.identity() else 0

    def adopt(self, fence: str, raised: Iterable[KillOrder]) -> int:
        """Add orders from another node to this history, each once. Returns the number of new ones. Raises `UsageError`."""
        with self._locked():
            known = max((one.origin_epoch for one in self.history() if one.origin == fence), default=0)
            fresh = [_raised_on(fence, order) for order in raised if order.epoch > known]
            if fresh:
                self._own.append(fresh, self._changed)
        return len(fresh)

    # Lineage --------------------------------------------------------------------------------------------------------

    def record_spawn(self, parent: str, child: str) -> None:
        """Note that a parent spawns a child, before it happens."""
        self._lineage.record_spawn(parent, child)

    def children(self) -> Mapping[str, Iterable[str]]:
        return self._lineage.children()

    def invalidate(self) -> None:
        """Make every process read the orders again, since a child inherits one from its parent."""
        with self._locked():
            self._changed()


def _raised_on(fence: str, order: KillOrder) -> KillOrder:
    fields = new_order(order.target, order.by, order.reason, order.at, order.level, order.rate)
    return msgspec.structs.replace(fields, origin=fence, origin_epoch=order.epoch)


class History:
    """A file of kill orders: one line of JSON each, appended, never rewritten. An order's epoch is its place in the file."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> Iterator[KillOrder]:
        """All orders. Skips a torn last line, and raises `Corrupt` for anything else."""
        try:
            lines = self.path.read_bytes().split(b"\n")
        except FileNotFoundError:
            return
        epoch = 0
        for number, line in enumerate(lines, 1):
            if not line:
                continue
            try:
                order = _decoder.decode(line)
            except msgspec.DecodeError as error:
                if number == len(lines):
                    return  # The writer died before it confirmed the order.
                raise Corrupt(f"{self.path}:{number}: {error}") from None
            epoch += 1
            yield msgspec.structs.replace(order, epoch=epoch)

    def allocate_ahead(self) -> None:
        with suppress(OSError):  # The next order reports a disk that fails.
            fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            try:
                allocate_ahead(fd, AHEAD_BYTES)
            finally:
                os.close(fd)

    def append(self, orders: Iterable[KillOrder], written: Callable[[], None]) -> None:
        """Append orders, which are durable when this returns. The caller holds the lock.

        `written` is called when other processes can read them, before the fsync, which can take seconds.
        """
        fd = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            size = os.fstat(fd).st_size
            if size and os.pread(fd, 1, size - 1) != b"\n":
                whole = os.pread(fd, size, 0).rfind(b"\n") + 1
                cut_file(fd, whole)
            append_whole(fd, b"".join(_encoder.encode(order) + b"\n" for order in orders))
            written()
            sync_file(fd)
        finally:
            os.close(fd)


class Lineage:
    """Records which agent or run spawned which, so that an order reaches descendants on every node.

    An agent is a child of the agent that spawned it. A run is a child of its plan (`plan:NAME`), and of the run that started it
    for a task. The process writes the line before it checks the fence for the last time. So either the order stands and refuses
    the child, or the line is written and readers of the order read it too.

    Each process appends to a file of its own, without fsync: it survives kill -9, as spawns do (semantics A2). At
    `LINEAGE_BYTES_MAX` a process begins a new file and keeps one old one. Of older children only the run is known, which they
    have in their messages, and not the plan of a run until its process starts again. An agent whose process dies during its
    first activation has no known parent.
    """

    def __init__(self, folder: Path, writer: str = "") -> None:
        self._folder = folder
        self._path = folder / (writer or f"pid-{os.getpid()}")
        self._fd: int | None = None

    def record_spawn(self, parent: str, child: str) -> None:
        line = f"{parent} {child}\n".encode()
        append_whole(self._open(), line)

    def _open(self) -> int:
        if self._fd is not None and os.fstat(self._fd).st_size >= LINEAGE_BYTES_MAX:
            os.close(self._fd)
            self._fd = None
            os.replace(self._path, f"{self._path}{_OLD}")
        if self._fd is None:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        return self._fd

    def children(self) -> Mapping[str, Iterable[str]]:
        """The known children of each parent. A torn line is a spawn that did not happen."""
        found: dict[str, set[str]] = {}
        for path in sorted(self._folder.iterdir()) if self._folder.is_dir() else []:
            whole, _, _ = path.read_bytes().rpartition(b"\n")
            for line in whole.decode(errors="replace").splitlines():
                parent, _, child = line.partition(" ")
                if child and child != parent:
                    found.setdefault(parent, set()).add(child)
        return found

    def __del__(self) -> None:
        self.close()  # In an application, the writer ends before the process does.

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
