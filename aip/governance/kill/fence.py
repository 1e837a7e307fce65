"""The kill fence, which is a node's store of kill orders (semantics K1, K4).

The orders are in a file. A revision counter in shared memory tells guards when to read that file again.

An order is written in three steps:

    1  It is appended to the orders file. From then on it is in force, even if a process dies.
    2  The 64-bit revision counter is increased in a memory-mapped file. That file also holds the state of throttles, and
       three expiry times (`lease.py`).
    3  The orders file is synced. This comes last, since a busy disk may take seconds. `write` returns once the order would
       survive a power cut, but processes obey it long before that.

A reader compares the revision with its last known value, which takes about 60 ns. It reads the orders file only if the revision
has changed. The issuing process does all three steps itself under a file lock, so `aip kill` works without any actor. The
node's supervising process reserves disk blocks for the orders file, so `aip kill` works on a full disk too.

In a cluster, the kill switch runs on the control node, whose fence is authoritative. Every other node replicates that fence,
using these files:

    file           content
    orders.jsonl   orders raised on this node
    shared.jsonl   a copy of the switch's history, in the same order; only appended to
    follows        the unique id of the switch's fence

If both order files have an order on a target, the stricter order applies. An order issued on this node later also appears in
`shared.jsonl`. From then on only that copy counts, so lifting the order on the control node also lifts it here. On any other
node than the control node, `lower` raises an error.

Any process with write access to the fence's folder can change the orders. Untrusted code runs without that access (`isolation:
container`).
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableSequence
from contextlib import AbstractContextManager, suppress
from functools import cached_property
from pathlib import Path

import msgspec

from ...base.system import allocate_ahead, shared_words, sync_file
from ...base.system.listing import files_in
from ...base.system.private_file import append_whole, cut_file, locked_here, write_private
from ...errors import Corrupt
from .lease import HOLDER_WORD, FenceChanged, LeaseWord
from .orders import DRILL, KillOrder, KillOrders, new_order, not_lifted

# The size limit of a file of parent-child pairs (`Lineage`), enough for about 40,000. Reading it takes about 30 ms, and only
# happens after a kill order.
LINEAGE_BYTES_MAX = 4 * 2**20
AHEAD_BYTES = 64 * 2**10  # The disk space reserved for future orders, enough for about 300.
_OLD = ".old"
_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(KillOrder)


class Fence:
    """A node's kill orders, stored in a folder that any process of the same user may read and write.

    `writer` names the file in which this process records the agents that it spawns (`Lineage`).
    """

    def __init__(self, folder: Path, writer: str = "") -> None:
        self._folder = folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._own = History(folder / "orders.jsonl")
        self._shared = History(folder / "shared.jsonl")
        # An array of 64-bit integers in shared memory, each written atomically. Do not use `struct.pack_into` instead: it
        # zeroes the bytes first, so a reader could see a zero.
        self._words = shared_words(folder / "fence")
        self._lineage = Lineage(folder / "lineage", writer)
        self.lease = LeaseWord(self._words)  # type: ignore[arg-type]  # As below.

    def revision(self) -> int:
        return self._words[0]

    @property
    def pace(self) -> MutableSequence[int]:
        """The shared-memory integers for kill orders that throttle.

        Each holds the time at which a throttle allows the next turn.
        """
        return self._words[1:HOLDER_WORD]  # type: ignore[return-value]  # A memoryview has this interface.

    def identity(self) -> str:
        """Return the unique id of this store of kill orders. Signed requests to lower an order name this id."""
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
        """Read the kill orders in force from disk. Raises `Corrupt`."""
        orders, reported = KillOrders(), 0
        for order in self._shared.read():
            orders.apply(order)
            reported = max(reported, self._told(order))
        local = KillOrders()
        for order in not_lifted(self.history(), reported) if orders.epoch else self.history():
            local.apply(order)
        orders.join(local)
        if orders.inheritable:
            orders.inherit(self._lineage.children())
        return orders

    def history(self) -> Iterator[KillOrder]:
        """Yield the kill orders written on this node, and the entries that lift them, oldest first."""
        return self._own.read()

    def has(self, order: KillOrder) -> bool:
        """Return whether an order was written here, even if it is lifted by now."""
        return any(msgspec.structs.replace(known, epoch=order.epoch) == order for known in self.history())

    # Writing --------------------------------------------------------------------------------------------------------

    def write(self, order: KillOrder) -> None:
        """Issue a kill order. It is in force and durable when this returns."""
        with self._locked():
            self._own.append([order], self._changed)

    def write_once(self, order: KillOrder) -> None:
        """Issue an order that may arrive again, which must not undo a later lift."""
        with self._locked():
            if not self.has(order):
                self._own.append([order], self._changed)

    def lower(self, decide: Callable[[KillOrders], KillOrder]) -> KillOrder:
        """Under one lock, call `decide` with the orders in force and write the lift that it returns.

        Errors of `decide` propagate.
        """
        if (switch := self.follows()) is not None:
            raise FenceChanged(
                f"orders are lowered on the kill switch's node: this node only replicates its history (id {switch})",
                hint="run `aip kill reset` there; the reset reaches this node automatically",
            )
        with self._locked():
            order = decide(self.orders())
            self._own.append([order], self._changed)
        return order

    def allocate_ahead(self) -> None:
        """Reserve disk space for future orders, if the file system supports it and has space."""
        self._own.allocate_ahead()
        if self.follows() is not None:
            self._shared.allocate_ahead()

    def announce(self) -> None:
        """Make this machine's processes read the orders again, after their file was copied from another machine."""
        self._changed()

    def _changed(self) -> None:
        self._words[0] += 1

    def _locked(self) -> AbstractContextManager[None]:
        return locked_here(self._own.path, os.O_RDWR | os.O_CREAT | os.O_APPEND)

    # Between nodes (`lease.py`) ----------------------------------------------------------------------------------------

    def follows(self) -> str | None:
        """Return the id of the kill switch's history of orders, if this node replicates that history, or else None."""
        path = self._folder / "follows"
        return path.read_text() if path.exists() else None

    def follow(self, fence: str) -> None:
        """Start replicating the store of kill orders whose id is `fence`. Raises `FenceChanged` if another is replicated here."""
        if (current := self._write_once("follows", fence)) != fence:
            raise FenceChanged(
                f"the kill switch's history of orders was replaced: its id is {fence}, but this node follows {current}"
            )

    def merged(self) -> int:
        """Return how many of the control node's kill orders this node has copied."""
        return sum(1 for _ in self._shared.read())

    def merge(self, orders: Iterable[KillOrder]) -> int:
        """Append `orders` to this node's copy of the kill switch's order history, and return the copy's new length.

        Each order must have the next sequence number. Duplicates and orders after a gap are skipped.
        """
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
        """Return the kill orders issued on this node that the control node has not recorded yet, except those of drills."""
        reported = max((self._told(order) for order in self._shared.read()), default=0)
        return [order for order in not_lifted(self.history(), reported) if order.target != DRILL]

    def _told(self, order: KillOrder) -> int:
        return order.origin_epoch if order.origin == self.identity() else 0

    def adopt(self, fence: str, raised: Iterable[KillOrder]) -> int:
        """Add the kill orders `raised` by another node, and return how many were new. Raises `UsageError`.

        `fence` is the id of that node's store of kill orders.
        """
        with self._locked():
            latest = max((order.origin_epoch for order in self.history() if order.origin == fence), default=0)
            fresh = [_raised_on(fence, order) for order in raised if order.epoch > latest]
            if fresh:
                self._own.append(fresh, self._changed)
        return len(fresh)

    # Lineage --------------------------------------------------------------------------------------------------------

    def record_spawn(self, parent: str, child: str) -> None:
        """Record that `parent` spawns `child`. Call this before the spawn."""
        self._lineage.record_spawn(parent, child)

    def children(self) -> Mapping[str, Iterable[str]]:
        return self._lineage.children()

    def invalidate(self) -> None:
        """Make every process reload the kill orders.

        Call this when a newly spawned agent or run inherits its parent's kill order.
        """
        with self._locked():
            self._changed()


