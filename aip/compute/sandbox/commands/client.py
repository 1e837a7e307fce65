"""A cell's client for the *keeper* processes, each of which holds one workspace's folder and runs shell commands in it."""

from __future__ import annotations

import asyncio
import os
import random
import socket
import subprocess
import sys
import weakref
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from ....base.system import require_linux
from ....errors import AgentLost, Unavailable
from ....storage.settings import Home
from ..confinement import interpreter_view
from ..host_features import Demand, HostFeatureMissing, HostFeatures
from ..limits import SandboxLimits
from ..process import launch_spec
from .launcher import BOOT
from .root import view_and_environment
from .wire import LENGTH, Ended, Entry, Get, Open, Put, Run, frame

CURE = (
    "allow user namespaces there: on Ubuntu with AIP's AppArmor profile, in Docker with its seccomp profile "
    "(docs/guides/sandbox.md); `aip doctor` lists what a machine has"
)

_view_and_environment = cache(view_and_environment)


class KeeperLost(AgentLost):
    """The process that held a workspace's folder has ended. The stored files are unchanged."""

    code = "undelivered.agent_lost.workspace"


def require_commands(features: HostFeatures) -> None:
    """Raise `HostFeatureMissing` if this machine cannot confine commands."""
    require_linux("a workspace", "leave out `workspace`", HostFeatureMissing)
    if missing := {
        feature.value: features.why.get(feature, "not there") for feature in features.missing(Demand())
    }:
        reasons = "; ".join(f"{feature} ({why})" for feature, why in missing.items())
        raise HostFeatureMissing(
            f"the commands of a workspace cannot be confined here: missing {reasons}",
            hint=CURE,
            missing=missing,
        )
    home = Home.find().root.resolve()
    for shown in (path for path in _view_and_environment()[0] if home.is_relative_to(Path(path).resolve())):
        raise Unavailable(
            f"the commands of a workspace could read the data directory {home}, since it lies in {shown}",
            hint="move the data directory elsewhere, and set AIP_HOME to the new path",
        )


class Launcher:
    """A handle on the launcher process, which forks one process per workspace folder. The launcher is (re)started on demand."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def fork(self) -> socket.socket:
        """Fork a process that will hold one workspace's folder, and return a socket to it."""
        if self._socket is None or self._process is None or self._process.poll() is not None:
            self.close()
            self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with theirs:
                self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                    [sys.executable, "-I", "-S", "-B", "-c", BOOT, *interpreter_view()[1]],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    env={},
                    cwd="/",
                    start_new_session=True,
                )
        ours, theirs = socket.socketpair()
        with theirs:
            socket.send_fds(self._socket, [b"k"], [theirs.fileno()])
        ours.setblocking(False)
        return ours

    def close(self) -> None:
        if self._socket is not None and self._process is not None:
            self._socket.close()
            self._process.kill()
            self._process.wait()
        self._socket = self._process = None


class Keeper:
    """A connection to a keeper, the process that holds a workspace's folder and runs commands in it.

    `entries` mirrors the folder's contents. An error or a cancellation closes the connection, which kills the keeper and its
    commands.
    """

    def __init__(self, talk: socket.socket, size_bytes: int, entries_max: int) -> None:
        self._socket = talk
        self.room = size_bytes, entries_max
        self.entries: dict[bytes, Entry] = {}
        # Close the socket on garbage collection too, since a replaced agent is dropped without a call to `on_stop`.
        self.close = weakref.finalize(self, talk.close)

    @classmethod
    async def open(
        cls, launcher: Launcher, features: HostFeatures, size_bytes: int, entries_max: int
    ) -> Keeper:
        """Start a process that holds an empty workspace folder of the given capacity. Raises `HostFeatureMissing`."""
        require_commands(features)
        view, environment = _view_and_environment()
        launch = launch_spec(features, SandboxLimits(), "", -1, random.Random(os.urandom(16)), (view, []))
        keeper = cls(launcher.fork(), size_bytes, entries_max)
        if why := await keeper._request(Open(launch, environment, size_bytes, entries_max), str):
            keeper.close()
            raise HostFeatureMissing(f"the commands of a workspace could not be confined: {why}", hint=CURE)
        return keeper

    @property
    def is_open(self) -> bool:
        return self.close.alive

    async def put(self, request: Put) -> None:
        await self._answer(request, None)
        for path in request.removed:
            del self.entries[path]
        self.entries.update((path, entry) for path, entry, _, _ in request.written)

    async def get(self, chunks: list[tuple[bytes, int]]) -> list[bytes]:
        data: list[bytes] = await self._answer(Get(chunks), list[bytes])
        return data

    async def run(self, request: Run) -> Ended:
        ended: Ended = await self._answer(request, Ended)
        if ended.limit:
            self.close()
        if ended.limit == "start":
            why = ended.output.decode(errors="replace")
            raise HostFeatureMissing(f"a command could not be confined and started: {why}", hint=CURE)
        for path, entry in ended.changes.items():
            if entry is None:
                del self.entries[path]
            else:
                self.entries[path] = entry
        return ended

    async def _answer(self, request: Put | Get | Run, kind: Any) -> Any:
        if isinstance(answer := await self._request(request, kind | str), str):
            self.close()
            raise KeeperLost(f"the process that holds a workspace's folder has failed: {answer}")
        return answer

    async def _request(self, request: Any, kind: Any) -> Any:
        try:
            await asyncio.get_running_loop().sock_sendall(self._socket, frame(request))
            (size_bytes,) = LENGTH.unpack(await self._receive(LENGTH.size))
            return msgspec.msgpack.decode(await self._receive(size_bytes), type=kind)
        except BaseException as error:
            self._hang_up()
            if isinstance(error, OSError):
                raise KeeperLost("the process that held the folder of a workspace has ended") from None
            raise

    def _hang_up(self) -> None:
        # Unregister first, or the loop would watch a descriptor number that the next socket reuses.
        if self.is_open:
            loop = asyncio.get_running_loop()
            loop.remove_reader(self._socket)
            loop.remove_writer(self._socket)
        self.close()

    async def _receive(self, size_bytes: int) -> bytearray:
        left = memoryview(data := bytearray(size_bytes))
        while left:
            if not (count := await asyncio.get_running_loop().sock_recv_into(self._socket, left)):
                raise ConnectionResetError
            left = left[count:]
        return data
