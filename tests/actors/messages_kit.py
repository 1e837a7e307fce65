"""A broker among the platform's real processes, and a client that sends messages."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from processes_kit import Processes, processes

from aip.actors.broker.process import Broker
from aip.actors.clients.broker import BrokerClient
from aip.actors.clients.client_cell import ClientCell
from aip.actors.ipc.platform_keys import credentials_of
from aip.governance.kill import Fence
from aip.runtime.partitions import process_of


class Sender:
    def __init__(self, made: Processes, cell: ClientCell) -> None:
        self.made = made
        self.cell = cell
        self.brokers: list[Broker] = []  # The first partition, of each start.
        self.partitions: dict[int, Broker] = {}  # Those that live.
        self._generations = itertools.count(1)
        self.count = 1

    async def start(self) -> None:
        """Start those of `count` partitions that do not live."""
        site = replace(self.made.site, limits=self.made.site.limits.but(broker_partitions=self.count))
        for number in sorted(set(range(self.count)) - set(self.partitions)):
            broker = Broker(site, process_of(number), next(self._generations))
            await broker.open()
            self.partitions[number] = broker
            if not number:
                self.brokers.append(broker)

    async def kill(self, *numbers: int) -> None:
        """End these partitions, or all, as kill -9 does: they finish nothing. The journal's lock goes with a process."""
        for broker in [self.partitions.pop(one) for one in numbers or list(self.partitions)]:
            for task in list(broker._tasks):
                task.cancel()
            await broker.endpoint.close()
            for project in broker.store.projects.values():
                project.journal.journal.close()
            await broker.store.cell.leave(0.0)
            for process in (self.cell, *self.partitions.values()):
                process.peers.forget(broker.name)  # Its connections end with a process.

    async def send(self, target: str, message: Any, capability: str = "", **more: Any) -> str:
        return await self.cell.send(target, message, capability=capability, by="user:ada", **more)

    async def ask(self, method: str, **arguments: Any) -> Any:
        asked = msgspec.msgpack.encode(arguments)
        return msgspec.msgpack.decode(await self.cell.peers.request_with_retry("broker", method, asked))

    async def until(self, id: str, state: str) -> Any:
        broker = BrokerClient(self.cell.peers).as_started()
        for _ in range(3_000):
            if (shown := await broker.message(id))["state"] == state:
                return shown
            await asyncio.sleep(0.02)
        raise AssertionError(shown)


@asynccontextmanager
async def sending(folder: Path, patch: pytest.MonkeyPatch) -> AsyncIterator[Sender]:
    async with processes(folder, 1, patch) as made:
        home = made.site.home
        fence, credentials = Fence(home.state / "kill"), credentials_of(home)
        cell = ClientCell(Path(made.site.sockets), "client-1", fence, made.site.limits, credentials)
        await cell.join()
        one = Sender(made, cell)
        await one.start()
        yield one
        await one.kill()
        await cell.leave()