def _raised_on(fence: str, order: KillOrder) -> KillOrder:
    fields = new_order(order.target, order.by, order.reason, order.at, order.level, order.rate)
    return msgspec.structs.replace(fields, origin=fence, origin_epoch=order.epoch)


class History:
    """An append-only file of kill orders, one line of JSON each. An order's sequence number (`epoch`) is its line in the file."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self) -> Iterator[KillOrder]:
        """Yield all orders. Skips a torn last line, and raises `Corrupt` for any other invalid line."""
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
                    # The last line is incomplete, because its writer died while appending. Nobody was told that this order was
                    # issued, so ignore it.
                    return
                raise Corrupt(f"{self.path}:{number}: {error}") from None
            epoch += 1
            yield msgspec.structs.replace(order, epoch=epoch)

    def allocate_ahead(self) -> None:
        # Preallocation is optional. A failing disk is reported when an order is written.
        with suppress(OSError):
            fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            try:
                allocate_ahead(fd, AHEAD_BYTES)
            finally:
                os.close(fd)

    def append(self, orders: Iterable[KillOrder], written: Callable[[], None]) -> None:
        """Append `orders` to the file, and sync it before returning. The caller must hold the lock on the node's kill orders.

        The fsync can take seconds. So the callback `written` runs before the fsync, as soon as other processes can read the
        orders.
        """
        fd = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            size = os.fstat(fd).st_size
            if size and os.pread(fd, 1, size - 1) != b"\n":
                end = os.pread(fd, size, 0).rfind(b"\n") + 1
                cut_file(fd, end)
            append_whole(fd, b"".join(_encoder.encode(order) + b"\n" for order in orders))
            written()
            sync_file(fd)
        finally:
            os.close(fd)


class Lineage:
    """Records the parent of each spawned agent or run, so that a kill order reaches descendants on every node.

    An agent is a child of the agent that spawned it. A run is a child of its plan (`plan:NAME`). If one run starts another for
    a task, the new run is also a child of the first.

    A process first records a spawn, and then checks the kill orders a last time. So that check sees any earlier order, and
    refuses the child. A later order finds the child through the record.

    Each process appends to its own file, without fsync. The file survives kill -9, as spawned agents do (semantics A2). When
    the file reaches `LINEAGE_BYTES_MAX`, the process starts a new one and keeps only one old file.

    So old records are lost. An agent without a record still obeys orders on its run, because its messages name the run. A run
    without a record escapes orders on its plan until the run's process restarts. An agent also has no known parent if its
    process dies during the agent's first activation.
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
        """Return the known children of each parent. A torn line is ignored, since that spawn did not happen."""
        by_parent: dict[str, set[str]] = {}
        for path in files_in(self._folder):
            complete, _, _ = path.read_bytes().rpartition(b"\n")
            for line in complete.decode(errors="replace").splitlines():
                parent, _, child = line.partition(" ")
                if child and child != parent:
                    by_parent.setdefault(parent, set()).add(child)
        return by_parent

    def __del__(self) -> None:
        self.close()  # The process may live on (AIP embedded in an application), so do not leak the file.

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
