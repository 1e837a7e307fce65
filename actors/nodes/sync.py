"""Synchronises files between the control node and the other nodes, twice a second.

`NodeSyncServer` runs on the control node, and `NodeSyncClient` in each other node's agent.

    direction              data       content
    sent to each node      policies   their versions, bundles and trusted keys, all resent whenever one file changes
                           spawns     which agent spawned which; a kill order covers spawned agents too (semantics K6)
                           code       a pool's code bundle, when the pool's first cell starts on that node; a large file only once
    sent to control node   spawns     which agents the node's own agents have spawned
                           logs       what the node's agents log for their runs
                           policies   the version that all the node's processes have loaded

So policies and logs work on every node after a short delay, and so do kill orders on spawned agents. Kill orders themselves and
data labels must take effect at once, so they use other channels.

Spawn records and logs are append-only files, so a byte offset marks what is new. After a crash a line may be sent and stored
twice, which is better than losing it. A node deletes its copy of a log once the log is fully sent, idle and closed. That spares
each exchange a scan of old runs' logs.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import io
import math
import os
import shutil
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from aip.base.ids import KEY
from aip.base.shield import shield
from aip.base.system import BOOT_CLOCK
from aip.base.system.listing import files_in
from aip.base.system.ownership import owned
from aip.base.system.private_file import write_private
from aip.compute.bundle import make_readable
from aip.compute.large_files import hash_of, large_in, linked, remember
from aip.compute.working_copy import documents_of
from aip.errors import AIPError, NotFound, UsageError
from aip.governance.policy import followers, rollout
from aip.governance.policy.followers import Follower
from aip.governance.policy.rollout import VERSIONS
from aip.orchestration.stored_runs import OLD_LOG_FILE
from aip.runtime.ports import CellLost, NotSent
from aip.storage import stores
from aip.storage.at_rest.lines import LineWriter
from aip.storage.settings import Home

from ..base.run_log import LOG_BYTES_MAX, log_path
from ..clients.node import ControlClient, NodeClient, Piece, SyncRequest, SyncResponse
from ..ipc.paths import CONTROL
from ..ipc.request import handles

PIECE_BYTES_MAX = 2**20  # The maximum number of bytes sent per file in one exchange.
PIECES_MAX = 64
CODE_PART_BYTES = 8 * 2**20  # A large file is fetched in parts of this size.
TRUST = "trust/"
# A node that has not synchronised for this long loses its policy follower. It has left, or is disconnected.
NODE_SILENT_S = 10.0


class NodeSyncServer:
    def __init__(self, home: Home) -> None:
        self._home = home
        self._followers: dict[str, tuple[Follower, asyncio.TimerHandle]] = {}  # The key is the node's name.

    @handles(ControlClient.visit)
    async def _visit(self, request: SyncRequest, /) -> SyncResponse:
        self._confirm_policy(request.node, request.policy_loaded)
        return await asyncio.to_thread(self.answer, request)

    def _confirm_policy(self, node: str, number: int) -> None:
        """Record which policy version a node has loaded, until the node falls silent."""
        if node in self._followers:
            follower, expiry = self._followers[node]
            expiry.cancel()
        else:
            follower = owned(Follower(self._home, _name(node)), Follower.close)
        follower.loaded(number)
        expiry = asyncio.get_running_loop().call_later(NODE_SILENT_S, self._forget_node, node)
        self._followers[node] = follower, expiry

    def _forget_node(self, node: str) -> None:
        follower, _ = self._followers.pop(node)
        follower.close()

    @handles(ControlClient.code)
    async def _code(self, digest: str) -> tuple[bytes, dict[str, str]]:
        return await asyncio.to_thread(self.code, digest)

    @handles(ControlClient.code_part)
    async def _code_part(self, digest: str, name: str, start: int) -> bytes:
        return await asyncio.to_thread(self.code_part, digest, name, start)

    @handles(ControlClient.documents)
    async def _documents(self, digest: str) -> dict[str, bytes]:
        return await asyncio.to_thread(documents_of, self._bundle(digest))

    def answer(self, request: SyncRequest) -> SyncResponse:
        for piece in request.spawns:
            put(lineage_of(self._home) / _name(f"{request.node}.{piece.name}"), piece)
        for piece in request.logs:
            self._log(piece)
        mark = self._policy_mark()
        return SyncResponse(
            mark,
            None if mark == request.policy else self._policy(),
            tuple(self._new_spawns(request.node, request.known)),
        )

    def _bundle(self, digest: str) -> Path:
        place = self._home.code / digest
        if not digest.isalnum() or not place.is_dir():
            raise NotFound(f"there is no code {digest[:80]!r} on the control node")
        return place

    def code(self, digest: str) -> tuple[bytes, dict[str, str]]:
        place, packed = self._bundle(digest), io.BytesIO()
        large = {str(file.relative_to(place)): hash_of(file) for file in large_in(place)}
        with tarfile.open(fileobj=packed, mode="w") as archive:
            archive.add(
                place, ".", filter=lambda file: None if file.name.removeprefix("./") in large else file
            )
        return packed.getvalue(), large

    def code_part(self, digest: str, name: str, start: int) -> bytes:
        place = self._bundle(digest).resolve()
        if not ((file := (place / name).resolve()).is_relative_to(place) and file.is_file()):
            raise NotFound(f"the code {digest[:80]!r} has no file {name[:200]!r}")
        with file.open("rb") as opened:
            return os.pread(opened.fileno(), CODE_PART_BYTES, start)

    def _new_spawns(self, node: str, known: Mapping[str, int]) -> Iterable[Piece]:
        """Yield the new lines of the files that record which agent spawned which, for sending to `node`.

        `known` maps each file name to the number of bytes that `node` already has. The control node's own files are sent under
        names with the prefix `CONTROL`.
        """
        folder = lineage_of(self._home)
        files = (path.name for path in files_in(folder))
        names = {name: name if is_others(name) else f"{CONTROL}.{name}" for name in files}
        sizes = {
            name: known.get(shown, 0) for name, shown in names.items() if not shown.startswith(f"{node}.")
        }
        for piece in appended(folder, sizes):
            yield msgspec.structs.replace(piece, name=names[piece.name])

    def _log(self, piece: Piece) -> None:
        run = piece.name.partition("/")[0]
        if not KEY.match(run):
            raise UsageError(f"{run[:80]!r} is not a run id")
        path = log_path(self._home.runs, run)
        if path.parent.is_dir() and not (path.exists() and path.stat().st_size > LOG_BYTES_MAX):
            with contextlib.closing(LineWriter(path)) as log:
                log.write(piece.data)

    def _policy_files(self) -> list[Path]:
        folder = rollout.folder(self._home)
        return [
            path
            for path in sorted((*files_in(folder), *files_in(folder / "trust")))
            if path.suffix in (".json", ".gz", ".pem") and not path.name.startswith(".")
        ]

    def _policy_mark(self) -> str:
        """Return a fingerprint of the policy files.

        It skips policy bundles, whose names are digests and whose content is fixed.
        """
        files = [(path.name, path.stat().st_mtime_ns) for path in self._policy_files()]
        trust = (rollout.folder(self._home) / TRUST).is_dir()
        return f"{trust}," + ",".join(
            f"{name}:{changed}" for name, changed in files if not name.endswith(".gz")
        )

    def _policy(self) -> dict[str, bytes]:
        folder = rollout.folder(self._home)
        files = {str(path.relative_to(folder)): path.read_bytes() for path in self._policy_files()}
        # Also send whether the folder of trusted keys exists. If the folder is empty, no signer is trusted. If it is missing,
        # every signer is trusted.
        return files | ({TRUST: b""} if (folder / TRUST).is_dir() else {})


def lineage_of(home: Home) -> Path:
    return stores.KILL.at(home) / "lineage"


def is_others(name: str) -> bool:
    """Return whether a spawn file came from another node."""
    return name.startswith("node-") and "." in name


def _name(name: str) -> str:
    if "/" in name or name.startswith("."):
        raise UsageError(
            f"{name[:80]!r} is an invalid file name for a log of spawned agents: it must not contain '/' or start with '.'"
        )
    return name


def appended(folder: Path, known: Mapping[str, int]) -> list[Piece]:
    """Return the complete lines that follow each file's `known` size. A file that has shrunk is read from the start."""
    pieces: list[Piece] = []
    for name, size in sorted(known.items()):
        if len(pieces) >= PIECES_MAX:
            break
        try:
            with (folder / name).open("rb") as file:
                start = size if size <= os.fstat(file.fileno()).st_size else 0
                file.seek(start)
                data = file.read(PIECE_BYTES_MAX)
        except FileNotFoundError:
            continue  # The file was renamed. The next exchange finds it under its new name.
        if lines := data[: data.rfind(b"\n") + 1]:
            pieces.append(Piece(name, start, lines))
    return pieces


def put(path: Path, piece: Piece) -> None:
    """Write a piece to the file at its offset. A piece at offset 0 replaces the file."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        start = min(piece.start, os.fstat(descriptor).st_size)  # Leave no gap after the file's end.
        os.pwrite(descriptor, piece.data, start)
        if start == 0:
            os.ftruncate(descriptor, len(piece.data))
    finally:
        os.close(descriptor)


SYNC_EVERY_S = 0.5
LOG_IDLE_S = 60.0


class NodeSyncClient:
    def __init__(
        self,
        node: str,
        home: Home,
        control: ControlClient,
        *,
        on_spawns: Callable[[], None],
        note: Callable[[str, str, Mapping[str, Any]], None],
    ) -> None:
        self._node = node
        self._home = home
        self._control = control
        self._on_spawns = on_spawns  # Called when new spawn records arrive: a kill order covers descendants.
        self._note = note
        self._policy = ""
        self._policy_received = self._policy_loaded = 0  # Both are values of `Versions.number`.
        self._asked_s = -math.inf  # When the latest successful exchange began.
        self._sent = _SentSizes(stores.CARRIED.at(home))
        self._fetching: dict[str, asyncio.Future[None]] = {}
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        was_failing = False
        while True:
            try:
                busy, why = await self.sync(), ""
            except (TimeoutError, AIPError, NotSent, CellLost, OSError) as error:
                busy, why = False, f"{type(error).__name__}: {error}"[:500]
            if bool(why) != was_failing:  # Report only when syncing starts to fail or recovers.
                was_failing = bool(why)
                self._note("node.cannot_visit" if why else "node.visits_again", self._node, {"error": why})
            await asyncio.sleep(0 if busy else SYNC_EVERY_S)

    async def sync(self) -> bool:
        """Exchange new lines with the control node once. Return True if there may be more to send."""
        async with self._lock:  # Concurrent exchanges would send the same lines twice.
            return await self._sync()

    def has_current_policy(self) -> bool:
        """Return whether this node's processes have loaded the newest policy, and a further change would wait for them."""
        is_followed = time.clock_gettime(BOOT_CLOCK) - self._asked_s < NODE_SILENT_S / 2
        return is_followed and not followers.behind(self._home, self._policy_received)

    async def _sync(self) -> bool:
        lineage, runs = lineage_of(self._home), self._home.runs
        local = [path.name for path in files_in(lineage) if not is_others(path.name)]
        spawns = appended(lineage, self._sent.of("births", local))
        sent = self._sent.of("logs", [f"{p.parent.name}/{p.name}" for p in runs.glob("*/log.jsonl")])
        logs = appended(runs, {name: size for name, size in sent.items() if not self._remove_log(name, size)})
        known = {path.name: path.stat().st_size for path in lineage.glob("node-*.*")}
        if self._policy_loaded != self._policy_received and not followers.behind(
            self._home, self._policy_received
        ):
            self._policy_loaded = self._policy_received
        request = SyncRequest(
            self._node, self._policy, known, tuple(spawns), tuple(logs), self._policy_loaded
        )
        asked_s = time.clock_gettime(BOOT_CLOCK)
        response = await self._control.visit.once(request)
        self._sent.add("births", spawns)
        self._sent.add("logs", logs)
        if response.files is not None:
            await asyncio.to_thread(self._write_policy, response.files)
            self._policy = response.policy
            self._policy_received = rollout.load_versions(rollout.folder(self._home)).number
        self._asked_s = asked_s
        for piece in response.spawns:
            put(lineage / Path(piece.name).name, piece)
        if response.spawns:
            self._on_spawns()
        return bool(spawns or logs)

    def _remove_log(self, name: str, sent_bytes: int) -> bool:
        """Remove a run's folder if its log is fully sent, idle, and not open in any process. Return whether the log is gone."""
        path = self._home.runs / name
        with contextlib.suppress(OSError):  # A writer holds the lock, or the file was renamed.
            status = path.stat()
            if status.st_size == sent_bytes and time.time() - status.st_mtime > LOG_IDLE_S:
                with path.open("rb") as file:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    if path.stat().st_mtime_ns == status.st_mtime_ns:
                        # Reset the count of sent bytes before deleting, so that a new log of this name is sent from its start.
                        self._sent.forget("logs", name)
                        path.with_name(OLD_LOG_FILE).unlink(missing_ok=True)
                        path.unlink()
                        with contextlib.suppress(OSError):  # The folder stays if it has a new log.
                            path.parent.rmdir()
                        return True
        return False

    async def leave(self) -> None:
        """Send the remaining logs, and delete this node's policy files, so that later cells do not start with a stale policy."""
        # If the control node is unreachable, this node's next agent sends the rest.
        with contextlib.suppress(TimeoutError, AIPError, NotSent, CellLost, OSError):
            while await self.sync():
                pass
        shutil.rmtree(rollout.folder(self._home), ignore_errors=True)

    def _write_policy(self, files: Mapping[str, bytes]) -> None:
        """Write the policy files. The version list comes last, so that readers find every bundle that it names."""
        folder = rollout.folder(self._home)
        if TRUST in files:
            (folder / TRUST).mkdir(mode=0o700, parents=True, exist_ok=True)
        else:
            shutil.rmtree(folder / TRUST, ignore_errors=True)
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in sorted(files.keys() - {TRUST}, key=lambda name: name == VERSIONS):
            write_private(folder / name, files[name], replace=True, sync=False)
        for path in (*folder.glob("*.gz"), *folder.glob("trust/*.pem")):
            if str(path.relative_to(folder)) not in files:
                path.unlink(missing_ok=True)

    @handles(NodeClient.code)
    async def code(self, digest: str) -> str:
        place = self._home.code / digest
        if not place.is_dir():
            fetching = self._fetching.get(digest)
            if fetching is None:
                fetching = self._fetching[digest] = asyncio.ensure_future(self._fetch(digest, place))
                fetching.add_done_callback(lambda _: self._fetching.pop(digest, None))
            await shield(fetching)
        return str(place)

    async def _fetch(self, digest: str, place: Path) -> None:
        packed, large = await self._control.code.once(digest)
        place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        fresh = Path(tempfile.mkdtemp(prefix=".new-", dir=place.parent))
        try:
            await asyncio.to_thread(_unpack, packed, fresh)
            for name, hash in large.items():
                if not await asyncio.to_thread(linked, place.parent, hash, fresh / name):
                    await self._fetch_large(digest, name, fresh / name)
                    remember(place.parent, hash, fresh / name)
            await asyncio.to_thread(make_readable, fresh)
            os.replace(fresh, place)
        finally:
            shutil.rmtree(fresh, ignore_errors=True)

    async def _fetch_large(self, digest: str, name: str, target: Path) -> None:
        with await asyncio.to_thread(target.open, "xb") as file:
            while part := await self._control.code_part.once(digest, name, file.tell()):
                await asyncio.to_thread(file.write, part)


class _SentSizes:
    """Records how many bytes of each file were sent. The record survives a restart of the node agent."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._sizes: dict[str, dict[str, int]] = {"births": {}, "logs": {}}
        if path.exists():
            self._sizes = msgspec.json.decode(path.read_bytes(), type=dict[str, dict[str, int]])

    def of(self, kind: str, names: list[str]) -> dict[str, int]:
        return {name: self._sizes[kind].get(name, 0) for name in names}

    def add(self, kind: str, pieces: list[Piece]) -> None:
        if not pieces:
            return
        self._sizes[kind].update({piece.name: piece.start + len(piece.data) for piece in pieces})
        self._write()

    def forget(self, kind: str, name: str) -> None:
        size = self._sizes[kind].pop(name, 0)
        try:
            self._write()
        except OSError:
            self._sizes[kind][name] = size
            raise

    def _write(self) -> None:
        write_private(self._path, msgspec.json.encode(self._sizes), replace=True, sync=False)


def _unpack(packed: bytes, folder: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        archive.extractall(folder, filter="data")
